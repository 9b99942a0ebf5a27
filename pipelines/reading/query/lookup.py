"""Look up messages by id, key and offset.

Id and key lookups read the index and the appends that are not indexed yet, so they find a message as soon as it is in
the log. Queue offset lookups find it only after dispatch. A topic includes the messages that still wait for it.

A space separates keys, so the index holds single words. A key of several words matches the messages that have those words
in sequence.
"""

import re
from collections.abc import Collection

from pyspark.sql import Column, DataFrame, Row, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.query_size import note_large_read
from commitlake.pipelines.engine.spark_internals.files import existing_path
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.reading.query.queues import coverage_if_behind, expect_topic, read_queue
from commitlake.pipelines.reading.query.waiting import is_addressed_to, of_topic, parking_topics
from commitlake.pipelines.storage.dispatch.entries import is_indexed
from commitlake.pipelines.storage.rocketmq.hashing import java_hash_of
from commitlake.pipelines.storage.rocketmq.message_ids import is_message_id, offset_of_id
from commitlake.pipelines.storage.rocketmq.upstream import (
    first_stored_ms,
    is_first_stored_between,
    upstream_message_id,
)
from commitlake.pipelines.storage.store.progress import followed_rows
from commitlake.pipelines.storage.store.row_filter import equal_to, one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.answer import LookupResult
from commitlake.pipelines.storage.views.read import as_messages
from commitlake.pipelines.uris import expect_no_secret, literal_path
from commitlake.schemas import ARCHIVE_POSITIONS, COMMITLOG, MESSAGE_INDEX

# Up to this many offsets are inlined in a filter, so that Delta and Parquet can skip files and pages. More are joined.
MAX_INLINE_OFFSETS = 500
# The id that RocketMQ 5's gRPC clients generate. The proxy stores it as UNIQ_KEY.
_GRPC_ID = re.compile(r"[0-9A-F]{34}")


def message_by_id(snapshot: Snapshot, message_id: str) -> LookupResult:
    """Find a message by the id that the store assigned or, failing that, by the id that its producer generated.

    Both are accepted because they look alike, and because consumers see the producer's id (the unique key) as the message
    id if there is one (docs/rocketmq/store.md 2). An archived message is also found by its upstream broker's id.
    """
    text = message_id.strip().upper()
    if _GRPC_ID.fullmatch(text):
        as_typed = messages_by_unique_key(snapshot, message_id.strip())
        is_other_case = text != message_id.strip() and as_typed.rows.isEmpty()
        return messages_by_unique_key(snapshot, text) if is_other_case else as_typed
    if not is_message_id(message_id):
        raise BadInput(
            f"{message_id!r} is not a valid message id: expected 32 hex digits (34 from a gRPC client, 56 with "
            "IPv6). Use by-unique-key for other unique keys.",
            code="INVALID_MESSAGE_ID",
        )
    found = messages_at_offset(snapshot, offset_of_id(text)).where(F.col("message_id") == text)
    if not snapshot.is_empty(ARCHIVE_POSITIONS):
        is_upstream = (upstream_message_id() == text) & (F.col("message_id") != text)
        found = found.unionByName(rows_with_key(snapshot, text, None, is_upstream))
    if found.isEmpty():
        return messages_by_unique_key(snapshot, message_id.strip())
    return LookupResult(found)


def message_by_id_in(snapshot: Snapshot, message_id: str, topic: str) -> LookupResult:
    """Like `message_by_id`, within a topic. The store's id of a delayed message stays valid after its delivery."""
    found = message_by_id(snapshot, message_id).rows
    is_named = F.col("message_id") == message_id.strip().upper()
    rows = of_topic(snapshot, found.where(~is_named), topic).union(
        found.where(is_named & is_addressed_to(topic))
    )
    return LookupResult(rows.orderBy(*_newest_first(snapshot)))


def messages_by_unique_key(snapshot: Snapshot, unique_key: str, topic: str | None = None) -> LookupResult:
    """Find the messages with this producer-generated id (UNIQ_KEY), newest first. Searches all topics by default."""
    if topic is not None:
        expect_topic(snapshot, topic)
    found = rows_with_key(snapshot, unique_key, topic).where(F.col("unique_key") == unique_key)
    return _sorted(snapshot, found, topic)


def messages_by_key(
    snapshot: Snapshot, topic: str, key: str, begin: int | None = None, end: int | None = None
) -> LookupResult:
    """Find a topic's messages by one of their keys or by their producer-generated id, newest first.

    `begin` and `end` are inclusive store times in epoch milliseconds. An archived message has its upstream broker's.
    """
    expect_topic(snapshot, topic)
    found = _between(rows_with_key(snapshot, key, topic), begin, end)
    return _sorted(snapshot, found, topic)


