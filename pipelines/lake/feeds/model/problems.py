"""Why a table may differ from its source, and what the user can do about it."""

from collections.abc import Sequence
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
from commitlake.pipelines.lake.feeds.model.stamps import may_share_batch
from commitlake.pipelines.lake.feeds.model.traits import TRAITS
from commitlake.pipelines.lake.feeds.model.units import LOG_START, Offset, Stamp
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import TableName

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
SKIPPED, UNSPLIT, UNORDERED, RESTART, MIXED = "skipped", "unsplit", "unordered", "restart", "mixed"
# These may concern any table of the feed.
ROLLBACK, AS_SQL = "rollback", "sql"
# This concerns the tables of one name, in any database.
UNPLACED = "unplaced"
VALUE, NULL_OR_DEFAULT, ZERO_DATE, SIGN, TOAST, CLOCK = "value", "null", "zero_date", "sign", "toast", "clock"
NO_SIZE, NOT_LOADED, OVERLAP, UNARCHIVED = "size", "not_loaded", "overlap", "unarchived"
# Values that Canal has damaged, or that a Delta table cannot hold.
GARBLED, BAD_JSON, PACKED, PARTIAL_DATE = DAMAGE = "garbled", "json", "packed", "partial_date"
# These are learned outside the messages, and kept in `FeedState.observed`.
RELOAD, WAS_AT_RISK, UNCAPTURED, CASCADE, CHARSET = (
    "reload",
    "was_at_risk",
    "uncaptured",
    "cascade",
    "charset",
)
BINLOG_FORMAT, ROW_IMAGE, PARTIAL_JSON = "binlog_format", "row_image", "partial_json"
DIFFERS, DIFFERS_AGAIN, DIFFERS_ERASED = DIFFERENCES = "differs", "differs_again", "differs_erased"
# These stop a table.
NO_ZONE, FAILED, MODIFIED, FOREIGN, RIVAL = "no_zone", "failed", "modified", "foreign", "rival"
# This stops a table too, but is no problem: a repeating run has left its rewrite to a later round.
DEFERRED = "deferred"

Status = Literal["ok", "inexact", "stopped", "dropped"]


@dataclass(frozen=True)
class Cause:
    """The error code and text of a kind of problem.

    Attributes:
        remedy: It can name the format's way to `{reload}` a table, and the `{command}`.
        options: The options with which `materialize` for the feed is that command.
        is_curable: Whether a load ends it. If not, it would come back with the next change, so it causes no load.
        symptoms: The kinds of problem that it keeps producing, which therefore cause no load either.
    """

    code: str
    text: str
    remedy: str = "To repair it, {reload}"
    options: tuple[str, ...] = ()
    is_curable: bool = True
    symptoms: tuple[str, ...] = ()


