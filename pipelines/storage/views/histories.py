"""SQL that collects the log records and failures of each message, from which `states.py` decides its state.

Each delivery, retry and commit appends a message again. This store's re-appends point to their original. A broker's do
not, so they are linked by their unique key, body checksum and topic.
"""

from collections.abc import Iterable

from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.imported import (
    DELETED_PREFIX,
    IS_FROM_BROKER_SQL,
    IS_IMPORTED_SQL,
    MARKED_OFFSETS_SQL,
    SCHEDULE_WATERMARK_SQL,
    ImportWatermark,
)
from commitlake.pipelines.storage.rocketmq.names import (
    CANCELLATION_TOPIC,
    DEAD_LETTER_PREFIX,
    HALF_TOPIC,
    HOLDING_TOPICS,
    OP_TOPIC,
    RETRY_PREFIX,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.rocketmq.redaction import ERASED_MARK, HAS_CONTENT_SQL, ROCKETMQ_BITS
from commitlake.pipelines.storage.rocketmq.times import timestamp_sql
from commitlake.pipelines.storage.rocketmq.upstream import IS_ARCHIVED_SQL
from commitlake.pipelines.storage.views.groups import DELETED_GROUPS_SQL, SUBSCRIBERS_SQL
from commitlake.pipelines.storage.views.messages import properties_sql
from commitlake.pipelines.storage.views.retries import (
    GROUP_SQL,
    OVERSIZED,
    POP_RETRY_TOPICS_SQL,
    original_topic_sql,
)
from commitlake.pipelines.storage.views.view import View
from commitlake.pipelines.storage.views.waiting import property_sql

CANCELS = "TIMER_DEL_UNIQKEY"
# Starts a new method in the generated code, as `split_method` does, so that each is small enough for the JIT compiler.
NEW_METHOD = "LATERAL VIEW explode(array(0)) t AS method"

# Delta treats IN as the range from its lowest to its highest value, which would include most topics.
_IS_HELD = "(" + " OR ".join(f"topic = '{topic}'" for topic in HOLDING_TOPICS) + ")"
_NEEDS_PROPERTIES = f"is_held OR startswith(topic, '{RETRY_PREFIX}')"
_IS_NO_MARKER = f"topic <> '{OP_TOPIC}' AND topic <> '{CANCELLATION_TOPIC}'"
_CANCELS_NO_TIMER = f"(topic <> '{TIMER_TOPIC}' OR {property_sql(CANCELS)} IS NULL)"

# The columns that come from the properties of a message's first record. Spark parses only those that a query needs.
_LABELS = {
    "unique_key": property_sql("UNIQ_KEY"),
    "keys": f"nvl(array_remove(split({property_sql('KEYS')}, ' '), ''), array())",
    "tags": property_sql("TAGS"),
    "property_map": properties_sql("properties"),
}
_LABEL_NAMES = ", ".join(_LABELS)

# The fields of an event, which is a log record or a row of `failures`, with their values in a log record.
_EVENT = {
    **{name: name for name in ("physical_offset", "topic", "queue_id", "queue_offset", "store_timestamp")},
    **{name: name for name in ("reconsume_times", "due_ms", "source_offset", "purpose", "claim")},
    "origin": "nvl(origin_offset, physical_offset)",
    "kind": f"""CASE WHEN is_held THEN 'held' WHEN topic = '{OP_TOPIC}' THEN 'marker'
        WHEN startswith(topic, '{DEAD_LETTER_PREFIX}') THEN 'dead' ELSE 'queued' END""",
    "properties": f"IF({_NEEDS_PROPERTIES}, properties, NULL)",
    "has_content": HAS_CONTENT_SQL,
    "is_erased": f"sys_flag BETWEEN {ERASED_MARK} AND {ERASED_MARK | ROCKETMQ_BITS}",
    "is_imported": IS_IMPORTED_SQL,
    "is_archived": IS_ARCHIVED_SQL,
    "error": "CAST(NULL AS STRING)",
}
# A failure is attributed to its group like a dead letter. An oversized one has no other record.
_FAILURE = dict.fromkeys([*_EVENT, "rejected_by"], "NULL") | {
    "physical_offset": "source_offset",
    "topic": f"concat('{DEAD_LETTER_PREFIX}', `group`)",
    "store_timestamp": "failed_ms",
    "reconsume_times": "attempt",
    "origin": "origin_offset",
    "kind": f"CASE outcome WHEN '{OVERSIZED}' THEN 'dead' WHEN 'dropped' THEN 'dropped' ELSE 'failed' END",
    "error": "error",
}


def last_sql(condition: str, array: str = "events") -> str:
    """Return the last element `it` of an array that satisfies a condition, or else NULL."""
    return f"try_element_at(filter({array}, it -> {condition}), -1)"


def bound_to_sql(name: str, value: str, body: str) -> str:
    """Evaluate `body` with a variable, which hides any column of its name."""
    return f"transform(array({value}), {name} -> {body})[0]"


def analyzed_apart_sql(expression: str) -> str:
    """Put an expression with nested lambdas in a subquery, which the optimizer inlines again.

    The analyzer gives up after 100 passes over a query, and needs several per lambda. A subquery has passes of its own.
    """
    return f"(SELECT {expression})"


def skip_mark_sql(group: str) -> str:
    """Return the name of the marks of a group's skips."""
    return f"concat('skip:', {group})"


def _struct(fields: dict[str, str]) -> str:
    return (
        f"struct({', '.join(name if value == name else f'{value} {name}' for name, value in fields.items())})"
    )


def _target(event: str) -> str:
    """Return the topic that an event's record is in, or is waiting to enter."""
    return f"nvl(IF({event}.kind = 'held', {property_sql('REAL_TOPIC', event)}, NULL), {event}.topic)"


def _retried_topic(group: str) -> str:
    """Like `retry_origin_sql`, but with a struct, whose lookups need far less generated code than a map's."""
    names = ("RETRY_TOPIC", "DLQ_ORIGIN_TOPIC", "INSTANCE_ID")
    properties = _struct({name: property_sql(name, is_usual=True) for name in names})
    return bound_to_sql("properties", properties, f"nvl({original_topic_sql(group)}, topic)")


def _floor(name: ImportWatermark | str) -> str:
    key = f"'{name}'" if isinstance(name, ImportWatermark) else name
    return f"nvl(try_element_at(floors, {key}), 0)"


_IS_FINISHED = f"""{IS_IMPORTED_SQL} AND CASE topic
        WHEN '{TIMER_TOPIC}' THEN queue_offset < {_floor(ImportWatermark.TIMER_OFFSET)}
            AND nvl(try_cast({property_sql("TIMER_OUT_MS")} AS BIGINT) < {_floor(ImportWatermark.TIMER_SLOT_MS)}, true)
        WHEN '{SCHEDULE_TOPIC}' THEN queue_offset < {_floor(SCHEDULE_WATERMARK_SQL)}
        WHEN '{HALF_TOPIC}' THEN queue_offset < {_floor(ImportWatermark.HALF)}
        ELSE physical_offset < {_floor(f"concat('{DELETED_PREFIX}', topic)")} END"""
_FAILED_OFFSET = f"try_cast(conv(right({property_sql('ORIGIN_MESSAGE_ID')}, 15), 16, 10) AS BIGINT)"


# The windows put a broker's records in their messages. The members of a batch, and a producer's resends, can be identical.
# Each is a message of its own, so a later record belongs to the send that it names, or else to the latest one.
# The re-appends whose original has been deleted with its segment are linked by their origin.
_LINKED = f"""
    SELECT min(physical_offset) OVER message AS physical_offset, min_by(home, physical_offset) OVER message AS topic,
           min(store_timestamp) OVER message AS store_timestamp, {_LABEL_NAMES}, physical_offset AS own_offset,
           CASE WHEN origin_offset IS NULL THEN physical_offset
                WHEN physical_offset = min(physical_offset) OVER message THEN origin_offset END AS root,
           IF(origin_offset IS NULL, event, NULL) AS event, is_finished, is_marked
    FROM (
        SELECT *, coalesce(
                   nullif(array_position(sort_array(collect_list(send) OVER (PARTITION BY link, home)), failed_offset), 0),
                   greatest(count(send) OVER (PARTITION BY link, home ORDER BY physical_offset), 1)) AS send_number
        FROM (
            SELECT *, IF(origin_offset IS NOT NULL, concat('origin ', origin_offset), concat(body_crc, ' ', CASE
                       WHEN unique_key IS NOT NULL THEN concat('key ', unique_key)
                       WHEN event.is_erased THEN concat('born ', born_timestamp)
                       WHEN sys_flag & {TRANSACTION_BITS} = {COMMITTED} AND event.is_imported
                           THEN concat('at ', prepared_transaction_offset)
                       ELSE concat('at ', physical_offset) END)) AS link,
                   IF(owner IS NULL, topic, {_retried_topic("owner")}) AS home,
                   IF(origin_offset IS NULL AND owner IS NULL AND {property_sql("REAL_TOPIC")} IS NULL,
                      physical_offset, NULL) AS send,
                   IF(owner IS NOT NULL AND event.is_imported, {_FAILED_OFFSET}, NULL) AS failed_offset
            FROM (
                SELECT *, {GROUP_SQL} AS owner
                FROM (
                    SELECT /*+ MERGE(marker) */ log.* EXCEPT (topic), {_target("event")} AS topic,
                           {_IS_FINISHED} AS is_finished, marked IS NOT NULL AS is_marked
                    FROM (
                        SELECT *, (SELECT map_from_entries(collect_list(struct(follower, position)))
                                   FROM {{floors}}) AS floors
                        FROM record AS log
                        WHERE (origin_offset IS NOT NULL OR is_from_broker) AND {_IS_NO_MARKER} AND cancels_no_timer
                          AND (origin_offset < (SELECT min(segment) FROM log)
                               OR origin_offset IS NULL AND is_from_broker)
                    ) AS log
                    LEFT JOIN (
                        SELECT DISTINCT marked FROM log LATERAL VIEW explode({MARKED_OFFSETS_SQL}) t AS marked
                        WHERE topic = '{OP_TOPIC}' AND {IS_IMPORTED_SQL}
                    ) AS marker ON marked = queue_offset AND topic = '{HALF_TOPIC}' AND {IS_IMPORTED_SQL}
                )
                LEFT JOIN pop ON pop_topic = topic
            ) AS log
        )
    )
    WINDOW message AS (PARTITION BY link, IF(origin_offset IS NULL, home, NULL), send_number)"""


def _sources_sql(event: dict[str, str]) -> str:
    """Define the common table expressions `log`, `record`, `pop`, and the messages' first records: `original` and `linked`.

    Held and other originals have separate branches, so that a filter on the topic reaches the file statistics.
    """

    def originals(topic: str, condition: str) -> str:
        return f"""
    SELECT physical_offset, {topic} AS topic, store_timestamp, {_LABEL_NAMES}, event
    FROM record AS log
    WHERE origin_offset IS NULL AND NOT is_from_broker AND {condition}"""

    labels = ", ".join(f"{value} AS {name}" for name, value in _LABELS.items())
    return f"""
log AS (
    SELECT *, {_IS_HELD} AS is_held, {IS_FROM_BROKER_SQL} AS is_from_broker, {_CANCELS_NO_TIMER} AS cancels_no_timer
    FROM {{commitlog}} AS log
),
record AS (SELECT *, {labels}, {_struct(event)} AS event FROM log),
pop AS ({POP_RETRY_TOPICS_SQL}),
original AS (
    {originals("topic", f"NOT is_held AND topic <> '{OP_TOPIC}'")}
    UNION ALL {originals(f"coalesce({property_sql('REAL_TOPIC')}, topic)", "is_held AND cancels_no_timer")}
),
linked AS ({_LINKED})"""


FIRST_RECORD_COLUMNS = (
    "physical_offset",
    "topic",
    "store_timestamp",
    "store_time",
    "unique_key",
    "keys",
    "tags",
)
_FIRST_COLUMNS = f"physical_offset, topic, store_timestamp, {_LABEL_NAMES}"
# Only for other queries: it is not registered.
FIRST_RECORDS = View(
    "first_records",
    "The columns of `message_states` that come from a message's first record. A linked message has a row per record.",
    f"""
WITH {_sources_sql(_EVENT)}
SELECT *, {timestamp_sql("store_timestamp")} AS store_time
FROM (SELECT {_FIRST_COLUMNS} FROM original UNION ALL SELECT {_FIRST_COLUMNS} FROM linked) AS log""",
)

# Every `root` in `linked` is below this offset.
_LINKED_END = """(
    SELECT nvl(max(bound), 0) FROM (
        SELECT min(segment) AS bound FROM log
        UNION ALL SELECT max(physical_offset) + 1 FROM log WHERE is_from_broker
    ))"""
# Two maps by topic. With joins instead, each message's events would have to be exploded, shuffled and collected again.
# A lambda cannot contain a subquery, so they are columns. Each must be used only once, so that Spark inlines it instead of
# copying it into every row.
_GROUPS = f"""
    (SELECT map_from_entries(collect_list(struct(pop_topic, pop_group))) FROM pop) AS pop_groups,
    (SELECT map_from_entries(collect_list(struct(topic, readers))) FROM (
        SELECT topic, collect_set(`group`) AS readers
        FROM (
            SELECT `group`, topic FROM {{consumer_offsets}}
            UNION ALL SELECT `group`, topic FROM ({SUBSCRIBERS_SQL}) WHERE NOT starts_at_end
        )
        LEFT JOIN ({DELETED_GROUPS_SQL}) ON deleted_group = `group`
        WHERE deleted_group IS NULL AND topic IS NOT NULL
        GROUP BY topic
    )) AS topic_readers"""


def _decoded_sql(fields: Iterable[str]) -> str:
    """Decode the event `log`."""
    is_finished = "array_contains(finished, log.physical_offset)"
    is_read = f"log.kind = 'held' OR log.kind = 'queued' AND NOT {is_finished}"
    decoded = f"""struct({", ".join(f"log.{name}" for name in fields)}, topic AS target, {is_finished} AS is_finished,
        {GROUP_SQL.replace("pop_group", "try_element_at(pop_groups, topic)")} AS owner,
        IF({is_read}, try_element_at(topic_readers, topic), NULL) AS readers,
        IF(startswith(log.topic, '{RETRY_PREFIX}'), {_retried_topic(f"substring(topic, {len(RETRY_PREFIX) + 1})")}, NULL)
            AS retried_topic)"""
    return bound_to_sql("topic", _target("log"), decoded)


def histories_sql(rejected_by: str) -> str:
    """Define common table expressions, of which `log` is the commit log and `history` has a row per message.

    Spark passes a filter across a join only between equal columns. The originals therefore have their own join with the
    later events, through which a filter on `physical_offset` reaches the scans of re-appends, failures and skips.

    Args:
        rejected_by: A SQL expression over a log row, for the event's field of that name.

    Returns:
        `history` has `physical_offset`, `topic`, `store_timestamp` and _LABELS of the first record, and these columns:
        origin: Below `physical_offset` if the original has been deleted.
        is_marked: A broker's marker has ended the transaction.
        marks: The cancellation records, whose `name` is their claim, and the skips. Null or empty if there are none.
        events: In log order. Besides the fields of _EVENT, each has the topic that it is for (`target`), the group that
            it belongs to (`owner`), the groups that read the target (`readers`), and whether it is below an import
            watermark, marked, or in a topic that the broker has deleted (`is_finished`).
            A retry has the topic in which it failed (`retried_topic`).
    """
    # Any record's properties may contain a key. They are shuffled with it only while some group has left a key behind.
    properties = f"IF({_NEEDS_PROPERTIES} OR EXISTS (SELECT 1 FROM {{key_positions}}), properties, NULL)"
    event = _EVENT | {"properties": properties, "rejected_by": rejected_by}
    is_cancellation = f"topic = '{CANCELLATION_TOPIC}'"
    # NEW_METHOD keeps Spark from planning the subqueries of _GROUPS once per branch of the union.
    return f"""
{_sources_sql(event)},
later AS (
    SELECT origin_offset, collect_list(event) AS later_events, collect_list(mark) AS marks
    FROM (
        SELECT origin_offset, IF({is_cancellation}, NULL, event) AS event,
               IF({is_cancellation}, struct(claim AS name, source_offset, 0L AS generation, '' AS reason), NULL) AS mark
        FROM record WHERE origin_offset IS NOT NULL
        UNION ALL SELECT origin_offset, {_struct(_FAILURE)}, NULL FROM {{failures}}
        UNION ALL SELECT origin_offset, NULL, struct({skip_mark_sql("`group`")} AS name, source_offset, generation, reason)
        FROM {{skips}}
    )
    GROUP BY origin_offset
),
joined AS (
    SELECT /*+ MERGE(later) */ {_FIRST_COLUMNS}, physical_offset AS origin, marks,
           CAST(array() AS ARRAY<BIGINT>) AS finished, false AS is_marked,
           IF(size(later_events) > 0, sort_array(concat(array(event), later_events)), array(event)) AS events
    FROM original LEFT JOIN later ON origin_offset = physical_offset
    UNION ALL
    SELECT /*+ MERGE(later) */ physical_offset, topic, store_timestamp,
           {", ".join(f"min_by({name}, own_offset)" for name in _LABELS)}, min(root), flatten(collect_list(marks)),
           collect_list(IF(is_finished OR is_marked, own_offset, NULL)), bool_or(is_marked),
           sort_array(concat(collect_list(event), flatten(collect_list(later_events))))
    FROM linked LEFT JOIN later ON origin_offset = root AND origin_offset < {_LINKED_END}
    GROUP BY 1, 2, 3
),
history AS (
    SELECT {_FIRST_COLUMNS}, origin, marks, is_marked,
           {analyzed_apart_sql(f"transform(events, log -> {_decoded_sql(event)})")} AS events
    FROM (SELECT *, {_GROUPS} FROM joined {NEW_METHOD})
)"""