def read_keys(spark: SparkSession, path: str) -> DataFrame:
    """Read the distinct non-empty lines of a text file or directory into the column `key`.

    Raises:
        BadInput: If the path does not exist.
    """
    existing_path(spark, expect_no_secret(path), "a file with one key per line")
    note_large_read(spark)
    lines = spark.read.text(literal_path(path)).select(F.col("value").alias("key"))
    return lines.where(F.col("key") != "").distinct()


def messages_by_keys(
    snapshot: Snapshot, topic: str, keys: DataFrame, begin: int | None = None, end: int | None = None
) -> LookupResult:
    """Find a topic's messages by many keys at once. Sorted by the matched key (column `key`), then newest first."""
    expect_topic(snapshot, topic)
    found = _between(rows_with_keys(snapshot, keys, topic), begin, end)
    return _sorted(snapshot, found, topic, "key")


def messages_by_unique_keys(snapshot: Snapshot, keys: DataFrame, topic: str | None = None) -> LookupResult:
    """Find messages by many producer-generated ids at once. Sorted by the matched id (column `key`), then newest first."""
    if topic is not None:
        expect_topic(snapshot, topic)
    found = rows_with_keys(snapshot, keys, topic).where(F.col("unique_key") == F.col("key"))
    return _sorted(snapshot, found, topic, "key")


def _sorted(snapshot: Snapshot, found: DataFrame, topic: str | None, *first: str) -> LookupResult:
    rows = found if topic is None else of_topic(snapshot, found, topic)
    return LookupResult(rows.orderBy(*first, *_newest_first(snapshot)))


def _newest_first(snapshot: Snapshot) -> list[Column]:
    """Order by the log, or by the first store time if the log has archived messages, which are older than their rows."""
    by_time = [] if snapshot.is_empty(ARCHIVE_POSITIONS) else [first_stored_ms().desc()]
    return [*by_time, F.desc("physical_offset")]


def _between(found: DataFrame, begin: int | None, end: int | None) -> DataFrame:
    return found if begin is None and end is None else found.where(is_first_stored_between(begin, end))


def message_at(snapshot: Snapshot, topic: str, queue_id: int, queue_offset: int) -> LookupResult:
    """Find the message at a queue offset."""
    queue = read_queue(snapshot, topic, queue_id)
    entry = queue.entries(snapshot, queue_offset, queue_offset + 1)
    return LookupResult(messages_of(snapshot, entry), complete=queue.is_up_to_date)


def messages_at_offset(snapshot: Snapshot, physical_offset: int) -> DataFrame:
    """Find the message that starts at a physical offset, if any."""
    return messages_at_offsets(snapshot, [physical_offset])


def rows_with_key(
    snapshot: Snapshot, key: str, topic: str | None, has_key: Column | None = None
) -> DataFrame:
    """Find the messages with a key, in no particular order, including those that the key index does not cover yet.

    Args:
        topic: It includes the records that are parked for it, even if they no longer wait.
        has_key: Tests a message for the key. Default: it is the unique key or one of `keys`.
    """
    if " " in key and has_key is None:
        keys = snapshot.store.spark.range(1, numPartitions=1).select(F.lit(key).alias("key"))
        return rows_with_keys(snapshot, keys, topic).drop("key")
    followed = coverage_if_behind(snapshot, MESSAGE_INDEX)
    # The index may still point into a truncated part of the log, so check the key on the message too.
    if has_key is None:
        has_key = (F.col("unique_key") == key) | F.array_contains("keys", key)
    if topic is not None:
        has_key &= is_addressed_to(topic)
    found = messages_of(snapshot, index_entries(snapshot, key, topic)).where(has_key)
    if followed is None:
        return found
    # Like the index, exclude rolled-back half messages.
    return found.unionByName(
        as_messages(snapshot.read_after(COMMITLOG, followed)).where(is_indexed() & has_key)
    )


