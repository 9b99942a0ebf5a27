"""Export records whose properties exceed a broker's limit of 32,767 bytes, at which a broker would truncate its log.

Version 0.1 wrote such records when it added retry properties to a nearly full message. The export omits their largest user
properties. A padding record takes up the freed bytes, so that no offset changes. It is marked as a rolled-back transaction,
which a broker neither delivers nor indexes.
"""

import zlib
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.log.priority import PRIORITY
from commitlake.pipelines.storage.rocketmq.flags import ROLLED_BACK
from commitlake.pipelines.storage.rocketmq.properties import (
    LONGEST,
    NAME_END,
    PROPERTY_END,
    RESERVED_PROPERTIES,
)
from commitlake.pipelines.storage.rocketmq.record import FIXED_BYTES
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

PADDING_TOPIC = "commitlake_padding"
MIN_PADDING_BYTES = FIXED_BYTES + len(PADDING_TOPIC)
SYSTEM_PROPERTIES = frozenset((*RESERVED_PROPERTIES, "UNIQ_KEY", "INNER_NUM", "INNER_BASE", PRIORITY))


@dataclass(frozen=True)
class TrimmedRecords:
    """The number of records with overlong properties, and the physical offset of the first."""

    count: int
    first_offset: int | None


def trim_properties(properties: str) -> str:
    """Remove whole properties until the rest fits a broker's limit and the freed bytes can hold a padding record.

    The largest go first. System properties such as KEYS go only if removing all user properties would not be enough.
    """
    entries = [entry + PROPERTY_END for entry in properties.split(PROPERTY_END) if entry]
    room = min(LONGEST, len(properties.encode()) - MIN_PADDING_BYTES)
    ranked = sorted(
        (entry.partition(NAME_END)[0] not in SYSTEM_PROPERTIES, len(entry.encode()), index)
        for index, entry in enumerate(entries)
    )
    kept = []
    for _, size_bytes, index in ranked:
        if size_bytes <= room:
            room -= size_bytes
            kept.append(index)
    return "".join(entries[index] for index in sorted(kept))


def with_properties_trimmed(rows: pa.RecordBatch) -> pa.RecordBatch:
    """Replace each log row that has overlong properties with a trimmed row and a padding row of the same total size."""
    overlong = np.flatnonzero(pc.binary_length(rows.column("properties")).to_numpy() > LONGEST)
    if not len(overlong):
        return rows
    batches, start = [], 0
    for index in overlong.tolist():
        (row,) = rows.slice(index, 1).to_pylist()
        batches += [rows[start:index], pa.RecordBatch.from_pylist(_trimmed_and_padding(row), rows.schema)]
        start = index + 1
    return pa.Table.from_batches([*batches, rows[start:]]).combine_chunks().to_batches()[0]


def _trimmed_and_padding(row: dict[str, Any]) -> list[dict[str, Any]]:
    freed_bytes = _freed_bytes(row["properties"])
    trimmed = row | {
        "properties": trim_properties(row["properties"]),
        "size_bytes": row["size_bytes"] - freed_bytes,
    }
    body = bytes(freed_bytes - MIN_PADDING_BYTES)
    padding = dict.fromkeys(row, 0) | {
        "physical_offset": row["physical_offset"] + trimmed["size_bytes"],
        "size_bytes": freed_bytes,
        "topic": PADDING_TOPIC,
        "sys_flag": ROLLED_BACK,
        "born_timestamp": row["store_timestamp"],
        "store_timestamp": row["store_timestamp"],
        "born_host": "0.0.0.0:0",
        "store_host": "0.0.0.0:0",
        "body": body,
        "body_crc": zlib.crc32(body) & INT_MAX,
        "properties": "",
    }
    return [trimmed, padding]


def _freed_bytes(properties: str) -> int:
    return len(properties.encode()) - len(trim_properties(properties).encode())


def trimmed_records(snapshot: Snapshot) -> TrimmedRecords:
    """Count the log's records with overlong properties."""

    def count() -> TrimmedRecords:
        return TrimmedRecords(
            *_overlong_rows(snapshot).agg(F.count("*"), F.min("physical_offset")).collect()[0]
        )

    return snapshot.cached("overlong properties", (COMMITLOG,), count)


def with_trimmed_sizes(snapshot: Snapshot, entries: DataFrame) -> DataFrame:
    """Lower `size_bytes` in the consume queue entries of trimmed records, because a broker reads that many bytes."""
    if not trimmed_records(snapshot).count:
        return entries
    # The segment writer runs in Python, and a UDF guarantees that both compute the same size.
    freed = _overlong_rows(snapshot).select(
        "physical_offset", F.udf(_freed_bytes, "int", useArrow=False)("properties").alias("freed_bytes")
    )
    size_bytes = F.col("size_bytes") - F.coalesce("freed_bytes", F.lit(0))
    return (
        entries.join(freed, "physical_offset", "left")
        .withColumn("size_bytes", size_bytes)
        .select(*entries.columns)
    )


def _overlong_rows(snapshot: Snapshot) -> DataFrame:
    # The condition on the record size lets Parquet skip nearly every row group.
    return snapshot.read(COMMITLOG).where(
        (F.col("size_bytes") > LONGEST) & (F.octet_length("properties") > LONGEST)
    )
