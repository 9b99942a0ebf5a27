"""Decompress message bodies. Spark SQL has no function for it, so this needs a Python UDF."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol, runtime_checkable

from pyspark.sql import Column, DataFrame, Row
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED, COMPRESSION_BITS, LZ4, ZSTD
from commitlake.pipelines.storage.rocketmq.redaction import EXPIRED_MARK
from commitlake.schemas import COMMITLOG, Table

# Arrow's gzip codec also reads zlib, which is RocketMQ's default.
_CODECS, _DEFAULT_CODEC = {LZ4: "lz4", ZSTD: "zstd"}, "gzip"
_ZLIB_HEADERS = (b"\x78\x01", b"\x78\x5e", b"\x78\x9c", b"\x78\xda")
_FRAME_MAGICS = (b"\x04\x22\x4d\x18", b"\x28\xb5\x2f\xfd")
_CHUNK_BYTES = 64 * 1024
# A small input batch can expand to gigabytes, so output batches end after this many bytes.
_BATCH_BYTES = 16 * 1024**2
# Parquet cannot evaluate a bit mask. This wider condition lets it skip row groups by their statistics and dictionaries,
# including those whose messages only have transaction, multi-tag or IPv6 bits.
_MAY_BE_COMPRESSED = f"sys_flag < 0 OR sys_flag >= 64 OR sys_flag IN {tuple(range(COMPRESSED, 64, 2))}"


# Most log files to scan for a compressed message.
MAX_CHECKED_FILES = 50


@runtime_checkable
class LogMetadata(Protocol):
    """The methods of a store snapshot that views use to read file statistics and settings."""

    def read(self, table: Table) -> DataFrame: ...

    def rows(self, table: Table) -> Sequence[Row]: ...

    def listed_files(self, table: Table) -> Sequence[AddAction] | None: ...

    def greatest_by_statistics(self, table: Table, column: str) -> int | None: ...

    def cached(self, name: str, tables: Sequence[Table], compute: Callable[[], bool], /) -> bool: ...


def may_be_compressed(snapshot: LogMetadata) -> bool:
    """Return whether the commit log may contain a message with a compressed body.

    A log with many files and any flags is assumed to, because checking could cost more than running the decompression UDF.
    So is a log with redacted rows, all of which the check would read.
    """
    if (files := snapshot.listed_files(COMMITLOG)) is None:
        return True
    greatest = snapshot.greatest_by_statistics(COMMITLOG, "sys_flag")
    if greatest in (-1, 0):  # an empty log, or only plain messages
        return False
    if len(files) > MAX_CHECKED_FILES or (
        greatest is not None and (greatest & COMPRESSED or greatest >= EXPIRED_MARK)
    ):
        return True
    return snapshot.cached(
        "has compressed messages",
        (COMMITLOG,),
        lambda: not only_compressed(snapshot.read(COMMITLOG)).isEmpty(),
    )


def without_decompression(messages: DataFrame) -> DataFrame:
    """Copy `body` to `payload`, for a log that had no compressed message when the DataFrame was created.

    A DataFrame over a live table also sees later messages. If one of those is compressed, reading its `payload` or
    `body_text` fails with an error that tells the user to get the view again.
    """
    error = F.raise_error(
        "the store received its first compressed message after this DataFrame was created; "
        "get the view from the store again to read its body_text"
    )
    guard = F.when(is_compressed(), error)
    return messages.withColumns(
        {"body_text": guard.otherwise(F.col("body_text")), "payload": guard.otherwise(F.col("body"))}
    )


def is_compressed() -> Column:
    """Return whether a log row's body is compressed."""
    return F.expr(f"sys_flag & {COMPRESSED} != 0")


def only_compressed(rows: DataFrame) -> DataFrame:
    """Keep the log rows with a compressed body, without reading files and row groups that have none."""
    return rows.where(F.expr(_MAY_BE_COMPRESSED) & is_compressed())


def with_decompressed_text(messages: DataFrame, max_bytes: int) -> DataFrame:
    """Set `body_text` of compressed `messages` rows, preserving partitions and order.

    It stays NULL if the body is corrupt, is not UTF-8 or expands beyond `max_bytes`.
    """
    return with_payload(messages, max_bytes).drop("payload")


