"""Fill `body_text` for compressed messages. Spark SQL cannot decompress, so this needs a Python UDF."""

from collections.abc import Callable, Iterator
from typing import Any

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.rocketmq.flags import COMPRESSED, COMPRESSION_BITS, LZ4, ZSTD

# Arrow's gzip codec also reads zlib, which is RocketMQ's default.
_CODECS, _DEFAULT_CODEC = {LZ4: "lz4", ZSTD: "zstd"}, "gzip"
_CHUNK_BYTES = 64 * 1024
# A small input batch can expand to gigabytes, so output batches end after this many characters.
_BATCH_CHARACTERS = 16 * 1024**2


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
    """Build a function from (compressed body, sys_flag, max_bytes) to text or None.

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
