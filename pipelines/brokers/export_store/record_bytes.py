"""Encode commit log rows in RocketMQ's binary record format (docs/rocketmq/store.md 1.2 to 1.5)."""

import ipaddress
import struct
import zlib

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.rocketmq.properties import LONGEST, PROPERTY_END
from commitlake.pipelines.storage.rocketmq.record import BLANK_BYTES
from commitlake.pipelines.storage.rocketmq.redaction import (
    ERASED_MARK,
    EXPIRED_MARK,
    RECORD_CRC,
    ROCKETMQ_BITS,
)
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX

V1_MAGIC, V2_MAGIC, BLANK_MAGIC = 0xDAA320A7, 0xDAA320AB, 0xCBD43194
_CRC_DIGITS = 10

# The log columns that a record contains.
COLUMNS = (
    "physical_offset",
    "size_bytes",
    "topic",
    "queue_id",
    "queue_offset",
    "flag",
    "sys_flag",
    "body_crc",
    "born_timestamp",
    "born_host",
    "store_timestamp",
    "store_host",
    "reconsume_times",
    "prepared_transaction_offset",
    "body",
    "properties",
)
# The fixed-width fields before the born host, and those between the store host and the body.
_BEFORE_HOSTS = np.dtype(
    [
        ("size_bytes", ">i4"),
        ("magic", ">u4"),
        ("body_crc", ">i4"),
        ("queue_id", ">i4"),
        ("flag", ">i4"),
        ("queue_offset", ">i8"),
        ("physical_offset", ">i8"),
        ("sys_flag", ">i4"),
        ("born_timestamp", ">i8"),
    ]
)
_AFTER_HOSTS = np.dtype(
    [("reconsume_times", ">i4"), ("prepared_transaction_offset", ">i8"), ("body_bytes", ">i4")]
)


def record_bytes(rows: pa.RecordBatch) -> pa.BinaryArray:
    """Encode log rows as RocketMQ binary records, which are contiguous in the returned array's buffer.

    Record format V2 has a two-byte topic length where V1 has one byte (docs/rocketmq/store.md 1.4). A row is encoded as V2
    if its `size_bytes` includes that extra byte.

    Raises:
        StoreError: If a row's properties exceed a broker's limit, or its parts do not add up to its size. The latter
            happens if an import replaced invalid UTF-8, which loses the original bytes.
    """
    topic, properties, body = (
        rows.column(name).cast(pa.binary()) for name in ("topic", "properties", "body")
    )
    sizes = _longs(rows.column("size_bytes"))
    topic_bytes, properties_bytes, body_bytes = (
        _longs(pc.binary_length(part)) for part in (topic, properties, body)
    )
    for row in np.flatnonzero(properties_bytes > LONGEST)[:1]:
        raise StoreError(
            f"The row at byte {rows.column('physical_offset')[row]} of the log has {properties_bytes[row]} bytes of "
            f"properties, but a broker reads at most {LONGEST} and would truncate its log there. Export with --format "
            "jsonl or parquet instead.",
            code="EXPORT_RECORD_INVALID",
        )
    born_host, store_host = _hosts(rows.column("born_host")), _hosts(rows.column("store_host"))
    host_bytes = _longs(pc.binary_length(born_host)) + _longs(pc.binary_length(store_host))
    fixed = _BEFORE_HOSTS.itemsize + 8 + _AFTER_HOSTS.itemsize + 1 + 2
    is_v2 = sizes - (fixed + host_bytes + body_bytes + topic_bytes + properties_bytes) == 1

    before = np.zeros(len(sizes), _BEFORE_HOSTS)
    after = np.zeros(len(sizes), _AFTER_HOSTS)
    for part in (before, after):
        for name in part.dtype.names or ():
            if name in rows.schema.names:
                part[name] = _longs(rows.column(name))
    before["magic"] = np.where(is_v2, V2_MAGIC, V1_MAGIC)
    after["body_bytes"] = body_bytes
    records = pc.binary_join_element_wise(
        _binary(before),
        born_host,
        _binary(_longs(rows.column("store_timestamp")).astype(">i8")),
        store_host,
        _binary(after),
        body,
        _topic_lengths(topic_bytes, is_v2),
        topic,
        _binary(properties_bytes.astype(">u2")),
        properties,
        pa.scalar(b"", pa.binary()),
    )
    wrong = np.flatnonzero(_longs(pc.binary_length(records)) != sizes)
    if len(wrong):
        offset, size, made = (
            int(_longs(column)[wrong[0]])
            for column in (
                rows.column("physical_offset"),
                rows.column("size_bytes"),
                pc.binary_length(records),
            )
        )
        raise StoreError(
            f"The row at byte {offset} of the log has a size of {size} bytes but encodes to {made}, because the imported "
            "record had text that is not UTF-8. It cannot be reconstructed; export with --format jsonl or parquet instead.",
            code="EXPORT_RECORD_INVALID",
        )
    return records


