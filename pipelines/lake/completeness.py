"""Decide through which time a table is complete. These functions need no Spark.

Each stage from the database to the table limits that time, and a stage without evidence leaves the table without one.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from commitlake.pipelines.lake.feeds.formats import sources
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC
from commitlake.pipelines.lake.feeds.model.filling import QUIET_MS, Filling
from commitlake.pipelines.lake.feeds.model.stamps import may_share_batch
from commitlake.pipelines.lake.feeds.model.traits import TRAITS
from commitlake.pipelines.lake.feeds.model.units import NEVER, Stamp
from commitlake.pipelines.lake.status import UnreadMessages
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.storage.log.inbox_marks import InboxProgress
from commitlake.pipelines.storage.log.time_marks import TimeMark, TimeMarks

_LEAVE_OUT = "leave the table out with --tables, or remove its whole feed with `materialize --unregister`"


@dataclass(frozen=True)
class TimeLimit:
    """The time that one stage has reached, or None if that is unknown, and what to check if it is too early.

    Attributes:
        can_rest: Whether the time stands still even while every stage is working.
    """

    time_ms: int | None
    advice: str
    can_rest: bool = False


@dataclass(frozen=True)
class TimeEvidence:
    """The facts about a store that all of its tables share.

    Attributes:
        now_ms: A time before the log was read.
        archived: Like `changed`, the valid marks of that kind.
        used_queues: For each archived topic, how many of its upstream queues have had messages.
        is_copy: Whether the store is a slave or a mirror, which does not know how far it is behind.
        due_ms: By topic that is not archived, the earliest due time of its undelivered delayed messages.
        inboxes: The store's inboxes. Any of them may hold messages of any topic that is not archived.
        local_queues: For each topic that is not archived, how many of its queues in the store have had messages.
    """

    now_ms: int
    log_end: int
    archived: TimeMarks = field(default_factory=dict)
    changed: TimeMarks = field(default_factory=dict)
    used_queues: Mapping[str, int] = field(default_factory=dict)
    is_copy: bool = False
    due_ms: Mapping[str, int] = field(default_factory=dict)
    inboxes: Sequence[InboxProgress] = ()
    local_queues: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class FeedSource:
    """Where a feed's table comes from. `identity` is as in `sources.named`, and `database` has any prefix.

    Attributes:
        read_ms: The time of its last load or proof, if it has been loaded and no message has named it.
        is_rebuilding: Whether it is about to be derived again.
    """

    definition: Definition
    identity: str
    database: str
    read_ms: int | None = None
    filling: Filling = field(default_factory=Filling)
    is_rebuilding: bool = False


def complete_through(limits: Iterable[TimeLimit]) -> int | None:
    """Return the earliest of a table's limits, or None if one is unknown."""
    times = [each.time_ms for each in limits]
    return None if None in times else min((each for each in times if each is not None), default=None)


def first_obstacle(limits: Iterable[TimeLimit], until_ms: int) -> str | None:
    """Return the advice of the first limit that keeps a table from being complete through a time, if one does."""
    return next((each.advice for each in limits if each.time_ms is None or each.time_ms < until_ms), None)


def time_limits(
    evidence: TimeEvidence, unread: Mapping[str, UnreadMessages], source: FeedSource | None = None
) -> list[TimeLimit]:
    """Return the limits of a table that is `ok`, given the messages of each of its topics that it has yet to read."""
    if evidence.is_copy:
        return [TimeLimit(None, "The store is a slave or a mirror, and does not know how far it is behind.")]
    if source is not None and source.is_rebuilding:
        return [TimeLimit(None, "It is being rebuilt. Check that `sync` or `materialize` refreshes it.")]
    limits = [TimeLimit(evidence.now_ms, "The time is in the future.")]
    passed = {topic: _last_passed(evidence, topic, each) for topic, each in unread.items()}
    for topic, mark in passed.items():
        if topic in evidence.used_queues:
            marks = evidence.archived.get((topic,))
            advice = (
                f"Topic {topic} has not been archived to its end since then. Check that `sync` is running, selects the "
                "topic, and can read all of its queues from their masters. If you no longer sync the topic, "
                f"{'remove the table with `materialize --unregister`' if source is None else _LEAVE_OUT}."
            )
            limits.append(TimeLimit(marks[-1].time_ms if marks else None, advice))
        elif topic in evidence.due_ms:
            advice = (
                f"Delayed messages of {topic} are overdue. Check that `run_cycle` or `deliver` is running."
            )
            limits.append(TimeLimit(evidence.due_ms[topic], advice))
        advice = f"The store has messages of {topic} that it lacks. Check that `sync` or `materialize` refreshes it."
        limits.append(TimeLimit(mark and mark.time_ms, advice))
        if mark is not None and topic not in evidence.used_queues:
            limits += _inbox_limits(evidence, mark.offset, advice)
    if source is not None:
        limits += _database_limits(evidence, source, passed)
    if source is not None and source.read_ms is not None:
        advice = (
            "No message has named it since it was loaded, so Canal may not capture it. If it rarely changes, change one "
            "of its rows once, or run `verify` before you wait. To wait without it, exclude it with --table '!NAME'."
        )
        limits.append(TimeLimit(source.read_ms, advice, can_rest=True))
    return limits


def _inbox_limits(evidence: TimeEvidence, reached: int, unread_advice: str) -> Iterator[TimeLimit]:
    """A message is sent when it enters an inbox, which can be long before its store time."""
    for inbox in evidence.inboxes:
        yield TimeLimit(inbox.time_at(evidence.log_end), inbox.advice)
        yield TimeLimit(inbox.time_at(reached), unread_advice)


