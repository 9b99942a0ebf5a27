"""Pull the log's newest appends once for all of a job's consumers that keep up with it.

A Spark query has a fixed cost, which many groups that each read a few messages would multiply. The first consumer that needs
a new append therefore pulls it for the others too, with each distinct filter as a column. The tail is only a cache: a
consumer whose offsets it does not cover fetches its own batch.
"""

import threading
from collections import defaultdict, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, reduce
from operator import or_

import numpy as np
import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.row_functions import RowFunction
from commitlake.pipelines.messaging.consume.fetching.batches import QueueRange, joined_rows
from commitlake.pipelines.messaging.consume.queues import QUEUE_COLUMNS, Queue
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection, Subscription
from commitlake.pipelines.messaging.retry.send_back import GROUP_CLAIM_PREFIX, claim_prefix
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.log.first_due import AGE_START_MS_SQL
from commitlake.pipelines.storage.log.message_columns import message_columns
from commitlake.pipelines.storage.log.redactions import last_redaction
from commitlake.pipelines.storage.rocketmq.imported import deleted_topics
from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.direct_reads import MAX_DIRECT_FILES
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_unverified_log_offsets
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.retries import retry_origin_sql
from commitlake.schemas import COMMITLOG, CUTS

# The driver keeps at most this many bytes of the log, in at most this many pulls.
MAX_BYTES, MAX_PULLS = 32 * 1024**2, 32
# A single cycle also pulls the topics that no group reads, so it shares only this many bytes.
MAX_CYCLE_BYTES = 1024**2
_NO_OFFSETS = np.empty(0, np.int64)


@dataclass(frozen=True)
class PulledRange:
    """The result of reading one queue range.

    Attributes:
        rows: The matching messages, sorted by offset, in the columns for a listener. None if there is none.
        already: The offsets of the matching messages that are left out, because the group has sent them back.
        tags: The tags of all the range's messages, if they are from the tail and a tag filter applies.
        age_start_ms: When the age of each of the `rows` began, if they are from the tail.
    """

    rows: pa.RecordBatch | None
    already: np.ndarray
    tags: pa.Array | None = None
    age_start_ms: np.ndarray | None = None

    def without(self, offsets: np.ndarray) -> PulledRange:
        """Leave out the messages at some of the queue offsets."""
        assert self.rows is not None, "the offsets are those of its rows"
        kept = self.rows.filter(~np.isin(_values(self.rows, "queue_offset"), offsets))
        return PulledRange(kept if kept.num_rows else None, np.concatenate([self.already, offsets]))


@dataclass(frozen=True)
class _Query:
    """The topics to pull, and the filters to evaluate."""

    topics: frozenset[str] = frozenset()
    filters: tuple[Subscription, ...] = ()

    @classmethod
    def of(cls, selections: Collection[Selection]) -> _Query:
        topics = {topic for each in selections for topic in (each.subscription.topic, *each.retry_topics)}
        filters = dict.fromkeys(_filter_of(each) for each in selections if not each.is_all)
        return cls(frozenset(topics), tuple(filters))

    def covers(self, other: _Query) -> bool:
        return other.topics <= self.topics and set(other.filters) <= set(self.filters)

    def match_column(self, selection: Selection) -> str:
        return f"matches_{self.filters.index(_filter_of(selection))}"

    def select(self, log: DataFrame) -> DataFrame:
        condition, columns = self._expressions
        return log.alias("log").where(condition).select(*columns)

    @cached_property
    def _expressions(self) -> tuple[Column, list[Column]]:
        """The condition on the log's rows, and the columns to collect."""
        topic = F.col("topic")
        is_message = has_content() & has_queue_entry() & topic.isin(*self.topics)
        group = f"substr(topic, {len(RETRY_PREFIX) + 1})"
        added = {
            "is_message": is_message,
            "age_start_ms": F.expr(AGE_START_MS_SQL),
            "origin": F.when(topic.startswith(RETRY_PREFIX), F.expr(retry_origin_sql(group))),
        }
        if self.filters:
            added["tag"] = property_value(F.col("properties"), "TAGS")
        for each in map(Selection, self.filters):
            matches = F.when(topic == each.subscription.topic, each.of_row()).otherwise(True)
            added[self.match_column(each)] = F.coalesce(matches, F.lit(False))
        return (
            reduce(or_, [is_message, F.col("claim").startswith(GROUP_CLAIM_PREFIX)]),
            [*message_columns(), *(column.alias(name) for name, column in added.items())],
        )


