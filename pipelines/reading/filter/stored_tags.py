"""Look up a topic's tags in its consume queues, at a cost that does not grow with the log or the number of groups."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

import numpy as np
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.reading.filter.tags import TagFilter
from commitlake.pipelines.storage.log.claims import at_offsets, spans_of_offsets
from commitlake.pipelines.storage.rocketmq.hashing import java_hash_of
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.record import java_hash
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.progress import followed_rows, undispatched
from commitlake.pipelines.storage.store.row_filter import equal_to
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, CONSUME_QUEUE

# The sample has this many of the newest messages of each of a topic's longest queues, and their most recent tags.
RECENT_MESSAGES, MAX_QUEUES, MAX_TAGS = 10_000, 64, 1_000


@dataclass(frozen=True)
class TagComparison:
    """How the tags of a filter compare with those of a topic.

    Attributes:
        mistake: Describes the first tag that no message has and that looks mistyped, if there is one.
        has_all: Whether the topic is known to have had a message with each of the tags.
    """

    mistake: str | None = None
    has_all: bool = False


def compare_tags(
    snapshot: Snapshot, topic: str, tags: TagFilter, seen: Collection[str] = ()
) -> TagComparison:
    """Compare a filter's tags with the topic's. `seen` has tags that the topic is known to have."""
    stored = StoredTags(snapshot, topic)
    if not (missing := sorted(tag for tag in tags.tags if tag not in seen and not stored.is_recent(tag))):
        return TagComparison(has_all=True)
    advice = tags.likely_mistakes | tags.near_misses([*stored.recent(), *seen])
    for tag in missing:
        if tag in advice and not stored.has(tag):
            return TagComparison(f"the tag {tag!r}, which no message of {topic} has. {advice[tag]}")
    return TagComparison(has_all=all(tag in advice for tag in missing))


class StoredTags:
    """The tags of one topic. A store's groups share each answer until the topic has grown noticeably."""

    def __init__(self, snapshot: Snapshot, topic: str) -> None:
        self._snapshot = snapshot
        self._topic = topic
        ends = read_unverified_log_offsets(snapshot).next_queue_offsets
        self._ends = {queue_id: end for (name, queue_id), end in ends.items() if name == topic and end}

    def is_recent(self, tag: str) -> bool:
        """Return whether a recent message has a tag's hash. This reads no message."""
        return java_hash_of(tag) in self._recent_offsets()

    def recent(self) -> list[str]:
        """Return the tags of the recent messages, sorted."""
        if not (offsets := list(self._recent_offsets().values())):
            return []

        def query() -> list[str]:
            near = at_offsets(spans_of_offsets(np.array(offsets))) & equal_to(topic=self._topic)
            rows = self._snapshot.read(COMMITLOG, near).where(
                f"physical_offset IN ({', '.join(map(str, offsets))})"
            )
            return sorted(filter(None, (row[0] for row in rows.select(_tag()).collect())))

        version = self._snapshot.table_id(COMMITLOG), frozenset(self._recent_offsets())
        return self._snapshot.store.cache.get_or_compute(("tags", self._topic, "recent"), version, query)

    def has(self, tag: str) -> bool:
        """Return whether any message has a tag's hash. Unless a recent one has, this scans the topic's consume queues."""
        has_code = F.col("tags_code") == java_hash_of(tag)
        return self.is_recent(tag) or (
            bool(self._ends)
            and self._cached(lambda: not self._entries().where(has_code).isEmpty(), "has", tag)
        )

    def _recent_offsets(self) -> Mapping[int, int]:
        """Return the physical offset of the newest message with each tag hash."""

        def query() -> dict[int, int]:
            longest = sorted(self._ends.items(), key=lambda each: -each[1])[:MAX_QUEUES]
            is_recent = " OR ".join(
                f"queue_id = {queue_id} AND queue_offset >= {end - RECENT_MESSAGES}"
                for queue_id, end in longest
            )
            newest = (
                self._entries()
                .where(is_recent)
                .groupBy("tags_code")
                .agg(F.max("physical_offset").alias("offset"))
            )
            return {row[0]: row[1] for row in newest.orderBy(F.desc("offset")).limit(MAX_TAGS).collect()}

        return self._cached(query, "offsets") if self._ends else {}

    def _entries(self) -> DataFrame:
        """Return the topic's queue entries, including those that are not dispatched yet."""
        snapshot, of_topic = self._snapshot, equal_to(topic=self._topic)
        position = ("queue_id", "queue_offset", "physical_offset")
        entries = followed_rows(snapshot, CONSUME_QUEUE, of_topic).select(*position, "tags_code")
        if not snapshot.may_have(COMMITLOG, later := undispatched(snapshot, CONSUME_QUEUE) & of_topic):
            return entries
        return entries.union(
            snapshot.read(COMMITLOG, later).select(*position, java_hash(_tag()).cast("long"))
        )

    def _cached[T](self, query: Callable[[], T], *key: str) -> T:
        messages = sum(self._ends.values())
        version = (
            self._snapshot.table_id(COMMITLOG),
            min(messages, RECENT_MESSAGES),
            messages // RECENT_MESSAGES,
        )
        return self._snapshot.store.cache.get_or_compute(("tags", self._topic, *key), version, query)


def _tag() -> Column:
    return property_value(F.col("properties"), "TAGS")
