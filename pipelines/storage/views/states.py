"""The view `message_states`: the rules that decide a message's state in each consumer group.

The message browser and `cancel` evaluate the same view, over the records of a few messages.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum

from commitlake.pipelines.storage.encodings.cancel_claims import CANCEL
from commitlake.pipelines.storage.encodings.skip_reasons import SkipReason
from commitlake.pipelines.storage.rocketmq.cancel_bounds import bound_sql
from commitlake.pipelines.storage.rocketmq.imported import IS_IMPORTED_SQL
from commitlake.pipelines.storage.rocketmq.names import (
    DISCARD_TOPIC,
    HALF_TOPIC,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.rocketmq.times import timestamp_sql
from commitlake.pipelines.storage.views.histories import (
    CANCELS,
    NEW_METHOD,
    bound_to_sql,
    histories_sql,
)
from commitlake.pipelines.storage.views.passage import with_passage_sql
from commitlake.pipelines.storage.views.selections import rejects_sql
from commitlake.pipelines.storage.views.shortening import shortened_sql
from commitlake.pipelines.storage.views.text import literal_sql
from commitlake.pipelines.storage.views.view import View
from commitlake.pipelines.storage.views.waiting import DELAY_LEVELS_SQL, later_levels_sql, property_sql


class State(StrEnum):
    """The values of the column `state`."""

    SCHEDULED = "scheduled"
    CANCELLED = "cancelled"
    OPEN_TRANSACTION = "open_transaction"
    ROLLED_BACK = "rolled_back"
    DISCARDED = "discarded"
    STORED = "stored"
    WAITING = "waiting"
    FILTERED = "filtered_out"
    SKIPPED = "skipped"
    CONSUMED = "consumed"
    RETRYING = "retrying"
    DEAD_LETTERED = "dead_lettered"
    REDRIVEN = "redriven"
    DROPPED = "dropped"
    ERASED = "erased"
    EXPIRED = "expired"
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class _Rule:
    """A state, and SQL expressions for its condition and for the view's other columns.

    Attributes:
        is_open: The group can still get a call, if need be after a redrive. A cancellation replaces such a state.
    """

    state: State
    condition: str
    detail: str = "NULL"
    attempts: str = "0"
    due_ms: str = "NULL"
    is_open: bool = False


def _after(count: str, noun: str) -> str:
    return f"IF({count} > 0, concat('after ', {count}, ' {noun}', IF({count} = 1, '', 's')), NULL)"


def _retrying(condition: str, failed: str, due_ms: str, more: str = "") -> _Rule:
    detail = f"concat('attempt ', {failed} + 1L, '{more}')"
    return _Rule(State.RETRYING, condition, detail, failed, due_ms, is_open=True)


# The `detail` of a redriven message that the group has yet to get, and the start of that behind an SQL92 or class filter.
NOT_CONSUMED_DETAIL, BEHIND_FILTER_DETAIL = "not consumed yet", "consumed, unless its "

_FAILED = "latest.reconsume_times"
_FAILED_SO_FAR = f"IF(latest.owner IS NULL, 0, {_FAILED})"
_IS_DROPPED = "dropped.physical_offset >= nvl(latest.physical_offset, 0)"
# A redrive settles a backoff if the group gets its copy instead. The record that does so is a mark.
_IS_REPLACED = """(array_contains(marks.source_offset, backoff.physical_offset)
    AND latest.physical_offset > backoff.physical_offset)"""

# The first rule that applies decides. Its conditions use the columns of `with_passage_sql`, and these events:
#   held: the newest record of a message that has not reached its topic
#   dead, redriven: the group's newest dead letter that has not been redriven, and that has been
#   backoff: the group's retry that is not delivered yet
#   latest: the newest record in a queue that the group reads
_RULES = (
    _Rule(State.ERASED, "is_erased", attempts="NULL"),
    _Rule(State.EXPIRED, "is_expired AND is_settled OR NOT held.has_content", attempts="NULL"),
    # The checks of a cancelled transaction continue, but no redrive returns it.
    _Rule(State.CANCELLED, f"held.topic = '{DISCARD_TOPIC}' AND is_cancelled"),
    # A broker writes its markers late, so it can also discard a transaction that was rolled back.
    _Rule(State.DISCARDED, f"held.topic = '{DISCARD_TOPIC}' AND NOT is_marked"),
    _Rule(State.OPEN_TRANSACTION, f"held.topic = '{HALF_TOPIC}' AND is_pending", _after("checks", "check"), is_open=True),
    _Rule(State.ROLLED_BACK, f"held.topic = '{DISCARD_TOPIC}' OR held.topic = '{HALF_TOPIC}' AND held.due_ms IS NOT NULL",
        "IF(is_committed, 'its commit was a repeat of another message', NULL)"),
    _Rule(State.CANCELLED, """exists(cancellations, it ->
        it.topic = held.target AND origin < it.bound OR it.is_bare AND held.is_imported)
        OR exists(marks, it -> it.name = 'settle' AND it.source_offset = held.physical_offset)"""),
    _Rule(State.SCHEDULED, "is_pending", due_ms="final_due_ms", is_open=True),
    _Rule(State.UNKNOWN, "held IS NOT NULL", "'no longer scheduled, but no delivery is linked to it'", "NULL"),
    _Rule(State.STORED, "`group` IS NULL", "'no group in this store reads it'", is_open=True),
    _Rule(State.DEAD_LETTERED, "dead IS NOT NULL", _after("dead.reconsume_times", "attempt"),
        "dead.reconsume_times", is_open=True),
    _retrying(f"backoff IS NOT NULL AND {_IS_REPLACED} IS NOT TRUE", "backoff.reconsume_times", "backoff.due_ms"),
    _Rule(State.REDRIVEN, "redriven.physical_offset >= nvl(latest.physical_offset, 0)", "concat('to ', redriven_to)"),
    _Rule(State.DROPPED, _IS_DROPPED, attempts="dropped.reconsume_times", is_open=True),
    _Rule(State.UNKNOWN, "latest IS NULL", "'its retry is not in the log'", "NULL"),
    _Rule(State.EXPIRED, "NOT latest.has_content", attempts="NULL"),
    _Rule(State.CANCELLED, f"skip_reason = '{SkipReason.CANCELLED}'", attempts=_FAILED_SO_FAR),
    _Rule(State.FILTERED, f"skip_reason = '{SkipReason.FILTERED}'", "'because the group had changed its filter'"),
    _Rule(State.SKIPPED, "skip_reason IS NOT NULL",
        f"IF(skip_reason = '{SkipReason.TOO_OLD}', 'too old', 'replaced by a newer message')", _FAILED_SO_FAR),
    _Rule(State.FILTERED, f"NOT has_failed AND {rejects_sql('selection')}",
        f"concat('because the group selects only ', {literal_sql('“')}, selection.text, {literal_sql('”')})"),
    _Rule(State.SKIPPED, "passed_by IS NOT NULL",
        f"IF(passed_by = 'start', {literal_sql("before the group's start")}, 'passed by a reset')", _FAILED_SO_FAR),
    _retrying("failed_in_place > 0 AND is_unread", f"{_FAILED} + failed_in_place", "paused_to_ms", ", blocking its queue"),
    _Rule(State.REDRIVEN, "is_unread AND latest.purpose = 'redrive'", f"'{NOT_CONSUMED_DETAIL}'",
        due_ms="paused_to_ms", is_open=True),
    _Rule(State.WAITING, "is_unread AND latest.owner IS NULL", "IF(failed_in_place = 0, 'held by its listener', NULL)",
        due_ms="paused_to_ms", is_open=True),
    _Rule(State.UNKNOWN, "latest.is_archived AND position IS NULL", "'retried on the upstream broker'", "NULL"),
    _retrying("is_unread", _FAILED, "paused_to_ms"),
    _Rule(State.UNKNOWN, """NOT has_failed
        AND (selection.type = 'CLASS' OR selection.type = 'SQL92' AND latest.rejected_by IS NULL)""",
        f"concat('{BEHIND_FILTER_DETAIL}', selection.type, ' filter left it out')", "NULL"),
    _Rule(State.CONSUMED, "true", f"""CASE WHEN latest.purpose = 'redrive' THEN 'after a redrive'
        WHEN latest.owner IS NOT NULL THEN concat('on attempt ', {_FAILED} + 1L) END""",
        f"IF(latest.owner IS NULL, 1, {_FAILED} + 1L)"),
)  # fmt: skip


def _by_rule(value: Callable[[_Rule], str], usual: str) -> str:
    """Return a column's value under the rule at the index `rule`."""
    cases = (f"WHEN {index} THEN {value(rule)}" for index, rule in enumerate(_RULES) if value(rule) != usual)
    return f"CASE rule {' '.join(cases)} ELSE {usual} END"


