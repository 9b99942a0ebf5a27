"""Search every file under a directory for a marker, without Spark or the code under test."""

import zlib
from collections.abc import Iterator
from pathlib import Path

import pyarrow.parquet as pq

ACCEPT, REJECT = (f"tests.maintenance.erase.listeners:{name}" for name in ("accept", "reject"))


def files_with(marker: str, directory: str | Path) -> list[str]:
    """Return the files whose name, raw bytes or decoded Parquet values contain the marker."""
    wanted, root = marker.encode(), Path(directory)
    files = sorted(path for path in root.rglob("*") if path.is_file())
    assert files
    return [
        str(path.relative_to(root))
        for path in files
        if any(wanted in content for content in (str(path.relative_to(root)).encode(), *_contents(path)))
    ]


def _contents(path: Path) -> Iterator[bytes]:
    raw = path.read_bytes()
    yield raw
    if raw[:4] == raw[-4:] == b"PAR1":
        for row in pq.ParquetFile(path).read().to_pylist():
            yield repr(row).encode()
            if row.get("body") and row.get("sys_flag", 0) & 1:
                yield zlib.decompress(row["body"])
