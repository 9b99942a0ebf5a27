"""Write `offset_history` together with a group's offsets. encodings/offset_changes.py decides the rows."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from pyspark.sql import Row

from commitlake.pipelines.messaging.consume.offsets.keys import fronts_in
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.subscriptions.stored import subscriptions_of
from commitlake.pipelines.storage.encodings.offset_changes import (
    Cursor,
    HistoryRow,
    OffsetChange,
    history_after,
)
from commitlake.pipelines.storage.store.plan import Write
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CONSUMER_OFFSETS, OFFSET_HISTORY

# The rows by group, topic, queue id and client id.
type _Histories = Mapping[tuple[str, str, int, str], Sequence[HistoryRow]]
# A queue, a client id, and the change of that client's cursor. Without a change, its past is no longer known.
type ClientChange = tuple[Queue, str, Cursor, OffsetChange | None]


def with_history(
    snapshot: Snapshot, group: str, changes: Iterable[ClientChange], writes: Sequence[Write], now_ms: int
) -> tuple[Write, ...]:
    """Precede the writes that make some changes with their history, if they need any."""
    snapshot.version(
        CONSUMER_OFFSETS
    )  # pinned first, or a later row could pass for a void one despite the fence
    if not (changes := list(changes)):
        return tuple(writes)
    before, changed = _read(snapshot), dict[tuple[str, str, int, str], Sequence[HistoryRow]]()
    filters = {each.topic: each.filter for each in subscriptions_of(snapshot, group)}
    for queue, client_id, cursor, change in changes:
        key = (group, *queue, client_id)
        rows = changed.get(key, before.get(key, []))
        changed[key] = history_after(rows, cursor, change, filters.get(queue[0]), now_ms) if change else []
        # Only a new row needs the fronts, so an ordinary commit does not read them.
        if change and changed[key] != rows and (fronts := fronts_in(snapshot, group, queue, client_id)):
            changed[key] = history_after(
                rows, cursor.at_fronts(fronts), change, filters.get(queue[0]), now_ms
            )
    if all(rows[: len(known := before.get(key, []))] == known for key, rows in changed.items()):
        new = _as_rows({key: rows[len(before.get(key, [])) :] for key, rows in changed.items()})
        return (snapshot.append(OFFSET_HISTORY, new), *writes) if new else tuple(writes)
    # The writer of a void row may still be running, so its offsets must conflict before the row is deleted.
    fence = snapshot.append(CONSUMER_OFFSETS, [], key=group)
    history = snapshot.replace(OFFSET_HISTORY, _as_rows({**before, **changed}))
    return fence, history, *(write.following(fence) for write in writes)


def _read(snapshot: Snapshot) -> _Histories:
    def read() -> _Histories:
        found: dict[tuple[str, str, int, str], list[HistoryRow]] = {}
        for row in sorted(snapshot.rows(OFFSET_HISTORY), key=lambda row: row.sequence):
            found.setdefault((row.group, row.topic, row.queue_id, row.client_id), []).append(_parsed(row))
        return found

    return snapshot.cached("histories", (OFFSET_HISTORY,), read)


def _parsed(row: Row) -> HistoryRow:
    return HistoryRow(
        row.sequence, row.cause, row.read_from, row.read_to, row.behind or {}, row.next_offset, row.generation,
        row.expression_type and (row.expression_type, row.expression),
        row.next_expression_type and (row.next_expression_type, row.next_expression), row.recorded_ms,
    )  # fmt: skip


def _as_rows(histories: _Histories) -> list[tuple[Any, ...]]:
    return [
        (*key, row.sequence, str(row.cause), row.read_from, row.read_to, dict(row.behind) or None, row.next_offset,
         row.generation, *(row.filter or (None, None)), *(row.next_filter or (None, None)), row.recorded_ms)
        for key, rows in histories.items()
        for row in rows
    ]  # fmt: skip
