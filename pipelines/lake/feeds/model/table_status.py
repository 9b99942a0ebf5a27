"""Which problems a table has, and how they are described to the user."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from commitlake.pipelines.errors import Command
from commitlake.pipelines.formatting import listed, plural
from commitlake.pipelines.lake.feeds.model.feed_state import (
    LOADS_TOPIC,
    FeedState,
    Problem,
    TableEntry,
    is_selected,
)
from commitlake.pipelines.lake.feeds.model.problems import (
    CASCADE,
    CAUSES,
    CHARSET,
    DEFERRED,
    DIFFERENCES,
    GARBLED,
    NO_SNAPSHOT,
    NO_START,
    NOT_LOADED,
    PACKED,
    ROLLBACK,
    SKIPPED,
    UNARCHIVED,
    UNKNOWN_ROW,
    UNPLACED,
    UNREADABLE,
    WAS_AT_RISK,
)
from commitlake.pipelines.lake.feeds.model.stamps import may_share_batch
from commitlake.pipelines.lake.feeds.model.traits import TRAITS
from commitlake.pipelines.lake.feeds.model.units import LOG_START, Offset, Stamp
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import TableName

Status = Literal["ok", "inexact", "stopped", "dropped"]


def is_stopped(entry: TableEntry) -> bool:
    return entry.stop is not None and entry.stop.kind != DEFERRED


def observed_problems(feed: FeedState, name: TableName) -> list[Problem]:
    """Return the problems of a table that were learned outside the messages, and have not lapsed."""
    start = feed.tables.get(name, TableEntry()).start_offset
    return [
        each
        for each in feed.observed.get(name, ())
        if each.offset > start or not CAUSES[each.kind].is_curable
    ]


def problems_of(feed: FeedState, name: TableName, definition: Definition) -> list[Problem]:
    """Return a listed table's own problems, the observed ones, and those of the feed that concern it."""
    entry = feed.tables[name]
    observed = [] if entry.is_dropped else observed_problems(feed, name)
    stop = [entry.stop] if entry.stop and is_stopped(entry) else []
    found = [*stop, *_unsettled(entry.problems, observed, feed.ignored_text.get(name, ())), *observed]
    if entry.is_dropped:
        return found
    found = [
        *found,
        *_of_missing_start(feed, name, definition),
        *_of_topics(feed, entry, definition),
        *_of_doubts(feed, entry),
        *_of_unplaced(feed, name),
    ]
    return sorted(found, key=lambda each: each.kind == NO_START)  # the first gives the table its code


def _unsettled(
    own: Sequence[Problem], observed: Sequence[Problem], ignored_text: Sequence[str]
) -> list[Problem]:
    """Leave out the problems that the messages only suggest, if the server or the user has answered them."""
    resolved_at = max((each.offset for each in observed if each.kind == WAS_AT_RISK), default=-1)
    explained_columns = [
        *(each.subject.rpartition(" ")[0] for each in observed if each.kind == CHARSET),
        *ignored_text,
        *(each.subject for each in own if each.kind == GARBLED and each.offset <= resolved_at),
    ]
    settled = {(each.kind, each.subject) for each in observed}
    settled |= {(GARBLED, column) for column in explained_columns}
    return [each for each in own if (each.kind, each.subject) not in settled]


def _of_missing_start(feed: FeedState, name: TableName, definition: Definition) -> Iterator[Problem]:
    """Yield the doubt about rows that predate the feed. A proof has shown that there are none."""
    entry = feed.tables[name]
    if entry.has_start or feed.is_proved(name):
        return
    if LOADS_TOPIC in definition.topics and entry.is_written:
        yield Problem(NOT_LOADED, LOG_START)
    elif feed.is_start_accepted(name):
        return
    elif TRAITS[definition.changes].sends_snapshots:
        if not feed.has_snapshot:
            yield Problem(NO_SNAPSHOT, LOG_START)
    elif entry.is_written and all(
        each.kind != UNKNOWN_ROW for each in entry.problems
    ):  # that one says so too
        yield Problem(NO_START, LOG_START)


def _of_topics(feed: FeedState, entry: TableEntry, definition: Definition) -> Iterator[Problem]:
    """Yield the messages of a table's topics that were unreadable, skipped or lost since its start."""
    # Until Canal mentions a table that was loaded, any of its topics may be the table's.
    topics = definition.topics if entry.topics == [LOADS_TOPIC] else entry.topics
    losses = {topic: offset for topic, (_, offset) in feed.losses.items()}
    for kind, offsets in ((UNREADABLE, feed.unreadable), (SKIPPED, feed.skipped), (UNARCHIVED, losses)):
        for topic, offset in sorted(offsets.items()):
            if topic in topics and offset > entry.start_offset:
                earlier = feed.unreadable_counts.get(topic, 1) - 1 if kind == UNREADABLE else 0
                subject = f"{topic}, like {plural(earlier, 'earlier one')}," if earlier else topic
                yield Problem(kind, offset, subject)


def _of_doubts(feed: FeedState, entry: TableEntry) -> list[Problem]:
    return [
        Problem(kind, at[0]) for kind, at in sorted(feed.doubts.items()) if _may_concern(entry, kind, *at)
    ]


def _of_unplaced(feed: FeedState, name: TableName) -> list[Problem]:
    entry, at = feed.tables[name], feed.unplaced.get(name[-1].lower())
    return [Problem(UNPLACED, at[0])] if at and entry.loaded is None and _has_rows_before(entry, *at) else []


