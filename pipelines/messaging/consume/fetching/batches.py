"""Fetch batches: the ranges of a group's queues that are delivered together, and their commit log rows.

A batch is defined by two offsets per queue. The consume queue is read first, so that only the relevant parts of the log are
opened and bodies are read once. See docs/rocketmq/consume-filter-ha.md 2.2, 2.5 and 4.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame, Row
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import number_at, search
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection
from commitlake.pipelines.messaging.retry.send_back import claim_of, claim_prefix
from commitlake.pipelines.reading.query.queues import coverage_if_behind
from commitlake.pipelines.storage.dispatch.entries import consume_queue_entries, has_queue_entry
from commitlake.pipelines.storage.log.claims import (
    Span,
    at_offsets,
    claims_taken,
    in_spans,
    joined_spans,
    may_be_claimed,
    spans_of_offsets,
)
from commitlake.pipelines.storage.log.redactions import after_redactions
from commitlake.pipelines.storage.rocketmq.imported import in_deleted_queue
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.progress import followed_rows, undispatched
from commitlake.pipelines.storage.store.row_filter import RowFilter, between, one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import text_literal
from commitlake.pipelines.storage.views.answer import limit_plus_one
from commitlake.pipelines.storage.views.retries import retry_origin_sql
from commitlake.schemas import COMMITLOG, CONSUME_QUEUE

# Identifies a message within a batch. `queue` is an index into the batch's ranges.
POSITIONS = pa.schema([("queue", pa.int32()), ("queue_offset", pa.int64())])
# The resolution of a BacklogMap, in entries of a queue.
BLOCK_ENTRIES = 500
_OFFSET_BITS = 44


@dataclass(frozen=True)
class QueueRange:
    """The offsets [from_offset, to_offset) to read from one queue.

    `generation` increases with each offset reset, so a commit can detect a reset that happened after the read.
    """

    queue: Queue
    from_offset: int
    to_offset: int
    generation: int = 0

    @property
    def messages(self) -> int:
        return self.to_offset - self.from_offset


def next_ranges(
    starts: Mapping[Queue, int], ends: Mapping[Queue, int], generations: Mapping[Queue, int], messages: int
) -> list[QueueRange]:
    """Choose the offset range to read next from each queue, for a batch of at most `messages`.

    Queues get equal shares, and the unused share of a short queue goes to the longer ones.

    >>> [each.messages for each in next_ranges({("T", 0): 5, ("T", 1): 0}, {("T", 0): 7, ("T", 1): 100}, {}, 10)]
    [2, 8]
    """
    waiting = sorted((ends[queue] - start, queue) for queue, start in starts.items() if ends[queue] > start)
    ranges = []
    for position, (length, queue) in enumerate(waiting):
        share = min(length, max(messages // (len(waiting) - position), 1 if messages > 0 else 0))
        messages -= share
        if share:
            start = starts[queue]
            ranges.append(QueueRange(queue, start, start + share, generations.get(queue, 0)))
    return ranges


class Extent(NamedTuple):
    """Where some queue entries lie in the log, and upper bounds on the size of one record and of all."""

    spans: Sequence[Span]
    largest_size: int
    size_bytes: int

    @classmethod
    def of(cls, parts: Sequence[Row]) -> Extent:
        """Combine rows of `_summarized`."""
        by_segment: dict[int, Span] = {}
        for row in parts:
            first, last = by_segment.get(row["segment"], (row["first"], row["last"]))
            by_segment[row["segment"]] = min(first, row["first"]), max(last, row["last"])
        largest_size = max((row["largest"] for row in parts), default=0)
        return cls(joined_spans(list(by_segment.values())), largest_size, sum(row["total"] for row in parts))


class BacklogMap:
    """The extents of a backlog, from one query, so that each of its many pulls needs none."""

    def __init__(self, snapshot: Snapshot, ranges: Sequence[QueueRange], reads_ahead: bool = False) -> None:
        self._ranges = {each.queue: each for each in ranges}
        entries = _entries(snapshot, ranges, reads_ahead)
        block = F.floor(F.col("queue_offset") / BLOCK_ENTRIES).alias("block")
        self._blocks: dict[tuple[Queue, int], list[Row]] = {}
        for row in _summarized(entries, F.col("queue"), block).collect():  # about one row per block
            self._blocks.setdefault((ranges[row["queue"]].queue, row["block"]), []).append(row)

    def extent_of(self, ranges: Sequence[QueueRange]) -> Extent | None:
        """Return the extent of the blocks that the ranges touch, or None if the map does not cover them."""
        parts: list[Row] = []
        for each in ranges:
            known = self._ranges.get(each.queue)
            if known is None or each.from_offset < known.from_offset or each.to_offset > known.to_offset:
                return None
            for block in range(each.from_offset // BLOCK_ENTRIES, (each.to_offset - 1) // BLOCK_ENTRIES + 1):
                parts += self._blocks.get((each.queue, block), ())
        return Extent.of(parts)


@dataclass(frozen=True)
class FetchBatch:
    """The commit log rows to deliver next.

    Attributes:
        ranges: The queue ranges that the rows come from.
        rows: The log's columns, `queue` (an index into `ranges`) and `generation`.
        largest_size: An upper bound on the size of one record, in bytes.
        already: Queue and offset of each message that matches the filter but was already delivered.
        size_bytes: An upper bound on the total size of the records.
        spans: The parts of the log that are read.
        chosen: The number of messages, if they were chosen one by one.
    """

    ranges: Sequence[QueueRange]
    rows: DataFrame
    largest_size: int
    already: pa.Table
    size_bytes: int = 0
    spans: Sequence[Span] = ()
    chosen: int | None = None

    @property
    def entries(self) -> int:
        """An upper bound on the number of messages."""
        return sum(each.messages for each in self.ranges) if self.chosen is None else self.chosen

    def without(self, delivered: Mapping[Queue, np.ndarray]) -> FetchBatch:
        """Exclude the given queue offsets, which need no call."""
        tables = []
        for index, each in enumerate(self.ranges):
            offsets = delivered.get(each.queue, np.empty(0, np.int64))
            offsets = offsets[(offsets >= each.from_offset) & (offsets < each.to_offset)]
            if len(offsets) and self.already.num_rows:  # a finished call may have been sent back too
                known = self.already.filter(pc.field("queue") == index)["queue_offset"].to_numpy()
                offsets = np.setdiff1d(offsets, known)
            tables.append(pa.table([np.full(len(offsets), index), offsets], schema=POSITIONS))
        excluded = pa.concat_tables(tables)
        if not excluded.num_rows:
            return self
        queues = len(self.ranges)
        numbers = np.sort(excluded["queue_offset"].to_numpy() * queues + excluded["queue"].to_numpy())
        return replace(
            self,
            rows=self.rows.where(search(numbers, F.col("queue_offset") * queues + F.col("queue")) < 0),
            already=pa.concat_tables([self.already.cast(POSITIONS), excluded]),
        )

    def in_tasks(self, count: int) -> FetchBatch:
        """Scan the log in `count` parts. Spark would give a whole row group to one task, however many cores are free."""
        if count <= 1 or not self.spans:
            return self
        bounds = (
            np.linspace(self.spans[0][0], self.spans[-1][1] + 1, count + 1)[1:-1].astype(np.int64).tolist()
        )
        parts = [
            self.rows.where(between("physical_offset", first, None if end is None else end - 1).condition())
            for first, end in pairwise([0, *bounds, None])
        ]
        return replace(self, rows=reduce(DataFrame.union, parts))

    def with_queue(self, messages: DataFrame) -> DataFrame:
        """Add `queue` again to rows that were derived from `rows`, and have their topic, queue id and queue offset."""
        return _in_ranges(messages, self.ranges)

    def distance(self) -> Column:
        """Return a column with each message's queue offset minus the first offset that this batch reads from its queue."""
        return F.col("queue_offset") - _looked_up([each.from_offset for each in self.ranges], "queue")


