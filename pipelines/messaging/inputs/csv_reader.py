"""Read CSV inputs. All files must have the same header, but each may have its own dialect."""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import zip_longest

import pyarrow as pa
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.column_names import ColumnMapping, ColumnSpec, map_columns
from commitlake.pipelines.messaging.inputs.csv_parser import csv_columns
from commitlake.pipelines.messaging.inputs.csv_records import CsvDialect
from commitlake.pipelines.messaging.inputs.decoding import NOT_UTF8, decode
from commitlake.pipelines.messaging.inputs.files import InputFile
from commitlake.pipelines.messaging.inputs.json_text import protect_decimals, restore_decimals
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.scan import SPLIT_COLUMNS, FileScan
from commitlake.pipelines.messaging.inputs.values import ConvertedValue, quoted, row_as_json, single_tag

# In these columns, as in the body, a quoted empty string is a value. Elsewhere it means null, like an empty field.
_MAY_BE_EMPTY = ("properties_raw", "sharding_key")
# No valid value of these columns has a space, so those around it are dropped. Spreadsheets also leave no-break spaces.
_TRIMMED = ("topic", "transaction", "born_host", "deliver_at_time", "deliver_window")
_SPACES = " \t\u00a0"
# A bracketed cell is a list if it is empty, starts with a quote or has a comma. `[urgent]` is plain text.
_LIST = r"""(?s)\A\[(?:\s*|\s*['"].*|[^,]*+,.*)\]\z"""
# A cell with JSON, a number, a date, a time, a UUID or an email address.
_VALUE = re.compile(
    r"""\{\s*["'].*|\[.*[",].*|[-+]?[0-9][-+0-9.,:/ TZ]*|[-0-9a-f]{32,36}|\S+@\S+\.\S+""", re.DOTALL
)


@dataclass(frozen=True)
class CsvReader:
    """Reads the rows of a CSV input."""

    scan: FileScan
    mapping: ColumnMapping
    header: tuple[str, ...]
    options: InputOptions
    vocabulary: Collection[str]

    def rows(self, spark: SparkSession, files: Sequence[InputFile]) -> DataFrame:
        """Read CSV files into message or request columns, plus each row's file split, original text and parse error."""
        cells = [f"cell_{index}" for index in range(len(self.header))]
        parser = partial(_parse_file, self.options, self.vocabulary, self.header)
        records = self.scan.parsed(spark, files, parser, ["problem", "text", *cells])
        fields = {name: F.col(cell) for name, cell in zip(self.header, cells, strict=True) if name}
        fields |= self.scan.partition_values()
        used = self.mapping.used
        garbled = F.concat_ws(
            ", ", *[F.when(~F.is_valid_utf8(value), name) for name, value in fields.items() if name in used]
        )
        problems = [F.col("problem"), F.when(garbled != "", F.concat(garbled, F.lit(f": {NOT_UTF8}")))]
        columns = {target: _cell(target, fields[name]) for target, (name,) in self.mapping.sources.items()}
        for name in ("keys", "tags"):
            if name in columns:
                columns[name], problem = _list_cell(name, columns[name])
                problems.append(problem)
        if bodies := [name for name in ("body", "body_base64") if name in columns]:
            is_empty = F.coalesce(*[columns[name] for name in bodies]).isNull()
            # An unquoted empty field is how Spark and databases write null, and what a spreadsheet's totals row has.
            is_missing = F.coalesce(*[fields[self.mapping.sources[name][0]] for name in bodies]).isNull()
            columns[bodies[0]] = F.when(is_empty & ~is_missing, "").otherwise(columns[bodies[0]])
        if self.mapping.body_fields is not None:
            columns["body"] = row_as_json({name: fields[name] for name in self.mapping.body_fields})
        as_json = F.to_json(
            F.struct(*[F.make_valid_utf8(value).alias(name) for name, value in fields.items()])
        )
        return records.select(
            *SPLIT_COLUMNS,
            F.coalesce(F.make_valid_utf8("text"), as_json).alias("raw"),
            F.coalesce(*problems).alias("problem"),
            *[value.alias(name) for name, value in columns.items()],
        )