def _may_concern(entry: TableEntry, kind: str, offset: Offset, stamp: Stamp) -> bool:
    return _has_rows_before(entry, offset, stamp) if kind == ROLLBACK else offset > entry.start_offset


def _has_rows_before(entry: TableEntry, offset: Offset, stamp: Stamp) -> bool:
    return 0 <= entry.rows_from <= (stamp or offset) or (
        stamp > 0 and may_share_batch(Stamp(entry.rows_from), stamp)
    )


@dataclass(frozen=True)
class FeedLocation:
    """The store and the directory of a feed, for the commands in remedies."""

    store: str
    directory: str


@dataclass(frozen=True)
class TableProblems:
    """The problems of one table: their number, and a description with causes and remedies."""

    table: str
    status: Status
    count: int
    text: str


def problems_by_table(feed: FeedState, definition: Definition) -> dict[TableName, list[Problem]]:
    """Return the problems of each selected table that has any."""
    return {
        name: found
        for name in sorted(feed.tables)
        if is_selected(name, definition.tables) and (found := problems_of(feed, name, definition))
    }


def listed_tables(feed: FeedState, definition: Definition) -> list[TableName]:
    """Return the tables that have a status: the selected ones that have been created or have a problem."""
    return [
        name
        for name, entry in sorted(feed.tables.items())
        if is_selected(name, definition.tables) and (entry.is_written or problems_of(feed, name, definition))
    ]


def monitored_tables(feed: FeedState, definition: Definition) -> list[TableName]:
    """Return the tables that can have a proof: the listed ones that exist, and those that `sync` has found only in MySQL."""
    scheduled = (name for name in feed.periods_ms if is_selected(name, definition.tables))
    names = {*listed_tables(feed, definition), *scheduled}
    return sorted(name for name in names if not feed.tables.get(name, TableEntry()).is_dropped)


def table_problems(feed: FeedState, definition: Definition, at: FeedLocation) -> tuple[TableProblems, ...]:
    """Describe each selected table that has a problem."""
    described = []
    for name, found in problems_by_table(feed, definition).items():
        entry, text = feed.tables[name], describe(found, definition.changes, at, [name])
        text = summary([name], is_stopped(entry), text)
        described.append(TableProblems(".".join(name), status_of(entry, found), len(found), text))
    return tuple(described)


def labels(names: Sequence[TableName]) -> str:
    return listed([".".join(name) for name in names])


def summary(names: Sequence[TableName], are_stopped: bool, description: str) -> str:
    noun, verb, source = (
        ("Table", "is", "its source") if len(names) == 1 else ("Tables", "are", "their sources")
    )
    verdict = f"{verb} not being updated" if are_stopped else f"may differ from {source}"
    return f"{noun} {labels(names)} {verdict}. {description}"


def status_of(entry: TableEntry, found: list[Problem]) -> Status:
    return "stopped" if is_stopped(entry) else "inexact" if found else "dropped" if entry.is_dropped else "ok"


def describe(
    found: Sequence[Problem], changes: str, at: FeedLocation, names: Sequence[TableName] = ()
) -> str:
    """Return the causes that the tables `names` have in common. Those with the same remedy are followed by it."""
    by_remedy: dict[str, list[str]] = {}
    reload = TRAITS[changes].reload
    for each in _merged(found):
        cause, command = CAUSES[each.kind], remedy_of(each, at, names)
        remedy = cause.remedy.format(reload=reload, command=command, **_words(each))
        by_remedy.setdefault(remedy, []).append(cause.text.format(offset=each.offset, subject=each.subject))
    text = " ".join(f"{sentence}." for remedy, causes in by_remedy.items() for sentence in (*causes, remedy))
    before, advice, after = text.partition(reload)
    return before + advice + after.replace(reload, "reload the table in the same way")


def explain(feed: FeedState, name: TableName, definition: Definition, at: FeedLocation) -> str | None:
    """Describe a listed table's problems, if it has any, and why its proof has not ended them."""
    if not (found := problems_of(feed, name, definition)):
        return None
    text = describe(found, definition.changes, at, [name])
    is_proved = feed.is_proved(name) and not any(each.kind in DIFFERENCES for each in found)
    if is_proved and not is_stopped(feed.tables[name]):
        return f"{text} A proof shows only that the rows were equal at its time, so the table is inexact despite it."
    return text


def _merged(found: Sequence[Problem]) -> list[Problem]:
    """Join the problems that differ only in their column or foreign key, so that they get one sentence and remedy."""
    groups: dict[object, list[Problem]] = {}
    for each in found:
        groups.setdefault(each.kind if each.kind in (CHARSET, PACKED, CASCADE) else each, []).append(each)
    return [replace(own[0], subject=" and ".join(each.subject for each in own)) for own in groups.values()]


def remedy_of(problem: Problem, at: FeedLocation, names: Sequence[TableName] = ()) -> Command | None:
    """Return the command that resolves a problem of some tables, if one does."""
    tables = ",".join(".".join(name).replace(",", "*") for name in names)  # patterns have no escapes
    options = [each.format(tables=tables, **_words(problem)) for each in CAUSES[problem.kind].options]
    return Command.of("materialize", at.store, "--to", at.directory, *options) if options else None


def _words(problem: Problem) -> dict[str, object]:
    return {"offset": problem.offset, "last": problem.subject.rpartition(" ")[2]}
