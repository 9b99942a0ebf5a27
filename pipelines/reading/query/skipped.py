"""Count the messages that each group has left out or passed over, from bookkeeping tables instead of the log."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import pairwise

from pyspark.sql import Row
from pyspark.sql import functions as F

from commitlake.pipelines.storage.encodings.offset_changes import RESTARTS, Cursor
from commitlake.pipelines.storage.metadata.deleted_groups import deleted_groups
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CONSUMER_OFFSETS, OFFSET_HISTORY, SKIPS


def count_skipped(snapshot: Snapshot) -> list[tuple[str, str, int]]:
    """Return rows of (group, reason, number of retained messages), sorted.

    The reason is that in `skips`, or else the cause in `offset_history`: `start` or `reset`.
    """

    def query() -> list[Row]:
        by_reason = snapshot.read(SKIPS).groupBy("group", "reason")
        return by_reason.agg(F.count_distinct("origin_offset")).collect()

    rows = [] if snapshot.is_empty(SKIPS) else snapshot.cached("skips by reason", (SKIPS,), query)
    counts = Counter({(group, reason): messages for group, reason, messages in rows}) + _jumps(snapshot)
    deleted = deleted_groups(snapshot)
    return sorted(
        (group, reason, messages) for (group, reason), messages in counts.items() if group not in deleted
    )


def _jumps(snapshot: Snapshot) -> Counter[tuple[str, str]]:
    """Count the offsets that were passed over, by group and cause. Of broadcasting clients, the largest count applies."""
    histories = defaultdict[tuple[str, str, str, int], list[Row]](list)
    for row in sorted(snapshot.rows(OFFSET_HISTORY), key=lambda row: row.sequence):
        histories[row.group, row.client_id, row.topic, row.queue_id].append(row)
    starts = read_unverified_log_offsets(snapshot).min_queue_offsets
    by_client = defaultdict[tuple[str, str], Counter[str]](Counter)
    for row in snapshot.rows(CONSUMER_OFFSETS):
        history = histories[row.group, row.client_id, row.topic, row.queue_id]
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
    if history and history[-1].cause in RESTARTS and history[-1].generation >= cursor.generation:
        history = history[:-1]  # it has not taken effect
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
