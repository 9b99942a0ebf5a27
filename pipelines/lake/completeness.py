"""Decide through which time a table is complete. These functions need no Spark.

Each stage from the database to the table limits that time, and a stage without evidence leaves the table without one.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from commitlake.pipelines.lake.feeds.formats import sources
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC
from commitlake.pipelines.lake.feeds.model.stamps import may_share_batch
from commitlake.pipelines.lake.feeds.model.traits import TRAITS
from commitlake.pipelines.lake.feeds.model.units import Stamp
from commitlake.pipelines.lake.status import UnreadMessages
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.storage.log.time_marks import TimeMark, TimeMarks


@dataclass(frozen=True)
class TimeLimit:
    """The time that one stage has reached, or None if that is unknown, and what to check if it is too early."""

    time_ms: int | None
    advice: str


@dataclass(frozen=True)
class TimeEvidence:
    """The facts about a store that all of its tables share.

    Attributes:
        now_ms: A time before the log was read.
        archived: Like `changed`, the valid marks of that kind.
        used_queues: For each archived topic, how many of its upstream queues have had messages.
        is_copy: Whether the store is a slave or a mirror, which does not know how far it is behind.
    """

    now_ms: int
    log_end: int
    archived: TimeMarks = field(default_factory=dict)
    changed: TimeMarks = field(default_factory=dict)
    used_queues: Mapping[str, int] = field(default_factory=dict)
    is_copy: bool = False


@dataclass(frozen=True)
class FeedSource:
    """Where a feed's table comes from. `identity` is as in `sources.named`, and `database` has any prefix."""

    definition: Definition
    identity: str
    database: str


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
    limits = [TimeLimit(evidence.now_ms, "The time is in the future.")]
    passed = {topic: _last_passed(evidence, topic, each) for topic, each in unread.items()}
    for topic, mark in passed.items():
        if topic in evidence.used_queues:
            marks = evidence.archived.get((topic,))
            advice = (
                f"Topic {topic} has not been archived to its end since then. Check that `sync` is running, selects the "
                "topic, and can read all of its queues from their masters."
            )
            limits.append(TimeLimit(marks[-1].time_ms if marks else None, advice))
        advice = f"The store has messages of {topic} that it lacks. Check that `sync` or `materialize` refreshes it."
        limits.append(TimeLimit(mark and mark.time_ms, advice))
    if source is not None:
        advice = (
            f"No later change of the database {source.database} has arrived. Check that its connector is running. If the "
            "database can be idle, give it a heartbeat table."
        )
        limits.append(TimeLimit(_database_time(evidence, source, passed), advice))
    return limits


def _last_passed(evidence: TimeEvidence, topic: str, unread: UnreadMessages) -> TimeMark | None:
    """Return a topic's last mark below which the table lacks no message. A topic that is not archived needs none."""
    reached = evidence.log_end if unread.first_offset is None else unread.first_offset
    if topic not in evidence.used_queues:
        time_ms = evidence.now_ms if unread.earliest_ms is None else unread.earliest_ms
        return TimeMark(time_ms, reached, 0, start_offset=reached)
    marks = evidence.archived.get((topic,), ())
    return next((each for each in reversed(marks) if each.offset <= reached), None)


def _database_time(
    evidence: TimeEvidence, source: FeedSource, passed: Mapping[str, TimeMark | None]
) -> int | None:
    """Return a time before which the table has all of its database's changes. Only its own connector can show that."""
    marks = [each for each in passed.values() if each is not None]
    if not marks or len(marks) < len(passed):
        return None
    by_identity: dict[str, list[int | None]] = {}
    for identity, origin, changes in _changes_of_database(evidence.changed, source):
        if _has_one_queue(evidence, source.definition, origin, passed):
            time_ms = _in_one_queue(changes, min(each.offset for each in marks))
        else:
            time_ms = _in_several_queues(changes, min(each.start_offset for each in marks))
        by_identity.setdefault(identity, []).append(time_ms)
    latest = {identity: max(filter(None, times), default=None) for identity, times in by_identity.items()}
    if source.identity or "" in latest:
        return latest.get(source.identity)
    # No message has named the table, which was loaded, so any of the database's connectors may be its own.
    return complete_through(TimeLimit(each, "") for each in latest.values())


def _changes_of_database(
    changed: TimeMarks, source: FeedSource
) -> Iterator[tuple[str, str, Sequence[TimeMark]]]:
    """Yield the identity, the name and the marks of each of the feed's sources that has sent the table's database."""
    definition = source.definition
    for (origin, database), marks in changed.items():
        identity, prefix = sources.named(origin, definition.source)
        is_of_feed = TRAITS[definition.changes].names_its_server or origin in definition.topics
        if is_of_feed and prefix + database == source.database:
            yield identity, origin, marks


def _has_one_queue(evidence: TimeEvidence, definition: Definition, origin: str, own: Collection[str]) -> bool:
    """Return whether a source's changes and a table's messages have all come through the same upstream queue."""
    topics = {*definition.topics} if TRAITS[definition.changes].names_its_server else {origin, *own}
    return sum(evidence.used_queues.get(topic, 0) for topic in topics - {LOADS_TOPIC}) <= 1


def _in_one_queue(changes: Sequence[TimeMark], reached: int) -> int | None:
    """A change follows, in the database's log and so in its queue, all that were committed before its time."""
    return next((each.time_ms for each in reversed(changes) if each.offset <= reached), None)


def _in_several_queues(changes: Sequence[TimeMark], surveyed_from: int) -> int | None:
    """A connector sends a batch to its queues in any order, and the next batch only once all have it.

    A change therefore counts once the log has one of another batch, and the queues have been read to their end after that.
    """
    seen = [each for each in changes if each.offset <= surveyed_from]
    for earlier in reversed(seen[:-1]):
        if not (earlier.stamp and may_share_batch(Stamp(earlier.stamp), Stamp(seen[-1].stamp))):
            return earlier.time_ms
    return None
