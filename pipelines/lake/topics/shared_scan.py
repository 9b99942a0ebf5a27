"""Read and examine the new messages of many topics at once, for the refreshes of their tables."""

import pickle
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial, reduce

import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.runtime.caching import cached
from commitlake.pipelines.engine.runtime.query_size import QuerySize, has_one_partition
from commitlake.pipelines.engine.spark_internals.sessions import make_active, moved
from commitlake.pipelines.lake.targets.position import fingerprint_before
from commitlake.pipelines.lake.targets.sessions import size_of_range, target_session
from commitlake.pipelines.lake.topics.rows import log_messages
from commitlake.pipelines.storage.body_schemas.decoding import decoded_by_java
from commitlake.pipelines.storage.body_schemas.shapes import Sample, summarize
from commitlake.pipelines.storage.body_schemas.versions import SchemaHistory, SchemaVersion, read_histories
from commitlake.pipelines.storage.body_schemas.widening import unknown_parts, widen
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.replicas import confirm_offset
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import text_literal
from commitlake.schemas import COMMITLOG

# The longest range of the log to cache. A table that is further behind reads the log on its own.
MAX_SHARED_BYTES = 256 * 1024**2
# The last bodies of a topic in each Arrow batch that are tested for a change feed's format.
_TESTED_FOR_FEED = 20

# Returns a true value for a message of a change feed. It runs on the executors.
FeedTest = Callable[[bytes], object]


@dataclass
class _Examined:
    """The parts of a topic's new bodies that its schema may not hold, and whether a change feed's are among the last."""

    sample: Sample = field(default_factory=Sample)
    has_feed_messages: bool = False


class SharedScan:
    """The messages from each topic's start offset to the end of one snapshot's log. Call `release` afterwards.

    It is only a cache. A refresh plans on its own, and uses it if that plan reads the same range of the same version of
    the log. An erasure in between makes a new version, so it is never overlooked.
    """

    def __init__(self, snapshot: Snapshot, starts: Mapping[str, int], is_of_feed: FeedTest) -> None:
        log, histories = read_log_offsets(snapshot), read_histories(snapshot)
        self._version, self._end = snapshot.identity(COMMITLOG), confirm_offset(snapshot, log.next_offset)
        earliest = max(log.min_offset, self._end - MAX_SHARED_BYTES)
        self._starts = {topic: start for topic, start in starts.items() if earliest <= start < self._end}
        latest = (histories[topic][-1] for topic in self._starts if topic in histories)
        self._inferred = {each.topic: each for each in latest if each.inferred_from is not None}
        self._cache, self._users, self._lock = ExitStack(), 1, threading.Lock()
        self._rows = self._uncached = _read(snapshot, self._starts, self._end) if self._starts else None
        self._examined: Mapping[str, _Examined] = {}
        self._for_java: Mapping[str, SchemaHistory] = {}
        try:
            if self._rows is not None:
                self._prepare(snapshot, self._rows, is_of_feed)
        except BaseException:
            self.release()
            raise
        finally:
            make_active(snapshot.store.spark)

    def _prepare(self, snapshot: Snapshot, rows: DataFrame, is_of_feed: FeedTest) -> None:
        """Run the queries that the refreshes would otherwise repeat."""
        is_small, histories = has_one_partition(rows.sparkSession), read_histories(snapshot)
        if is_small or len(self._starts) > 1:
            self._rows = rows = cached(self._cache, rows, is_shared=True)
        shared = (start for start, count in Counter(self._starts.values()).items() if count > 1)
        for offset in (*shared, self._end):
            fingerprint_before(snapshot, offset)
        self._examined = _examine(rows, self._inferred, is_of_feed)
        if is_small:
            typed = (histories[topic] for topic in self._starts if topic in histories)
            self._for_java = {topic: histories[topic] for topic in decoded_by_java(rows, typed)}

    def release(self) -> None:
        """Drop the cached messages once no refresh has them `in_use`. A later refresh reads the log instead."""
        with self._lock:
            self._users -= 1
            if not self._users:
                self._rows = self._uncached
                self._cache.close()

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Keep the results of `messages` valid for the block, which may outlast its round."""
        with self._lock:
            self._users += 1
        try:
            yield
        finally:
            self.release()

    def covers(self, snapshot: Snapshot, topic: str, start: int, end: int) -> bool:
        """Return whether it has exactly the `stored_messages` for these arguments."""
        wanted = snapshot.identity(COMMITLOG), start, end
        return wanted == (self._version, self._starts.get(topic), self._end)

    def messages(self, topic: str) -> DataFrame:
        assert self._rows is not None
        return self._rows.where(f"topic = {text_literal(topic)}")

    def needs_only_java(self, history: SchemaHistory) -> bool:
        """Return whether a topic's messages were `decoded_by_java` with this schema."""
        return self._for_java.get(history[-1].topic) == history

    def sample(self, snapshot: Snapshot, topic: str) -> Sample | None:
        """Return the summary of a topic's messages, if it was made with the inferred schema that the snapshot has."""
        known = self._inferred.get(topic)
        if known is None or read_histories(snapshot).get(topic, [None])[-1] != known:
            return None
        copy = Sample()
        copy.merge(self._examined[topic].sample)
        return copy

    def is_familiar(self, topic: str) -> bool:
        """Return whether the topic has an inferred schema, and its messages have no new fields and are no feed's."""
        if topic not in self._inferred:
            return False
        fields, found = self._inferred[topic].fields, self._examined[topic]
        return not found.has_feed_messages and len(widen(fields, found.sample.root).fields) <= len(fields)


