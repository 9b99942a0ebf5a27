"""Count the messages that each group has left out or passed over, from bookkeeping tables instead of the log."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise

from pyspark.sql import Row
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.storage.encodings.offset_changes import RESTARTS, Cause, Cursor
from commitlake.pipelines.storage.encodings.skip_reasons import SkipReason
from commitlake.pipelines.storage.metadata.deleted_groups import deleted_groups
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, OFFSET_HISTORY, SKIPS

_CLIENT_QUEUE = ("group", "client_id", "topic", "queue_id")


def count_skipped(snapshot: Snapshot) -> list[tuple[str, str, int]]:
    """Return rows of (group, reason, number of retained messages), sorted.

    The reason is that in `skips`, or else the cause in `offset_history`: `start` or `reset`. The skips with the
    reason `passed` count as `reset`.
    """

    def query() -> list[Row]:
        by_reason = snapshot.read(SKIPS).groupBy("group", "reason")
        sources = (each("source_offset") for each in (F.count, F.min, F.max))
        return by_reason.agg(F.count_distinct("origin_offset"), *sources).collect()

    rows = [] if snapshot.is_empty(SKIPS) else snapshot.cached("skips by reason", (SKIPS,), query)
    counts = Counter({row[:2]: row[2] for row in rows if row.reason != SkipReason.PASSED}) + _jumps(snapshot)
    if passed := sorted(row for row in rows if row.reason == SkipReason.PASSED):
        counts += _still_passed(snapshot, passed)
    deleted = deleted_groups(snapshot)
    return sorted(
        (group, reason, messages) for (group, reason), messages in counts.items() if group not in deleted
    )


def _still_passed(snapshot: Snapshot, totals: Sequence[Row]) -> Counter[tuple[str, str]]:
    """Count the messages that a reset found unfinished, except those that the group has read since or will read again.

    Args:
        totals: The summary of their rows in `skips` per group, which ends with the lowest and highest offset.
    """
    ranges = tuple(
        (*(row[name] for name in _CLIENT_QUEUE), *each)
        for row, history in _histories(snapshot)
        if history
        for each in read_ranges(history, Cursor(row.next_offset, row.generation))
    )

    def query() -> Counter[tuple[str, str]]:
        types = "group STRING, client_id STRING, topic STRING, queue_id INT, read_from LONG, read_to LONG, read_in LONG"
        within = between("physical_offset", min(row[-2] for row in totals), max(row[-1] for row in totals))
        log = snapshot.read(COMMITLOG, within).select("physical_offset", "topic", "queue_id", "queue_offset")
        messages = (
            snapshot.read(SKIPS)
            .where(F.col("reason") == SkipReason.PASSED.value)
            .groupBy("group", "client_id", F.col("source_offset").alias("physical_offset"))
            .agg(F.collect_set("generation").alias("passed_in"))
            .join(log.hint("merge"), "physical_offset")
            .join(F.broadcast(frame_of(snapshot.store.spark, ranges, types)), list(_CLIENT_QUEUE))
            .where("queue_offset >= read_from AND queue_offset < read_to")
            .groupBy("group", "client_id", "physical_offset")
            .agg(F.expr("bool_and(array_contains(passed_in, read_in)) AS is_passed"))
        )
        counts = messages.where("is_passed").groupBy("group").agg(F.count_distinct("physical_offset"))
        return Counter({(group, Cause.RESET.value): number for group, number in counts.collect()})

    return snapshot.store.cache.get_or_compute(("passed messages",), (*totals, ranges), query)


def read_ranges(history: Sequence[Row], cursor: Cursor) -> list[tuple[int, int, int]]:
    """List the offset ranges that a client has read, each with its generation. The current one has the generation -1."""
    history = _in_effect(history, cursor)
    current = history[-1].next_offset if history else 0
    return [*((row.read_from, row.read_to, row.generation) for row in history), (current, LONG_MAX, -1)]


def _in_effect(history: Sequence[Row], cursor: Cursor) -> Sequence[Row]:
    is_void = history and history[-1].cause in RESTARTS and history[-1].generation >= cursor.generation
    return history[:-1] if is_void else history


def _histories(snapshot: Snapshot) -> Iterator[tuple[Row, list[Row]]]:
    """Pair each row of `consumer_offsets` with its history, oldest first."""
    histories = defaultdict[tuple[str, str, str, int], list[Row]](list)
    for row in sorted(snapshot.rows(OFFSET_HISTORY), key=lambda row: row.sequence):
        histories[row.group, row.client_id, row.topic, row.queue_id].append(row)
    for row in snapshot.rows(CONSUMER_OFFSETS):
        yield row, histories[row.group, row.client_id, row.topic, row.queue_id]


def _jumps(snapshot: Snapshot) -> Counter[tuple[str, str]]:
    """Count the offsets that were passed over, by group and cause. Of broadcasting clients, the largest count applies."""
    starts = read_unverified_log_offsets(snapshot).min_queue_offsets
    by_client = defaultdict[tuple[str, str], Counter[str]](Counter)
    for row, history in _histories(snapshot):
        cursor, min_offset = Cursor(row.next_offset, row.generation), starts.get((row.topic, row.queue_id), 0)
        by_client[row.group, row.client_id] += passed_over(history, cursor, min_offset)
    counts = Counter[tuple[str, str]]()
    for (group, _), causes in by_client.items():
        counts |= Counter({(group, cause): messages for cause, messages in causes.items()})
    return counts


def passed_over(history: Sequence[Row], cursor: Cursor, min_offset: int) -> Counter[str]:
    """Count by cause the offsets from `min_offset` that a client has jumped over and never read.

    Args:
        history: The rows of `offset_history` for one client and queue, oldest first.
    """
    history = _in_effect(history, cursor)
    position = min(history[-1].next_offset, cursor.offset or 0) if history else 0
    rows = [row for row in history if max(row.read_to, row.next_offset) > min_offset]
    edges = {each for row in rows for each in (row.read_from, row.read_to, row.next_offset)} | {
        min_offset,
        position,
    }
    counts = Counter[str]()
    for first, end in pairwise(sorted(each for each in edges if min_offset <= each <= position)):
        causes = [row.cause for row in rows if row.read_to <= first < row.next_offset]
        if causes and not any(row.read_from <= first < row.read_to for row in rows):
            counts[causes[-1]] += end - first
    return counts
