"""SQL that collects the log records and failures of each message, from which `states.py` decides its state.

Each delivery, retry and commit appends a message again. This store's re-appends point to their original. A broker's do
not, so they are linked by their unique key, body checksum and topic.
"""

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
from commitlake.pipelines.storage.views.retries import (
    GROUP_SQL,
    OVERSIZED,
    POP_RETRY_TOPICS_SQL,
    retry_origin_sql,
)
from commitlake.pipelines.storage.views.view import View
from commitlake.pipelines.storage.views.waiting import property_sql

CANCELS = "TIMER_DEL_UNIQKEY"

# Delta treats IN as the range from its lowest to its highest value, which would include most topics.
_IS_HELD = "(" + " OR ".join(f"topic = '{topic}'" for topic in HOLDING_TOPICS) + ")"
_IS_MESSAGE = f"""topic <> '{OP_TOPIC}' AND topic <> '{CANCELLATION_TOPIC}'
    AND (topic <> '{TIMER_TOPIC}' OR {property_sql(CANCELS)} IS NULL)"""
_TARGET = f"coalesce(IF({_IS_HELD}, {property_sql('REAL_TOPIC')}, NULL), topic)"

# The fields of an event, which is a log record or a row of `failures`, with their values in a log record.
_EVENT = {
    **{name: name for name in ("physical_offset", "topic", "queue_id", "queue_offset", "store_timestamp")},
    **{name: name for name in ("reconsume_times", "due_ms", "source_offset", "purpose", "claim")},
    "kind": f"""CASE WHEN {_IS_HELD} THEN 'held' WHEN topic = '{OP_TOPIC}' THEN 'marker'
        WHEN startswith(topic, '{DEAD_LETTER_PREFIX}') THEN 'dead' ELSE 'queued' END""",
    "properties": f"IF({_IS_HELD} OR startswith(topic, '{RETRY_PREFIX}'), properties, NULL)",
    "has_content": HAS_CONTENT_SQL,
    "is_erased": f"sys_flag BETWEEN {ERASED_MARK} AND {ERASED_MARK | ROCKETMQ_BITS}",
    "is_imported": IS_IMPORTED_SQL,
    "is_archived": IS_ARCHIVED_SQL,
    "is_finished": "false",  # below an import watermark, or in a topic that the broker has deleted
    "is_marked": "false",  # a broker's marker has ended its transaction
    "error": "CAST(NULL AS STRING)",
}
# A failure is attributed to its group like a dead letter. An oversized one has no other record.
_FAILURE = dict.fromkeys([*_EVENT, "rejected_by"], "NULL") | {
    "physical_offset": "source_offset",
    "topic": f"concat('{DEAD_LETTER_PREFIX}', `group`)",
    "store_timestamp": "failed_ms",
    "reconsume_times": "attempt",
    "kind": f"CASE outcome WHEN '{OVERSIZED}' THEN 'dead' WHEN 'dropped' THEN 'dropped' ELSE 'failed' END",
    "error": "error",
}


def _struct(fields: dict[str, str]) -> str:
    return (
        "struct("
        + ", ".join(name if value == name else f"{value} AS {name}" for name, value in fields.items())
        + ")"
    )


def _floor(name: ImportWatermark | str) -> str:
    key = f"'{name}'" if isinstance(name, ImportWatermark) else name
    return f"coalesce(try_element_at(floors, {key}), 0)"


_IS_FINISHED = f"""{IS_IMPORTED_SQL} AND CASE topic
        WHEN '{TIMER_TOPIC}' THEN queue_offset < {_floor(ImportWatermark.TIMER_OFFSET)}
            AND coalesce(try_cast({property_sql("TIMER_OUT_MS")} AS BIGINT) < {_floor(ImportWatermark.TIMER_SLOT_MS)}, true)
        WHEN '{SCHEDULE_TOPIC}' THEN queue_offset < {_floor(SCHEDULE_WATERMARK_SQL)}
        WHEN '{HALF_TOPIC}' THEN queue_offset < {_floor(ImportWatermark.HALF)}
        ELSE physical_offset < {_floor(f"concat('{DELETED_PREFIX}', topic)")} END"""
_FAILED_OFFSET = f"try_cast(conv(right({property_sql('ORIGIN_MESSAGE_ID')}, 15), 16, 10) AS BIGINT)"


