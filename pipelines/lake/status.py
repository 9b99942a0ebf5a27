"""The lag of a store's targets, for retention, metrics and the report."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from pyspark.sql import functions as F

from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState
from commitlake.pipelines.lake.feeds.model.table_status import (
    FeedLocation,
    TableProblems,
    monitored_tables,
    table_problems,
)
from commitlake.pipelines.lake.targets.doubts import NONE, DoubtMarks
from commitlake.pipelines.lake.targets.feed_directory import is_feed, open_for_status, open_registered
from commitlake.pipelines.lake.targets.position import Position, truncated_to
from commitlake.pipelines.lake.targets.registry import Registration, own_registrations
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import text_literal
from commitlake.schemas import COMMITLOG, CUTS


@dataclass(frozen=True)
class TargetStatus:
    """A registered target, or one topic of a change feed.

    Attributes:
        next_offset: The physical offset from which it still needs the log. 0 if it has a problem.
        problem: Why its position is unknown, if it is.
        is_feed: Whether `uri` is the directory of a change feed.
        table_problems: Why tables of that feed may differ from their sources. Only its first topic has them.
        proofs: The name of each table of that feed, the time of its last proof, and the period of its scheduled
            comparisons. Either can be None. Only its first topic has them.
        body_error_ms: When a topic's table last got a message whose body could not be decoded, if it ever has.
    """

    uri: str
    topic: str
    is_upsert: bool = False
    next_offset: int = 0
    problem: str | None = None
    is_feed: bool = False
    table_problems: tuple[TableProblems, ...] = ()
    proofs: tuple[tuple[str, int | None, int | None], ...] = ()
    body_error_ms: int | None = None


@dataclass(frozen=True)
class UnreadMessages:
    """The number of a topic's messages from some offset on, and their earliest store time and physical offset."""

    messages: int = 0
    earliest_ms: int | None = None
    first_offset: int | None = None


def target_statuses(snapshot: Snapshot) -> list[TargetStatus]:
    """Return the status of each registered target, except those that another store has taken over. Never raises for one."""
    return [
        replace(status, topic=topic, table_problems=(), proofs=()) if index else replace(status, topic=topic)
        for registration in own_registrations(snapshot)
        if (status := _status(snapshot, registration)) is not None
        for index, topic in enumerate(registration.topics)
    ]


def backlogs(snapshot: Snapshot, statuses: Sequence[TargetStatus]) -> list[tuple[int, int | None]]:
    """Return the number of messages that each target has yet to process, and their earliest store time, in one scan."""
    positions = [(each.topic, each.next_offset) for each in statuses]
    found = unread_messages(snapshot, positions)
    return [(found[each].messages, found[each].earliest_ms) for each in positions]


def unread_messages(
    snapshot: Snapshot, positions: Collection[tuple[str, int]]
) -> dict[tuple[str, int], UnreadMessages]:
    """Summarize the messages after each pair of topic and offset. One scan finds those that are not cached."""
    if not positions:
        return {}
    log_end = read_unverified_log_offsets(snapshot).next_offset
    known: dict[tuple[str, int], UnreadMessages] = snapshot.cached("unread messages", (COMMITLOG,), dict)
    if behind := sorted({each for each in positions if each[1] < log_end} - known.keys()):
        known |= dict.fromkeys(behind, UnreadMessages()) | _scan_unread(snapshot, behind)
    return {each: known.get(each, UnreadMessages()) for each in positions}


def _scan_unread(
    snapshot: Snapshot, positions: Sequence[tuple[str, int]]
) -> dict[tuple[str, int], UnreadMessages]:
    listed = ", ".join(f"struct({text_literal(topic)}, {offset}L)" for topic, offset in positions)
    log = snapshot.read(COMMITLOG, between("physical_offset", min(offset for _, offset in positions)))
    targets = log.sparkSession.range(1).selectExpr(f"inline(array({listed})) AS (topic, next_offset)")
    waiting = (
        log.where(F.col("topic").isin([topic for topic, _ in positions]) & has_queue_entry())
        .join(F.broadcast(targets), "topic")
        .where(F.col("physical_offset") >= F.col("next_offset"))
    )
    summary = F.count("*"), F.min("store_timestamp"), F.min("physical_offset")
    rows = waiting.groupBy("topic", "next_offset").agg(*summary).collect()
    return {(topic, offset): UnreadMessages(*values) for topic, offset, *values in rows}


def order_dependent_targets(snapshot: Snapshot, topics: Collection[str]) -> list[tuple[str, str]]:
    """Return the URI and topic of each upsert target of some topics in which the last message of a key wins."""
    found = []
    for each in own_registrations(snapshot):
        with suppress(Exception):  # the refresh of a target that cannot be read reports that
            definition = (
                open_registered(snapshot.store.spark, each.uri).definition if each.topic in topics else None
            )
            if definition and definition.upsert_key and not (definition.order_by or definition.changes):
                found.append((each.uri, each.topic))
    return found


def resumes_at(snapshot: Snapshot, position: Position) -> int:
    """Return a target's offset, or the lower one at which the log has been truncated since."""
    cuts = [(row.append_seq, row.physical_offset) for row in snapshot.rows(CUTS)]
    truncated_from = truncated_to(position, cuts, snapshot.transaction_version(COMMITLOG))
    return position.offset if truncated_from is None else truncated_from


def _status(snapshot: Snapshot, registration: Registration) -> TargetStatus | None:
    uri, topic = registration.uri, registration.topic
    try:
        target = open_for_status(snapshot.store.spark, uri)
        if target.definition is None:
            return TargetStatus(uri, topic, problem="it no longer exists")
        if not target.belongs_to(snapshot.store.uri):
            return None
        position, state = target.position, FeedState.of(target) if is_feed(target) else None
    except Exception as failure:
        return TargetStatus(uri, topic, problem=f"it cannot be read ({describe_failure(failure)})")
    offset = resumes_at(snapshot, position)
    if state is None:
        error_ms = DoubtMarks.of(target).body_error_ms
        status = TargetStatus(uri, topic, bool(target.definition.upsert_key), offset)
        return status if error_ms == NONE else replace(status, body_error_ms=error_ms)
    described = table_problems(state, target.definition, FeedLocation(snapshot.store.uri, uri))
    needed = 0 if state.awaits_replay else state.needed_from(offset)  # a replay reads the whole log
    proofs = tuple(
        (".".join(name), state.proved_ms.get(name), state.periods_ms.get(name))
        for name in monitored_tables(state, target.definition)
    )
    return TargetStatus(uri, topic, True, needed, is_feed=True, table_problems=described, proofs=proofs)
