"""The kinds of problem: why a table may differ from its source, and what the user can do about it."""

from dataclasses import dataclass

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
PARTIAL_SNAPSHOT, NO_START = "partial_snapshot", "no_start"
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
UNCONVERTIBLE, MISSPELLED = "unconvertible", "misspelled"
DIFFERS, DIFFERS_AGAIN, DIFFERS_ERASED = "differs", "differs_again", "differs_erased"
RECURS, RECURS_IN_TIMES, VANISHED = "recurs", "recurs_in_times", "vanished"
# The findings of `verify`. A table has at most one.
DIFFERENCES = DIFFERS, DIFFERS_AGAIN, DIFFERS_ERASED, RECURS, RECURS_IN_TIMES, VANISHED
# These stop a table.
NO_ZONE, FAILED, MODIFIED, FOREIGN, RIVAL = "no_zone", "failed", "modified", "foreign", "rival"
# This stops a table too, but is no problem: a repeating run has left its rewrite to a later round.
DEFERRED = "deferred"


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
    PARTIAL_SNAPSHOT: Cause(
        _MISSING,
        "Only a part of its snapshot from store offset {offset} on has arrived",
        "This clears when Debezium has sent the rest. If Debezium was interrupted or has finished, {reload} and "
        "snapshot.max.threads=1, or an incremental snapshot",
    ),
    NO_START: Cause(
        _MISSING,
        "The feed starts after its creation, so any earlier rows are missing",
        "To load them, {reload}. If there are none, `verify` proves that. To accept the table as it is, run {command}",
        ("--accept-gaps",),
    ),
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
        "The value of {subject} at store offset {offset} does not fit its type and became NULL, as may later ones",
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
    RECURS: Cause(
        _DIFFERS,
        "`verify` has found {subject}. A reload has not cured that, so no other is started. The likely cause is a connector "
        "that damages those values, or a job that changes them with sql_log_bin=0",
        "Remove the cause, then reload the table: Canal's with {command}, and Debezium's with a blocking snapshot",
        _REQUEST,
        symptoms=(RECURS,),
    ),
    RECURS_IN_TIMES: Cause(
        _DIFFERS,
        "`verify` has found {subject}. A reload has not cured that, so no other is started. A TIMESTAMP differs, so the "
        "likely cause is that --time-zone is not the zone of Canal's JVM",
        "Run `sync` with the right --time-zone, then run {command}",
        _REQUEST,
        symptoms=(RECURS_IN_TIMES,),
    ),
    VANISHED: Cause(
        _DIFFERS,
        "`verify` has found that MySQL no longer has it, but the feed has not shown a DROP or RENAME",
        "Leave it out with --tables, or create and drop a table of its name in MySQL",
        symptoms=(VANISHED,),
    ),
    UNCONVERTIBLE: Cause(
        _VALUE,
        "Its snapshot has `?` in {subject} for characters that MySQL cannot convert to Unicode",
        "Replace those characters in MySQL, and run {command}",
        _REQUEST,
        is_curable=False,
    ),
    MISSPELLED: Cause(
        _MISSING,
        "MySQL stores its name in lower case, so its changes go to {subject}",
        "Run {command}, query that table instead, and leave this one out with --tables",
        ("--rebuild",),
        is_curable=False,
    ),
    UNCAPTURED: Cause(
        _MISSING,
        "It has changed in MySQL since its snapshot, but Canal has sent nothing of it",
        "Check that Canal is running. If it is, correct canal.instance.filter.regex or --topic and run {command}, "
        "or leave the table out with --tables",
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
