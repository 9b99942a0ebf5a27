"""Tell the user what has changed between two states of a feed."""

from collections.abc import Iterator, Sequence

from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, Problem
from commitlake.pipelines.lake.feeds.model.problems import NOT_LOADED, ROLLBACK, UNKNOWN_ROW, UNREADABLE
from commitlake.pipelines.lake.feeds.model.table_status import (
    FeedLocation,
    describe,
    is_stopped,
    labels,
    problems_by_table,
    problems_of,
    summary,
)
from commitlake.pipelines.lake.feeds.model.units import LOG_START
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import TableName


def new_problem_warnings(
    before: FeedState, after: FeedState, definition: Definition, at: FeedLocation
) -> Iterator[str]:
    """Describe the tables that have gained problems. Those that have gained the same ones share one warning.

    Stopped tables are left out, because the refresh returns an error for each.
    """
    earlier = problems_by_table(before, definition)
    groups: dict[str, tuple[list[Problem], list[TableName]]] = {}
    for name, found in problems_by_table(after, definition).items():
        new = [each for each in found if each not in earlier.get(name, ())]
        if new and not (awaits_load(found) or is_stopped(after.tables[name])):
            groups.setdefault(describe(new, definition.changes, at), (new, []))[1].append(name)
    for new, names in groups.values():
        yield summary(names, False, describe(new, definition.changes, at, names))


def awaits_load(found: Sequence[Problem]) -> bool:
    """Return whether a table's first load will resolve its problems, or say why it cannot. They get no warning."""
    return Problem(NOT_LOADED, LOG_START) in found and all(
        each.kind in (NOT_LOADED, UNKNOWN_ROW) for each in found
    )


def load_notices(before: FeedState, after: FeedState, definition: Definition) -> Iterator[str]:
    """Name the tables that now await their first load, and those that it has made complete."""
    earlier, affected = problems_by_table(before, definition), problems_by_table(after, definition)
    if waiting := [name for name, found in affected.items() if awaits_load(found) and name not in earlier]:
        yield f"{labels(waiting)}: incomplete until a snapshot is loaded"
    had_start = {name for name, entry in before.tables.items() if entry.has_start or entry.loaded}
    loaded = {name for name, entry in after.tables.items() if entry.loaded and not entry.is_dropped}
    if complete := sorted(loaded - had_start - affected.keys()):
        yield f"{labels(complete)}: loaded and complete"


def unattributed_warnings(
    before: FeedState, after: FeedState, definition: Definition, at: FeedLocation
) -> list[str]:
    """Describe the new problems of the feed that no table reports, for example because it has none yet."""
    shown = {
        (each.kind, each.offset) for name in after.tables for each in problems_of(after, name, definition)
    }
    found = [
        Problem(UNREADABLE, offset, topic)
        for topic, offset in after.unreadable.items() - before.unreadable.items()
    ]
    found += [
        Problem(kind, last[0])
        for kind, last in after.doubts.items() - before.doubts.items()
        if kind != ROLLBACK
    ]
    return [
        describe([each], definition.changes, at) for each in found if (each.kind, each.offset) not in shown
    ]
