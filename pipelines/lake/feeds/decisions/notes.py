"""Decide what the feed's state records of a round, other than stops and replays."""

from collections.abc import Iterable, Sequence

from commitlake.pipelines.lake.feeds.decisions.cascades import note_cascades
from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.events import (
    Event,
    RowEvent,
    StatementEvent,
    TableEvent,
    UnreadableEvent,
)
from commitlake.pipelines.lake.feeds.model.feed_state import (
    FeedState,
    Problem,
    TableEntry,
    folded,
    is_selected,
)
from commitlake.pipelines.lake.feeds.model.retained_log import RetainedLog
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable
from commitlake.pipelines.lake.feeds.model.units import NEVER, Offset


def note_events(
    state: FeedState, surveyed: Iterable[Event], resolved: Sequence[TableEvent], log: RetainedLog
) -> None:
    """Record the messages that concern the feed as a whole."""
    if state.must_replay:
        _forget_retained(state, log)
    for each in (each for each in resolved if isinstance(each, StatementEvent)):
        state.note_unplaced(each.unplaced, each.span.last_offset, each.span.last_stamp)
    _note_spellings(state, resolved, log.definition.tables)
    note_cascades(state, resolved)
    for event in sorted(surveyed, key=lambda each: each.span.last_offset):
        if isinstance(event, UnreadableEvent) and event.kind == problems.UNREADABLE:
            state.note_unreadable(event.topic, event.span.last_offset, event.count)
        elif isinstance(event, UnreadableEvent):
            state.note_doubt(event.kind, event.span.last_offset, event.span.last_stamp)
        elif isinstance(event, RowEvent) and event.is_read:
            state.has_snapshot = True


def _note_spellings(state: FeedState, events: Sequence[TableEvent], patterns: Sequence[str]) -> None:
    """Report a table that a statement has named `Carts`, if rows then arrive for a `carts` that no statement has created."""
    stated = {name for each in events if isinstance(each, StatementEvent) for name in each.names}
    # Rows and Debezium's snapshots have a name as the server stores it.
    stored = {
        name: each.span.first_offset
        for each in events
        if isinstance(each, RowEvent) or each.is_snapshot
        for name in each.names
    }
    new = (name for name in stated - state.tables.keys() if is_selected(name, patterns))
    state.unconfirmed |= {name for name in new if name != folded(name) and name[0] not in state.exact_names}
    for name in state.unconfirmed & stored.keys():
        state.unconfirmed.remove(name)
        state.withdraw(name, state.observed_of(name, problems.MISSPELLED))
    uncreated = stored.keys() - stated - state.tables.keys()
    for name in state.unconfirmed & state.tables.keys():
        is_settled = state.tables[name].is_dropped or state.observed_of(name, problems.MISSPELLED)
        if (lower := folded(name)) in uncreated and not is_settled:
            state.observe(name, Problem(problems.MISSPELLED, stored[lower], ".".join(lower)))


def _forget_retained(state: FeedState, log: RetainedLog) -> None:
    """Forget the problems of retained messages. A replay finds them again if they still exist."""
    state.unreadable, state.skipped = (
        {topic: offset for topic, offset in each.items() if offset < log.complete_from([topic])}
        for each in (state.unreadable, state.skipped)
    )
    start = log.complete_from(log.definition.topics) if state.doubts or state.unplaced else 0
    state.doubts = {kind: last for kind, last in state.doubts.items() if last[0] < start}
    state.unplaced = {name: last for name, last in state.unplaced.items() if last[0] < start}


def written_entry(state: SourceTable) -> TableEntry:
    """Return the entry of a table that has applied a round."""
    return TableEntry(
        topics=state.extent.topics,
        is_written=True,
        is_dropped=state.is_dropped,
        has_start=state.extent.has_start,
        start_offset=state.extent.start_offset,
        problems=list(state.problems),
        source=state.source,
        rows_from=state.canal.rows_from,
        loaded=state.extent.loaded,
        rename_offset=state.extent.rename_offset,
    )


def updated_loss(
    known: tuple[int, Offset] | None, count: int, end: int, noticed_at: int | None = None
) -> tuple[int, Offset]:
    """Return a topic's entry in `FeedState.losses` for a round that ends at `end`.

    Args:
        count: How many of its messages the cluster has deleted before they were archived.
        noticed_at: For a topic that is new to the feed, the offset of the first message since its last loss was noticed.
    """
    if known is not None and count in (0, known[0]):
        return known
    if not count:
        return 0, NEVER
    return count, Offset(end - 1 if noticed_at is None else min(end - 1, noticed_at))