def fetch_batch(
    snapshot: Snapshot,
    ranges: Sequence[QueueRange],
    group: str | None,
    selection: Selection,
    home: Snapshot | None = None,
    extent: Extent | None = None,
    reads_ahead: bool = False,
    chosen: pa.Table | None = None,
) -> FetchBatch:
    """Select the commit log rows that lie in the given queue offset ranges and match the subscription's filter.

    Args:
        group: Exclude messages for which this group already has a retry or dead letter, as happens if a run was killed
            before committing its offsets. None for a broadcasting client, which does not read retries.
        home: A snapshot of the master, which has the newest retries. Needed only if `snapshot` is of a slave.
        extent: Covers the ranges. It saves a query, unless the subscription has tags.
        reads_ahead: The ranges may include messages that await dispatch.
        chosen: The `physical_offset`, `size_bytes` and `queue` of the only messages to select.
    """
    snapshot, selected = after_redactions(snapshot), chosen
    if selected is None and selection.has_codes:
        entries = _entries(snapshot, ranges, reads_ahead).where(selection.of_entry())
        selected = entries.select("physical_offset", "size_bytes", "queue").toArrow()
    if selected is not None:
        selected = selected.sort_by("physical_offset")
        offsets, queues = (
            selected.column(name).to_numpy().astype(np.int64) for name in ("physical_offset", "queue")
        )
        spans: Sequence[Span] = spans_of_offsets(offsets)
        largest_size = pc.max(selected.column("size_bytes")).as_py() or 0
        size_bytes = pc.sum(selected.column("size_bytes")).as_py() or 0
        index = search(offsets, F.col("physical_offset"))
        within = snapshot.read_in_tasks(COMMITLOG, at_offsets(spans)).where(has_content())
        within = within.where(F.col("topic").isin(*{each.queue[0] for each in ranges}))  # skips row groups
        # A join takes 50% longer than this binary search. Tags are parsed only for the rows it finds.
        found = within.where(F.when(index >= 0, selection.of_row()))
        rows = found.withColumn("queue", number_at(queues, index).cast("int"))
        rows = rows.withColumn("generation", _generation(ranges))
    else:
        # One row per segment.
        extent = extent or Extent.of(_summarized(_entries(snapshot, ranges, reads_ahead)).collect())
        spans, largest_size, size_bytes = extent
        within = snapshot.read_in_tasks(COMMITLOG, at_offsets(spans)).where(has_content() & has_queue_entry())
        rows = _in_ranges(within.where(_around(ranges).condition()), ranges).where(selection.of_row())
    if shared := [each.queue[0] for each in ranges if selection.origin_in(each.queue[0]) is not None]:
        is_own = F.when(F.col("topic") == shared[0], F.col("origin") == selection.origin).otherwise(True)
        rows = with_origin(rows, selection.subscription.group).where(is_own).drop("origin")
    count = None if chosen is None else chosen.num_rows
    batch = FetchBatch(ranges, rows, largest_size, POSITIONS.empty_table(), size_bytes, spans, count)
    if group is None or not (taken := _sent_back(home or snapshot, group, spans)).num_rows:
        return batch
    claim = claim_of(group, F.col("generation"))
    mine = F.broadcast(snapshot.store.spark.createDataFrame(taken.combine_chunks()))
    is_taken = (F.col("physical_offset") == mine["taken_offset"]) & (claim == mine["taken_claim"])
    # Collects 12 bytes per message whose claim is on the driver already.
    already = rows.join(mine, is_taken, "left_semi").select(*POSITIONS.names).toArrow()
    return replace(batch, rows=rows.join(mine, is_taken, "left_anti"), already=already)


