"""Read the states of messages from the view `message_states`, and summarize each message's groups."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import ArrayType, StringType, StructField, StructType

from commitlake.pipelines.engine.runtime.query_size import QuerySize, session_for
from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.engine.spark_internals.prepared import PreparedQuery
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.subscriptions.stored import SQL92, Selection, Subscription
from commitlake.pipelines.monitoring.ui.history import MessageHistory, Status
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import ViewReader, tables_under
from commitlake.pipelines.storage.views.states import MESSAGE_STATES, State, message_states_sql
from commitlake.schemas import COMMITLOG, FAILURES, OFFSET_HISTORY, SKIPS, SUBSCRIPTIONS

# The view has no row for such a group.
NOT_SUBSCRIBED = "not_subscribed"
# Nor for a cancellation or a transaction marker whose message is not in the log.
MARKER = "marker"
LABELS: Mapping[str, str] = {
    state: state.replace("_", "-" if state == State.DEAD_LETTERED else " ").capitalize()
    for state in (*State, NOT_SUBSCRIBED, MARKER)
}
EXPLANATIONS: Mapping[str, str] = {
    State.SCHEDULED: "The producer delayed this message. Consumers see it once it is due and has been delivered.",
    State.CANCELLED: "This message was cancelled. A group in which it is cancelled starts no further call for it.",
    State.OPEN_TRANSACTION: "The producer has not committed or rolled back this message, so consumers cannot see it yet.",
    State.ROLLED_BACK: "The producer rolled back this message's transaction. No consumer will see it.",
    State.DISCARDED: "The producer never ended this message's transaction, despite repeated checks. No consumer saw it.",
    State.STORED: "The message is in the log, and no consumer group in this store reads its topic.",
    State.WAITING: "The message is in its topic, and a consumer group has not reached it yet.",
    State.FILTERED: "A consumer group subscribes to this topic with a filter that does not select this message.",
    State.SKIPPED: "A consumer group left this message or its retry out, instead of calling its listener.",
    MARKER: "This record is not a message. It cancels a message or ends a transaction.",
    NOT_SUBSCRIBED: "The group has neither a subscription nor an offset for this message's topic.",
    State.CONSUMED: "A consumer group has processed this message successfully.",
    State.RETRYING: "A consumer failed on this message. Its group will receive it again.",
    State.DEAD_LETTERED: "A consumer failed on this message and stopped retrying. Fix the cause, then redrive it.",
    State.REDRIVEN: "The message was appended again for another attempt.",
    State.DROPPED: "A consumer failed on this message, and its group broadcasts or has retries disabled.",
    State.ERASED: "The body, keys and properties were overwritten on request. No reader returns this message.",
    State.EXPIRED: "The topic's retention time has passed, so the body, keys and properties were overwritten.",
    State.UNKNOWN: "The store has not recorded enough to tell what has become of this message.",
}
# The states of a message that no group has received. They are the same in all groups in which it is not cancelled.
_GROUPLESS = (
    State.ERASED,
    State.SCHEDULED,
    State.OPEN_TRANSACTION,
    State.ROLLED_BACK,
    State.DISCARDED,
    State.STORED,
)
# The states in which groups can differ, by how much attention they need, each with the preposition for its groups.
_BY_ATTENTION: Mapping[str, str] = {
    State.DEAD_LETTERED: "in", State.RETRYING: "in", State.DROPPED: "in", State.REDRIVEN: "for", State.WAITING: "for",
    State.SCHEDULED: "for", State.OPEN_TRANSACTION: "for", State.UNKNOWN: "for", State.CONSUMED: "by",
    State.SKIPPED: "by", State.CANCELLED: "for", State.EXPIRED: "for", State.FILTERED: "by",
}  # fmt: skip
_AWAITED = (State.SCHEDULED, State.WAITING, State.RETRYING, State.REDRIVEN)
_WITH_SQL92 = replace(MESSAGE_STATES, text=message_states_sql("rejected_by"))


def read_states(snapshot: Snapshot, topics: Collection[str] | None) -> DataFrame:
    """Evaluate `message_states` with the SQL92 filters of some topics, or of all for None."""
    log = _with_rejections(snapshot, snapshot.read(COMMITLOG), topics)
    return ViewReader(snapshot, {COMMITLOG.name: log}).evaluate(_WITH_SQL92)


def _with_rejections(snapshot: Snapshot, log: DataFrame, topics: Collection[str] | None) -> DataFrame:
    """Apply the current and former SQL92 filters to log rows. Class filters are user code, which a search never runs."""
    sources = (
        (SUBSCRIPTIONS, "expression"),
        (OFFSET_HISTORY, "expression"),
        (OFFSET_HISTORY, "next_expression"),
    )
    filters = {
        row[column]: Subscription(row.group, row.topic, SQL92, row[column])
        for table, column in sources
        for row in snapshot.rows(table)
        if row[f"{column}_type"] == SQL92 and (topics is None or row.topic in topics)
    }
    rejections = (F.when(~Selection(each).of_row(), F.lit(text)) for text, each in filters.items())
    return log.withColumn("rejected_by", F.array(*rejections).cast("array<string>"))


@per_application
def _prepared_states(spark: SparkSession) -> PreparedQuery:
    """Analyze the view once, because that takes longer than evaluating it for a page."""
    columns = {table.name: table.columns for table in tables_under(MESSAGE_STATES.name)}
    columns[COMMITLOG.name] = StructType(
        [*COMMITLOG.columns, StructField("rejected_by", ArrayType(StringType()))]
    )
    tables: dict[str, Any] = {name: frame_of(spark, [], schema) for name, schema in columns.items()}
    states = spark.sql(_WITH_SQL92.text, **tables)
    return PreparedQuery(states.select("physical_offset", "group", "state", "detail", "due_ms"), tables)


def with_statuses(snapshot: Snapshot, histories: Sequence[MessageHistory]) -> list[MessageHistory]:
    """Add the states to histories. It evaluates the view over their records, and so does not read the log."""
    records = {record.physical_offset: record for history in histories for record in history.records}
    own = {
        COMMITLOG.name: [record.as_row() for record in records.values()],
        SKIPS.name: [row.asDict() for history in histories for row in history.skips],
        FAILURES.name: [row.asDict() for history in histories for row in history.failures],
    }
    # The other tables are small, and the driver has most of them already.
    small, tables = session_for(snapshot.store.spark, QuerySize.SMALL), {}
    for table in tables_under(MESSAGE_STATES.name):
        rows = own[table.name] if table.name in own else [row.asDict() for row in snapshot.rows(table)]
        if rows:
            tables[table.name] = frame_of(small, rows, table.columns)
    topics = {record.target for record in records.values()}
    tables[COMMITLOG.name] = _with_rejections(snapshot, tables[COMMITLOG.name], topics)
    found: dict[int, dict[str | None, Status]] = defaultdict(dict)
    for row in _prepared_states(small).collect(tables):
        found[row.physical_offset][row.group] = Status(row.state, row.detail or "", row.due_ms)
    return [
        replace(history, statuses=found[history.copies[0].physical_offset]) if history.copies else history
        for history in histories
    ]


def message_status(history: MessageHistory, wanted: str | None = None) -> Status:
    """Return a message's overall state. Among its groups, `wanted` decides, or else the one that needs most attention."""
    if not history.copies:
        return Status(MARKER, "a cancellation or transaction marker")
    groups = group_statuses(history)
    for state, preposition in sorted(_BY_ATTENTION.items(), key=lambda pair: pair[0] != wanted):
        if names := _in_state(groups, state):
            return _combined(groups, names, preposition)
    return next(iter(history.statuses.values()), Status(State.UNKNOWN, "its first record is missing"))


