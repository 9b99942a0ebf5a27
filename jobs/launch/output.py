"""Print DataFrames: JSON Lines and CSV on stdout, before the result line, and tables on stderr."""

import os
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import islice
from typing import Any

from pyspark.sql import Column, DataFrame, Row
from pyspark.sql import functions as F
from pyspark.sql import types as T
from rich import box
from rich.cells import cell_len
from rich.console import Console
from rich.table import Table
from rich.text import Text

from commitlake.jobs.launch.command_line import discard_output
from commitlake.jobs.launch.printable import printable
from commitlake.pipelines.reading.query.encoding import CsvEncoder, column_of, json_lines, with_unique_names
from commitlake.pipelines.storage.views.bodies import is_compressed
from commitlake.pipelines.storage.views.read import BROKER_NAME


class Output(StrEnum):
    """The output formats of most commands."""

    table = "table"
    json = "json"


# Long results are printed as several tables, which bounds memory.
ROWS_PER_TABLE = 200
# Longer values are truncated in a table.
CHARACTERS_SHOWN = 80
BYTES_SHOWN = 120
# Used if stderr is not a terminal and COLUMNS is unset.
WIDTH_WITHOUT_TERMINAL = 140
# If text columns do not fit at this width, rows are printed vertically instead.
MIN_TEXT_WIDTH = 12
# Characters between columns: one of padding and one of the table's border.
GAP = 2
# Includes the UTC offset, so that a printed time can be passed to any time option.
TIME_FORMAT = "yyyy-MM-dd HH:mm:ss.SSSXXX"


@dataclass(frozen=True)
class PrintedRows:
    """How many rows were printed, and whether a limit or a closed pipe truncated the output."""

    rows: int
    is_truncated: bool


def show(
    rows: DataFrame, output: str, limit: int | None = None, *, csv: CsvEncoder | None = None
) -> PrintedRows:
    """Print up to `limit` rows in order, as `table`, `json` or `csv`."""
    rows = with_unique_names(rows)
    if output == "table":
        return _print_tables(rows, limit)
    if output == "json":
        return print_lines(json_lines(rows), limit)
    csv = csv or CsvEncoder()
    print_lines([csv.header(rows)])
    return print_lines(csv.lines(rows), limit)


def readable_messages(messages: DataFrame) -> DataFrame:
    """Select and format the message columns shown on a terminal, including `key` and `broker_name` if present."""
    return messages.select(
        *(name for name in ("key", BROKER_NAME) if name in messages.columns),
        "topic",
        F.concat_ws(":", "queue_id", "queue_offset").alias("queue:offset"),
        F.col("physical_offset").alias("at byte"),
        F.col("store_time").alias("stored"),
        "purpose",
        "tags",
        "keys",
        _readable_body().alias("body"),
    )


def show_message_lines(messages: DataFrame) -> PrintedRows:
    """Print one tab-separated line per message: store time, queue:offset, tags, keys and body."""
    fields = messages.select(
        F.date_format("store_time", TIME_FORMAT.replace(" ", "'T'")),
        F.concat_ws(":", "queue_id", "queue_offset"),
        "tags",
        F.array_join("keys", " "),
        _readable_body(),
    )
    escapes = str.maketrans({"\n": r"\n", "\r": r"\r", "\t": r"\t"})
    return print_lines(
        "\t".join((value or "").translate(escapes) for value in row) + "\n"
        for row in fields.toLocalIterator()
    )


