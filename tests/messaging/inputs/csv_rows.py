"""Read the CSV parser's columns as records."""

from collections import namedtuple

from commitlake.pipelines.messaging.inputs.csv_parser import csv_columns

CsvRecord = namedtuple("CsvRecord", "fields text problem")


def csv_records(*arguments):
    """Yield the records of `csv_columns`. Only an invalid one has its text."""
    for columns in csv_columns(*arguments):
        for row in zip(*(column.to_pylist() for column in columns), strict=True):
            problem, text, *fields = (
                None if each is None else each.decode(errors="surrogateescape") for each in row
            )
            yield CsvRecord(() if problem else tuple(fields), text or "", problem)