def with_record_crcs(rows: pa.RecordBatch) -> pa.RecordBatch:
    """Recompute the whole-record checksum of redacted rows that have one, for a broker with forceVerifyPropCRC."""
    flags, cleared = _longs(rows.column("sys_flag")), f"{RECORD_CRC}{'0' * _CRC_DIGITS}{PROPERTY_END}"
    is_redacted = (flags >= EXPIRED_MARK) & (flags <= ERASED_MARK | ROCKETMQ_BITS)
    if not is_redacted.any():
        return rows
    properties = rows.column("properties")
    is_stale = pc.and_(pa.array(is_redacted), pc.ends_with(properties, cleared))
    stale = rows.filter(is_stale)
    if not stale.num_rows:
        return rows
    checked = []
    for record, text in zip(
        record_bytes(stale).to_pylist(), stale.column("properties").to_pylist(), strict=True
    ):
        digits = f"{zlib.crc32(record[: -len(cleared)]) & INT_MAX:0{_CRC_DIGITS}d}"[
            ::-1
        ]  # least significant first
        checked.append(f"{text[: -len(cleared)]}{RECORD_CRC}{digits}{PROPERTY_END}")
    replaced = pc.replace_with_mask(properties, is_stale, pa.array(checked, properties.type))
    return rows.set_column(rows.schema.get_field_index("properties"), "properties", replaced)


def blank_record(free_bytes: int) -> bytes:
    """Return the 8-byte end marker for a log segment with `free_bytes` unused (docs/rocketmq/store.md 1.5)."""
    if free_bytes < BLANK_BYTES:
        raise StoreError(
            f"A segment has only {free_bytes} bytes left, but its closing blank record needs {BLANK_BYTES}. Export with "
            "--format jsonl or parquet instead.",
            code="EXPORT_RECORD_INVALID",
        )
    return struct.pack(">iI", free_bytes, BLANK_MAGIC)


def host_bytes(host: str) -> bytes:
    """Encode `ip:port` as 8 bytes or `[ipv6]:port` as 20. A corrupt record's port may be any 32-bit value.

    >>> host_bytes("10.0.0.1:50000").hex()
    '0a0000010000c350'
    """
    address, _, port = host.rpartition(":")
    return ipaddress.ip_address(address.strip("[]")).packed + struct.pack(">I", int(port))


def _hosts(hosts: pa.Array) -> pa.BinaryArray:
    """Encode a column of `ip:port` addresses in a record's binary form, converting each distinct address once."""
    encoded = hosts.dictionary_encode()
    distinct = pa.array([host_bytes(host) for host in encoded.dictionary.to_pylist()], pa.binary())
    return distinct.take(encoded.indices)


def _topic_lengths(topic_bytes: npt.NDArray[np.int64], is_v2: npt.NDArray[np.bool_]) -> pa.BinaryArray:
    short = _binary(topic_bytes.astype(">u1"))
    return pc.if_else(pa.array(is_v2), _binary(topic_bytes.astype(">u2")), short) if is_v2.any() else short


def _longs(column: pa.Array) -> npt.NDArray[np.int64]:
    found: npt.NDArray[np.int64] = column.cast(pa.int64()).to_numpy(zero_copy_only=False)
    return found


def _binary(values: npt.NDArray) -> pa.BinaryArray:
    """Convert fixed-width values to a binary array of their raw bytes."""
    width = values.dtype.itemsize
    offsets = np.arange(len(values) + 1, dtype=np.int32) * width
    buffers = [None, pa.py_buffer(offsets), pa.py_buffer(np.ascontiguousarray(values).tobytes())]
    return pa.BinaryArray.from_buffers(pa.binary(), len(values), buffers)