def _linked_sql(event: dict[str, str]) -> str:
    """Link a broker's records, and the re-appends whose original has been deleted with its segment.

    The members of a batch, and a producer's resends, can be identical. Each is a message of its own, so a later record
    belongs to the send that it names, or else to the latest one.
    """
    return f"""
    SELECT min(physical_offset) OVER message AS physical_offset, min_by(home, physical_offset) OVER message AS topic,
           min(store_timestamp) OVER message AS store_timestamp,
           min_by(properties, physical_offset) OVER message AS properties,
           CASE WHEN origin_offset IS NULL THEN physical_offset
                WHEN physical_offset = min(physical_offset) OVER message THEN origin_offset END AS root,
           IF(origin_offset IS NULL, event, NULL) AS event
    FROM (
        SELECT *, coalesce(
                   nullif(array_position(sort_array(collect_list(send) OVER (PARTITION BY link, home)), failed_offset), 0),
                   greatest(count(send) OVER (PARTITION BY link, home ORDER BY physical_offset), 1)) AS send_number
        FROM (
            SELECT physical_offset, origin_offset, store_timestamp, properties, event,
                   IF(origin_offset IS NOT NULL, concat('origin ', origin_offset), concat(body_crc, ' ', CASE
                       WHEN unique_key IS NOT NULL THEN concat('key ', unique_key)
                       WHEN event.is_erased THEN concat('born ', born_timestamp)
                       WHEN sys_flag & {TRANSACTION_BITS} = {COMMITTED} AND event.is_imported
                           THEN concat('at ', prepared_transaction_offset)
                       ELSE concat('at ', physical_offset) END)) AS link,
                   IF(owner IS NULL, topic, {retry_origin_sql("owner")}) AS home,
                   IF(origin_offset IS NULL AND owner IS NULL AND {property_sql("REAL_TOPIC")} IS NULL,
                      physical_offset, NULL) AS send,
                   IF(owner IS NOT NULL AND event.is_imported, {_FAILED_OFFSET}, NULL) AS failed_offset
            FROM (
                SELECT *, {GROUP_SQL} AS owner
                FROM (
                    SELECT /*+ MERGE(marker) */
                           log.* EXCEPT (topic), {_TARGET} AS topic, {property_sql("UNIQ_KEY")} AS unique_key,
                           {_struct(event | {"is_finished": _IS_FINISHED, "is_marked": "marked IS NOT NULL"})} AS event
                    FROM (
                        SELECT *, (SELECT map_from_entries(collect_list(struct(follower, position)))
                                   FROM {{floors}} AS floor) AS floors
                        FROM {{commitlog}} AS log
                        WHERE (origin_offset IS NOT NULL OR {IS_FROM_BROKER_SQL}) AND {_IS_MESSAGE}
                          AND (origin_offset < (SELECT min(segment) FROM record)
                               OR origin_offset IS NULL AND {IS_FROM_BROKER_SQL})
                    ) AS log
                    LEFT JOIN (
                        SELECT DISTINCT marked FROM record LATERAL VIEW explode({MARKED_OFFSETS_SQL}) AS marked
                        WHERE topic = '{OP_TOPIC}' AND {IS_IMPORTED_SQL}
                    ) AS marker ON marked = queue_offset AND topic = '{HALF_TOPIC}' AND {IS_IMPORTED_SQL}
                ) AS unowned
                LEFT JOIN pop ON pop_topic = topic
            ) AS log
        ) AS keyed
    ) AS numbered
    WINDOW message AS (PARTITION BY link, IF(origin_offset IS NULL, home, NULL), send_number)"""


def _sources_sql(event: dict[str, str]) -> str:
    """Define the common table expressions `record`, `pop`, and the messages' first records: `original` and `linked`.

    Held and other originals have separate branches, so that a filter on the topic reaches the file statistics.
    """

    def originals(topic: str, condition: str) -> str:
        return f"""
    SELECT physical_offset, {topic} AS topic, store_timestamp, properties, physical_offset AS root, event
    FROM record AS log
    WHERE origin_offset IS NULL AND NOT {IS_FROM_BROKER_SQL} AND {condition}"""

    return f"""
record AS (SELECT *, {_struct(event)} AS event FROM {{commitlog}} AS log),
pop AS ({POP_RETRY_TOPICS_SQL}),
original AS (
    {originals("topic", f"NOT {_IS_HELD} AND topic <> '{OP_TOPIC}'")}
    UNION ALL {originals(_TARGET, f"{_IS_HELD} AND {_IS_MESSAGE}")}
),
linked AS ({_linked_sql(event)})"""


FIRST_RECORD_COLUMNS = ("physical_offset", "topic", "store_timestamp", "store_time", "unique_key", "tags")
# Only for other queries: it is not registered.
FIRST_RECORDS = View(
    "first_records",
    "The columns of `message_states` that come from a message's first record. A linked message has several equal rows.",
    f"""
WITH {_sources_sql(_EVENT)}
SELECT physical_offset, topic, store_timestamp, {timestamp_sql("store_timestamp")} AS store_time,
       {property_sql("UNIQ_KEY")} AS unique_key, {property_sql("TAGS")} AS tags
FROM (SELECT * FROM original UNION ALL SELECT * FROM linked) AS log""",
)