@dataclass(frozen=True)
class _Pull:
    """The rows of some consecutive appends.

    Attributes:
        before: The end offsets of the log and its queues before those appends.
        messages: Each queue's rows, sorted by offset.
        sent_back: By claim, the physical offsets of the messages that these appends retry or dead-letter.
    """

    before: LogOffsets
    messages: Mapping[Queue, pa.RecordBatch]
    sent_back: Mapping[str, Sequence[int]]


class LogTail:
    """A bounded window on the end of one store's log. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._selections: dict[tuple[str, str], Selection] = {}
        self._query = _Query()
        self._history: object = None
        self._pulls: deque[_Pull] = deque()
        self._end: LogOffsets | None = None

    def read(
        self, snapshot: Snapshot, ranges: Sequence[QueueRange], selection: Selection, group: str | None
    ) -> list[PulledRange] | None:
        """Return the messages of each range, or None if the tail does not cover them all. See `fetch_batch`."""
        if (window := self._window(snapshot, ranges, selection)) is None:
            return None
        query, pulls = window
        pulled = []
        for each in ranges:
            if (rows := _rows_in(pulls, each)) is None:
                pulled.append(PulledRange(None, _NO_OFFSETS))
                continue
            matches = np.ones(rows.num_rows, bool)
            if not selection.is_all:
                matches &= _values(rows, query.match_column(selection))
            if (origin := selection.origin_in(each.queue[0])) is not None:
                matches &= _values(rows, "origin") == origin
            claim = None if group is None else f"{claim_prefix(group)}{each.generation}"
            taken = [offset for pull in pulls for offset in pull.sent_back.get(claim or "", ())]
            is_taken = np.isin(_values(rows, "physical_offset"), taken)
            listed = rows.select(range(rows.schema.get_field_index("is_message"))).drop_columns(QUEUE_COLUMNS)
            kept = listed.filter(matches & ~is_taken)  # a copy, so that a slow queue keeps only its own rows
            already = _values(rows, "queue_offset")[matches & is_taken]
            is_tag_filtered = selection.has_codes and each.queue[0] == selection.subscription.topic
            tags = rows.column("tag") if is_tag_filtered else None
            age_start_ms = _values(rows, "age_start_ms")[matches & ~is_taken]
            pulled.append(PulledRange(kept if kept.num_rows else None, already, tags, age_start_ms))
        return pulled

    def first_retries(
        self, snapshot: Snapshot, ranges: Sequence[QueueRange], retries: Selection
    ) -> dict[Queue, dict[str, int]] | None:
        """Return the offset of each origin's first retry in the ranges, or None if the tail does not cover them all."""
        if (window := self._window(snapshot, ranges, retries)) is None:
            return None
        found: dict[Queue, dict[str, int]] = {}
        for each in ranges:
            if (rows := _rows_in(window[1], each)) is not None:
                pairs = zip(rows["origin"].to_pylist(), rows["queue_offset"].to_pylist(), strict=True)
                found[each.queue] = dict(reversed(list(pairs)))
        return found

    def _window(
        self, snapshot: Snapshot, ranges: Sequence[QueueRange], selection: Selection
    ) -> tuple[_Query, list[_Pull]] | None:
        """Pull up to the snapshot if the ranges start within the tail, and return its pulls."""
        if _has_deleted_topic(snapshot, ranges):
            return None
        end, history = read_unverified_log_offsets(snapshot), _history_of(snapshot)
        with self._lock:
            self._selections[selection.subscription.group, selection.subscription.topic] = selection
            if (
                self._end is None
                or history != self._history
                or not self._query.covers(_Query.of([selection]))
                or end.next_offset - self._end.next_offset > MAX_BYTES // 2
                or end.append_seq - self._end.append_seq > MAX_DIRECT_FILES
            ):
                self._query = _Query.of(self._selections.values())
                self._history = history
                self._pulls = deque()
                self._end = end
                return None
            start = self._pulls[0].before if self._pulls else self._end
            if any(each.from_offset < start.next_of(*each.queue) for each in ranges):
                return None
            if end.append_seq > self._end.append_seq:
                self._pulls.append(_pull(snapshot, self._query, self._end))
                self._end = end
            pulls = list(self._pulls)
            while self._pulls and (
                len(self._pulls) > MAX_PULLS
                or self._end.next_offset - self._pulls[0].before.next_offset > MAX_BYTES // 2
            ):
                self._pulls.popleft()
            return self._query, pulls