def rows_with_keys(snapshot: Snapshot, keys: DataFrame, topic: str | None) -> DataFrame:
    """Look up many keys at once. Returns one row per key and matching message, unordered.

    The number of scans of the log and the index does not depend on the number of keys.

    Args:
        keys: The keys to look up, without duplicates, in the column `key`.
        topic: As for `rows_with_key`.
    """
    followed = coverage_if_behind(snapshot, MESSAGE_INDEX)
    entries = followed_rows(snapshot, MESSAGE_INDEX)
    messages = as_messages(snapshot.read(COMMITLOG))
    if topic is not None:
        entries = entries.where(F.col("topic").isin(topic, *parking_topics(snapshot)))
        messages = messages.where(is_addressed_to(topic))
    wanted = keys.select("key", _words(F.col("key")).alias("words"))
    lengths = [row[0] for row in wanted.select(F.size("words")).distinct().collect() if row[0] > 1]
    words = _rarest_words(wanted, entries) if lengths else keys.select(F.trim("key").alias("key"))
    entries = entries.join(words, "key", "left_semi")
    found = messages_of(snapshot, entries.select("segment", "physical_offset").distinct())
    if topic is not None:
        found = found.where(is_addressed_to(topic))  # skips other topics' row groups
    if followed is not None:
        found = found.unionByName(messages.where((F.col("append_seq") > followed) & is_indexed()))
    # Index entries may be stale, so match on the messages' own keys.
    unique_key = F.when(F.col("unique_key").isNotNull(), F.array_join(_words(F.col("unique_key")), " "))
    phrases = F.array_distinct(F.concat(F.array(unique_key), "keys", *map(_phrases, lengths)))
    return (
        found.select(F.explode(phrases).alias("phrase"), *found.columns)
        .join(wanted.select("key", F.array_join("words", " ").alias("phrase")), "phrase")
        .select("key", *found.columns)
    )


def _words(key: Column) -> Column:
    return F.array_remove(F.split(key, " "), "")


def _phrases(length: int) -> Column:
    """Join every run of `length` consecutive keys of a `messages` row with spaces."""
    starts = F.slice("keys", 1, F.greatest(F.size("keys") - length + 1, F.lit(0)))
    return F.transform(starts, lambda _, index: F.array_join(F.slice("keys", index + 1, length), " "))


def _rarest_words(wanted: DataFrame, entries: DataFrame) -> DataFrame:
    """Choose each key's word with the fewest index entries. The first word of `{"id": 1}` can be in every message."""
    words = wanted.select(F.col("key").alias("wanted"), F.explode("words").alias("key"))
    counts = entries.join(words.select("key"), "key", "left_semi").groupBy("key").count()
    rarest = F.min(F.struct(F.coalesce("count", F.lit(0)), "key"))["key"]
    return words.join(counts, "key", "left").groupBy("wanted").agg(rarest.alias("key")).select("key")


def index_entries(snapshot: Snapshot, key: str, topic: str | None) -> DataFrame:
    """Look up a key in the index, and return the log positions (`segment`, `physical_offset`) of its messages."""
    wanted = equal_to(key=key)
    if topic is not None:
        topics = {topic, *parking_topics(snapshot)}
        wanted &= one_of("topic", topics) & one_of("key_hash", {key_hash(each, key) for each in topics})
    entries = followed_rows(snapshot, MESSAGE_INDEX, wanted)
    return entries.select("segment", "physical_offset").distinct()


def messages_of(snapshot: Snapshot, positions: DataFrame) -> DataFrame:
    """Fetch the message at each log position (`segment`, `physical_offset`) in `positions`, unordered."""
    named = few_rows(positions.select("segment", "physical_offset"))
    if named is not None:
        offsets = [row.physical_offset for row in named]
        found = messages_at_offsets(snapshot, offsets)
        if len(set(offsets)) == len(offsets):
            return found
        return found.join(positions.select("physical_offset"), "physical_offset").select(*found.columns)
    messages = as_messages(snapshot.read(COMMITLOG))
    # Segments are 1 GiB by default, so the list is short even for a long log.
    segments = [row.segment for row in positions.select("segment").distinct().collect()]
    wanted = F.broadcast(positions.select("segment", "physical_offset"))
    in_segments = messages.where(F.col("segment").isin(segments))
    return in_segments.join(wanted, ["segment", "physical_offset"]).select(*messages.columns)


def few_rows(positions: DataFrame) -> list[Row] | None:
    """Collect log positions to the driver if they are few enough to inline in a filter; otherwise return None."""
    rows = positions.limit(MAX_INLINE_OFFSETS + 1).collect()
    return rows if len(rows) <= MAX_INLINE_OFFSETS else None


def messages_at_offsets(snapshot: Snapshot, offsets: Collection[int]) -> DataFrame:
    """Return the `messages` rows that start at these physical offsets, unordered and without duplicates."""
    segment_bytes = snapshot.store.settings.segment_bytes
    segments = one_of("segment", (offset - offset % segment_bytes for offset in offsets))
    return as_messages(snapshot.read(COMMITLOG, segments & one_of("physical_offset", offsets)))


def key_hash(topic: str, key: str) -> int:
    """Return the index hash: abs(String.hashCode("topic#key")), or 0 on overflow (docs/rocketmq/store.md 5.2).

    >>> key_hash("T", "k1")
    2539445
    """
    code = java_hash_of(f"{topic}#{key}")
    return 0 if code == -(1 << 31) else abs(code)
