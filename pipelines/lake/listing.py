"""The tables operation: list a store's tables with their status, size, lag and last proof.

Everything but the lag comes from Delta logs on the driver. One scan of the commit log gives the lag of all tables.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from commitlake.pipelines.errors import Command, describe_failure, with_period
from commitlake.pipelines.lake.feeds.model import problems, table_status
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC, FeedState
from commitlake.pipelines.lake.names import FoundTable, OpenFeed, named_tables
from commitlake.pipelines.lake.status import TargetStatus, backlogs, resumes_at
from commitlake.pipelines.lake.targets.feed_directory import is_feed, open_registered
from commitlake.pipelines.lake.targets.foreign_changes import DAMAGED
from commitlake.pipelines.lake.targets.resumption import MODIFIED, rebuild_command
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.result import PYTHON_ONLY, OperationResult
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.threads import map_files
from commitlake.schemas import COMMITLOG, CUTS


@dataclass(frozen=True)
class LakeTable(OperationResult):
    """A table that `sync` or `materialize` keeps.

    Attributes:
        name: Its name in `sql`, such as `lake.shop_orders`.
        uri: The location of its Delta table.
        topics: The topics that it is derived from.
        source_table: For a table of a change feed, `DATABASE.TABLE` or `DATABASE.SCHEMA.TABLE`.
        status: `ok`, `inexact` if it is updated but may differ from its source, `stopped` if it is not updated, or
            `dropped` if the source no longer has it.
        rows: Its number of rows. None if it does not exist, or another tool wrote files without statistics.
        lag_messages: The messages of its topics that are in the store and still have to be read for it. In a change
            feed, some may concern other tables. None if its position is unknown.
        lag_seconds: The age of the oldest of those messages, or 0.
        proved_ms: When it was last found to equal its database, in epoch milliseconds. None if it never was.
        code: The error code of its first problem.
        problem: The causes, and what to do about them.
    """

    name: str
    uri: str
    topics: tuple[str, ...]
    source_table: str | None = None
    status: str = "ok"
    rows: int | None = None
    lag_messages: int | None = None
    lag_seconds: float | None = None
    proved_ms: int | None = None
    code: str | None = None
    problem: str | None = None


@dataclass(frozen=True)
class TablesResult(OperationResult):
    """The tables of a store's lake.

    Attributes:
        listed: The number of tables.
        problems: How many of them are `inexact` or `stopped`.
        tables: The tables, sorted by name.
    """

    listed: int
    problems: int
    tables: tuple[LakeTable, ...] = field(metadata=PYTHON_ONLY)


@dataclass(frozen=True)
class _Inspected:
    """A table without its lag. `offsets` has, by topic, the physical offset from which it needs messages."""

    table: LakeTable
    offsets: Mapping[str, int] | None = None


def tables(context: JobContext) -> TablesResult:
    """List the tables that `sync` and `materialize` keep, with the cause and remedy of any problem. It changes nothing."""
    found = list_tables(context.store.snapshot(), context.now_ms)
    return TablesResult(len(found), sum(each.problem is not None for each in found), tuple(found))


def list_tables(snapshot: Snapshot, now_ms: int) -> list[LakeTable]:
    """Describe each table, except those that another store has taken over. Never raises for one."""
    if not (named := named_tables(snapshot)):
        return []
    snapshot.version(COMMITLOG)  # pinned and read once, before the threads share them
    snapshot.rows(CUTS)
    inspected = map_files(snapshot.store.spark, partial(_inspect, snapshot), list(named.items()))
    return _with_lag(snapshot, [each for each in inspected if each is not None], now_ms)


def _inspect(snapshot: Snapshot, named: tuple[str, FoundTable]) -> _Inspected | None:
    name, found = named
    table = LakeTable(name, found.uri, _shown(found.registration.topics))
    try:
        if found.feed is None:
            return _inspect_target(snapshot, table)
        table = replace(table, source_table=".".join(found.source))
        return _inspect_feed_table(snapshot, table, found, found.feed)
    except Exception as failure:
        problem = with_period(f"It cannot be read: {describe_failure(failure)}")
        return _Inspected(replace(table, status="stopped", code="TARGET_REFRESH_FAILED", problem=problem))


def _inspect_target(snapshot: Snapshot, table: LakeTable) -> _Inspected | None:
    store_uri, target = snapshot.store.uri, open_registered(snapshot.store.spark, table.uri)
    if target.definition is None:
        forget = Command.of("materialize", store_uri, "--to", table.uri, "--unregister")
        remedy = f"`sync` creates a topic's table again at its next message. Otherwise run {forget}"
        return _Inspected(_as_missing(table, remedy))
    if not target.belongs_to(store_uri):
        return None
    if is_feed(target):
        FeedState.of(target)  # raises the error that kept its tables from being listed
    table = _with_contents(table, target, f"Run {rebuild_command(store_uri, table.uri)}")
    return _Inspected(table, dict.fromkeys(table.topics, resumes_at(snapshot, target.position)))


def _inspect_feed_table(
    snapshot: Snapshot, table: LakeTable, found: FoundTable, feed: OpenFeed
) -> _Inspected | None:
    state, definition, store_uri = feed.state, feed.target.definition, snapshot.store.uri
    assert definition is not None
    if not feed.target.belongs_to(store_uri):
        return None
    entry, directory = state.tables[found.source], found.registration.uri
    own = table_status.problems_of(state, found.source, definition)
    # Until Canal mentions a table that was loaded, any of its topics may be the table's.
    topics = _shown(entry.topics) or table.topics
    table = replace(
        table,
        topics=topics,
        status=table_status.status_of(entry, own),
        proved_ms=state.proved_ms.get(found.source),
    )
    if own:
        text = table_status.explain(
            state, found.source, definition, table_status.FeedLocation(store_uri, directory)
        )
        table = replace(table, code=problems.CAUSES[own[0].kind].code, problem=text)
    if entry.is_written:
        table = _with_contents(
            table, Target(snapshot.store.spark, table.uri), f"Run {rebuild_command(store_uri, directory)}"
        )
    offset = resumes_at(snapshot, feed.target.position)
    if state.must_replay or entry.must_replay:
        offset = 0
    elif entry.stop is not None:
        offset = min(offset, entry.stop.offset)
    return _Inspected(table, {} if table.status == "dropped" else dict.fromkeys(topics, offset))


def _with_contents(table: LakeTable, target: Target, remedy: str) -> LakeTable:
    """Add the number of rows, and any damage that the table's next refresh will find."""
    if target.definition is None:
        return _as_missing(table, remedy)
    table = replace(table, rows=live_rows(target))
    changes = [] if table.status == "stopped" else target.foreign_changes()
    if lasting := [each for each in changes if each != DAMAGED]:
        problem = f"Another tool has changed it ({lasting[0]}). {remedy}."
        return replace(table, status="stopped", code=MODIFIED, problem=problem)
    if changes and table.problem is None:
        problem = (
            "Another tool's maintenance has lost or duplicated rows. The table's next change repairs that."
        )
        return replace(table, status="inexact", code=MODIFIED, problem=problem)
    return table