class CycleTail(LogTail):
    """The appends after a snapshot, for consumers that each poll once.

    The first consumer cannot know what the others will read. It therefore pulls every topic, and each further filter needs
    one more pull.
    """

    def __init__(self, before: Snapshot) -> None:
        super().__init__()
        self._start = read_unverified_log_offsets(before)
        self._history = _history_of(before)
        # For each filter, the last append that was pulled, with the query and its result.
        self._latest: dict[tuple[Subscription, ...], tuple[int, _Query, _Pull]] = {}

    def _window(
        self, snapshot: Snapshot, ranges: Sequence[QueueRange], selection: Selection
    ) -> tuple[_Query, list[_Pull]] | None:
        start, end = self._start, read_unverified_log_offsets(snapshot)
        if (
            any(each.from_offset < start.next_of(*each.queue) for each in ranges)
            or not 0 < end.next_offset - start.next_offset <= MAX_CYCLE_BYTES
            or _has_deleted_topic(snapshot, ranges)
            or _history_of(snapshot) != self._history
        ):
            return None
        filters = _Query.of([selection]).filters
        with self._lock:
            if filters not in self._latest or self._latest[filters][0] != end.append_seq:
                grown = (each for each in end.next_queue_offsets if end.next_of(*each) > start.next_of(*each))
                query = _Query(frozenset(topic for topic, _ in grown), filters)
                self._latest[filters] = end.append_seq, query, _pull(snapshot, query, start)
            _, query, pull = self._latest[filters]
            return query, [pull]


def _has_deleted_topic(snapshot: Snapshot, ranges: Sequence[QueueRange]) -> bool:
    """Return whether a topic was deleted before, so that some of its rows belong to no queue."""
    return any(each.queue[0] in deleted_topics(snapshot) for each in ranges)


def _filter_of(selection: Selection) -> Subscription:
    """Return a subscription without its group, so that groups with equal filters share a column."""
    own = selection.subscription
    return Subscription("", own.topic, own.expression_type, own.expression)


def _history_of(snapshot: Snapshot) -> object:
    """Return a value that changes whenever existing rows of the log do: with an erasure, an expiry or a truncation."""
    last_append = snapshot.transaction_version(COMMITLOG)
    # Read after the log, because a truncation is recorded before it is applied.
    cuts = frozenset(row for row in Snapshot(snapshot.store).rows(CUTS) if row.append_seq <= last_append)
    return snapshot.store.uri, snapshot.table_id(COMMITLOG), last_redaction(snapshot), cuts


def _pull(snapshot: Snapshot, query: _Query, before: LogOffsets) -> _Pull:
    appended = between("append_seq", before.append_seq + 1)
    if (few := snapshot.read_few(COMMITLOG, appended)) is not None:
        table = RowFunction(query.select, query).evaluate(snapshot.store.spark, few)
    else:
        table = query.select(snapshot.read(COMMITLOG, appended)).toArrow()  # at most half of MAX_BYTES
    sent_back = defaultdict(list)
    claiming = table.select(["claim", "source_offset"]).drop_null()
    for claim, offset in zip(*claiming.to_pydict().values(), strict=True):
        sent_back[claim].append(offset)
    table = table.filter(table["is_message"])
    table = table.sort_by([(name, "ascending") for name in ("topic", "queue_id", "queue_offset")])
    sizes = table.group_by(["topic", "queue_id"], use_threads=False).aggregate([([], "count_all")])
    messages, first = {}, 0
    for topic, queue_id, count in sorted(zip(*sizes.to_pydict().values(), strict=True), key=_sort_key):
        (messages[topic, queue_id],) = table.slice(first, count).combine_chunks().to_batches()
        first += count
    return _Pull(before, messages, sent_back)


def _sort_key(queue: tuple[str, int, int]) -> tuple[bytes, int]:
    """Order queues as Arrow does."""
    return queue[0].encode(), queue[1]


def _rows_in(pulls: Sequence[_Pull], within: QueueRange) -> pa.RecordBatch | None:
    parts = []
    for pull in reversed(pulls):
        if (rows := pull.messages.get(within.queue)) is not None:
            first, end = np.searchsorted(
                _values(rows, "queue_offset"), [within.from_offset, within.to_offset]
            )
            if first < end:
                parts.append(rows.slice(first, end - first))
        if pull.before.next_of(*within.queue) <= within.from_offset:
            break
    if len(parts) < 2:
        return next(iter(parts), None)
    return joined_rows(parts[::-1])


def _values(rows: pa.RecordBatch, column: str) -> np.ndarray:
    return rows.column(column).to_numpy(zero_copy_only=False)