def extent_in(
    snapshot: Snapshot,
    ranges: Sequence[QueueRange],
    parts: Sequence[Sequence[tuple[int, int]]],
    reads_ahead: bool,
) -> Extent:
    """Find the extent of some half-open parts of each range, without the gaps between them."""
    starts, ends = (
        np.sort([index << _OFFSET_BITS | part[side] for index, own in enumerate(parts) for part in own])
        for side in (0, 1)
    )
    # Doubled, no position equals a bound, so each search yields the number of bounds up to it.
    position = (F.shiftleft(F.col("queue").cast("long"), _OFFSET_BITS) + F.col("queue_offset")) * 2 + 1
    begun, ended = (-search(bounds * 2, position) for bounds in (starts, ends))
    near = joined_spans([(start, end - 1) for own in parts for start, end in own])
    entries = _entries(after_redactions(snapshot), ranges, reads_ahead).where(in_spans("queue_offset", near))
    rows = _summarized(entries.where(begun > ended), (begun + ended).alias("part")).collect()
    return Extent.of(rows)._replace(spans=joined_spans([(row["first"], row["last"]) for row in rows]))


def joined_rows(parts: Sequence[pa.RecordBatch]) -> pa.RecordBatch:
    """Copy rows into one batch. A column's nullability and width depend on how its pull has read the files."""
    tables = [pa.Table.from_batches([each]) for each in parts]
    return pa.concat_batches(pa.concat_tables(tables, promote_options="permissive").to_batches())


def with_origin(retries: DataFrame, group: str) -> DataFrame:
    """Add `origin` to commit log rows in a group's retry topics: the topic that each names, or else the retry topic."""
    return retries.alias("log").withColumn("origin", F.expr(retry_origin_sql(text_literal(group))))


