"""Find the stored messages that hold some keys.

The key index and the undispatched rows give candidates, and only those are read from the log. A lookup of new keys
therefore reads no bodies.

For keys on the driver, call `find_records` and then `states_among`. For keys in a DataFrame, `join_records` and
`join_states` give the same rows, which stay on the executors.
"""

from collections.abc import Callable, Collection, Sequence
from functools import partial, reduce

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.pandas.types import from_arrow_schema

from commitlake.pipelines.engine.runtime.bitmap import Sieve
from commitlake.pipelines.engine.runtime.query_size import isolated_reads
from commitlake.pipelines.engine.runtime.row_functions import with_values
from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.engine.spark_internals.delta_file_lists import row_count
from commitlake.pipelines.messaging.delay.deliver import WAITING_KINDS
from commitlake.pipelines.messaging.delay.settled import (
    Extent,
    delivery_columns,
    few_with_settled_flag,
    with_settled_flag,
)
from commitlake.pipelines.messaging.unique.keys import content_hash, indexed_word, real_topic, stored_name
from commitlake.pipelines.messaging.unique.records import RECORDS, STATES, record_states, states_in
from commitlake.pipelines.storage.encodings.cancel_claims import CANCEL
from commitlake.pipelines.storage.log.cancelled import cancellation_count
from commitlake.pipelines.storage.log.claims import (
    NEAR_BYTES,
    SETTLE,
    Span,
    at_offsets,
    in_spans,
    spans_of,
    spans_of_offsets,
    unclaimed,
    unclaimed_of_many,
)
from commitlake.pipelines.storage.log.park import is_withdrawn, parked_messages, parked_rows
from commitlake.pipelines.storage.metadata.unique_windows import Windows
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, PLAIN, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.names import (
    CANCELLATION_TOPIC,
    HALF_TOPIC,
    HOLDING_TOPICS,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.rocketmq.properties import stored_property
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.progress import followed_rows, last_derived_append, undispatched
from commitlake.pipelines.storage.store.row_filter import RowFilter, between, equal_to, one_of
from commitlake.pipelines.storage.store.scratch import Scratch, in_bulk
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
    # Any number of messages can share a word with a key, so these must not reach the driver.
    rows = rows_at(snapshot, offsets).where(_is_among(keys["name_hash"], F.xxhash64(stored_name())))
    found = _as_records(snapshot, rows).select(*RECORDS.names).toArrow().cast(RECORDS)
    return found.filter(pc.is_in(found["name"], keys["name"].combine_chunks())).sort_by("source_offset")


def join_records(
    snapshot: Snapshot, keys: DataFrame, topics: Collection[str], since_ms: int | None, scratch: Scratch
) -> DataFrame | None:
    """Like `find_records`, for any number of keys. The rows also have `segment`. Returns None if there is no candidate.

    Args:
        keys: Several queries read them, so they should come from `scratch`.
    """
    stored_topics, hash_columns = _stored_topics(snapshot, topics)
    if not stored_topics:
        return None
    is_needed, later = _is_needed(stored_topics, since_ms), undispatched(snapshot, MESSAGE_INDEX)
    may_be_wanted, found = _word_filter(snapshot, keys), []
    if last_derived_append(snapshot, MESSAGE_INDEX) >= 0:
        entries = followed_rows(snapshot, MESSAGE_INDEX, _covering_all(snapshot, keys, hash_columns))
        entries = entries.where(is_needed & may_be_wanted(F.col("key")))
        found.append(_semi_joined(entries.withColumn("word_hash", F.xxhash64("key")), keys, "word_hash"))
    if snapshot.may_have(COMMITLOG, unindexed := later & one_of("topic", stored_topics)):
        found.append(_with_keys(snapshot, keys, unindexed))
    if not found or not (spans := spans_of(reduce(DataFrame.union, found), "physical_offset")):
        return None
    rows = snapshot.read(COMMITLOG, at_offsets(spans) & one_of("topic", stored_topics))
    may_have_key = real_topic().isin(*topics) & may_be_wanted(indexed_word(stored_property("UNIQ_KEY")))
    rows = rows.where((is_needed | later.condition()) & has_content() & may_have_key)
    records = _as_records(snapshot, rows).join(keys.select("name"), "name", "left_semi")
    return scratch.kept(records.select(*RECORDS.names, "segment"))


def is_any_key_appended(
    snapshot: Snapshot, keys: pa.Table | DataFrame, topics: Collection[str], appends: RowFilter
) -> bool:
    """Return whether some appends, which are ranges of `append_seq`, have a record with one of the keys."""
    later = appends & one_of("topic", [*topics, *HOLDING_TOPICS])
    return snapshot.may_have(COMMITLOG, later) and not _with_keys(snapshot, keys, later).isEmpty()


def states_among(snapshot: Snapshot, records: pa.Table, windows: Windows, now_ms: int) -> pa.Table:
    """Return whether and how each of the RECORDS holds its key now, as STATES."""
    if (found := _cancel_times(snapshot, spans_of_offsets(records["origin_offset"].to_numpy()))) is not None:
        times = found.where(_is_among(records["origin_offset"], F.col("origin_offset"))).toArrow()
        places = pc.index_in(records["origin_offset"], times["origin_offset"].combine_chunks())
        cancelled_ms = pc.coalesce(records["cancelled_ms"], times["recorded_ms"].take(places))
        records = with_values(records, cancelled_ms=cancelled_ms)
    is_scheduled = pc.field("topic").isin([SCHEDULE_TOPIC, TIMER_TOPIC]) & pc.field("cancelled_ms").is_null()
    is_cancelled = _cancelled_flags(snapshot, records.filter(is_scheduled))
    if halves := records.filter(pc.field("topic") == HALF_TOPIC):
        open_halves = unclaimed_of_many(snapshot, halves, SETTLE)
        is_cancelled |= dict.fromkeys(open_halves["source_offset"].to_pylist(), False)
    flags = pa.array(map(is_cancelled.get, records["source_offset"].to_pylist()), pa.bool_())
    return record_states(records.append_column("is_cancelled", flags), windows, now_ms)


def join_states(snapshot: Snapshot, records: DataFrame, windows: Windows, now_ms: int) -> DataFrame:
    """Like `states_among`, for rows of `join_records`."""
    if (times := _cancel_times(snapshot, [(0, LONG_MAX)])) is not None:
        cancelled_ms = F.coalesce("cancelled_ms", "recorded_ms")
        records = records.join(times, "origin_offset", "left").withColumn("cancelled_ms", cancelled_ms)
    halves = records.where(F.col("topic") == HALF_TOPIC)
    claims = halves.select("source_offset", F.lit(SETTLE).alias("claim"))
    flags = unclaimed(snapshot, claims, spans_of(halves)).select(
        "source_offset", F.lit(False).alias("is_cancelled")
    )
    scheduled = records.where(F.col("topic").isin(SCHEDULE_TOPIC, TIMER_TOPIC))
    extent = Extent.of_many(scheduled.withColumn("kind", F.when(F.col("topic") == TIMER_TOPIC, "timer")))
    if extent.spans:
        is_near = in_spans("physical_offset", extent.spans) & F.col("real_topic").isin(*windows)
        near = parked_rows(snapshot, F.col("kind").isin(*WAITING_KINDS) & is_near, extent.due_times)
        left = with_settled_flag(snapshot, in_bulk(near.select(*delivery_columns())), extent)
        flags = flags.union(left.select("source_offset", "is_settled"))
    flagged = records.join(flags, "source_offset", "left").drop("append_id", "queue_offset", "segment")
    return flagged.mapInArrow(
        partial(states_in, windows=dict(windows), now_ms=now_ms), from_arrow_schema(STATES)
    )


def plain_body(body: Column, max_bytes: int) -> Column:
    """Return the bytes by which a body is compared: decompressed, unless that fails. The row needs a `sys_flag`."""
    return F.coalesce(decompressed_body(body, max_bytes), body)


def rows_at(snapshot: Snapshot, offsets: np.ndarray) -> DataFrame:
    """Read the log rows at some ascending offsets, except those that are erased or have expired."""
    rows = snapshot.read(COMMITLOG, at_offsets(spans_of_offsets(offsets)))
    return rows.where((search(offsets, F.col("physical_offset")) >= 0) & has_content())


def _as_records(snapshot: Snapshot, rows: DataFrame) -> DataFrame:
    """Keep the log rows that are messages or requests that hold a key, and add the columns of RECORDS."""
    body = F.col("body")
    if may_be_compressed(snapshot):
        body = plain_body(body, snapshot.store.settings["maxUnpackedBytes"])
    cancels = stored_property("TIMER_DEL_UNIQKEY")
    is_message = (F.col("topic") != TIMER_TOPIC) | cancels.isNull()
    holds_key = is_withdrawn(F.col("due_ms")) & (cancels == stored_name())
    # A broker's log can have prepared and rolled-back records in an ordinary topic, where no consumer sees them.
    is_visible = F.col("topic").isin(*HOLDING_TOPICS) | F.col("sys_flag").bitwiseAND(TRANSACTION_BITS).isin(
        PLAIN, COMMITTED
    )
    return rows.where((is_message | holds_key) & is_visible).withColumns(
        {
            "name": stored_name(),
            "real_topic": real_topic(),
            "content": F.when(is_message, content_hash(body, F.col("properties"))),
            "source_offset": F.col("physical_offset"),
            "origin_offset": F.coalesce("origin_offset", "physical_offset"),
            "cancelled_ms": F.when(~is_message, F.col("born_timestamp")),
            # Retention may re-append a request, which must not prolong its window.
            "store_timestamp": F.when(is_message, F.col("store_timestamp")).otherwise(F.col("due_ms")),
        }
    )


def _cancel_times(snapshot: Snapshot, origins: Sequence[Span]) -> DataFrame | None:
    """Return `origin_offset` and `recorded_ms` of the messages that are cancelled in every group. None if there is none."""
    wanted = equal_to(topic=CANCELLATION_TOPIC, claim=CANCEL) & RowFilter({"origin_offset": origins})
    if not origins or not cancellation_count(snapshot) or not snapshot.may_have(COMMITLOG, wanted):
        return None
    by_message = snapshot.read(COMMITLOG, wanted).groupBy("origin_offset")
    return by_message.agg(F.min("store_timestamp").alias("recorded_ms"))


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
    stored_topics, hash_columns = _stored_topics(snapshot, topics)
    found = []
    if stored_topics and last_indexed >= 0:
        hashes = np.unique(np.concatenate([keys[name].to_numpy() for name in hash_columns]))
        hashes, within = _narrowed(snapshot, hashes.astype(np.int64), stored_topics)
        if len(hashes):
            found.append(_indexed(snapshot, within, hashes, keys, stored_topics, since_ms))
    later = undispatched(snapshot, MESSAGE_INDEX) & one_of("topic", stored_topics)
    if stored_topics and snapshot.may_have(COMMITLOG, later):
        found.append(_with_keys(snapshot, keys, later))
    if not found:
        return np.zeros(0, np.int64)
    return np.unique(reduce(DataFrame.union, found).toArrow()["physical_offset"].to_numpy())


def _stored_topics(snapshot: Snapshot, topics: Collection[str]) -> tuple[list[str], list[str]]:
    """Return the topics of the log that may have messages for `topics`, and the key columns with their index hashes."""
    used = {topic for (topic, _), end in read_log_offsets(snapshot).next_queue_offsets.items() if end}
    holding = {f"index_hash_{n}": topic for n, topic in enumerate(HOLDING_TOPICS) if topic in used}
    return [*used.intersection(topics), *holding.values()], ["index_hash", *holding]


def _index_entries(snapshot: Snapshot) -> int:
    return row_count(snapshot.listed_files(MESSAGE_INDEX) or ()) or 0


def _narrowed(snapshot: Snapshot, hashes: np.ndarray, topics: list[str]) -> tuple[np.ndarray, RowFilter]:
    """Return the hashes that the index may have, and a filter that covers their entries.

    If there are too many to name in the filter, a scan without the keys may leave few enough.
    """
    if (entries := _index_entries(snapshot)) <= LARGE_INDEX_ENTRIES:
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
    return _in_ranges_of(hashes)


def _covering_all(snapshot: Snapshot, keys: DataFrame, hash_columns: list[str]) -> RowFilter:
    """Like `covering`, from the least and greatest hash in each range that is too short to be divided."""
    if _index_entries(snapshot) <= LARGE_INDEX_ENTRIES:
        return _EVERY_ENTRY
    hashes = keys.select(F.explode(F.array(*hash_columns)).alias("code"))
    ends = hashes.groupBy(F.floor(F.col("code") / NEAR_BYTES)).agg(F.min("code"), F.max("code")).toArrow()
    return _in_ranges_of(np.r_[ends[1].to_numpy(), ends[2].to_numpy()].astype(np.int64))


def _in_ranges_of(hashes: np.ndarray) -> RowFilter:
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
    has_hash = search(hashes, F.col("key_hash").cast("long")) >= 0
    is_needed = _is_among(keys["word_hash"], F.xxhash64("key")) & _is_needed(stored_topics, since_ms)
    return (
        followed_rows(snapshot, MESSAGE_INDEX, within).where(has_hash & is_needed).select("physical_offset")
    )


def _is_needed(stored_topics: list[str], since_ms: int | None) -> Column:
    """Match the index entries or log rows of messages that wait, or have arrived in their topic since a time."""
    is_needed = F.col("topic").isin(*stored_topics)
    if since_ms is None:
        return is_needed
    # Spark compiles the query again whenever this literal changes.
    since_ms -= since_ms % _HOUR_MS
    return is_needed & ((F.col("store_timestamp") >= since_ms) | F.col("topic").isin(*HOLDING_TOPICS))


def _with_keys(snapshot: Snapshot, keys: pa.Table | DataFrame, within: RowFilter) -> DataFrame:
    rows, name_hash = snapshot.read(COMMITLOG, within), F.xxhash64(stored_name())
    if isinstance(keys, DataFrame):
        return _semi_joined(rows.withColumn("name_hash", name_hash), keys, "name_hash")
    return rows.where(_is_among(keys["name_hash"], name_hash)).select("physical_offset")


def _semi_joined(rows: DataFrame, keys: DataFrame, column: str) -> DataFrame:
    return in_bulk(rows).join(keys.select(column), column, "left_semi").select("segment", "physical_offset")


def _word_filter(snapshot: Snapshot, keys: DataFrame) -> Callable[[Column], Column]:
    """Return a test that most of a large store's other indexed words fail. In a small store, every word passes."""
    entries = _index_entries(snapshot)
    if entries <= LARGE_INDEX_ENTRIES or entries <= 2 * (count := keys.count()):
        return lambda _: F.lit(True)
    sieve = Sieve.of(keys, F.col("word_hash"), count)
    return lambda word: sieve.may_have(F.xxhash64(word))


def _is_among(hashes: pa.ChunkedArray, value: Column) -> Column:
    return search(np.sort(hashes.to_numpy()), value) >= 0
