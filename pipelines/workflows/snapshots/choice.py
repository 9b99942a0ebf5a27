"""Decide which tables of a Canal feed need a snapshot, and with which columns. Nothing here uses Spark."""

from collections.abc import Collection
from dataclasses import replace

from commitlake.pipelines.lake.feeds.formats.loads import LoadedTable
from commitlake.pipelines.lake.feeds.model import problems, table_status
from commitlake.pipelines.lake.feeds.model.feed_state import (
    FeedState,
    Loaded,
    Problem,
    is_selected,
)
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import TableName

_MINUTE_MS, _DAY_MS = 60_000, 86_400_000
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
        found, observed = (
            table_status.problems_of(feed, name, definition),
            table_status.observed_problems(feed, name),
        )
        if (
            table_status.is_stopped(entry)
            or entry.must_replay
            or any(each.kind in (problems.MIXED, problems.MISSPELLED) for each in found)
        ):
            return False
        if entry.is_dropped:  # MySQL may have it nevertheless
            return _is_curable(observed, None)
        if (loaded := entry.loaded) is None:
            return _is_curable(found, None) or not entry.has_start
        is_requested = any(each.kind == problems.RELOAD for each in observed)
        return _is_curable(found, loaded) and (
            is_requested or now_ms is None or now_ms >= next_load_ms(loaded)
        )

    return sorted(name for name in existing if is_selected(name, definition.tables) and needs_load(name))


def _is_curable(found: Collection[Problem], loaded: Loaded | None) -> bool:
    """Return whether a load would end any of a table's problems for good."""
    returning = {kind for each in found for kind in problems.CAUSES[each.kind].symptoms}
    return any(
        problems.CAUSES[each.kind].is_curable
        and each.kind not in returning
        # A value that the last snapshot could not convert would come back.
        and not (each.kind == problems.VALUE and loaded and each.offset <= loaded.offset)
        for each in found
    )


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


def may_be_partial_image(table: LoadedTable, whole: LoadedTable, known: SourceTable | None) -> bool:
    """Return whether the columns that Canal's last row lacked may be missing from the binlog, rather than filtered out.

    A filter never lets its columns through. A MINIMAL image of a deletion has just the key.
    """
    left_out = [name for name in whole.columns if name not in table.columns]
    was_sent = known is not None and any(known.column(name) for name in left_out)
    return bool(left_out) and (was_sent or len(table.columns) == len(table.key))