# Every `root` in `linked` is below this offset.
_LINKED_END = f"""(
    SELECT coalesce(max(bound), 0) FROM (
        SELECT min(segment) AS bound FROM record
        UNION ALL SELECT max(physical_offset) + 1 FROM record WHERE {IS_FROM_BROKER_SQL}
    ) AS bounds)"""


def histories_sql(rejected_by: str) -> str:
    """Build a query with a row per message: columns of its first record, `origin`, `events` and `marks`.

    `origin` is below `physical_offset` if the original has been deleted. The events are in log order. Besides the fields
    of _EVENT, each has the group that it belongs to (`owner`), or else the groups that read its topic (`readers`).

    Spark passes a filter across a join only between equal columns. The originals therefore have their own join with the
    later events, through which a filter on `physical_offset` reaches the scans of re-appends and failures.

    Args:
        rejected_by: A SQL expression over a log row, for the event's field of that name.
    """
    event = _EVENT | {"rejected_by": rejected_by}
    return f"""
WITH {_sources_sql(event)},
later AS (
    SELECT origin_offset, collect_list(event) AS later_events, collect_list(mark) AS marks
    FROM (
        SELECT origin_offset, IF(topic = '{CANCELLATION_TOPIC}', NULL, event) AS event,
               IF(topic = '{CANCELLATION_TOPIC}',
                  struct(claim AS name, source_offset, 0L AS generation, purpose AS reason), NULL) AS mark
        FROM record WHERE origin_offset IS NOT NULL
        UNION ALL SELECT origin_offset, {_struct(_FAILURE)}, NULL FROM {{failures}} AS failure
        UNION ALL SELECT origin_offset, NULL, struct(concat('skip:', `group`) AS name, source_offset, generation, reason)
        FROM {{skips}} AS skip
    ) AS later_event
    GROUP BY origin_offset
)
SELECT first_offset AS physical_offset, home AS topic, first_ms AS store_timestamp, first_properties AS properties,
       min(root) AS origin, flatten(collect_set(marks)) AS marks,
       sort_array(collect_list(struct(
           {", ".join(name for name in event if name != "properties")}, root, owner, target, retried_topic, levels, checks,
           IF(owner IS NULL AND kind <> 'marker' AND NOT (is_finished AND kind = 'queued'), readers, NULL) AS readers)))
           AS events
FROM (
    SELECT * EXCEPT (topic), stored_topic AS topic, topic AS target, {GROUP_SQL} AS owner
    FROM (
        SELECT * EXCEPT (topic), topic AS stored_topic, {_TARGET} AS topic,
               IF(startswith(topic, '{RETRY_PREFIX}'),
                  {retry_origin_sql(f"substring(topic, {len(RETRY_PREFIX) + 1})")}, NULL) AS retried_topic,
               IF(topic = '{SCHEDULE_TOPIC}', {property_sql("TIMING-LIST")}, NULL) AS levels,
               IF(topic = '{HALF_TOPIC}', try_cast({property_sql("TRANSACTION_CHECK_TIMES")} AS INT), NULL) AS checks
        FROM (
            SELECT physical_offset AS first_offset, topic AS home, store_timestamp AS first_ms, 
                   properties AS first_properties, root, marks,
                   inline(concat(array(event), coalesce(later_events, array())))
            FROM (
                SELECT /*+ MERGE(later) */ * FROM original LEFT JOIN later ON origin_offset = physical_offset
                UNION ALL
                SELECT /*+ MERGE(later) */ * FROM linked
                LEFT JOIN later ON origin_offset = root AND origin_offset < {_LINKED_END}
            ) AS log
        ) AS log
        WHERE kind IS NOT NULL
    ) AS decoded
    LEFT JOIN pop ON pop_topic = topic
) AS owned
LEFT JOIN (
    SELECT topic AS read_topic, collect_set(`group`) AS readers
    FROM (
        SELECT `group`, topic FROM {{consumer_offsets}} AS offsets
        UNION ALL SELECT `group`, topic FROM ({SUBSCRIBERS_SQL}) AS subscriber WHERE NOT starts_at_end
    ) AS reader
    LEFT JOIN ({DELETED_GROUPS_SQL}) AS deleted ON deleted_group = `group`
    WHERE deleted_group IS NULL
    GROUP BY topic
) AS reading ON read_topic = target
GROUP BY first_offset, home, first_ms, first_properties"""
