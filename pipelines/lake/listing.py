"""Describe a store's tables: their status, size, lag, last proof and the time through which they are complete.

Their Delta logs are read on the driver, and all tables share a few scans of the commit log.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from pyspark.sql import SparkSession

from commitlake.pipelines.errors import Command, StoreError, describe_failure, with_period
from commitlake.pipelines.lake.completeness import (
    FeedSource,
    TimeEvidence,
    TimeLimit,
    complete_through,
    time_limits,
)
from commitlake.pipelines.lake.dropped import drop_advice
from commitlake.pipelines.lake.feeds.model import problems, table_status
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC, FeedState
from commitlake.pipelines.lake.feeds.replays import first_offset_since
from commitlake.pipelines.lake.feeds.writing.stored_rows import stored_state
from commitlake.pipelines.lake.names import FoundTable, OpenFeed, named_tables
from commitlake.pipelines.lake.refusals import find_refusals
from commitlake.pipelines.lake.status import UnreadMessages, resumes_at, unread_messages
from commitlake.pipelines.lake.targets import doubts
from commitlake.pipelines.lake.targets.feed_directory import STATE_DIRECTORY, is_feed, open_for_status
from commitlake.pipelines.lake.targets.foreign_changes import DAMAGED
from commitlake.pipelines.lake.targets.resumption import MODIFIED, rebuild_command
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.patterns import matches
from commitlake.pipelines.reading.query.scheduled import summarize_scheduled
from commitlake.pipelines.storage.log.archive_positions import read_archive_positions
from commitlake.pipelines.storage.log.inbox_marks import InboxSurvey
from commitlake.pipelines.storage.log.time_marks import ARCHIVED, CHANGED, read_marks, valid_marks
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.result import PYTHON_ONLY, OperationResult
from commitlake.pipelines.storage.store.role import is_mirror, is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.threads import map_files
from commitlake.schemas import COMMITLOG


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
        complete_ms: It has every message from before this time or, in a change feed, every change that the database
            committed before it. In epoch milliseconds. None if no time can be proved, or the table is not `ok`.
        body_errors: Its rows that have a `body_error` or, with `select`, the messages with one that it has read. The
            values that do not fit are NULL. None for a table of a change feed, and until this release has refreshed it.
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
    complete_ms: int | None = None
    body_errors: int | None = None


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
    """A table as it describes itself, before it is compared with the log.

    Attributes:
        reader: The target that has its position, which is the table itself or its feed. None if that is unknown.
        stopped_at: The offset from which it needs messages, if it is behind its feed.
        read_ms: For a table of a feed, the time of its last load or proof, or 0.
        start_offset: That table's `TableEntry.start_offset`.
    """

    table: LakeTable
    reader: Target | None = None
    stopped_at: int | None = None
    source: FeedSource | None = None
    read_ms: int = 0
    start_offset: int = -1
    drop_advice: str = ""


# A table, and the limits of the time through which it is complete.
DescribedTable = tuple[LakeTable, Sequence[TimeLimit]]


def list_tables(snapshot: Snapshot, now_ms: int) -> list[LakeTable]:
    """Describe each table, except those that another store has taken over. Never raises for one."""
    return [table for table, _ in describe_tables(snapshot, now_ms)]


def describe_tables(registry: Snapshot, now_ms: int, patterns: Sequence[str] = ()) -> list[DescribedTable]:
    """Describe the tables whose names match. `registry` only names them.

    The log is read last, in a new snapshot, because a running `sync` could otherwise take tables and marks beyond its end.
    """
    store = registry.store
    if not (named := [each for each in named_tables(registry).items() if matches(each[0], patterns)]):
        return []
    archived, changed = read_marks(store, ARCHIVED), read_marks(store, CHANGED)
    inboxes = InboxSurvey.take(store, now_ms)
    inspected = list(filter(None, map_files(store.spark, partial(_inspect, store.uri, store.spark), named)))
    snapshot, used_queues = Snapshot(store), Counter[str]()
    for position in read_archive_positions(snapshot).values():
        used_queues[position.topic] += position.end_offset > 0
    is_local = any(topic not in used_queues for each in inspected for topic in each.table.topics)
    scheduled = summarize_scheduled(snapshot) if is_local else {}
    log = read_unverified_log_offsets(snapshot)
    evidence = TimeEvidence(
        now_ms,
        log.next_offset,
        valid_marks(snapshot, archived, now_ms),
        valid_marks(snapshot, changed, now_ms),
        dict(used_queues),
        is_slave(snapshot) or is_mirror(snapshot),
        {topic: each.due_ms for topic, each in scheduled.items() if topic and each.due_ms is not None},
        inboxes.progress(snapshot, now_ms),
        Counter(
            topic for (topic, _), end in log.next_queue_offsets.items() if end and topic not in used_queues
        ),
    )
    return _compare_with_log(snapshot, inspected, evidence)


def _compare_with_log(
    snapshot: Snapshot, inspected: Sequence[_Inspected], evidence: TimeEvidence
) -> list[DescribedTable]:
    """Add each table's lag, its time limits, and the refusal of its next refresh."""
    refusals = find_refusals(snapshot, {each.reader.uri: each.reader for each in inspected if each.reader})
    positions = [_positions(snapshot, each) for each in inspected]
    unread = unread_messages(snapshot, {at for own in positions for at in own})
    described: list[DescribedTable] = []
    for each, own in zip(inspected, positions, strict=True):
        table, waiting = each.table, {at[0]: unread[at] for at in own}
        if each.reader is not None:
            table = _with_refusal(_with_lag(table, waiting, evidence.now_ms), refusals.get(each.reader.uri))
            table = _with_doubts(table, _doubts_of(snapshot, each, each.reader))
        if table.status == "ok":
            limits = time_limits(evidence, waiting, each.source)
        elif table.status == "dropped":
            limits = [TimeLimit(None, f"The status is dropped. {each.drop_advice}")]
        else:
            limits = [TimeLimit(None, f"The status is {table.status}. {table.problem or ''}".rstrip())]
        described.append((replace(table, complete_ms=complete_through(limits)), limits))
    return described


