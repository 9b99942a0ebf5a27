"""Why a table may differ from its source, and what the user can do about it."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from commitlake.pipelines.errors import Command
from commitlake.pipelines.formatting import listed, plural
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_state import (
    FeedState,
    Problem,
    TableEntry,
    TableName,
    is_selected,
)

NO_SNAPSHOT, UNKNOWN_ROW, NO_TYPES, UNREADABLE, NO_IMAGE = (
    "no_snapshot",
    "row",
    "types",
    "unreadable",
    "image",
)
NEW_COLUMN, NEW_DEFAULT, LOST_COLUMN, NEW_TYPE, NEW_KEY = "column", "default", "lost_column", "type", "key"
OPAQUE, RENAMED, DISORDER, REPEAT, LOST_MESSAGES, NEW_ZONE = (
    "opaque",
    "renamed",
    "order",
    "repeat",
    "lost",
    "zone",
)
SKIPPED, UNSPLIT = "skipped", "unsplit"
VALUE, NULL_OR_DEFAULT, ZERO_DATE, SIGN, TOAST, CLOCK = "value", "null", "zero_date", "sign", "toast", "clock"
# These stop a table.
NO_ZONE, FAILED, MODIFIED, FOREIGN = "no_zone", "failed", "modified", "foreign"

Status = Literal["ok", "inexact", "stopped", "dropped"]

_RELOAD = {
    "canal": "reload the table at the source, by copying it into a new table and renaming that",
    "debezium": "take a blocking snapshot of the table with Debezium",
}


@dataclass(frozen=True)
class Cause:
    """The error code and text of a kind of problem.

    Attributes:
        remedy: It can name the format's way to `{reload}` a table, and the `{command}`.
        options: The options with which `materialize` for the feed is that command.
    """

    code: str
    text: str
    remedy: str = "To repair it, {reload}"
    options: tuple[str, ...] = ()


_MISSING, _SCHEMA, _MESSAGE = "FEED_ROWS_MISSING", "FEED_SCHEMA_CHANGED", "FEED_MESSAGE_UNREADABLE"
_VALUE, _ORDER = "FEED_VALUE_UNKNOWN", "FEED_OUT_OF_ORDER"
CAUSES = {
    NO_SNAPSHOT: Cause(_MISSING, "The feed starts without a snapshot, so earlier rows are missing"),
    UNKNOWN_ROW: Cause(
        _MISSING,
        "The message at byte {offset} changes a row that the table lacks, so the feed starts without a snapshot of it, "
        "or lost or repeated a message",
    ),
    RENAMED: Cause(_MISSING, "At byte {offset} it took the rows of {subject}, which the feed does not have"),
    OPAQUE: Cause(_MISSING, "The effect of {subject} at byte {offset} on its rows is not in the feed"),
    LOST_MESSAGES: Cause(
        _MISSING, "The log lacks messages from byte {offset} on, and its first ones have expired"
    ),
    SKIPPED: Cause(
        _MISSING,
        "Messages of topic {subject} up to byte {offset} have expired, and may not have been applied",
    ),
    UNSPLIT: Cause(
        _MISSING,
        "An erasure reached it after the message at byte {offset} had expired, so other people's rows of such messages "
        "were deleted too",
    ),
    NO_TYPES: Cause(
        _MESSAGE,
        "The message at byte {offset} does not describe its columns, and was skipped",
        "Send Canal's flat messages with mysqlType, or Debezium's JSON with schemas.enable=true, then {reload}",
    ),
    UNREADABLE: Cause(
        _MESSAGE,
        "The message at byte {offset} of topic {subject} is not a readable change, and may concern any of its tables",
        "The view `messages` has it at physical_offset {offset}. If it is harmless, as test messages are, run "
        "{command}. Otherwise {reload}",
        ("--ignore-unreadable", "{offset}"),
    ),
    NO_IMAGE: Cause(
        _MESSAGE,
        "The message at byte {offset} lacks a row's key or some of its columns, and was skipped",
        "Set binlog_row_image=FULL, send Debezium's record key as the message's keys, and {reload}",
    ),
    NEW_COLUMN: Cause(
        _SCHEMA, "Column {subject} appeared at byte {offset}, and older rows may have its default"
    ),
    NEW_DEFAULT: Cause(
        _SCHEMA, "Column {subject} was added at byte {offset} with a default that is not a constant"
    ),
    LOST_COLUMN: Cause(
        _SCHEMA,
        "Column {subject} was renamed, replaced or left out at byte {offset}, and the feed does not say which",
    ),
    NEW_TYPE: Cause(_SCHEMA, "Column {subject} got a type at byte {offset} that may have changed its values"),
    NEW_KEY: Cause(_SCHEMA, "Its primary key changed at byte {offset}"),
    DISORDER: Cause(
        _ORDER,
        "The message at byte {offset} arrived out of order, after the table's first messages had expired",
    ),
    REPEAT: Cause(
        _ORDER,
        "The message at byte {offset} has the same row and position as an earlier one, and was taken for a repeat",
        "Give the table a primary key, then {reload}",
    ),
    VALUE: Cause(
        _VALUE,
        "The value of {subject} at byte {offset} does not fit its type, as infinity does not, and became NULL",
        "Correct it at the source, then {reload}",
    ),
    NULL_OR_DEFAULT: Cause(
        _VALUE,
        "The value of {subject} at byte {offset} is the column's default, which Debezium also sends for NULL",
        "Set the converter's replace.null.with.default=false, then {reload}",
    ),
    ZERO_DATE: Cause(
        _VALUE,
        "The value of {subject} at byte {offset} is 1970-01-01, which Debezium also sends for a zero date",
        "Allow NULL in the column, then {reload}",
    ),
    SIGN: Cause(
        _VALUE,
        "The value of {subject} at byte {offset} is negative, or a large BIGINT UNSIGNED",
        "Add Debezium's schema change topic with --topic",
    ),
    TOAST: Cause(_VALUE, "At byte {offset}, {subject} keeps a large value that the feed has not shown"),
    CLOCK: Cause(
        _VALUE,
        "The value of {subject} at byte {offset} is a local time that occurs twice, or never, in the time zone",
        "Run Canal in a zone without daylight saving time, then {reload}",
    ),
    NEW_ZONE: Cause(_VALUE, "Its rows of expired messages were read in another time zone"),
    NO_ZONE: Cause(
        "TIME_ZONE_REQUIRED",
        "Canal writes the TIMESTAMP column {subject} in the time zone of its JVM, without naming that",
        "Run again with that zone, as in --time-zone Asia/Shanghai",
    ),
    FAILED: Cause(
        "TARGET_REFRESH_FAILED", "Its refresh failed with {subject}", "The next refresh tries again"
    ),
    MODIFIED: Cause(
        "TARGET_MODIFIED", "Another tool has changed it ({subject})", "Run {command}", ("--rebuild",)
    ),
    FOREIGN: Cause(
        "TARGET_NOT_EMPTY",
        "Its directory holds other data, or overlaps that of another table",
        "Move that data or leave the table out with --tables, and run {command}",
        ("--rebuild",),
    ),
}


def problems_of(feed: FeedState, entry: TableEntry, changes: str) -> list[Problem]:
    """Return a table's own problems, and those of the feed that concern it."""
    found = [*([entry.stop] if entry.stop else []), *entry.problems]
    if entry.is_dropped:
        return found
    if changes == "debezium" and not (entry.has_start or feed.has_snapshot):
        found.append(Problem(NO_SNAPSHOT, 0))
    for kind, offsets in ((UNREADABLE, feed.unreadable), (SKIPPED, feed.skipped)):
        for topic, offset in sorted(offsets.items()):
            if topic in entry.topics and offset > entry.start_offset:
                earlier = feed.unreadable_counts.get(topic, 1) - 1 if kind == UNREADABLE else 0
                subject = f"{topic}, like {plural(earlier, 'earlier one')}," if earlier else topic
                found.append(Problem(kind, offset, subject))
    return found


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
        for name, entry in sorted(feed.tables.items())
        if is_selected(name, definition.tables) and (found := problems_of(feed, entry, definition.changes))
    }