_MISSING, _SCHEMA, _MESSAGE = "FEED_ROWS_MISSING", "FEED_SCHEMA_CHANGED", "FEED_MESSAGE_UNREADABLE"
_VALUE, _ORDER = "FEED_VALUE_UNKNOWN", "FEED_OUT_OF_ORDER"
_RELOAD, _SETTING = "FEED_RELOAD_PENDING", "FEED_SOURCE_UNSUPPORTED"
_DIFFERS = "FEED_TABLE_DIFFERS"
_REQUEST, _CANCEL = ("--reload", "{tables}"), ("--cancel-reload", "{tables}")
_IGNORE = ("--ignore-unreadable", "{offset}")
_SEPARATE = ("--source", "{last}={last}", "--rebuild")
_SOURCES = (
    "If they are different servers, run {command}, which keeps the databases of {last} under the prefix {last}_. If they "
    "are one, use --source default={last} in it instead"
)
CAUSES = {
    ROLLBACK: Cause(
        _MISSING,
        "The XA ROLLBACK at store offset {offset} undoes changes that Canal has sent, and does not say which",
        "If that transaction changed a table, {reload}. Then run {command}, which clears this for the other tables",
        _IGNORE,
    ),
    AS_SQL: Cause(
        _MESSAGE,
        "The message at store offset {offset} has a statement instead of the rows that it changed",
        "Set binlog_format=ROW for every session. If such statements changed no selected table, run {command}. "
        "Otherwise {reload}",
        _IGNORE,
    ),
    UNORDERED: Cause(
        _ORDER,
        "The messages do not show the order of the one at store offset {offset} and the changes around it",
        "To repair it, {reload}. With Canal, canal.instance.get.ddl.isolation=true prevents this",
    ),
    UNPLACED: Cause(
        _ORDER,
        "The statement at store offset {offset} arrived before this table's older rows, and may have renamed or dropped it",
        "Run {command}. If that does not repair it, {reload}",
        ("--rebuild",),
    ),
    RESTART: Cause(
        _ORDER,
        "The database's log started anew at store offset {offset}, as after a failover, so repeated rows look like new ones",
        "Give the table a primary key, then {reload}",
    ),
    MIXED: Cause("FEED_SOURCES_MIXED", "It has changes from the topics {subject}", _SOURCES, _SEPARATE),
    RIVAL: Cause(
        "FEED_SOURCES_MIXED", "Both of the sources {subject} have a table of this name", _SOURCES, _SEPARATE
    ),
    NO_SIZE: Cause(
        _VALUE,
        "The value of {subject} at store offset {offset} may lack trailing zero bytes, because its type has no length",
        "Declare the column's length, then {reload}",
    ),
    NO_SNAPSHOT: Cause(_MISSING, "The feed starts without a snapshot, so earlier rows are missing"),
    NOT_LOADED: Cause(
        _MISSING,
        "It has not been loaded yet, so rows that predate the feed are missing",
        "`sync --snapshot` loads the tables of its databases that have a primary key or a NOT NULL UNIQUE key",
    ),
    OVERLAP: Cause(
        _SCHEMA, "The statement at store offset {offset} may have run before its snapshot was read"
    ),
    UNARCHIVED: Cause(
        _MISSING,
        "The cluster deleted messages of topic {subject} before they were archived, up to store offset {offset}",
    ),
    UNKNOWN_ROW: Cause(
        _MISSING,
        "The message at store offset {offset} changes a row that the table lacks, so the feed starts without a snapshot "
        "of it, or lost or repeated a message",
    ),
    RENAMED: Cause(
        _MISSING, "At store offset {offset} it took the rows of {subject}, of which the feed has none"
    ),
    OPAQUE: Cause(
        _MISSING, "The effect of {subject} at store offset {offset} on its rows is not in the feed"
    ),
    LOST_MESSAGES: Cause(
        _MISSING, "The log lacks messages from store offset {offset} on, and its first ones have expired"
    ),
    SKIPPED: Cause(
        _MISSING,
        "Messages of topic {subject} up to store offset {offset} have expired, and may not have been applied",
    ),
    UNSPLIT: Cause(
        _MISSING,
        "An erasure reached it after the message at store offset {offset} had expired, so other people's rows of such "
        "messages were deleted too",
    ),
    NO_TYPES: Cause(
        _MESSAGE,
        "The message at store offset {offset} does not describe its columns, and was skipped",
        "Send Canal's flat messages with mysqlType, or Debezium's JSON with schemas.enable=true, then {reload}",
    ),
    UNREADABLE: Cause(
        _MESSAGE,
        "The message at store offset {offset} of topic {subject} is not a readable change, and may concern any of "
        "its tables",
        "The view `messages` has it at physical_offset {offset}. If it is harmless, as test messages are, run "
        "{command}. Otherwise {reload}",
        _IGNORE,
    ),
    NO_IMAGE: Cause(
        _MESSAGE,
        "The message at store offset {offset} lacks a row's key or some of its columns, and was skipped",
        "Set binlog_row_image=FULL, send Debezium's record key as the message's keys, and {reload}",
    ),
    NEW_COLUMN: Cause(
        _SCHEMA, "Column {subject} appeared at store offset {offset}, and older rows may have its default"
    ),
    NEW_DEFAULT: Cause(
        _SCHEMA, "Column {subject} was added at store offset {offset} with a default that is not a constant"
    ),
    LOST_COLUMN: Cause(
        _SCHEMA,
        "Column {subject} was renamed, replaced or left out at store offset {offset}, and the feed does not say which",
        "With MySQL, check that every session has binlog_row_image=FULL. To repair the table, {reload}",
    ),
    NEW_TYPE: Cause(
        _SCHEMA, "Column {subject} got a type at store offset {offset} that may have changed its values"
    ),
    NEW_KEY: Cause(_SCHEMA, "Its primary key changed at store offset {offset}"),
    DISORDER: Cause(
        _ORDER,
        "The message at store offset {offset} arrived out of order, and the retained messages cannot correct that",
    ),
    REPEAT: Cause(
        _ORDER,
        "The message at store offset {offset} may repeat an earlier one, or make the same change again",
        "Give the table a primary key, then {reload}",
    ),
    VALUE: Cause(
        _VALUE,
        "The value of {subject} at store offset {offset} does not fit its type, as infinity does not, and became NULL",
        "Correct it at the source, then {reload}",
    ),
    NULL_OR_DEFAULT: Cause(
        _VALUE,
        "The value of {subject} at store offset {offset} is the column's default, which Debezium also sends for NULL",
        "Set the converter's replace.null.with.default=false or, if it has no such setting, remove the column's default. "
        "Then {reload}",
    ),
    ZERO_DATE: Cause(
        _VALUE,
        "The value of {subject} at store offset {offset} is 1970-01-01, which Debezium also sends for a zero date",
        "Allow NULL in the column, then {reload}",
    ),
    SIGN: Cause(
        _VALUE,
        "The value of {subject} at store offset {offset} is negative, or a large BIGINT UNSIGNED",
        "Add Debezium's schema change topic with --topic",
    ),
    TOAST: Cause(
        _VALUE, "At store offset {offset}, {subject} keeps a large value that the feed has not shown"
    ),
    CLOCK: Cause(
        _VALUE,
        "The value of {subject} at store offset {offset} is a local time that occurs twice, or never, in the time zone",
        "Run Canal in a zone without daylight saving time, then {reload}",
    ),
    NEW_ZONE: Cause(_VALUE, "Its rows of expired messages were read in another time zone"),
    GARBLED: Cause(
        _VALUE,
        "The value of {subject} at store offset {offset} has U+FFFD, which Canal writes for text in another character set "
        "than its own",
        "If MySQL really has that character, run {command}. Otherwise convert the column to utf8mb4 or set "
        "canal.instance.connectionCharset, and {reload}",
        _IGNORE,
    ),
    CHARSET: Cause(
        _SETTING,
        "Canal damages the text of {subject}, because it reads all columns in one character set",
        "Convert such columns to utf8mb4. Or, if all text has that character set, make it Canal's "
        "canal.instance.connectionCharset and run {command}",
        _IGNORE,
        is_curable=False,
        symptoms=(GARBLED, UNKNOWN_ROW),
    ),
    BAD_JSON: Cause(
        _VALUE,
        "The value of {subject} at store offset {offset} is not JSON, as after a partial update or with a quote in a key",
        "Set binlog_row_value_options='' for every session, or avoid such keys. Then run {command}",
        _REQUEST,
        is_curable=False,
    ),
    PACKED: Cause(
        _SETTING,
        "Canal damages the values of {subject}, because it reads MariaDB's UUID, INET4 and INET6 as text",
        "Change the column to CHAR or BINARY, then {reload}",
        is_curable=False,
        symptoms=(UNKNOWN_ROW,),
    ),
    PARTIAL_DATE: Cause(
        _VALUE,
        "The value of {subject} at store offset {offset} is a date with a zero year, month or day, and became NULL. In a "
        "key, that merges rows",
        "Correct such dates, prevent them with NO_ZERO_IN_DATE in sql_mode, and run {command}",
        _REQUEST,
        is_curable=False,
        symptoms=(UNKNOWN_ROW, DIFFERS_AGAIN),
    ),
    RELOAD: Cause(
        _RELOAD,
        "A reload was requested",
        "To carry it out, {reload}. To withdraw the request, as for a table that cannot be loaded, run {command}",
        _CANCEL,
    ),
    WAS_AT_RISK: Cause(_RELOAD, "An earlier problem of its source is resolved, but may have left wrong rows"),
    DIFFERS: Cause(_DIFFERS, "`verify` has found {subject}"),
    DIFFERS_AGAIN: Cause(_DIFFERS, "After a reload, `verify` has again found {subject}"),
    DIFFERS_ERASED: Cause(
        _DIFFERS,
        "`verify` has found {subject}. A reload could bring back erased rows, so none is started",
        "Delete the erased people's rows in MySQL too, and run `verify` again. If rows are still missing, reload the table: "
        "Canal's with {command}, and Debezium's with a blocking snapshot",
        _REQUEST,
        symptoms=(DIFFERS_ERASED,),  # a load ends it, but it causes none
    ),
    UNCAPTURED: Cause(
        _MISSING,
        "It has changed in MySQL since its snapshot, but Canal has sent nothing of it",
        "Correct canal.instance.filter.regex or --topic and run {command}, or leave the table out with --tables",
        _REQUEST,
        is_curable=False,
    ),
    CASCADE: Cause(
        _SETTING,
        "MySQL does not log the rows that the foreign key {subject} deletes or updates",
        "Change such rows explicitly, and make the key RESTRICT. Until then, reload after a cascade with {command}",
        _REQUEST,
        is_curable=False,
    ),
    BINLOG_FORMAT: Cause(
        _SETTING,
        "MySQL has binlog_format={subject}, so it may log statements instead of rows",
        "Set binlog_format=ROW, and reconnect the applications",
        is_curable=False,
        symptoms=(AS_SQL, UNKNOWN_ROW),
    ),
    ROW_IMAGE: Cause(
        _SETTING,
        "MySQL has binlog_row_image={subject}, so its changes lack columns",
        "Set binlog_row_image=FULL, and reconnect the applications",
        is_curable=False,
        symptoms=(NO_IMAGE, LOST_COLUMN, NEW_COLUMN, NEW_KEY, UNKNOWN_ROW),
    ),
    PARTIAL_JSON: Cause(
        _SETTING,
        "MySQL has binlog_row_value_options=PARTIAL_JSON, so Canal sends edits instead of JSON documents",
        "Set binlog_row_value_options='', and reconnect the applications",
        is_curable=False,
    ),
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
    # The server's answer, or the user's, replaces what the messages only suggest.
    settled = {(each.kind, each.subject) for each in observed}
    settled |= {(GARBLED, each.subject.rpartition(" ")[0]) for each in observed if each.kind == CHARSET}
    settled |= {(GARBLED, column) for column in feed.ignored_text.get(name, ())}
    resolved_at = max((each.offset for each in observed if each.kind == WAS_AT_RISK), default=-1)
    settled |= {
        (GARBLED, each.subject)
        for each in entry.problems
        if each.kind == GARBLED and each.offset <= resolved_at
    }
    own = (each for each in entry.problems if (each.kind, each.subject) not in settled)
    found = [*([entry.stop] if entry.stop and is_stopped(entry) else []), *own, *observed]
    if entry.is_dropped:
        return found
    if TRAITS[definition.changes].sends_snapshots and not (entry.has_start or feed.has_snapshot):
        found.append(Problem(NO_SNAPSHOT, LOG_START))
    if LOADS_TOPIC in definition.topics and entry.is_written and not entry.has_start:
        found.append(Problem(NOT_LOADED, LOG_START))
    # Until Canal mentions a table that was loaded, any of its topics may be the table's.
    topics = definition.topics if entry.topics == [LOADS_TOPIC] else entry.topics
    losses = {topic: offset for topic, (_, offset) in feed.losses.items()}
    for kind, offsets in ((UNREADABLE, feed.unreadable), (SKIPPED, feed.skipped), (UNARCHIVED, losses)):
        for topic, offset in sorted(offsets.items()):
            if topic in topics and offset > entry.start_offset:
                earlier = feed.unreadable_counts.get(topic, 1) - 1 if kind == UNREADABLE else 0
                subject = f"{topic}, like {plural(earlier, 'earlier one')}," if earlier else topic
                found.append(Problem(kind, offset, subject))
    doubts = (
        Problem(kind, at[0]) for kind, at in sorted(feed.doubts.items()) if _may_concern(entry, kind, *at)
    )
    return [*found, *doubts, *_of_unplaced(feed, name)]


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
    is_proved = name in feed.proved_ms and not any(each.kind in DIFFERENCES for each in found)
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