def _positions(snapshot: Snapshot, inspected: _Inspected) -> list[tuple[str, int]]:
    """Return each topic from which a table needs messages, and the physical offset at which it resumes."""
    if inspected.reader is None or inspected.table.status == "dropped":
        return []
    offset = resumes_at(snapshot, inspected.reader.position)
    offset = offset if inspected.stopped_at is None else min(offset, inspected.stopped_at)
    return [(topic, offset) for topic in inspected.table.topics]


def _with_lag(table: LakeTable, waiting: Mapping[str, UnreadMessages], now_ms: int) -> LakeTable:
    times = (each.earliest_ms for each in waiting.values() if each.earliest_ms is not None)
    messages, age_ms = sum(each.messages for each in waiting.values()), now_ms - min(times, default=now_ms)
    return replace(table, lag_messages=messages, lag_seconds=max(0, age_ms) / 1000)


def _with_refusal(table: LakeTable, refusal: StoreError | None) -> LakeTable:
    if refusal is None or table.status in ("stopped", "dropped"):
        return table
    return replace(table, status="stopped", code=refusal.code, problem=with_period(refusal))


def _doubts_of(snapshot: Snapshot, inspected: _Inspected, reader: Target) -> list[doubts.Doubt]:
    table, store_uri = inspected.table, snapshot.store.uri
    losses = doubts.unaccepted_losses(snapshot, reader, table.topics)
    if inspected.source is None:
        return doubts.topic_table_doubts(doubts.DoubtMarks.of(reader), losses, store_uri, table.uri)
    gaps_ms = {
        topic: each.gap_ms
        for topic, each in losses.items()
        if each.gap_ms >= inspected.read_ms
        and not _is_stored_after(snapshot, inspected.start_offset, each.gap_ms)
    }
    return doubts.feed_table_doubts(gaps_ms, store_uri, reader.uri.removesuffix(f"/{STATE_DIRECTORY}"))


def _is_stored_after(snapshot: Snapshot, offset: int, time_ms: int) -> bool:
    if offset < 0:
        return False
    first = snapshot.cached(
        f"first offset after {time_ms}", (COMMITLOG,), partial(first_offset_since, snapshot, time_ms + 1)
    )
    return first is not None and offset >= first


def _with_doubts(table: LakeTable, found: Sequence[doubts.Doubt]) -> LakeTable:
    if not found or table.status in ("stopped", "dropped"):
        return table
    problem = " ".join([*filter(None, [table.problem]), *(each.text for each in found)])
    return replace(table, status="inexact", code=table.code or found[0].code, problem=problem)


def _inspect(store_uri: str, spark: SparkSession, named: tuple[str, FoundTable]) -> _Inspected | None:
    name, found = named
    table = LakeTable(name, found.uri, _shown(found.registration.topics))
    try:
        if found.feed is None:
            return _inspect_target(store_uri, open_for_status(spark, table.uri), table)
        table = replace(table, source_table=".".join(found.source))
        return _inspect_feed_table(store_uri, table, found, found.feed)
    except Exception as failure:
        problem = with_period(f"It cannot be read: {describe_failure(failure)}")
        return _Inspected(replace(table, status="stopped", code="TARGET_REFRESH_FAILED", problem=problem))


def _inspect_target(store_uri: str, target: Target, table: LakeTable) -> _Inspected | None:
    if target.definition is None:
        forget = Command.of("materialize", store_uri, "--to", table.uri, "--unregister")
        remedy = f"`sync` creates a topic's table again at its next message. Otherwise run {forget}"
        return _Inspected(_as_missing(table, remedy))
    if not target.belongs_to(store_uri):
        return None
    if is_feed(target):
        FeedState.of(target)  # raises the error that kept its tables from being listed
    table = replace(table, body_errors=doubts.DoubtMarks.of(target).total_body_errors(target))
    return _Inspected(_with_contents(table, target, f"Run {rebuild_command(store_uri, table.uri)}"), target)


def _inspect_feed_table(
    store_uri: str, table: LakeTable, found: FoundTable, feed: OpenFeed
) -> _Inspected | None:
    state, definition = feed.state, feed.target.definition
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
    advice = drop_advice(feed.target.spark, found) if entry.is_dropped else ""
    is_rebuilding = state.must_replay or entry.must_replay
    source = FeedSource(definition, entry.source, found.source[0], is_rebuilding=is_rebuilding)
    if entry.is_written:
        target = open_for_status(feed.target.spark, table.uri)
        table = _with_contents(table, target, f"Run {rebuild_command(store_uri, directory)}")
        # A round commits the feed after its tables, so only the table's own state is sure to describe its rows.
        if (stored := stored_state(target)) is not None:
            source = replace(source, filling=stored.filling)
    stopped_at = 0 if is_rebuilding else entry.stop.offset if entry.stop else None
    read_ms = max(entry.loaded.ended_ms if entry.loaded else 0, table.proved_ms or 0)
    if entry.topics == [LOADS_TOPIC]:
        source = replace(source, read_ms=read_ms)
    return _Inspected(table, feed.target, stopped_at, source, read_ms, entry.start_offset, advice)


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


def _shown(topics: Sequence[str]) -> tuple[str, ...]:
    """Leave out the store's own topic of snapshots."""
    return tuple(topic for topic in topics if topic != LOADS_TOPIC)
