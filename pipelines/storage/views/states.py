"""The view `message_states`: the rules that decide a message's state in each consumer group.

The message browser and `cancel` evaluate the same view, over the records of a few messages.
"""

import re
from dataclasses import dataclass
from enum import StrEnum

from commitlake.pipelines.storage.encodings.cancel_claims import CANCEL
from commitlake.pipelines.storage.encodings.retry_positions import BEHIND_SQL, SLOWEST_SQL, SURVEYED_TO_SQL
from commitlake.pipelines.storage.encodings.skip_reasons import SkipReason
from commitlake.pipelines.storage.encodings.waits import ATTEMPTS_SQL
from commitlake.pipelines.storage.rocketmq.cancel_bounds import bound_sql
from commitlake.pipelines.storage.rocketmq.imported import IS_IMPORTED_SQL
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC, HALF_TOPIC, TIMER_TOPIC
from commitlake.pipelines.storage.rocketmq.times import timestamp_sql
from commitlake.pipelines.storage.views.histories import CANCELS, histories_sql
from commitlake.pipelines.storage.views.messages import properties_sql
from commitlake.pipelines.storage.views.view import View
from commitlake.pipelines.storage.views.waiting import DELAY_LEVELS_SQL, FINAL_DUE_MS_SQL, property_sql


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

    @property
    def sql(self) -> str:
        values = f"'{self.state}' state, {self.detail} detail, {self.attempts} attempts, {self.due_ms} due_ms"
        return f"WHEN {self.condition} THEN struct({values}, {self.is_open} is_open)"


def _ascii(text: str) -> str:
    """Return a literal that survives a metastore's character set."""
    return f"CAST(X'{text.encode().hex()}' AS STRING)"


def _after(count: str, noun: str) -> str:
    return f"IF({count} > 0, concat('after ', {count}, ' {noun}', IF({count} = 1, '', 's')), NULL)"


def _last(condition: str, events: str = "events") -> str:
    return f"try_element_at(filter({events}, it -> {condition}), -1)"


def _retrying(condition: str, failed: str, due_ms: str, more: str = "") -> _Rule:
    return _Rule(
        State.RETRYING, condition, f"concat('attempt ', {failed} + 1L, '{more}')", failed, due_ms, True
    )


_IS_HELD_PENDING = "array_contains(pending.physical_offset, held.physical_offset)"
_FAILED = "latest.reconsume_times"
_FAILED_SO_FAR = f"IF(latest.owner IS NULL, 0, {_FAILED})"
_IS_UNREAD = "is_unread"
# The characters that Java's trim() removes from a tag.
_BLANKS = _ascii("".join(map(chr, range(0x21))))