def limit_ranges(
    batch: FetchBatch, messages: int | None, size_bytes: int | None
) -> tuple[Sequence[QueueRange], int]:
    """Shorten a batch's ranges to at most `messages` and `size_bytes` (None for no limit), keeping at least one message.

    All ranges get about the same length. Returns the ranges and the size of their messages in bytes.
    """
    # Collects 16 bytes per message, for at most `messages` + 1.
    sizes = batch.rows.select(batch.distance().alias("distance"), "queue", "size_bytes").orderBy(
        "distance", "queue"
    )
    first = limit_plus_one(sizes, messages).toArrow()
    bytes_up_to = np.cumsum(first.column("size_bytes").to_numpy().astype(np.int64))
    kept = first.num_rows if messages is None else min(messages, first.num_rows)
    if size_bytes is not None:
        kept = min(kept, max(1, int(np.searchsorted(bytes_up_to, size_bytes, "right"))))
    kept_bytes = int(bytes_up_to[kept - 1]) if kept else 0
    if kept == first.num_rows:
        return batch.ranges, kept_bytes
    # The first excluded message.
    from_start, queue = first.column("distance")[kept].as_py(), first.column("queue")[kept].as_py()
    ranges = [
        replace(each, to_offset=min(each.to_offset, each.from_offset + from_start + (index < queue)))
        for index, each in enumerate(batch.ranges)
    ]
    return ranges, kept_bytes


def _entries(snapshot: Snapshot, ranges: Sequence[QueueRange], reads_ahead: bool) -> DataFrame:
    """Return the queue entries in the ranges. With `reads_ahead`, those that await dispatch are derived from the log."""
    entries = followed_rows(snapshot, CONSUME_QUEUE, _around(ranges))
    if reads_ahead and coverage_if_behind(snapshot, CONSUME_QUEUE) is not None:
        later = undispatched(snapshot, CONSUME_QUEUE) & _around(ranges)
        if snapshot.may_have(COMMITLOG, later):
            log = snapshot.read(COMMITLOG, later).where(~in_deleted_queue(snapshot))
            entries = entries.unionByName(consume_queue_entries(log, snapshot.store.settings.delay_levels_ms))
    return _in_ranges(entries, ranges)


def _sent_back(snapshot: Snapshot, group: str, spans: Sequence[Span]) -> pa.Table:
    """Find the messages in these byte ranges of the log that the group has already retried or dead-lettered.

    Returns each one's physical offset (`taken_offset`) and the idempotency key of its retry (`taken_claim`).
    """
    if not may_be_claimed(snapshot, spans):
        return pa.table({})
    claims = claims_taken(snapshot, spans).where(F.col("claim").startswith(claim_prefix(group)))
    return claims.select(
        F.col("source_offset").alias("taken_offset"), F.col("claim").alias("taken_claim")
    ).toArrow()


def _summarized(entries: DataFrame, *keys: Column) -> DataFrame:
    return entries.groupBy(F.col("segment"), *keys).agg(
        F.min("physical_offset").alias("first"),
        F.max("physical_offset").alias("last"),
        F.max("size_bytes").alias("largest"),
        F.sum("size_bytes").alias("total"),
    )


def _around(ranges: Sequence[QueueRange]) -> RowFilter:
    """Match the topics and the span of the ranges. Unlike the ranges themselves, this can skip files and row groups."""
    first, end = min(each.from_offset for each in ranges), max(each.to_offset for each in ranges)
    return one_of("topic", (each.queue[0] for each in ranges)) & between("queue_offset", first, end - 1)


def _in_ranges(rows: DataFrame, ranges: Sequence[QueueRange]) -> DataFrame:
    """Of the rows that match `_around(ranges)`, keep those that lie in one of the queue offset ranges.

    Adds `queue`, the index of the row's range, and that range's `generation`.
    """
    offset = F.col("queue_offset")
    topics = sorted({each.queue[0] for each in ranges})
    queues = []
    for topic in topics:
        indexes = {each.queue[1]: index for index, each in enumerate(ranges) if each.queue[0] == topic}
        by_queue_id = _looked_up([indexes.get(queue_id) for queue_id in range(max(indexes) + 1)], "queue_id")
        queues.append(by_queue_id.cast("int"))
    queue = queues[0]  # the rows have no other topics
    for topic, of_topic in zip(topics[1:], queues[1:], strict=True):
        queue = F.when(F.col("topic") == topic, of_topic).otherwise(queue)
    inside = (offset >= _looked_up([each.from_offset for each in ranges], "queue")) & (
        offset < _looked_up([each.to_offset for each in ranges], "queue")
    )
    return rows.withColumn("queue", queue).where(inside).withColumn("generation", _generation(ranges))


def _generation(ranges: Sequence[QueueRange]) -> Column:
    return _looked_up([each.generation for each in ranges], "queue")


def _looked_up(values: Sequence[int | None], column: str) -> Column:
    """Look up `values[column]` as a long. It uses an array literal, because a join would cost more than the scan."""
    listed = ", ".join("null" if value is None else f"{value}L" for value in values)
    return F.get(F.expr(f"array({listed})"), F.col(column))
