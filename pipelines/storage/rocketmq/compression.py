"""Compress and decompress bodies as RocketMQ clients do (docs/rocketmq/consume-filter-ha.md 1.6)."""

import zlib
from collections.abc import Callable
from enum import StrEnum

import lz4.frame
import pyarrow as pa
from pyspark.sql import Column

from commitlake.pipelines.engine.spark_internals.arrow import over_columns
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED, COMPRESSION_BITS, LZ4, ZLIB, ZSTD

LEVEL = 5


class Codec(StrEnum):
    """A body compression codec."""

    zlib = "zlib"
    lz4 = "lz4"
    zstd = "zstd"


# Bits 8 to 10 of sys_flag identify the codec.
SYS_FLAG_BITS = {Codec.lz4: LZ4, Codec.zstd: ZSTD, Codec.zlib: ZLIB}


def _lz4(body: bytes) -> bytes:
    # The LZ4 library of RocketMQ's Java consumer rejects frames with linked blocks.
    return bytes(lz4.frame.compress(body, compression_level=LEVEL, block_linked=False))


def _zstd(body: bytes) -> bytes:
    return bytes(pa.Codec("zstd", LEVEL).compress(body, asbytes=True))


_COMPRESS: dict[Codec, Callable[[bytes], bytes]] = {
    Codec.zlib: lambda body: zlib.compress(body, LEVEL),
    Codec.lz4: _lz4,
    Codec.zstd: _zstd,
}


def compressed(body: Column, codec: Codec) -> Column:
    """Compress a binary column, preserving nulls. Uses a UDF because Spark has no such function."""

    def compress(bodies: pa.Array) -> pa.Array:
        pack = _COMPRESS[codec]
        return pa.array([None if body is None else pack(body) for body in bodies.to_pylist()], pa.binary())

    return over_columns(compress, "binary", body)


class BodyTooLarge(ValueError):
    """A decompressed body exceeds the store's maxUnpackedBytes."""


def unpacked(body: bytes, sys_flag: int, max_bytes: int) -> bytes:
    """Return the body as the producer sent it, decompressing it if sys_flag marks it as compressed.

    Raises:
        BodyTooLarge: As soon as the output exceeds `max_bytes`. A 4 MB body can expand to 127 GB of zeros.
    """
    if not sys_flag & COMPRESSED:
        return body
    codec = {LZ4: "lz4", ZSTD: "zstd"}.get(sys_flag & COMPRESSION_BITS)
    if codec is None:
        found = _inflated(body, max_bytes + 1)
    else:
        found = bytes(pa.input_stream(pa.py_buffer(body), compression=codec).read(max_bytes + 1))
    if len(found) > max_bytes:
        raise BodyTooLarge(
            f"a compressed body of {len(body)} bytes expands to more than {max_bytes} (setting maxUnpackedBytes)"
        )
    return found


def _inflated(body: bytes, at_most: int) -> bytes:
    """Decompress up to `at_most` bytes of a zlib stream. Raises zlib.error if the stream is truncated."""
    unpacking = zlib.decompressobj()
    found = unpacking.decompress(body, at_most)
    if len(found) < at_most and not unpacking.eof:
        raise zlib.error("the compressed body is truncated")
    return found