def _newest(condition: str, fields: str = "", events: str = "events") -> str:
    """Return `physical_offset` and some other fields of the last event that satisfies a condition.

    Spark generates no whole-stage code for rows of over 100 fields, and then copies each row at every step.
    """
    selected = ", ".join(f"it.{name}" for name in ("physical_offset", *fields.split()))
    return f"array_max(transform({events}, it -> IF({condition}, struct({selected}), NULL)))"


# A held record awaits its delivery or outcome until this store settles it, or its broker has appended the message again.
# One that a cancellation has settled still counts, because its message has come no further.
_PENDING = """filter(events, it -> it.kind = 'held' AND it.due_ms IS NOT NULL AND NOT it.is_finished
        AND NOT exists(events, other -> (other.source_offset <=> it.physical_offset AND other.claim <=> 'settle')
            OR (it.is_imported AND other.is_imported <=> true AND other.owner <=> it.owner
                AND other.physical_offset > it.physical_offset)))"""
_IS_PENDING = "array_contains(pending.physical_offset, held.physical_offset)"
# Several groups can share the row of an oversized dead letter, so a redrive to another group's retry topic does not count.
_REDRIVE = "{0}.purpose <=> 'redrive' AND nvl({0}.owner, `group`) = `group`"
# One copy serves all dead letters of a message in the groups that it reaches.
_IS_REDRIVEN = f"""exists(events, other -> {_REDRIVE.format("other")} AND (other.source_offset = it.physical_offset
    OR other.physical_offset > it.physical_offset AND (other.owner IS NOT NULL OR other.topic = home)))"""