def with_payload(messages: DataFrame, max_bytes: int) -> DataFrame:
    """Add each message's uncompressed body as `payload`, and set `body_text` from it."""
    rows = messages.withColumn("payload", decompressed_body(F.col("body"), max_bytes))
    return rows.withColumn("body_text", F.try_validate_utf8(F.col("payload").cast("string")))


def with_plain_bodies(messages: DataFrame, max_bytes: int) -> DataFrame:
    """Replace each compressed `body` with its content, and clear the compression bits of `sys_flag`.

    Keeps the columns, partitions and order of a batch or streaming DataFrame. Reading a body that is corrupt or expands
    beyond `max_bytes` fails the query.

    Raises:
        BadInput: If `body` or `sys_flag` is missing.
    """
    if missing := [name for name in ("body", "sys_flag") if name not in messages.columns]:
        raise BadInput(
            f"The DataFrame has no column {' or '.join(missing)}; decompress needs body and sys_flag. Call "
            "it before select.",
            code="INPUT_MISSING_COLUMN",
        )
    where = F.col("physical_offset") if "physical_offset" in messages.columns else F.lit("unknown")
    unreadable = F.format_string(
        "BODY_UNREADABLE: the compressed body at physical offset %s is corrupt or expands beyond maxUnpackedBytes "
        f"({max_bytes:,}). Raise that setting, or filter the message out before decompressing",
        where,
    )
    flag = F.col("sys_flag")
    content = decompressed_body(F.col("body"), max_bytes)
    rows = messages.withColumns(
        {
            "body": F.coalesce(content, F.when(is_compressed(), F.raise_error(unreadable))),
            "sys_flag": flag.bitwiseAND(~(COMPRESSED | COMPRESSION_BITS)),
        }
    )
    if "body_text" not in rows.columns:
        return rows
    return rows.withColumn("body_text", F.try_validate_utf8(F.col("body").cast("string")))


def looks_compressed(body: Column) -> Column:
    """Test whether a binary body starts like the output of one of RocketMQ's codecs: zlib, LZ4 or Zstandard."""
    # One zlib header is the text `x^`.
    is_zlib = F.substring(body, 1, 2).isin(*_ZLIB_HEADERS) & ~F.is_valid_utf8(body.cast("string"))
    return is_zlib | F.substring(body, 1, 4).isin(*_FRAME_MAGICS)


def decompressed_body(body: Column, max_bytes: int) -> Column:
    """Decompress `body` if the row's `sys_flag` says so. NULL if it is corrupt or expands beyond `max_bytes`.

    Only compressed bodies are sent to Python, and Spark drops the UDF from queries that do not read its result.
    """
    import pandas as pd  # slow to import, and most commands never get here

    decompress = decompressor(max_bytes)

    def decompress_batches(batches: Iterator[tuple[pd.Series, pd.Series]]) -> Iterator[pd.Series]:
        for bodies, flags in batches:
            contents: list[bytes | None] = []
            size_bytes = 0
            for stored, flag in zip(bodies.tolist(), flags.tolist(), strict=True):
                if size_bytes > _BATCH_BYTES:
                    yield pd.Series(contents, dtype=object)
                    contents, size_bytes = [], 0
                contents.append(None if stored is None else decompress(stored, int(flag)))
                size_bytes += len(contents[-1] or b"")
            yield pd.Series(contents, dtype=object)

    pandas_udf: Any = F.pandas_udf  # the stubs lack this signature
    content = pandas_udf(decompress_batches, "binary")(F.when(is_compressed(), body), "sys_flag")
    return F.when(is_compressed(), content).otherwise(body)


def decompressor(max_bytes: int) -> Callable[[bytes, int], bytes | None]:
    """Build a function of (body, sys_flag) that returns the decompressed body, or None if it is corrupt or too large.

    A nested function is pickled by value, so executors and Spark Connect servers do not need commitlake installed.
    """

    def decompress(body: bytes, sys_flag: int) -> bytes | None:
        import pyarrow as pa

        content = bytearray()
        try:
            codec = _CODECS.get(sys_flag & COMPRESSION_BITS, _DEFAULT_CODEC)
            stream = pa.input_stream(pa.py_buffer(body), compression=codec)
            while chunk := stream.read(_CHUNK_BYTES):
                content += chunk
                if len(content) > max_bytes:
                    return None
        except OSError, ValueError:
            return None
        return bytes(content)

    return decompress