def _as_missing(table: LakeTable, remedy: str) -> LakeTable:
    return replace(
        table, status="stopped", code="TARGET_NOT_FOUND", problem=f"It no longer exists. {remedy}."
    )


def live_rows(target: Target) -> int | None:
    """Count a table's rows from its files' statistics, without those that deletion vectors have marked."""
    if any("numRecords" not in file.stats for file in target.files):
        return None
    marked = ((file.fields.get("deletionVector") or {}).get("cardinality", 0) for file in target.files)
    return int(sum(file.stats["numRecords"] for file in target.files) - sum(marked))


def _with_lag(snapshot: Snapshot, inspected: Sequence[_Inspected], now_ms: int) -> list[LakeTable]:
    log_end = read_unverified_log_offsets(snapshot).next_offset
    behind = sorted({at for each in inspected for at in (each.offsets or {}).items() if at[1] < log_end})
    statuses = [TargetStatus("", topic, next_offset=offset) for topic, offset in behind]
    waiting = dict(zip(behind, backlogs(snapshot, statuses), strict=True))

    def with_lag(table: LakeTable, offsets: Mapping[str, int]) -> LakeTable:
        own = [waiting[at] for at in offsets.items() if at in waiting]
        oldest_ms = min((earliest_ms for _, earliest_ms in own if earliest_ms is not None), default=now_ms)
        messages = sum(count for count, _ in own)
        return replace(table, lag_messages=messages, lag_seconds=max(0, now_ms - oldest_ms) / 1000)

    return [each.table if each.offsets is None else with_lag(each.table, each.offsets) for each in inspected]


def _shown(topics: Sequence[str]) -> tuple[str, ...]:
    """Leave out the store's own topic of snapshots."""
    return tuple(topic for topic in topics if topic != LOADS_TOPIC)
