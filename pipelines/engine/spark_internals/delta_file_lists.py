"""Work with a Delta table's data files and transaction versions on the driver. Needs no JVM."""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.parquet as pq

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


@dataclass(frozen=True, eq=False)
class AddAction:
    """A data file's `add` action from the Delta log, as parsed JSON."""

    fields: Mapping[str, Any]

    @cached_property
    def name(self) -> str:
        """The file's path, relative to the table unless another tool added it from elsewhere."""
        return unquote(self.fields["path"])

    @property
    def base_name(self) -> str:
        """The file's name without its directories."""
        return self.name.rpartition("/")[2]

    @property
    def partition(self) -> Mapping[str, str | None]:
        return self.fields["partitionValues"] or {}

    @property
    def size(self) -> int:
        return int(self.fields["size"])

    @cached_property
    def stats(self) -> Mapping[str, Any]:
        """The file's row count and column ranges. Empty if its writer collected none."""
        return dict(json.loads(self.fields.get("stats") or "{}"))

    @cached_property
    def is_plain(self) -> bool:
        """Whether the file can be read as plain Parquet under the table's directory."""
        return not EXTERNAL_OR_GLOB.search(self.name) and not self.fields.get("deletionVector")

    def updated(self, **fields: Any) -> AddAction:
        return AddAction({**self.fields, **fields})


@dataclass(frozen=True)
class TableState:
    """A table version's data files by name, and its latest transaction version by application id."""

    files: Mapping[str, AddAction]
    transactions: Mapping[str, int]

    def after(self, commits: Iterable[Sequence[Mapping[str, Any]]]) -> TableState:
        """Apply the actions of later commits, oldest first."""
        files, transactions = dict(self.files), dict(self.transactions)
        for actions in commits:
            # A new deletion vector removes and adds the same file in one commit, in any order.
            for action in actions:
                if "remove" in action:
                    files.pop(unquote(action["remove"]["path"]), None)
            for action in actions:
                if "add" in action:
                    file = AddAction(action["add"])
                    files[file.name] = file
                elif "txn" in action:
                    transactions[action["txn"]["appId"]] = action["txn"]["version"]
        return TableState(files, transactions)


EMPTY_STATE = TableState({}, {})


def checkpoint_actions(content: bytes) -> list[dict[str, Any]] | None:
    """Return the `add` and `txn` actions of a checkpoint file. None if it has sidecar files or no JSON statistics."""
    checkpoint = pq.ParquetFile(pa.BufferReader(content))
    schema = checkpoint.schema_arrow
    if "sidecar" in schema.names or "stats" not in schema.field("add").type.names:
        return None
    return [
        {kind: {name: value for name, value in fields.items() if not name.endswith("_parsed")}}
        for kind in ("add", "txn")
        for fields in checkpoint.read([kind])[kind].drop_null().to_pylist(maps_as_pydicts="strict")
    ]


def as_arrow(files: Sequence[AddAction]) -> pa.Table:
    """Convert files to a table with FILE_COLUMNS."""
    rows = [
        (file.fields["path"], list(file.partition.items()), file.size, file.fields.get("stats"))
        for file in files
    ]
    columns = zip(*rows, strict=True) if rows else [()] * len(FILE_COLUMNS)
    return pa.table([list(column) for column in columns], FILE_COLUMNS)


def column_maximum(files: Sequence[AddAction], column: str) -> int | None:
    """Return a numeric column's maximum from file statistics: -1 without rows, None if statistics are missing."""
    stats = [file.stats for file in files]
    values = [each.get("maxValues", {}).get(column) for each in stats if each.get("numRecords") != 0]
    return None if None in values else max(map(int, values), default=-1)


def row_count(files: Iterable[AddAction]) -> int | None:
    """Sum the files' row counts, or return None if one has no statistics."""
    counts: list[Any] = [file.stats.get("numRecords") for file in files]
    return None if None in counts else sum(counts)