def group_statuses(history: MessageHistory) -> dict[str, Status]:
    """Return the message's state in each group that can read it or has failed on it, sorted by group."""
    named = {group: status for group, status in history.statuses.items() if group is not None}
    is_groupless = all(status.state in _GROUPLESS for status in named.values())
    return {} if is_groupless else dict(sorted(named.items()))


def awaiting_groups(history: MessageHistory) -> list[str]:
    """Return the groups that have yet to receive the message, which a pause or a hold would keep from it."""
    return sorted(group for group, status in history.statuses.items() if group and status.state in _AWAITED)


def status_in_group(group: str, history: MessageHistory) -> Status:
    """Return a message's state in one group, which may have nothing to do with it."""
    if group in history.statuses:
        return history.statuses[group]
    overall = message_status(history)
    if overall.state == State.ERASED or not history.statuses:
        return overall
    return Status(NOT_SUBSCRIBED, f"{group} does not read {history.copies[0].home_topic}")


def _in_state(groups: Mapping[str, Status], state: str) -> list[str]:
    return [group for group, status in groups.items() if status.state == state]


def _combined(groups: Mapping[str, Status], names: Sequence[str], preposition: str) -> Status:
    """Summarize groups that are in the same state. A single group keeps its details."""
    status = groups[names[0]]
    if len(names) > 1:
        return Status(status.state, f"{preposition} {_listed(names)}")
    return replace(status, note=", ".join(filter(None, (f"{preposition} {names[0]}", status.note))))


def _listed(names: Sequence[str]) -> str:
    return ", ".join(names) if len(names) <= 3 else plural(len(names), "group")