def _last_passed(evidence: TimeEvidence, topic: str, unread: UnreadMessages) -> TimeMark | None:
    """Return a topic's last mark below which the table lacks no message. A topic that is not archived needs none."""
    reached = evidence.log_end if unread.first_offset is None else unread.first_offset
    if topic not in evidence.used_queues:
        time_ms = evidence.now_ms if unread.earliest_ms is None else unread.earliest_ms
        return TimeMark(time_ms, reached, 0, start_offset=reached)
    marks = evidence.archived.get((topic,), ())
    return next((each for each in reversed(marks) if each.offset <= reached), None)


def _database_limits(
    evidence: TimeEvidence, source: FeedSource, passed: Mapping[str, TimeMark | None]
) -> list[TimeLimit]:
    """Return limits for each sender that may have changes of the table, because none can vouch for another."""
    marks = [each for each in passed.values() if each is not None]
    counted: dict[str, TimeMark | None] = {}
    if marks and len(marks) == len(passed):
        for origin, changes in _senders(evidence.changed, source, passed):
            if _has_one_queue(evidence, source.definition, passed):
                counted[origin] = _in_one_queue(changes, min(each.offset for each in marks))
            else:
                counted[origin] = _in_several_queues(changes, min(each.start_offset for each in marks))

    def advice(origin: str) -> str:
        return (
            f"No later change of the database {source.database} has arrived{f' from {origin}' * (len(counted) > 1)}. Check "
            "that its connector is running. If the database can be idle, give it a heartbeat table."
        )

    return [
        *_snapshot_limits(source, counted.values()),
        *_topic_limits(evidence.changed, source, passed, advice("")),
        *(
            TimeLimit(each and each.time_ms, advice(origin))
            for origin, each in sorted((counted or {"": None}).items())
        ),
    ]


def _snapshot_limits(source: FeedSource, counted: Iterable[TimeMark | None]) -> list[TimeLimit]:
    """A change from before a snapshot says nothing about the rows that have replaced the table's since."""
    filling = source.filling
    if filling.offset == NEVER or all(
        each is None or filling.precedes(each.offset - 1, each.stamp, each.time_ms) for each in counted
    ):
        return []
    when = "after" if filling.incremental_ms == NEVER else f"at least {QUIET_MS // 1000} s after"
    advice = (
        f"A snapshot may still be filling it. That ends with a change of the database {source.database} that is made "
        f"{when} the snapshot's last row. If the database can be idle, give it a heartbeat table."
    )
    return [TimeLimit(None, advice)]


def _topic_limits(changed: TimeMarks, source: FeedSource, own: Collection[str], idle: str) -> list[TimeLimit]:
    """Name the cause if only Canal's other topics have the awaited change. If none has it, the advice is `idle`."""
    if TRAITS[source.definition.changes].names_its_server:
        return []
    senders = _senders(changed, source, source.definition.topics)
    newest = {topic: marks[-1].time_ms for topic, marks in senders if marks}
    behind = min(newest.keys() & own, key=lambda topic: (newest[topic], topic), default="")
    ahead = max(newest, key=lambda topic: (newest[topic], topic), default="")
    if newest.get(ahead) == newest.get(behind):
        return []
    # Without its name, tables that have a topic each share the advice.
    lacking = behind if behind and len(own) > 1 else "the table's topic"
    advice = (
        f"Later changes of the database {source.database} have arrived in the topic {ahead}, but not in {lacking}. They "
        f"do not count, because another Canal may have sent them. If one Canal sends to both, give {lacking} a heartbeat "
        "table of its own, and put TOPIC:DATABASE.HEARTBEAT_TABLE first in canal.mq.dynamicTopic. Otherwise check that the "
        "table's Canal is running."
    )
    return [TimeLimit(newest[ahead], idle), TimeLimit(newest.get(behind), advice)]


def _senders(
    changed: TimeMarks, source: FeedSource, own: Collection[str]
) -> Iterator[tuple[str, Sequence[TimeMark]]]:
    """Yield the name and marks of each connector, or each of Canal's topics among `own`, that may send the table."""
    definition = source.definition
    for (origin, database), marks in changed.items():
        identity, prefix = sources.named(origin, definition.source)
        is_own = (
            source.identity in ("", identity)
            if TRAITS[definition.changes].names_its_server
            else origin in own
        )
        if is_own and prefix + database == source.database:
            yield origin, marks


def _has_one_queue(evidence: TimeEvidence, definition: Definition, own: Collection[str]) -> bool:
    """Return whether a source's changes and a table's messages have all come through the same queue.

    A put keeps the order of its input in any queues. An inbox may get a connector's batch in parallel, as a broker does.
    """
    topics = {*definition.topics} if TRAITS[definition.changes].names_its_server else {*own}
    queues = {**(evidence.local_queues if evidence.inboxes else {}), **evidence.used_queues}
    return sum(queues.get(topic, 0) for topic in topics - {LOADS_TOPIC}) <= 1


def _in_one_queue(changes: Sequence[TimeMark], reached: int) -> TimeMark | None:
    """A change follows, in the database's log and so in its queue, all that were committed before its time."""
    return next((each for each in reversed(changes) if each.offset <= reached), None)


def _in_several_queues(changes: Sequence[TimeMark], surveyed_from: int) -> TimeMark | None:
    """A connector sends a batch to its queues in any order, and the next batch only once all have it.

    A change therefore counts once the log has one of another batch, and the queues have been read to their end after that.
    The messages cannot prove this order: Canal retries a partly failed batch under a new id, and Debezium has no batch id.
    """
    seen = [each for each in changes if each.offset <= surveyed_from]
    for earlier in reversed(seen[:-1]):
        if not (earlier.stamp and may_share_batch(Stamp(earlier.stamp), Stamp(seen[-1].stamp))):
            return earlier
    return None
