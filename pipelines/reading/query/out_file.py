"""Write the `--out` file of a command atomically, on the driver's file system."""

import shutil
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.errors import PySparkTypeError, UnsupportedOperationException
from pyspark.sql import DataFrame

from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.reading.query.encoding import CsvEncoder, json_lines, with_unique_names
from commitlake.pipelines.uris import local_path

_FORMATS = {".csv": "csv", ".json": "json", ".jsonl": "json", ".ndjson": "json", ".parquet": "parquet"}


def expect_out_file(out: str | Path) -> Path:
    """Validate the path of an output file before any work is done. Raises BadInput if it cannot be written."""
    path = Path(out)
    if ":/" in str(out) and local_path(str(out)) != str(out):
        problem = "--out is a URI; expected the path of a local file"
    elif failure := _access_failure(path):
        problem = f"--out is {out}, which cannot be accessed: {failure.strerror}"
    elif path.is_dir():
        problem = f"--out is {out}, a directory; expected a file in it"
    elif path.exists() and not path.is_file():
        problem = f"--out is {out}, a device or pipe; expected a regular file"
    elif not path.absolute().parent.is_dir():
        problem = f"--out is {out}, but there is no directory {path.absolute().parent}; create it first"
    else:
        return path
    raise BadInput(f"{problem}.", code="OUTPUT_NOT_WRITABLE")


def _access_failure(path: Path) -> OSError | None:
    """Return the error that `Path.exists` would hide, unless it means that the path does not exist."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as failure:
        return failure
    return None


def file_format(out: Path, requested: str | None) -> str:
    """Choose `csv`, `json` or `parquet` from the file extension and the requested format, which must agree."""
    by_extension = _FORMATS.get(out.suffix.lower())
    chosen = requested or by_extension
    if chosen is None or chosen not in _FORMATS.values():
        raise BadInput(
            f"Cannot tell the format of {str(out)!r}; use the extension .csv, .jsonl or .parquet, or --output csv, "
            "json or parquet.",
            code="INVALID_OPTION",
        )
    if by_extension not in (None, chosen):
        raise BadInput(f"--output {chosen} contradicts the extension of {out}.", code="CONFLICTING_OPTIONS")
    return chosen


def write_text(out: Path, text: str) -> int:
    """Write UTF-8 text and return its size in bytes."""
    with _replacing(out) as file:
        return file.write(text.encode())


def write_rows(
    rows: DataFrame, out: Path, format: str, limit: int | None, csv: CsvEncoder
) -> tuple[int, bool]:
    """Stream up to `limit` rows into one file, in order. Returns their number and whether the limit truncated them."""
    rows = with_unique_names(rows)
    with _replacing(out) as file:
        if format == "parquet":
            return _write_parquet(rows, file, limit)
        if format == "csv":
            file.write(csv.header(rows).encode())
        lines, count = csv.lines(rows) if format == "csv" else json_lines(rows), 0
        for line in islice(lines, limit):
            file.write(line.encode())
            count += 1
        return count, next(lines, None) is not None


def _write_parquet(rows: DataFrame, file: BinaryIO, limit: int | None) -> tuple[int, bool]:
    # Spark's own writer would leave a directory of parts, on the executors' file systems.
    def serialize(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            yield pa.record_batch({"batch": [batch.serialize().to_pybytes()]})

    try:
        schema = rows.limit(0).toArrow().schema
        writer = pq.ParquetWriter(file, schema, compression="zstd")
    except (PySparkTypeError, UnsupportedOperationException, pa.ArrowNotImplementedError) as failure:
        raise BadInput(
            f"A column cannot be written as Parquet; cast it to STRING. {with_period(failure)}",
            code="INVALID_SQL",
        ) from failure
    count = 0
    with writer:
        for row in rows.mapInArrow(serialize, "batch binary").toLocalIterator():
            batch = pa.ipc.read_record_batch(pa.py_buffer(row.batch), schema)
            if limit is not None and count + len(batch) > limit:
                writer.write_batch(batch.slice(0, limit - count))
                return limit, True
            writer.write_batch(batch)
            count += len(batch)
    return count, False


@contextmanager
def _replacing(out: Path) -> Iterator[BinaryIO]:
    """Yield a temporary file that replaces `out` on success, so readers never see a partial file."""
    target = out.resolve()
    temporary = target.with_name(f".commitlake-{uuid.uuid4().hex}")
    try:
        with temporary.open("wb") as file:
            if target.exists():
                shutil.copymode(target, temporary)
            yield file
        temporary.replace(target)
    except ConnectionError, TimeoutError:
        raise  # from the connection to Spark, not from the file
    except OSError as failure:
        raise BadInput(f"Cannot write {out}: {failure.strerror}.", code="OUTPUT_NOT_WRITABLE") from failure
    finally:
        temporary.unlink(missing_ok=True)
