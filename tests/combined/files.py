"""Read stores and targets without Spark or the code under test."""

import json
import re
from collections import defaultdict
from functools import lru_cache
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlparse

import pyarrow.parquet as pq
from deltalake import DeltaTable

from tests.lake.marking import scan

SECRET = re.compile(rb"zq\d+x\d+qz")
REASON = "request of day "


def local_path(uri: str) -> Path:
    return Path(unquote(urlparse(uri).path))


def read_table(table: Path) -> list[dict[str, Any]]:
    """Return the current rows of a Delta table, without partition columns. An absent table has none."""
    if not any(table.glob("_delta_log/*.json")):
        return []
    opened = DeltaTable(table)
    if "deletionVectors" in (opened.protocol().reader_features or ()):
        return scan(table).to_pylist()
    paths = map(local_path, opened.file_uris())
    return [row for path in paths for row in pq.ParquetFile(path).read().to_pylist()]


def read_log(store: Path) -> list[dict[str, Any]]:
    return sorted(read_table(store / "commitlog"), key=lambda row: row["physical_offset"])


def column_types(table: Path) -> dict[str, object]:
    return {each["name"]: each["type"] for each in json.loads(DeltaTable(table).schema().to_json())["fields"]}


def doubt_mark(table: Path, name: str) -> int:
    """Return what a target has recorded about its gaps or body errors, or -1."""
    return (DeltaTable(table).transaction_version(f"commitlake.doubts.{name}") or 0) - 1


def erasure_states(store: Path) -> dict[int, set[str]]:
    """Return, by day of request, the states that a store reports for an erasure's rows."""
    states = defaultdict(set)
    for row in read_table(store / "erasures"):
        if row["reason"].startswith(REASON):
            states[int(row["reason"].removeprefix(REASON))].add(row["state"])
    return dict(states)


def secrets_in(directory: Path) -> dict[str, Path]:
    """Return every secret in any file under a directory, current or not, with one of the files that hold it."""
    paths = (path for path in sorted(directory.rglob("*")) if path.is_file())
    return {secret: path for path in paths for secret in _secrets_of(path, path.stat().st_mtime_ns)}


@lru_cache(maxsize=100_000)
def _secrets_of(path: Path, modified_ns: int) -> set[str]:
    content = path.read_bytes()
    if content[:4] == content[-4:] == b"PAR1":
        content += repr(pq.ParquetFile(path).read().to_pylist()).encode()
    return {secret.decode() for secret in SECRET.findall(content)}
