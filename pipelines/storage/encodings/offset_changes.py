"""Decide the rows of `offset_history` for one client's offset in one queue.

A row is committed before the offset that it describes, so the last row may be void: its writer was killed, lost a race or
has not finished yet. Readers ignore a void row, and the next writer deletes it.

- A reset or an unsubscription is void until the offset has a later generation.
- A start is void until the offset has reached it. It says nothing about the offsets below, so readers need no check.
- A change of filter is recorded by the consumer that first commits with it, because a running one may still use the old
  filter. `subscribe` only records the old filter, unless a row has it.

If some keys lag, a range ends at the front, and `skips` has the exceptions.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

# A filter's type and expression.
type Filter = tuple[str, str]


class Cause(StrEnum):
    """The values of `offset_history.cause`."""

    START = "start"
    RESET = "reset"
    UNSUBSCRIBE = "unsubscribe"
    FILTER = "filter"


# The causes that begin a new generation.
RESTARTS = (Cause.RESET, Cause.UNSUBSCRIBE)


@dataclass(frozen=True)
class Cursor:
    """A client's committed offset in a queue.

    Attributes:
        offset: None if it has none. In a retry queue, the position of the topics that are not `behind`.
        generation: Without an offset, the generation in which the client would start.
    """

    offset: int | None
    generation: int = 0
    behind: Mapping[str, int] = field(default_factory=dict)

    def at_fronts(self, fronts: Mapping[str, int]) -> Cursor:
        """Move the cursor to the queue's fronts, by origin.

        >>> Cursor(3).at_fronts({"": 8}).offset, Cursor(9, 0, {"T": 2, "U": 4}).at_fronts({"T": 7}).behind
        (8, {'T': 7, 'U': 4})
        """
        behind = {topic: fronts.get(topic, offset) for topic, offset in self.behind.items()}
        return Cursor(fronts.get("", self.offset), self.generation, behind)


@dataclass(frozen=True)
class OffsetChange:
    """A pending change of a cursor.

    Attributes:
        next_offset: Where the client continues, if its offset jumps.
        filter: The filter with which a consumer commits. None for other writers.
        replaces_filter: The subscription is about to be replaced or deleted.
    """

    cause: Cause = Cause.FILTER
    next_offset: int | None = None
    filter: Filter | None = None
    replaces_filter: bool = False


@dataclass(frozen=True)
class HistoryRow:
    """A row of `offset_history`, without its group, queue and client."""

    sequence: int
    cause: str
    read_from: int
    read_to: int
    behind: Mapping[str, int]
    next_offset: int
    generation: int
    filter: Filter | None
    next_filter: Filter | None
    recorded_ms: int

    def is_void(self, cursor: Cursor) -> bool:
        """Return whether the cursor shows that this row, as the last one, has not taken effect."""
        if cursor.offset is None:
            return self.cause == Cause.RESET or self.next_offset > 0
        if self.cause in RESTARTS:
            return cursor.generation <= self.generation
        return self.cause == Cause.START and cursor.offset < self.next_offset


def history_after(
    history: Sequence[HistoryRow],
    cursor: Cursor,
    change: OffsetChange,
    subscribed: Filter | None,
    now_ms: int,
) -> list[HistoryRow]:
    """Return a cursor's rows without the void ones, and with a new row if the change needs one."""
    rows = list(history)
    while rows and rows[-1].is_void(cursor):
        rows.pop()
    if (
        cursor.offset is None
        and rows
        and rows[-1].cause in RESTARTS
        and rows[-1].generation >= cursor.generation
    ):
        rows = []  # the group was deleted since, so its generations begin again
    last = rows[-1] if rows else None
    recorded = last.next_filter if last else None
    before = recorded or subscribed
    after = change.filter or before
    is_filter_new = before is not None and after != before
    if change.cause == Cause.FILTER and not is_filter_new and (recorded or not change.replaces_filter):
        return rows
    position = cursor.offset or 0
    row = HistoryRow(
        sequence=last.sequence + 1 if last else 0,
        cause=change.cause,
        read_from=last.next_offset if last else 0,
        read_to=position,
        behind=cursor.behind,
        next_offset=position if change.next_offset is None else change.next_offset,
        generation=cursor.generation,
        filter=after if cursor.offset is None else before,
        next_filter=None if change.cause == Cause.UNSUBSCRIBE else after,
        recorded_ms=now_ms,
    )
    return [*rows, row]
