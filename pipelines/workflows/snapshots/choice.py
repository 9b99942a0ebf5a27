"""Decide which tables of a Canal feed need a snapshot, and with which columns. Nothing here uses Spark."""

from collections.abc import Collection, Mapping
from dataclasses import replace

from commitlake.pipelines.lake.feeds.formats.loads import LoadedTable
from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.feed_state import (
    LOADS_TOPIC,
    FeedState,
    Loaded,
    Problem,
    is_selected,
)
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import TableName

_MINUTE_MS, _DAY_MS = 60_000, 86_400_000
# Canal may be this far behind without a warning.
_CANAL_DELAY_MS = 5 * _MINUTE_MS
_GAPS = (problems.OPAQUE, problems.UNREADABLE, problems.UNARCHIVED, problems.SKIPPED, problems.LOST_MESSAGES)


def tables_to_load(
    feed: FeedState, definition: Definition, existing: Collection[TableName], now_ms: int | None
) -> list[TableName]:
    """Return the selected tables that were never complete, or that have a problem which a snapshot can resolve.

    Args:
        existing: The tables that the database may have.
        now_ms: If given, a table waits after each load, so that a problem which keeps returning does not keep it loading.
    """

    def needs_load(name: TableName) -> bool:
        if (entry := feed.tables.get(name)) is None:
            return True
        found = problems.problems_of(feed, entry, definition)
        if (
            entry.is_dropped
            or problems.is_stopped(entry)
            or entry.must_replay
            or any(each.kind == problems.MIXED for each in found)
        ):
            return False
        if (loaded := entry.loaded) is None:
            return bool(found) or not entry.has_start
        # A value that the last snapshot could not convert would come back.
        is_curable = any(each.kind != problems.VALUE or each.offset > loaded.offset for each in found)
        return is_curable and (now_ms is None or now_ms >= next_load_ms(loaded))

    return sorted(name for name in existing if is_selected(name, definition.tables) and needs_load(name))


def next_load_ms(loaded: Loaded) -> int:
    """Return when a repeating run may load a table again.

    >>> [next_load_ms(Loaded(0, 0, repeats)) // 60_000 for repeats in (0, 1, 2, 9)]
    [1, 4, 16, 1440]
    """
    return loaded.ended_ms + min(_MINUTE_MS << 2 * min(loaded.repeats, 10), _DAY_MS)


def as_canal_sends_it(table: LoadedTable, known: SourceTable | None) -> LoadedTable:
    """Leave out the columns that Canal's messages lack, as they do if it filters out sensitive ones."""
    sent = (
        {each.name.lower() for each in known.columns if not each.is_retired}
        if known and known.canal.lanes
        else set()
    )
    if not {name.lower() for name in table.key} <= sent < {name.lower() for name in table.columns}:
        return table
    return replace(
        table, columns={name: kind for name, kind in table.columns.items() if name.lower() in sent}
    )


def may_have_missed_a_statement(found: Collection[Problem], last_position: int) -> bool:
    """Return whether a table may have columns that no message has shown, because none followed a gap in its messages."""
    return any(each.kind in _GAPS and each.offset >= last_position for each in found)


def uncaptured_tables(
    feed: FeedState, definition: Definition, changed_ms: Mapping[TableName, int], listed_ms: int
) -> list[TableName]:
    """Return the tables that have changed since their snapshot, but of which Canal has sent nothing.

    Args:
        changed_ms: The last change of each table, as the database gave it at `listed_ms`.
    """
    return [
        name
        for name, entry in sorted(feed.tables.items())
        if is_selected(name, definition.tables)
        and entry.topics == [LOADS_TOPIC]
        and entry.loaded is not None
        and entry.loaded.ended_ms < min(changed_ms.get(name, 0), listed_ms - _CANAL_DELAY_MS)
    ]
