"""Work with a Delta table's list of data files on the driver."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote, unquote

import pyarrow as pa

# Matches a file name that is an absolute path or a URI, or that Spark would treat as a glob.
EXTERNAL_OR_GLOB = re.compile(r"\A/|:|[{}\[\]*?\\]")

FILE_COLUMNS = pa.schema(
    [
        ("path", pa.string()),
        ("partitionValues", pa.map_(pa.string(), pa.string())),
        ("size", pa.int64()),
        ("stats", pa.string()),
    ]
)


@dataclass(frozen=True)
class ListedFile:
    """A data file: path relative to the table, partition values, size in bytes, and JSON statistics if any."""

    name: str
    partition: Mapping[str, str | None]
    size: int
    stats: str | None


def directly_readable(adds: Sequence[Mapping[str, Any]]) -> list[ListedFile] | None:
    """Parse `add` actions. Return None if a file cannot be read as plain Parquet under the table's directory."""
    files = [
        ListedFile(unquote(add["path"]), add["partitionValues"], add["size"], add.get("stats"))
        for add in adds
    ]
    if any(EXTERNAL_OR_GLOB.search(file.name) for file in files) or any(
        add.get("deletionVector") for add in adds
    ):
        return None
    return files


def as_arrow(files: Sequence[ListedFile]) -> pa.Table:
    """Convert files to a table with FILE_COLUMNS, with paths escaped as in the Delta log."""
    rows = [
        (quote(file.name, safe="/="), list(file.partition.items()), file.size, file.stats) for file in files
    ]
    columns = zip(*rows, strict=True) if rows else [()] * len(FILE_COLUMNS)
    return pa.table([list(column) for column in columns], FILE_COLUMNS)


def column_maximum(files: Sequence[ListedFile], column: str) -> int | None:
    """Return a numeric column's maximum from file statistics: -1 without rows, None if statistics are missing."""
    stats = [json.loads(file.stats or "{}") for file in files]
    values = [each.get("maxValues", {}).get(column) for each in stats if each.get("numRecords") != 0]
    return None if None in values else max(map(int, values), default=-1)