def _readable_body() -> Column:
    compressed = F.when(is_compressed(), F.format_string("(compressed, %d bytes)", F.length("body")))
    ellipsis = F.when(F.length("body") > CHARACTERS_SHOWN // 2, "…")
    prefix = F.concat_ws("", F.lit("0x"), F.hex(F.substring("body", 1, CHARACTERS_SHOWN // 2)), ellipsis)
    return F.coalesce("body_text", compressed, prefix)


def print_lines(lines: Iterable[str], limit: int | None = None) -> PrintedRows:
    """Write up to `limit` lines to stdout. On a terminal, control characters are escaped."""
    count, is_terminal = 0, sys.stdout.isatty()
    try:
        for line in lines:
            if count == limit:
                return PrintedRows(count, is_truncated=True)
            sys.stdout.write(printable(line) if is_terminal else line)
            count += 1
        sys.stdout.flush()
    except BrokenPipeError:
        discard_output(sys.stdout)
        return PrintedRows(count, is_truncated=True)
    return PrintedRows(count, is_truncated=False)


def _print_tables(rows: DataFrame, limit: int | None) -> PrintedRows:
    console = terminal()
    names = rows.columns
    are_numbers = [isinstance(field.dataType, T.NumericType) for field in rows.schema]
    are_texts = [not isinstance(field.dataType, T.NumericType | T.TimestampType) for field in rows.schema]
    # The driver holds at most two partitions.
    found = rows.select(*(_shortened_in_spark(field) for field in rows.schema)).toLocalIterator(
        prefetchPartitions=True
    )
    left, count = sys.maxsize if limit is None else limit, 0
    while batch := list(islice(found, min(ROWS_PER_TABLE, left - count))):
        lines = [[cell(value) for value in row] for row in batch]
        table = fit_table(names, are_texts, are_numbers, lines, console.width)
        if table is not None:
            console.print(table)
        else:
            _print_vertically(console, names, lines, count)
        count += len(batch)
    return PrintedRows(count, is_truncated=next(found, None) is not None)


def _shortened_in_spark(field: T.StructField) -> Column:
    """Truncate a column in Spark, so that large bodies never reach the driver."""
    value = column_of(field)
    if isinstance(field.dataType, T.TimestampType):
        return F.date_format(value, TIME_FORMAT)
    if isinstance(field.dataType, T.BinaryType):
        return F.substring(value, 1, BYTES_SHOWN)
    if isinstance(field.dataType, T.StringType):
        return F.substring(value, 1, CHARACTERS_SHOWN + 1)
    if isinstance(field.dataType, T.VariantType):
        return F.to_json(value)
    return (
        value
        if _has_python_values(field.dataType)
        else F.substring(value.cast("string"), 1, CHARACTERS_SHOWN + 1)
    )


def _has_python_values(kind: T.DataType) -> bool:
    """Return whether every value of a Spark type can be collected to Python without loss.

    False for dates, timestamps and intervals: years after 9999, time zones and month intervals do not convert.
    """
    if isinstance(kind, T.ArrayType):
        return _has_python_values(kind.elementType)
    if isinstance(kind, T.MapType):
        return _has_python_values(kind.keyType) and _has_python_values(kind.valueType)
    if isinstance(kind, T.StructType):
        return all(_has_python_values(field.dataType) for field in kind)
    held = (T.NumericType, T.BooleanType, T.StringType, T.BinaryType, T.VariantType, T.NullType)
    return isinstance(kind, held)


def fit_table(
    names: Sequence[str],
    are_texts: Sequence[bool],
    are_numbers: Sequence[bool],
    lines: Sequence[Sequence[str]],
    width: int,
) -> Table | None:
    """Lay out a table that truncates text to fit `width`. Returns None if a text column would be too narrow."""
    table = Table(
        box=box.SIMPLE_HEAD, pad_edge=False, padding=(0, GAP - 1, 0, 0), header_style="bold", show_edge=False
    )
    least = 0
    for name, is_text, is_number, *values in zip(names, are_texts, are_numbers, *lines, strict=True):
        widest = max(map(cell_len, (name, *values)))
        least += GAP + (min(widest, MIN_TEXT_WIDTH) if is_text else widest)
        # Rich shrinks only columns that allow wrapping. The cells themselves still do not wrap.
        table.add_column(_one_line(name), justify="right" if is_number else "left", no_wrap=not is_text)
    for line in lines:
        table.add_row(*map(_one_line, line))
    return table if least <= width else None


def _one_line(text: str) -> Text:
    return Text(text, no_wrap=True, overflow="ellipsis")


def _print_vertically(
    console: Console, names: Sequence[str], lines: Sequence[Sequence[str]], before: int
) -> None:
    for number, line in enumerate(lines, start=before + 1):
        console.print(Text(f"row {number}", style="bold"))
        block = Table(box=None, show_header=False, pad_edge=False)
        block.add_column(no_wrap=True)
        block.add_column(overflow="fold")
        for name, value in zip(names, line, strict=True):
            block.add_row(Text(f"  {name}"), Text(value))
        console.print(block)


def cell(value: Any) -> str:
    """Format and truncate a value for a table cell.

    >>> cell({"a": "1", "b": None}), cell(["x", "y"]), cell(b"\\x00\\xff"), cell(None)
    ('a=1 b=', 'x y', '0x00FF', '')
    """
    if value is None:
        return ""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, bytes | bytearray):
        return _shortened(_bytes_as_text(bytes(value)))
    if isinstance(value, Row):
        value = value.asDict()
    if isinstance(value, dict):
        return _shortened(" ".join(f"{name}={cell(one)}" for name, one in value.items()))
    if isinstance(value, list):
        return _shortened(" ".join(cell(one) for one in value))
    return _shortened(str(value))


def _shortened(text: str) -> str:
    visible = "".join(character if character.isprintable() else " " for character in text)
    return visible if len(visible) <= CHARACTERS_SHOWN else visible[: CHARACTERS_SHOWN - 1] + "…"


def _bytes_as_text(value: bytes) -> str:
    # Truncation can split a UTF-8 character of up to four bytes.
    for missing in range(4 if len(value) == BYTES_SHOWN else 1):
        try:
            return value[: len(value) - missing].decode("utf-8")
        except UnicodeDecodeError:
            continue
    return "0x" + value.hex().upper()


def terminal() -> Console:
    """Create a console on stderr. It uses the terminal's width and colours if there is a terminal."""
    is_known = sys.stderr.isatty() or "COLUMNS" in os.environ
    return Console(
        stderr=True,
        highlight=False,
        markup=False,
        emoji=False,
        width=None if is_known else WIDTH_WITHOUT_TERMINAL,
    )
