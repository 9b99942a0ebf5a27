"""Find the stored messages that hold some keys.

The key index and the undispatched rows give candidates, and only those are read from the log. A lookup of new keys
therefore reads no bodies.
"""

from collections import defaultdict
from collections.abc import Collection
from functools import reduce

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.query_size import isolated_reads
from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.engine.spark_internals.delta_file_lists import row_count
from commitlake.pipelines.messaging.delay.deliver import WAITING_KINDS
from commitlake.pipelines.messaging.delay.settled import delivery_columns, few_with_settled_flag
from commitlake.pipelines.messaging.unique.keys import content_hash, real_topic, stored_name
from commitlake.pipelines.messaging.unique.rule import Holder, State
from commitlake.pipelines.storage.log.claims import SETTLE, at_offsets, spans_of_offsets, unclaimed_of_many
from commitlake.pipelines.storage.log.park import parked_messages
from commitlake.pipelines.storage.metadata.unique_windows import Windows
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, PLAIN, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.names import (
    DISCARD_TOPIC,
    HALF_TOPIC,
    HOLDING_TOPICS,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.rocketmq.properties import stored_property
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.progress import followed_rows, last_derived_append, undispatched
from commitlake.pipelines.storage.store.row_filter import RowFilter, between, one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.bodies import decompressed_body, may_be_compressed
from commitlake.schemas import COMMITLOG, MESSAGE_INDEX

# Up to this many hashes are named in the query, so that Parquet skips most of the index. With a few hundred, the
# generated filter is too large for the JIT compiler, and ten times slower than a scan.
MAX_NAMED_HASHES = 120
# Up to this size, scanning all columns of the index costs less than a further query.
LARGE_INDEX_ENTRIES = 1_000_000
# Without any range, the index would be read through Delta, which first runs queries of its own.
_EVERY_ENTRY = between("key_hash")
_HOUR_MS, _HASH_VALUES = 3_600_000, 2**31

RECORDS = pa.schema(
    {
        "name": pa.string(),
        "content": pa.int64(),
        "topic": pa.string(),
        "real_topic": pa.string(),
        "source_offset": pa.int64(),
        "queue_offset": pa.int64(),
        "store_timestamp": pa.int64(),
        "due_ms": pa.int64(),
        "append_id": pa.string(),
    }
)


def find_records(
    snapshot: Snapshot, keys: pa.Table, topics: Collection[str], since_ms: int | None
) -> pa.Table:
    """Collect the log records of the messages with some keys, as RECORDS. `source_offset` is a record's own offset.

    Args:
        keys: Rows with the columns of `key_columns`.
        topics: The topics of these keys.
        since_ms: Indexed messages that arrived in their topic before this time are not needed.
    """
    with isolated_reads(snapshot.store.spark):
        offsets = _candidates(snapshot, keys, topics, since_ms)
    if not len(offsets):
        return RECORDS.empty_table()
    body = F.col("body")
    if may_be_compressed(snapshot):
        body = plain_body(body, snapshot.store.settings["maxUnpackedBytes"])
    is_message = (F.col("topic") != TIMER_TOPIC) | stored_property("TIMER_DEL_UNIQKEY").isNull()
    # A broker's log can have prepared and rolled-back records in an ordinary topic, where no consumer sees them.
    is_visible = F.col("topic").isin(*HOLDING_TOPICS) | F.col("sys_flag").bitwiseAND(TRANSACTION_BITS).isin(
        PLAIN, COMMITTED
    )
    found = (
        rows_at(snapshot, offsets)
        # Any number of messages can share a word with a key, so these must not reach the driver.
        .where(is_message & is_visible & _is_among(keys["name_hash"], F.xxhash64(stored_name())))
        .withColumns({"name": stored_name(), "real_topic": real_topic()})
        .withColumn("content", content_hash(body, F.col("properties")))
        .withColumn("source_offset", F.col("physical_offset"))
        .select(*RECORDS.names)
        .toArrow()
        .cast(RECORDS)
    )
    return found.filter(pc.is_in(found["name"], keys["name"].combine_chunks())).sort_by("source_offset")


def is_any_key_appended(
    snapshot: Snapshot, keys: pa.Table, topics: Collection[str], after_append: int
) -> bool:
    """Return whether the log has gained a record with one of the keys since an append."""
    later = between("append_seq", after_append + 1) & one_of("topic", [*topics, *HOLDING_TOPICS])
    return snapshot.may_have(COMMITLOG, later) and not _with_keys(snapshot, keys, later).isEmpty()


def holders_among(
    snapshot: Snapshot, records: pa.Table, windows: Windows, now_ms: int
) -> dict[str, list[Holder]]:
    """Return the messages among `records` that hold their key now, by name.

    A key is held while its message waits, and for the window after the message has arrived in its topic. A cancelled
    message counts as having arrived when it was due.
    """
    is_cancelled = _cancelled_flags(
        snapshot, records.filter(pc.field("topic").isin([SCHEDULE_TOPIC, TIMER_TOPIC]))
    )
    halves = records.filter(pc.field("topic") == HALF_TOPIC)
    open_halves = set(
        unclaimed_of_many(snapshot, halves, SETTLE)["source_offset"].to_pylist() if halves else ()
    )
    holders = defaultdict(list)
    names = ("name", "content", "topic", "real_topic", "source_offset", "store_timestamp", "due_ms")
    for name, content, topic, real, offset, stored_ms, due_ms in zip(
        *(records[each].to_pylist() for each in names), strict=True
    ):
        expired_ms = now_ms - windows[real]
        if topic == HALF_TOPIC:
            state, is_held = State.OPEN, offset in open_halves
        elif topic not in (SCHEDULE_TOPIC, TIMER_TOPIC):
            state, is_held = State.OPEN if topic == DISCARD_TOPIC else State.COMMITTED, stored_ms > expired_ms
        elif is_cancelled.get(offset):
            state, is_held = State.CANCELLED, max(stored_ms, due_ms) > expired_ms
        else:
            state, is_held = State.COMMITTED, offset in is_cancelled
        if is_held:
            holders[name].append(
                Holder(content, state, due_ms if topic == TIMER_TOPIC else None, is_stored=True)
            )
    return holders


def plain_body(body: Column, max_bytes: int) -> Column:
    """Return the bytes by which a body is compared: decompressed, unless that fails. The row needs a `sys_flag`."""
    return F.coalesce(decompressed_body(body, max_bytes), body)


def rows_at(snapshot: Snapshot, offsets: np.ndarray) -> DataFrame:
    """Read the log rows at some ascending offsets, except those that are erased or have expired."""
    rows = snapshot.read(COMMITLOG, at_offsets(spans_of_offsets(offsets)))
    return rows.where((search(offsets, F.col("physical_offset")) >= 0) & has_content())


def _cancelled_flags(snapshot: Snapshot, scheduled: pa.Table) -> dict[int, bool]:
    """Map the offset of each scheduled record that no later record has replaced to whether it is cancelled."""
    if not scheduled:
        return {}
    parked = parked_messages(rows_at(snapshot, scheduled["source_offset"].to_numpy()))
    chunk = parked.where(F.col("kind").isin(*WAITING_KINDS)).select(*delivery_columns()).toArrow()
    if not chunk:
        return {}
    left = few_with_settled_flag(snapshot, chunk, is_whole=False)
    flags = left.select("source_offset", "is_settled").toArrow()
    return dict(zip(flags["source_offset"].to_pylist(), flags["is_settled"].to_pylist(), strict=True))


def _candidates(
    snapshot: Snapshot, keys: pa.Table, topics: Collection[str], since_ms: int | None
) -> np.ndarray:
    """Return the ascending offsets of all log rows that may have one of the keys."""
    last_indexed = last_derived_append(snapshot, MESSAGE_INDEX)
    used = {topic for (topic, _), end in read_log_offsets(snapshot).next_queue_offsets.items() if end}
    hash_columns = {f"index_hash_{n}": topic for n, topic in enumerate(HOLDING_TOPICS) if topic in used}
    stored_topics = [*used.intersection(topics), *hash_columns.values()]
    found = []
    if stored_topics and last_indexed >= 0:
        hashes = np.unique(np.concatenate([keys[name].to_numpy() for name in ("index_hash", *hash_columns)]))
        hashes, within = _narrowed(snapshot, hashes.astype(np.int64), stored_topics)
        if len(hashes):
            found.append(_indexed(snapshot, within, hashes, keys, stored_topics, since_ms))
    later = undispatched(snapshot, MESSAGE_INDEX) & one_of("topic", stored_topics)
    if stored_topics and snapshot.may_have(COMMITLOG, later):
        found.append(_with_keys(snapshot, keys, later))
    if not found:
        return np.zeros(0, np.int64)
    return np.unique(reduce(DataFrame.union, found).toArrow()["physical_offset"].to_numpy())


def _narrowed(snapshot: Snapshot, hashes: np.ndarray, topics: list[str]) -> tuple[np.ndarray, RowFilter]:
    """Return the hashes that the index may have, and a filter that covers their entries.

    If there are too many to name in the filter, a scan without the keys may leave few enough.
    """
    entries = row_count(snapshot.listed_files(MESSAGE_INDEX) or ()) or 0
    if entries <= LARGE_INDEX_ENTRIES:
        return hashes, _EVERY_ENTRY
    chance_hits = len(hashes) * entries / _HASH_VALUES
    if len(hashes) > MAX_NAMED_HASHES >= chance_hits:
        with isolated_reads(snapshot.store.spark):
            stored = followed_rows(snapshot, MESSAGE_INDEX, covering(hashes) & one_of("topic", topics))
            codes = stored.select(F.col("key_hash").cast("long").alias("code"))
            hashes = np.unique(codes.where(search(hashes, F.col("code")) >= 0).toArrow()["code"].to_numpy())
    return hashes, covering(hashes)


def covering(hashes: np.ndarray) -> RowFilter:
    """Match the index entries with some hashes. Consecutive keys, such as invoice numbers, have a few narrow ranges.

    >>> covering(np.array([7, 9])).ranges, covering(np.r_[0:500, 2**30]).ranges
    ({'key_hash': [(7, 7), (9, 9)]}, {'key_hash': [(0, 499), (1073741824, 1073741824)]})
    >>> covering(np.arange(0, 2**31, 2**20)).ranges
    {'key_hash': [(None, None)]}
    """
    if len(hashes) <= MAX_NAMED_HASHES:
        return one_of("key_hash", hashes.tolist())
    spans = spans_of_offsets(hashes)
    # Testing wide ranges on each row costs more than they save.
    is_narrow = sum(last - first for first, last in spans) < _HASH_VALUES / 4
    return RowFilter({"key_hash": spans}) if is_narrow else _EVERY_ENTRY


def _indexed(
    snapshot: Snapshot,
    within: RowFilter,
    hashes: np.ndarray,
    keys: pa.Table,
    stored_topics: list[str],
    since_ms: int | None,
) -> DataFrame:
    is_needed = F.col("topic").isin(*stored_topics) & _is_among(keys["word_hash"], F.xxhash64("key"))
    if since_ms is not None:
        # Spark compiles the query again whenever this literal changes.
        since_ms -= since_ms % _HOUR_MS
        is_needed &= (F.col("store_timestamp") >= since_ms) | F.col("topic").isin(*HOLDING_TOPICS)
    has_hash = search(hashes, F.col("key_hash").cast("long")) >= 0
    return (
        followed_rows(snapshot, MESSAGE_INDEX, within).where(has_hash & is_needed).select("physical_offset")
    )


def _with_keys(snapshot: Snapshot, keys: pa.Table, within: RowFilter) -> DataFrame:
    has_key = _is_among(keys["name_hash"], F.xxhash64(stored_name()))
    return snapshot.read(COMMITLOG, within).where(has_key).select("physical_offset")


def _is_among(hashes: pa.ChunkedArray, value: Column) -> Column:
    return search(np.sort(hashes.to_numpy()), value) >= 0
