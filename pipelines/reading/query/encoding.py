"""Encode query results as lines of JSON or CSV. The driver holds at most two partitions at a time."""

import csv
import io
import re
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql import types as T

from commitlake.pipelines.storage.store.sql_text import quoted_name
from commitlake.pipelines.storage.views.text import base64_text
from commitlake.pipelines.times import JSON_TIME_FORMATS

_FORMULA = re.compile(r"[\t\r]|\s*[=+@-]")
_SIGNED_NUMBER = re.compile(r" *[+-](?:[0-9][0-9.,]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)? *")


def json_lines(rows: DataFrame) -> Iterator[str]:
    """Yield one JSON object per row, with binary as base64, times in ISO 8601 and explicit nulls."""
    objects = rows.select(_as_json(F.struct("*"), ignoreNullFields="false"))
    return (f"{row[0]}\n" for row in objects.toLocalIterator(prefetchPartitions=True))


def _as_json(value: Column, **options: str) -> Column:
    """Write times to the millisecond, and to the microsecond only if they have any. No pattern of Spark's does that."""
    mark = uuid.uuid4().hex  # tells the end of a time from text that looks like one
    formats = {name: each.replace("SSSSSS", f"SSSSSS'{mark}'") for name, each in JSON_TIME_FORMATS.items()}
    return F.regexp_replace(F.to_json(value, options | formats), f"(?:000)?{mark}", "")


@dataclass
class CsvEncoder:
    """Encodes rows as CSV, with binary as base64 and nested values as JSON.

    Attributes:
        escape_formulas: Prefix an apostrophe to text that a spreadsheet would evaluate. Numbers are never escaped,
            even in a text column.
        formulas: How many values were escaped so far.
    """

    escape_formulas: bool = True
    formulas: int = 0

    def header(self, rows: DataFrame) -> str:
        """Return the CSV header line with the column names."""
        return self.line(rows.columns, [False] * len(rows.columns))

    def lines(self, rows: DataFrame) -> Iterator[str]:
        """Yield each row as a CSV record."""
        are_numbers = [isinstance(field.dataType, T.NumericType) for field in rows.schema]
        texts = rows.select(*map(_as_text, rows.schema))
        return (self.line(row, are_numbers) for row in texts.toLocalIterator(prefetchPartitions=True))

    def line(self, values: Sequence[str | None], are_numbers: Sequence[bool]) -> str:
        """Encode one record, ending in a line feed."""
        cells = []
        for value, is_number in zip(values, are_numbers, strict=True):
            is_escaped = self.escape_formulas and not is_number and _is_formula(value or "")
            self.formulas += is_escaped
            cells.append(f"'{value}" if is_escaped else value)
        # The csv module quotes a lone CR only if CR is part of the line terminator.
        record = io.StringIO()
        csv.writer(record, lineterminator="\r\n").writerow(cells)
        return record.getvalue().removesuffix("\r\n") + "\n"


def _is_formula(text: str) -> bool:
    return _FORMULA.match(text) is not None and _SIGNED_NUMBER.fullmatch(text) is None


def with_unique_names(rows: DataFrame) -> DataFrame:
    """Add numeric suffixes to duplicate column names, which SQL allows but JSON and Parquet do not."""
    names: list[str] = []
    for name in rows.columns:
        taken = {known.lower() for known in names}
        unique, number = name, 2
        while unique.lower() in taken:
            unique, number = f"{name}_{number}", number + 1
        names.append(unique)
    return rows.toDF(*names) if names != rows.columns else rows


def column_of(field: T.StructField) -> Column:
    """Reference a column whose name may contain dots or backticks."""
    return F.col(quoted_name(field.name))


def _as_text(field: T.StructField) -> Column:
    value = column_of(field)
    if isinstance(field.dataType, T.BinaryType):
        return base64_text(value)
    if isinstance(field.dataType, T.ArrayType | T.MapType | T.StructType | T.VariantType):
        return _as_json(value)
    return value.cast("string")