_IS_DEAD = "it.kind = 'dead' AND it.owner = `group`"
# A listener's error can outlast the group's last record, and then gives a group that has left the topic no row.
_NAMES_GROUP = "it.owner IS NOT NULL AND it.kind <> 'failed'"
_IS_READABLE = """it.kind = 'queued' AND NOT it.is_finished
    AND IF(it.owner IS NULL, array_contains(it.readers, `group`), it.owner = `group`)"""
_LATEST_FIELDS = """origin topic queue_id queue_offset owner purpose reconsume_times has_content
    is_archived rejected_by retried_topic properties"""
_LATER_LEVELS_MS = bound_to_sql(
    "delay_levels", "split(trim(level_setting), ' ')", later_levels_sql(property_sql("TIMING-LIST", "held"))
)
_STATES = f"array({', '.join(f"'{rule.state}'" for rule in _RULES)})"
_IS_OPEN = f"rule IN ({', '.join(str(index) for index, rule in enumerate(_RULES) if rule.is_open)})"
_FACTS = f""", {_IS_OPEN} AND NOT is_cancelled AS is_open, records,
    coalesce(held.origin, dead.origin, backoff.origin, IF({_IS_DROPPED}, dropped.origin, latest.origin), newest_origin)
        AS record_origin,
    IF(exists(marks, it -> it.name = 'settle' AND it.source_offset = parked), NULL, parked) AS parked_offset"""
_FACT_INPUTS = f""", {_newest("it.kind = 'queued'", "origin")}.origin AS newest_origin,
    IF({_IS_PENDING} AND held.topic <> '{HALF_TOPIC}', held.physical_offset, backoff.physical_offset) AS parked,
    transform(filter(events, it -> it.has_content AND it.kind <> 'marker'),
        it -> struct(it.physical_offset AS source_offset, it.origin AS origin_offset)) AS records"""