# The first rule that applies decides. Its conditions use these events:
#   held: the newest record of a message that has not reached its topic
#   dead, redriven: the group's newest dead letter that has not been redriven, and that has been
#   backoff: the group's retry that is not delivered yet
#   latest: the newest record in a queue that the group reads
_RULES = (
    _Rule(State.ERASED, "is_erased", attempts="NULL"),
    _Rule(State.EXPIRED, "is_expired AND size(pending) = 0 OR NOT held.has_content", attempts="NULL"),
    # A broker writes its markers late, so it can also discard a transaction that was rolled back.
    _Rule(State.DISCARDED, f"held.topic = '{DISCARD_TOPIC}' AND NOT is_marked"),
    _Rule(State.OPEN_TRANSACTION, f"held.topic = '{HALF_TOPIC}' AND {_IS_HELD_PENDING}", _after("held.checks", "check"),
        is_open=True),
    _Rule(State.ROLLED_BACK, f"held.topic = '{DISCARD_TOPIC}' OR held.topic = '{HALF_TOPIC}' AND held.due_ms IS NOT NULL",
        "IF(is_committed, 'its commit was a repeat of another message', NULL)"),
    _Rule(State.CANCELLED, """exists(cancellations, it ->
        it.topic = held.target AND origin < it.bound OR it.is_bare AND held.is_imported)"""),
    _Rule(State.SCHEDULED, _IS_HELD_PENDING, due_ms="final_due_ms", is_open=True),
    _Rule(State.UNKNOWN, "held IS NOT NULL", "'no longer scheduled, but no delivery is linked to it'", "NULL"),
    _Rule(State.STORED, "`group` IS NULL", "'no group in this store reads it'", is_open=True),
    _Rule(State.DEAD_LETTERED, "dead IS NOT NULL", _after("dead.reconsume_times", "attempt"), "dead.reconsume_times",
        is_open=True),
    _retrying("backoff IS NOT NULL", "backoff.reconsume_times", "backoff.due_ms"),
    _Rule(State.REDRIVEN, "redriven.physical_offset >= coalesce(latest.physical_offset, 0)", "concat('to ', redriven_to)"),
    _Rule(State.DROPPED, "dropped.physical_offset >= coalesce(latest.physical_offset, 0)",
        attempts="dropped.reconsume_times", is_open=True),
    _Rule(State.UNKNOWN, "latest IS NULL", "'its retry is not in the log'", "NULL"),
    _Rule(State.EXPIRED, "NOT latest.has_content", attempts="NULL"),
    _Rule(State.CANCELLED, f"skip_reason = '{SkipReason.CANCELLED}'", attempts=_FAILED_SO_FAR),
    _Rule(State.SKIPPED, "skip_reason IS NOT NULL",
        f"IF(skip_reason = '{SkipReason.TOO_OLD}', 'too old', 'replaced by a newer message')", _FAILED_SO_FAR),
    _Rule(State.FILTERED, """NOT has_failed
        AND (selection.type = 'SQL92' AND array_contains(latest.rejected_by, selection.text)
        OR NOT coalesce(array_contains(selection.tags, tags), selection.tags IS NULL))""",
        f"concat('because the group selects only ', {_ascii('“')}, selection.text, {_ascii('”')})"),
    _Rule(State.SKIPPED, "latest.queue_offset >= past.read_to",
        f"IF(past.cause = 'start', {_ascii("before the group's start")}, 'passed by a reset')", _FAILED_SO_FAR),
    _retrying(f"failed_in_place > 0 AND {_IS_UNREAD}", f"{_FAILED} + failed_in_place", "paused_to_ms",
        ", blocking its queue"),
    _Rule(State.REDRIVEN, f"{_IS_UNREAD} AND latest.purpose = 'redrive'", "'not consumed yet'", due_ms="paused_to_ms",
        is_open=True),
    _Rule(State.WAITING, f"{_IS_UNREAD} AND latest.owner IS NULL",
        "IF(failed_in_place = 0, 'held by its listener', NULL)", due_ms="paused_to_ms", is_open=True),
    _Rule(State.UNKNOWN, "latest.is_archived AND position IS NULL", "'retried on the upstream broker'", "NULL"),
    _retrying(_IS_UNREAD, _FAILED, "paused_to_ms"),
    _Rule(State.UNKNOWN, """NOT has_failed
        AND (selection.type = 'CLASS' OR selection.type = 'SQL92' AND latest.rejected_by IS NULL)""",
        "concat('consumed, unless its ', selection.type, ' filter left it out')", "NULL"),
    _Rule(State.CONSUMED, "true", f"""CASE WHEN latest.purpose = 'redrive' THEN 'after a redrive'
        WHEN latest.owner IS NOT NULL THEN concat('on attempt ', {_FAILED} + 1L) END""",
        f"IF(latest.owner IS NULL, 1, {_FAILED} + 1L)"),
)  # fmt: skip

# A held record awaits its delivery or outcome until this store settles it, or its broker has appended the message again.
_PENDING = """filter(events, it -> it.kind = 'held' AND it.due_ms IS NOT NULL AND NOT it.is_finished AND NOT it.is_marked
        AND NOT exists(events, other -> (other.source_offset <=> it.physical_offset AND other.claim <=> 'settle')
            OR (it.is_imported AND other.is_imported <=> true AND other.owner <=> it.owner
                AND other.physical_offset > it.physical_offset)))"""
# Several groups can share the row of an oversized dead letter, so a redrive to another group's retry topic does not count.
_REDRIVE = "{0}.purpose <=> 'redrive' AND coalesce({0}.owner, `group`) = `group`"
_IS_REDRIVEN = (
    f"exists(events, other -> {_REDRIVE.format('other')} AND other.source_offset = it.physical_offset)"
)
_IS_DEAD = "it.kind = 'dead' AND it.owner = `group`"
_IS_READABLE = "it.kind = 'queued' AND NOT it.is_finished AND (it.owner = `group` OR array_contains(it.readers, `group`))"
# In a group's retry queue, each topic has a position of its own.
_OWN_POSITION = _last("it.origin = latest.retried_topic", "behind")
_SELECTION = f"""struct(expression_type AS type, expression AS text,
    IF(expression_type = 'TAG' AND expression NOT IN ('', '*'),
    transform(split(expression, '[|][|]'), tag -> btrim(tag, {_BLANKS})), NULL) AS tags)"""
# The row of `offset_history` under which the group last read a record, or else passed over it. Null since the last row.
_PAST = f"""IF(is_unread OR latest.queue_offset >= try_element_at(changes, -1).next_offset, NULL, coalesce(
    {_last("it.read_from <= latest.queue_offset AND latest.queue_offset < it.read_to", "changes")},
    {_last("it.read_to <= latest.queue_offset AND latest.queue_offset < it.next_offset", "changes")}))"""
_SKIP = _last(
    """it.name = concat('skip:', `group`) AND it.source_offset = latest.physical_offset
    AND it.generation = coalesce(past.generation, generation, 0) AND (latest.queue_offset >= past.read_to) IS NOT TRUE""",
    "marks",
)
# Further columns for the operations that act on states. STATE_FACTS describes them.
_FACTS = """, verdict.is_open AND NOT is_cancelled AS is_open, records,
    record.physical_offset AS record_offset, record.root AS record_origin, record.topic AS record_topic,
    IF(exists(marks, it -> it.name = 'settle' AND it.source_offset = parked_offset), NULL, parked_offset) AS parked_offset"""
# Blanks next to punctuation, outside string literals.
_SPARE_BLANKS = re.compile(r"('[^']*')|(?<=[(),=<>]) | (?=[()=<>])")


def message_states_sql(
    rejected_by: str = "CAST(NULL AS ARRAY<STRING>)", in_slots: str = "true", with_facts: bool = False
) -> str:
    """Build the view's text.

    Args:
        rejected_by: A SQL expression over a log row. It lists the texts of the SQL92 filters that
            reject the row. A view cannot evaluate stored filters, so by default that is unknown.
        in_slots: A SQL condition on `due_ms` that selects the cancellations to read.
        with_facts: Add the columns of STATE_FACTS.
    """
    # Messages that are not timers join the cancellations by their offset. A null key would send them all to one task.
    text = f"""
WITH message AS (
    SELECT * EXCEPT (properties), {properties_sql("properties")} AS property_map, {_PENDING} AS pending,
           IF(exists(events, it -> it.kind = 'queued' OR it.owner IS NOT NULL), NULL, {_last("it.kind = 'held'")}) AS held,
           array_contains(events.is_erased, true) AS is_erased, array_contains(events.is_marked, true) <=> true AS is_marked,
           array_contains(events.purpose, 'commit') AS is_committed,
           NOT array_max(transform(events, it -> IF(it.kind IN ('queued', 'dead'), it.has_content, NULL))) AS is_expired
    FROM ({histories_sql(rejected_by)}) AS history
),
in_group AS (
    SELECT * EXCEPT (events),
           {_last(f"{_IS_DEAD} AND NOT {_IS_REDRIVEN}")} AS dead,
           {_last(_IS_DEAD)} AS redriven,
           {_last(_REDRIVE.format("it"))}.topic AS redriven_to,
           {_last("it.owner = `group`", "pending")} AS backoff,
           {_last("it.kind = 'dropped' AND it.owner = `group`")} AS dropped,
           {_last(_IS_READABLE)} AS latest, {_last("it.kind = 'queued'")} AS newest,
           transform(filter(events, it -> it.has_content AND it.kind <> 'marker'),
               it -> struct(it.physical_offset AS source_offset, it.root AS origin_offset)) AS records,
           property_map['TAGS'] AS tags, property_map['UNIQ_KEY'] AS unique_key,
           exists(events, it -> it.owner <=> `group`) AS has_failed,
           array_max(transform(filter(events, it -> it.owner = `group` AND it.error IS NOT NULL),
               it -> named_struct('time', it.store_timestamp, 'at', it.physical_offset, 'error', it.error))).error AS error
    FROM message
    LATERAL VIEW OUTER explode(array_distinct(flatten(transform(events,
        it -> IF(it.owner IS NULL, coalesce(it.readers, array()), array(it.owner)))))) AS `group`
),
facts AS (
    SELECT /*+ MERGE(cancel) */
           in_group.*, subscribed_selection, cancellations, failed_in_place, paused_to_ms, generation, changes,
           greatest(committed, least(surveyed_to, {_OWN_POSITION}.next_offset)) AS position,
           coalesce(position <= latest.queue_offset, true) AS is_unread, {_PAST} AS past,
           split(trim({DELAY_LEVELS_SQL}), ' ') AS delay_levels, map('TIMING-LIST', held.levels) AS properties
    FROM in_group
    LEFT JOIN (
        SELECT `group` AS reader, topic AS read_topic, queue_id AS read_queue,
               {SLOWEST_SQL} AS committed, {SURVEYED_TO_SQL} AS surveyed_to, {BEHIND_SQL} AS behind,
               max(generation) AS generation
        FROM {{consumer_offsets}} AS offsets
        GROUP BY `group`, topic, queue_id
    ) AS offsets ON reader = `group` AND read_topic = latest.topic AND read_queue = latest.queue_id
    LEFT JOIN (
        SELECT `group` AS subscriber, topic AS subscribed, {_SELECTION} AS subscribed_selection
        FROM {{subscriptions}} AS subscription
    ) AS subscription ON subscriber = `group` AND subscribed = latest.topic AND latest.owner IS NULL
    LEFT JOIN (
        SELECT `group` AS changed, topic AS changed_topic, queue_id AS changed_queue, sort_array(collect_list(struct(
                   sequence, cause, read_from, read_to, next_offset, generation, {_SELECTION} AS selection))) AS changes
        FROM {{offset_history}} AS history
        GROUP BY `group`, topic, queue_id
    ) AS history ON changed = `group` AND changed_topic = latest.topic AND changed_queue = latest.queue_id
    LEFT JOIN (
        SELECT `group` AS paused, topic AS paused_topic, queue_id AS paused_queue, queue_offset AS paused_offset,
               {ATTEMPTS_SQL} AS failed_in_place, due_ms AS paused_to_ms
        FROM {{in_flight}} AS flight
    ) AS pause
        ON paused = `group` AND paused_topic = latest.topic AND paused_queue = latest.queue_id
       AND paused_offset = latest.queue_offset
    LEFT JOIN (
        SELECT slot, substring(name, instr(name, '+') + 1) AS cancelled_key, collect_list(named_struct(
                   'topic', left(name, instr(name, '+') - 1), 'bound', bound,
                   'is_bare', is_imported AND NOT contains(name, '+'))) AS cancellations
        FROM (
            SELECT due_ms AS slot, {property_sql(CANCELS)} AS name, {bound_sql(property_sql("UNIQ_KEY"))} AS bound,
                   {IS_IMPORTED_SQL} AS is_imported
            FROM {{commitlog}} AS log
            WHERE topic = '{TIMER_TOPIC}' AND contains(properties, '{CANCELS}') AND {in_slots}
        ) AS request
        GROUP BY 1, 2
    ) AS cancel
        ON held.topic = '{TIMER_TOPIC}' AND slot = coalesce(held.due_ms, physical_offset) AND held.due_ms IS NOT NULL
       AND cancelled_key = unique_key
)
SELECT
    home AS topic,
    `group`,
    IF(verdict.is_open AND is_cancelled, '{State.CANCELLED}', verdict.state) AS state,
    unique_key,
    coalesce(array_remove(split(property_map['KEYS'], ' '), ''), array()) AS keys,
    tags,
    CAST(verdict.attempts AS BIGINT) AS attempts,
    {timestamp_sql("IF(is_cancelled, NULL, verdict.due_ms)")} AS due_time,
    IF(is_cancelled, NULL, verdict.due_ms) AS due_ms,
    error,
    IF(verdict.is_open AND is_cancelled, NULL, verdict.detail) AS detail,
    {timestamp_sql("store_timestamp")} AS store_time,
    store_timestamp,
    physical_offset,
    property_map AS properties{_FACTS if with_facts else ""}
FROM (
    SELECT *, CASE {" ".join(rule.sql for rule in _RULES)} END AS verdict
    FROM (
        SELECT *, {FINAL_DUE_MS_SQL} AS final_due_ms, {_SKIP}.reason AS skip_reason,
               IF(past IS NULL, subscribed_selection, past.selection) AS selection,
               array_contains(marks.name, '{CANCEL}')
                   OR array_contains(marks.name, concat('{CANCEL}:', `group`)) <=> true AS is_cancelled,
               coalesce(held, dead, backoff,
                   IF(dropped.physical_offset >= coalesce(latest.physical_offset, 0), dropped, latest), newest) AS record,
               IF({_IS_HELD_PENDING} AND topic <> '{HALF_TOPIC}', held.physical_offset, backoff.physical_offset)
                   AS parked_offset
        FROM (SELECT * EXCEPT (topic), topic AS home, held.topic AS topic, held.due_ms AS due_ms FROM facts) AS parked
    ) AS timed
) AS decided
"""
    # An embedded Hive metastore stores at most 32,700 characters.
    return _SPARE_BLANKS.sub(r"\1", " ".join(text.split()))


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
    "`message_states` with further columns. is_open: a cancellation would change the state. record_offset, record_origin "
    "and record_topic: the record that the state is about. parked_offset: the unsettled timer or backoff. "
    "records: source_offset and origin_offset of the message's records that have content.",
    message_states_sql(with_facts=True),
)