def _read(snapshot: Snapshot, starts: Mapping[str, int], end: int) -> DataFrame:
    topics: defaultdict[int, list[str]] = defaultdict(list)
    for topic, start in starts.items():
        topics[start].append(topic)
    first = min(topics)
    size = size_of_range(first, end)
    conditions = [
        _is_among(names) & F.expr(f"physical_offset >= {start}L") for start, names in topics.items()
    ]
    while len(conditions) > 1:  # in pairs, because a deep expression overflows Spark's stack
        conditions = [reduce(Column.__or__, conditions[n : n + 2]) for n in range(0, len(conditions), 2)]
    rows = moved(
        log_messages(snapshot, first, end).where(conditions[0]), target_session(snapshot.store.spark, size)
    )
    rows = rows.coalesce(1) if size is QuerySize.SMALL else rows
    # Sorted, so that the query of one topic skips the cached batches of the others.
    return rows if len(starts) == 1 else rows.sortWithinPartitions("topic", "physical_offset")


def _is_among(topics: Iterable[str]) -> Column:
    return F.expr(f"topic IN ({', '.join(map(text_literal, topics))})")  # `isin` calls the JVM for each


def _examine(
    rows: DataFrame, schemas: Mapping[str, SchemaVersion], is_of_feed: FeedTest
) -> dict[str, _Examined]:
    found = {topic: _Examined() for topic in schemas}
    if not schemas:
        return found
    known = {
        topic: (each.options.non_default().get("charset"), each.fields) for topic, each in schemas.items()
    }
    bodies = rows.where(_is_among(schemas)).select("topic", "physical_offset", "payload")
    parts = bodies.mapInArrow(
        partial(_examine_partition, known, is_of_feed), "first_offset BIGINT, topic STRING, examined BINARY"
    )
    for _, topic, pickled in sorted(parts.collect()):
        part = pickle.loads(pickled)  # trusted: pickled by _examine_partition
        found[topic].sample.merge(part.sample)
        found[topic].has_feed_messages |= part.has_feed_messages
    return found


def _examine_partition(
    known: Mapping[str, tuple[str | None, StructType]],
    is_of_feed: FeedTest,
    batches: Iterable[pa.RecordBatch],
) -> Iterator[pa.RecordBatch]:
    """Yield the first offset and the findings of each topic in a partition. `known` has its character set and fields."""
    found: defaultdict[str, _Examined] = defaultdict(_Examined)
    offsets: dict[str, int] = {}
    for batch in batches:
        # The groups keep the order of the rows, on which the order of new columns depends.
        groups = pa.table(batch).group_by("topic", use_threads=False)
        for row in groups.aggregate([("physical_offset", "min"), ("payload", "list")]).to_pylist():
            topic, bodies = row["topic"], row["payload_list"]
            charset, fields = known[topic]
            offsets.setdefault(topic, row["physical_offset_min"])
            found[topic].sample.merge(summarize(bodies, charset, unknown_parts(fields)))
            found[topic].has_feed_messages |= any(map(is_of_feed, filter(None, bodies[-_TESTED_FOR_FEED:])))
    if found:
        columns = [list(offsets.values()), list(offsets), [pickle.dumps(found[topic]) for topic in offsets]]
        yield pa.record_batch(columns, ["first_offset", "topic", "examined"])