def message_states_sql(
    rejected_by: str = "CAST(NULL AS ARRAY<STRING>)", in_slots: str = "true", with_facts: bool = False
) -> str:
    """Build the view's text.

    Args:
        rejected_by: A SQL expression over a log row. It lists the texts of the SQL92 filters that reject the row. A view
            cannot evaluate stored filters, so by default that is unknown.
        in_slots: A SQL condition on `due_ms` that selects the cancellations of timers to read.
        with_facts: Add the columns of STATE_FACTS.
    """
    # Messages that are not timers join the cancellations by their offset. A null key would send them all to one task.
    return shortened_sql(f"""
WITH {histories_sql(rejected_by)},
message AS (
    SELECT * EXCEPT (topic, method), topic AS home, {_PENDING} AS pending, {DELAY_LEVELS_SQL} AS level_setting,
           IF(exists(events, it -> it.kind = 'queued' OR it.owner IS NOT NULL), NULL,
              {_newest("it.kind = 'held'", "origin topic target due_ms has_content is_imported properties")}) AS held,
           array_contains(events.is_erased, true) AS is_erased,
           NOT array_max(transform(events, it -> IF(it.kind IN ('queued', 'dead'), it.has_content, NULL))) AS is_expired
    FROM history {NEW_METHOD}
),
failed AS (
    SELECT *, {_newest(f"{_IS_DEAD} AND NOT {_IS_REDRIVEN}", "origin reconsume_times")} AS dead,
           {_newest(_IS_DEAD)} AS redriven, {_newest(_REDRIVE.format("it"), "topic")}.topic AS redriven_to,
           {_newest("it.owner = `group`", "origin reconsume_times due_ms", "pending")} AS backoff,
           {_newest("it.kind = 'dropped' AND it.owner = `group`", "origin reconsume_times")} AS dropped,
           array_contains(events.purpose, 'commit') AS is_committed,
           array_max(transform(events, it -> IF(it.owner = `group` AND it.error IS NOT NULL,
               struct(it.store_timestamp, it.physical_offset, it.error), NULL))).error AS error
    FROM message
    LATERAL VIEW OUTER explode(array_distinct(flatten(transform(events,
        it -> IF({_NAMES_GROUP}, array(it.owner), nvl(it.readers, array())))))) t AS `group`
),
in_group AS (
    SELECT * EXCEPT (events, method), {_newest(_IS_READABLE, _LATEST_FIELDS)} AS latest,
           array_contains(events.owner, `group`) <=> true AS has_failed,
           arrays_overlap(marks.name, array('{CANCEL}', concat('{CANCEL}:', `group`))) <=> true AS is_cancelled,
           {_IS_PENDING} AS is_pending, size(pending) = 0 AS is_settled,
           try_add(held.due_ms, IF(held.topic = '{SCHEDULE_TOPIC}', {_LATER_LEVELS_MS}, 0L)) AS final_due_ms,
           try_cast({property_sql("TRANSACTION_CHECK_TIMES", "held")} AS INT) AS checks,
           {property_sql("UNIQ_KEY", "held")} AS timer_key{_FACT_INPUTS if with_facts else ""}
    FROM failed {NEW_METHOD}
),
with_timers AS (
    SELECT /*+ MERGE(cancel) */ in_group.* EXCEPT (method), cancellations
    FROM (SELECT * FROM in_group {NEW_METHOD}) AS in_group
    LEFT JOIN (
        SELECT slot, substring(name, instr(name, '+') + 1) AS cancelled_key, collect_list(named_struct(
                   'topic', left(name, instr(name, '+') - 1), 'bound', bound,
                   'is_bare', is_imported AND NOT contains(name, '+'))) AS cancellations
        FROM (
            SELECT due_ms AS slot, {property_sql(CANCELS)} AS name, {bound_sql(property_sql("UNIQ_KEY"))} AS bound,
                   {IS_IMPORTED_SQL} AS is_imported
            FROM log
            WHERE topic = '{TIMER_TOPIC}' AND contains(properties, '{CANCELS}') AND {in_slots}
        )
        GROUP BY 1, 2
    ) AS cancel
        ON held.topic = '{TIMER_TOPIC}' AND slot = nvl(held.due_ms, physical_offset) AND held.due_ms IS NOT NULL
       AND cancelled_key = timer_key
)
SELECT
    home AS topic,
    `group`,
    IF(is_cancelled AND {_IS_OPEN}, '{State.CANCELLED}', {_STATES}[rule]) AS state,
    unique_key,
    keys,
    tags,
    CAST({_by_rule(lambda rule: rule.attempts, "0")} AS BIGINT) AS attempts,
    {timestamp_sql("due_ms")} AS due_time,
    due_ms,
    error,
    IF(is_cancelled AND {_IS_OPEN}, NULL, {_by_rule(lambda rule: rule.detail, "NULL")}) AS detail,
    {timestamp_sql("store_timestamp")} AS store_time,
    store_timestamp,
    physical_offset,
    property_map AS properties{_FACTS if with_facts else ""}
FROM (
    SELECT *, CASE {" ".join(f"WHEN {rule.condition} THEN {index}" for index, rule in enumerate(_RULES))} END AS rule,
           IF(is_cancelled, NULL, {_by_rule(lambda rule: rule.due_ms, "NULL")}) AS due_ms
    FROM ({with_passage_sql("with_timers")})
) {NEW_METHOD}
""")


# The view's schema, for planning a query without analyzing the view.
STATE_COLUMNS = (
    "topic string, `group` string, state string, unique_key string, keys array<string>, tags string, attempts bigint, "
    "due_time timestamp, due_ms bigint, error string, detail string, store_time timestamp, store_timestamp bigint, "
    "physical_offset bigint, properties map<string,string>"
)
MESSAGE_STATES = View(
    "message_states",
    "The state of each message in each consumer group, with its attempts, next due time and last error. group is null if "
    "no group reads the topic. A filter on topic, store_timestamp or physical_offset skips files.",
    message_states_sql(),
)
# Only for other queries: it is not registered.
STATE_FACTS = View(
    "state_facts",
    "`message_states` with further columns. is_open: a cancellation would change the state. record_origin: the "
    "origin of the record that the state is about. parked_offset: the unsettled timer or backoff. "
    "records: source_offset and origin_offset of the message's records that have content.",
    message_states_sql(with_facts=True),
)
