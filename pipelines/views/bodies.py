"""Fill `body_text` for compressed messages. Spark SQL cannot decompress, so this needs a Python UDF."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol, runtime_checkable

from pyspark.sql import Column, DataFrame, Row
from pyspark.sql import functions as F

from commitlake.pipelines.rocketmq.flags import COMPRESSED, COMPRESSION_BITS, LZ4, ZSTD
from commitlake.schemas import COMMITLOG, Table

# Arrow's gzip codec also reads zlib, which is RocketMQ's default.
_CODECS, _DEFAULT_CODEC = {LZ4: "lz4", ZSTD: "zstd"}, "gzip"
_CHUNK_BYTES = 64 * 1024
# A small input batch can expand to gigabytes, so output batches end after this many characters.
_BATCH_CHARACTERS = 16 * 1024**2


@runtime_checkable
class LogMetadata(Protocol):
    """The methods of a store snapshot that views use to plan decompression."""

    def read(self, table: Table) -> DataFrame: ...

    def rows(self, table: Table) -> Sequence[Row]: ...

    def listed_files(self, table: Table) -> Sequence[object] | None: ...

    def greatest_by_statistics(self, table: Table, column: str) -> int | None: ...

    def cached(self, name: str, tables: Sequence[Table], compute: Callable[[], bool], /) -> bool: ...


def may_be_compressed(snapshot: LogMetadata) -> bool:
    """Return False if the log is known to have no compressed message.

    A log of many files is not searched: that could cost more than the fixed overhead of decompression.
    """
    if snapshot.listed_files(COMMITLOG) is None:
        return True
    greatest = snapshot.greatest_by_statistics(COMMITLOG, "sys_flag")
    if greatest in (-1, 0):  # an empty log, or only plain messages
        return False
    if greatest is not None and greatest & COMPRESSED:
        return True
    return snapshot.cached(
        "has compressed messages",
        (COMMITLOG,),
        lambda: not snapshot.read(COMMITLOG).where(is_compressed()).isEmpty(),
    )


def without_decompression(messages: DataFrame) -> DataFrame:
    """Make reading the `body_text` of a compressed message fail instead of silently returning NULL.

    A DataFrame over a live table also sees messages that are appended after it was planned.
    """
    error = F.raise_error(
        "the store received its first compressed message after this DataFrame was created; "
        "get the view from the store again to read its body_text"
    )
    return messages.withColumn("body_text", F.when(is_compressed(), error).otherwise(F.col("body_text")))


def is_compressed() -> Column:
    """Return whether a log row's body is compressed."""
    # The comparison is redundant, but unlike the mask it lets Parquet skip row groups of plain messages.
    return (F.col("sys_flag") != 0) & (F.col("sys_flag").bitwiseAND(COMPRESSED) != 0)


def with_decompressed_text(messages: DataFrame, max_bytes: int) -> DataFrame:
    """Set `body_text` of compressed `messages` rows, preserving partitions and order.

    It stays NULL if the body is corrupt, is not UTF-8 or expands beyond `max_bytes`. Only compressed bodies are sent to
    Python, and Spark drops the UDF from queries that do not read `body_text`.
    """
    import pandas as pd  # slow to import, and most commands never get here

    decode = text_decoder()

    def decompress(batches: Iterator[tuple[pd.Series, pd.Series]]) -> Iterator[pd.Series]:
        for bodies, flags in batches:
            texts: list[str | None] = []
            characters = 0
            for body, flag in zip(bodies.tolist(), flags.tolist(), strict=True):
                if characters > _BATCH_CHARACTERS:
                    yield pd.Series(texts, dtype=object)
                    texts, characters = [], 0
                texts.append(None if body is None else decode(body, flag, max_bytes))
                characters += len(texts[-1] or "")
            yield pd.Series(texts, dtype=object)

    pandas_udf: Any = F.pandas_udf  # the stubs lack this signature
    text = pandas_udf(decompress, "string")(F.when(is_compressed(), F.col("body")), "sys_flag")
    return messages.withColumn("body_text", F.coalesce("body_text", text))


def text_decoder() -> Callable[[bytes, int, int], str | None]:
    """Build the function that workers use to decompress one message body to text. It returns None on failure.

    A nested function is pickled by value, so executors and Spark Connect servers do not need commitlake installed.
    """

    def decode(body: bytes, sys_flag: int, max_bytes: int) -> str | None:
        import pyarrow as pa

        content = bytearray()
        try:
            codec = _CODECS.get(sys_flag & COMPRESSION_BITS, _DEFAULT_CODEC)
            stream = pa.input_stream(pa.py_buffer(body), compression=codec)
            while chunk := stream.read(_CHUNK_BYTES):
                content += chunk
                if len(content) > max_bytes:
                    return None
            return content.decode()
        except (OSError, ValueError):
            return None

    return decode
