"""Scan a JSON input once for field names and irregularities, so that later reads skip unneeded parsing and checks."""

import json
import re
from dataclasses import dataclass
from typing import Any, NoReturn

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs import limits
from commitlake.pipelines.messaging.inputs.json_text import (
    after_flat_fields,
    has_decimals,
    has_text,
    is_garbled,
)
from commitlake.pipelines.messaging.inputs.scan import FileScan, translating_read_errors

# A plain line stays below all of Jackson's limits, of which the lowest is 50,000 characters for a name.
_PLAIN_CHARS, _PLAIN_BRACKETS, _PLAIN_DIGITS = 40_000, 200, 20
# An escaped surrogate, or a byte that was not UTF-8.
_SURROGATE = re.compile(r"\\u[dD][89a-fA-F]|[\ud800-\udfff]")


@dataclass(frozen=True)
class JsonSurvey:
    """The field names and irregularities that a preliminary scan found in a JSON input.

    Attributes:
        names: The top-level field names, sorted.
        malformed_files: Indexes of the files with a line that is not a JSON object.
        bytes_by_file: Per file index, the size of the lines that were read, including their newlines.
        overlong_files: Indexes of the files in which a line over the limit was read.
        has_garbled: Whether a line has invalid UTF-8 or an unpaired surrogate.
        has_decimals: Whether a line has a number that Spark's parser would reformat, such as `1.50`.
        has_repeated_names: Whether an object has the same name twice.
        may_have_trailing_text: Whether text may follow the object on some line.
        is_flat: Whether every value is a string or null, except in `TYPED_FIELDS`.
    """

    names: tuple[str, ...]
    malformed_files: tuple[int, ...]
    bytes_by_file: dict[int, int]
    overlong_files: tuple[int, ...]
    has_garbled: bool
    has_decimals: bool
    has_repeated_names: bool
    may_have_trailing_text: bool
    is_flat: bool


def plain_json_fields(line: str) -> dict[str, Any] | None:
    """Parse a JSON object if `survey_json` would certainly find nothing irregular in it. Otherwise return None.

    >>> plain_json_fields('{"flag": 1}'), plain_json_fields('{"flag": 1.0}')
    ({'flag': 1}, None)
    """
    if (
        len(line) > _PLAIN_CHARS
        or line.count("[") + line.count("{") > _PLAIN_BRACKETS
        or _SURROGATE.search(line)
    ):
        return None
    try:
        fields = _PLAIN_DECODER.decode(line)
    except ValueError:
        return None
    return fields if isinstance(fields, dict) else None


def _refuse(text: str) -> NoReturn:
    raise ValueError(text)


def _plain_integer(text: str) -> int:
    return _refuse(text) if text == "-0" or len(text) > _PLAIN_DIGITS else int(text)


def _plain_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    return fields if len(fields := dict(pairs)) == len(pairs) else _refuse("a repeated name")


_PLAIN_DECODER = json.JSONDecoder(
    parse_float=_refuse, parse_constant=_refuse, parse_int=_plain_integer, object_pairs_hook=_plain_object
)


def survey_json(lines: DataFrame, scan: FileScan) -> JsonSurvey:
    """Collect the field names and irregularities of JSON lines. Raises BadInput if there are too many distinct names."""
    rest, shape, of_shape = _shape_columns(limits.MAX_LINE_BYTES)
    name, name_or_file, of_name = _name_columns()
    # Lines mostly share a few lists of names, so aggregating first leaves little to explode.
    shapes = lines.withColumn("rest", rest).groupBy(*shape).agg(*of_shape)
    summary = shapes.coalesce(1).withColumn("name", name).groupBy(*name_or_file).agg(*of_name)
    with translating_read_errors():
        rows = summary.take(len(scan.files) + limits.MAX_FIELD_NAMES + 1)
    files = {scan.hashes[row.file]: row for row in rows if row.name is None}
    if len(rows) - len(files) > limits.MAX_FIELD_NAMES:
        raise BadInput(
            f"The input exceeds the limit of {limits.MAX_FIELD_NAMES:,} distinct top-level field names. "
            "Move variable names into the body or into properties.",
            code="INPUT_LIMIT_EXCEEDED",
        )
    return JsonSurvey(
        names=tuple(sorted({row.name for row in rows if row.name is not None})),
        malformed_files=tuple(sorted(index for index, row in files.items() if row.malformed)),
        bytes_by_file={index: row.bytes for index, row in files.items()},
        overlong_files=tuple(
            sorted(index for index, row in files.items() if row.longest > limits.MAX_LINE_BYTES)
        ),
        has_garbled=any(row.garbled for row in rows),
        has_decimals=any(row.decimals for row in rows),
        has_repeated_names=any(row.repeated for row in rows),
        may_have_trailing_text=any(row.trailing for row in rows),
        is_flat=not any(row.nested for row in rows),
    )


@per_application
def _shape_columns(max_line_bytes: int) -> tuple[Column, list[Column], list[Column]]:
    """Build the column `rest`, and the keys and aggregates that summarize a file's lines with the same field names."""
    size_bytes = F.octet_length("value")
    line = F.when(size_bytes <= max_line_bytes, F.col("value"))
    rest = F.col("rest")
    aggregates = [
        F.sum(size_bytes + 1).alias("bytes"),
        F.max(size_bytes).alias("longest"),
        F.max(has_text(line)).alias("has_text"),
        F.max(is_garbled(line)).alias("garbled"),
        F.max(F.when(rest != "}", has_decimals(F.when(rest == "", line).otherwise(rest)))).alias("decimals"),
        F.max((rest == "") & has_text(line)).alias("trailing"),
        F.max((rest != "}") & has_text(line)).alias("nested"),
    ]
    return after_flat_fields(line), [F.col("file_hash"), F.json_object_keys(line).alias("names")], aggregates


@per_application
def _name_columns() -> tuple[Column, list[Column], list[Column]]:
    """Build the generator, keys and aggregates of a summary with one row per name, and one per file with a null name."""
    name, names = F.col("name"), F.col("names")
    with_null = F.array_append(F.coalesce(names, F.array().cast("array<string>")), F.lit(None).cast("string"))
    return (
        F.explode(with_null),
        [name, F.when(name.isNull(), F.col("file_hash")).alias("file")],
        [
            F.sum("bytes").alias("bytes"),
            *[
                F.max(column).alias(column)
                for column in ("longest", "garbled", "decimals", "trailing", "nested")
            ],
            F.max(names.isNull() & F.col("has_text")).alias("malformed"),
            F.max(F.when(name.isNull(), F.size(names) > F.size(F.array_distinct(names)))).alias("repeated"),
        ],
    )