def table_problems(feed: FeedState, definition: Definition, at: FeedLocation) -> tuple[TableProblems, ...]:
    """Describe each selected table that has a problem."""
    described = []
    for name, found in problems_by_table(feed, definition).items():
        entry, text = feed.tables[name], describe(found, definition.changes, at)
        text = summary([name], bool(entry.stop), text)
        described.append(TableProblems(".".join(name), status_of(entry, found), len(found), text))
    return tuple(described)


def new_problem_warnings(
    before: FeedState, after: FeedState, definition: Definition, at: FeedLocation
) -> Iterator[str]:
    """Describe the tables that have gained a problem. Those with the same problems share one warning."""
    earlier = problems_by_table(before, definition)
    groups: dict[tuple[bool, str], list[TableName]] = {}
    for name, found in problems_by_table(after, definition).items():
        if not {*found} <= {*earlier.get(name, ())}:
            key = (bool(after.tables[name].stop), describe(found, definition.changes, at))
            groups.setdefault(key, []).append(name)
    return (summary(names, is_stopped, text) for (is_stopped, text), names in groups.items())


def labels(names: Sequence[TableName]) -> str:
    return listed([".".join(name) for name in names])


def summary(names: Sequence[TableName], is_stopped: bool, description: str) -> str:
    noun, verb, source = (
        ("Table", "is", "its source") if len(names) == 1 else ("Tables", "are", "their sources")
    )
    verdict = f"{verb} not being updated" if is_stopped else f"may differ from {source}"
    return f"{noun} {labels(names)} {verdict}. {description}"


def status_of(entry: TableEntry, found: list[Problem]) -> Status:
    return "stopped" if entry.stop else "inexact" if found else "dropped" if entry.is_dropped else "ok"


def describe(found: list[Problem], changes: str, at: FeedLocation) -> str:
    """Return the causes, followed by their remedies."""
    causes = [CAUSES[each.kind].text.format(offset=each.offset, subject=each.subject) for each in found]
    remedies = dict.fromkeys(
        CAUSES[each.kind].remedy.format(
            offset=each.offset, reload=_RELOAD[changes], command=remedy_of(each, at)
        )
        for each in found
    )
    return " ".join(f"{sentence}." for sentence in (*causes, *remedies))


def remedy_of(problem: Problem, at: FeedLocation) -> Command | None:
    """Return the command that resolves a problem, if one does."""
    options = [each.format(offset=problem.offset) for each in CAUSES[problem.kind].options]
    return Command.of("materialize", at.store, "--to", at.directory, *options) if options else None