def open_csv(
    scan: FileScan, spec: ColumnSpec, options: InputOptions, name: str, dialect: CsvDialect
) -> CsvReader:
    """Create a CSV reader from the header detected in the file `name`. Raises BadInput if the header is unusable."""
    names = [column for column in dialect.header if column]
    if not names:
        raise BadInput(
            f"{name} has no readable header row; expected column names in its first row.",
            code="INPUT_MALFORMED",
        )
    try:
        "".join(names).encode()
    except UnicodeError:
        raise BadInput(f"The header of {name} is {NOT_UTF8}.", code="INPUT_ENCODING") from None
    if not dialect.known_names and not options.row_as_body and not options.columns:
        raise BadInput(
            f"The first row of {name} ({', '.join(map(repr, names))[:200]}) names no known column; expected a "
            f"header with columns such as {', '.join(spec.names[:3])}. Add a header, or use --column or --delimiter.",
            code="INPUT_MISSING_COLUMN",
        )
    if not dialect.known_names and options.row_as_body and (value := value_in_header(dialect)):
        raise BadInput(
            f"{name} seems to have no header. Its first row would become the field names "
            f"{', '.join(map(repr, names))[:200]}, but {value[:100]!r} looks like a value. Add a header row. If this is "
            "the header, confirm it by mapping one of its columns, as in `--column keys=NAME`.",
            code="INPUT_MISSING_COLUMN",
        )
    mapping = map_columns(
        [*names, *(column for column in scan.partitions if column not in names)], spec, options
    )
    skipped = tuple(
        f"Skipped a title row above the header of {name}: {title[:100]!r}" for title in dialect.titles
    )
    return CsvReader(
        scan, replace(mapping, warnings=skipped), dialect.header, options, spec.vocabulary(options)
    )


def value_in_header(dialect: CsvDialect) -> str | None:
    """Return a header cell that looks like a value, or that differs from the cell below it at most by its digits."""
    for cell, below in zip_longest(dialect.header, dialect.first_values):
        if cell and (_VALUE.fullmatch(cell) or re.split("[0-9]+", cell) == re.split("[0-9]+", below or "")):
            return cell
    return None


def _parse_file(
    options: InputOptions,
    vocabulary: Collection[str],
    header: tuple[str, ...],
    chunks: Iterable[bytes],
    name: str,
) -> Iterator[list[pa.Array]]:
    """Parse one CSV file on an executor."""
    return csv_columns(decode(chunks, name, options.encoding), name, options, vocabulary, header)


def _cell(name: str, field: Column) -> Column:
    """Return a field as the value of the column `name`."""
    text = F.btrim(field, F.lit(_SPACES)) if name in _TRIMMED else field
    return text if name in _MAY_BE_EMPTY else F.when(text != "", text)


def _list_cell(name: str, cell: Column) -> ConvertedValue:
    """Parse a `keys` or `tags` cell that holds a JSON or Python list. Any other cell is kept as plain text."""
    is_list = cell.startswith("[") & cell.rlike(_LIST + (r"|\A\[\d+\]\z" if name == "keys" else ""))
    items = F.from_json(protect_decimals(cell), "array<string>")
    value, problem = single_tag(items) if name == "tags" else (F.array_join(items, " "), F.lit(None))
    unreadable = F.format_string(
        f'{name} is %s, which is not a valid list; expected ["a", "b"] or plain text', quoted(cell)
    )
    # Spark would ignore text after the first closing bracket.
    is_valid = items.isNotNull() & (F.json_array_length(F.concat(F.lit("["), cell, F.lit("]"))) == 1)
    return ConvertedValue(
        F.when(is_list, restore_decimals(value, is_id=name == "keys")).otherwise(cell),
        F.when(is_list, F.when(is_valid, problem).otherwise(unreadable)),
    )
