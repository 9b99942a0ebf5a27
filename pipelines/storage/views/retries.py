"""The views `retries` and `dead_letters`, and the rules that map a retry back to its group and topic.

Push consumers retry through `%RETRY%group`. POP consumers use `%RETRY%group_topic`, or `%RETRY%group+topic` if the broker
has enableRetryTopicV2, and their retries have no RETRY_TOPIC property.
"""

from collections.abc import Mapping

from commitlake.pipelines.storage.encodings.cancel_claims import CANCEL, IS_CANCELLATION_SQL
from commitlake.pipelines.storage.encodings.retry_positions import (
    BEHIND_SQL,
    SLOWEST_SQL,
    SURVEYED_QUEUES_SQL,
    SURVEYED_TO_SQL,
)
from commitlake.pipelines.storage.rocketmq.names import DEAD_LETTER_PREFIX, RETRY_PREFIX
from commitlake.pipelines.storage.rocketmq.redaction import HAS_CONTENT_SQL
from commitlake.pipelines.storage.rocketmq.times import timestamp_sql
from commitlake.pipelines.storage.views.view import View
from commitlake.pipelines.storage.views.waiting import property_sql
from commitlake.schemas.commitlog import MESSAGE_COLUMNS

# The outcome, in `failures`, of a message that is too large to append again. The source row is the dead letter.
OVERSIZED = "oversized"


def original_topic_sql(group: str) -> str:
    """Build a SQL expression for the topic that a retry or dead letter came from; null if it is unknown.

    It reads the columns `topic` and `properties`. `group` is a SQL expression for the consumer group.
    """
    recorded = "coalesce(properties['RETRY_TOPIC'], properties['DLQ_ORIGIN_TOPIC'])"
    name, prefix = f"coalesce({recorded}, topic)", f"concat('{RETRY_PREFIX}', {group})"
    namespace = "concat(properties['INSTANCE_ID'], '%')"
    return f"""CASE
        WHEN left({name}, length({prefix}) + 1) IN (concat({prefix}, '_'), concat({prefix}, '+'))
            THEN substring({name}, length({prefix}) + 2)
        WHEN startswith({group}, {namespace}) AND NOT contains({recorded}, '%') THEN concat({namespace}, {recorded})
        ELSE {recorded}
    END"""


def retry_origin_sql(group: str) -> str:
    """Build a SQL expression for the topic that a retry in `log` names, or else its own topic.

    The lambda binds the parsed properties once. Spark would otherwise repeat their expression for each reference.
    """
    pairs = ", ".join(
        f"'{name}', {property_sql(name)}" for name in ("RETRY_TOPIC", "DLQ_ORIGIN_TOPIC", "INSTANCE_ID")
    )
    return f"transform(array(map({pairs})), properties -> coalesce({original_topic_sql(group)}, topic))[0]"


_RETRY_GROUP = f"substring(topic, {len(RETRY_PREFIX) + 1})"
# The unread retries below `surveyed_to`. The join lets Spark skip the log if no queue has positions.
UNREAD_SURVEYED_SQL = f"""
    SELECT retry.*
    FROM (
        SELECT log.*, {retry_origin_sql(_RETRY_GROUP)} AS retry_origin
        FROM {{commitlog}} AS log
        WHERE startswith(topic, '{RETRY_PREFIX}') AND {HAS_CONTENT_SQL}
    ) AS retry
    LEFT SEMI JOIN ({SURVEYED_QUEUES_SQL}) AS surveyed
        ON surveyed_topic = topic AND surveyed_queue_id = queue_id
       AND queue_offset >= lowest_offset AND queue_offset < surveyed_to
       AND exists(behind, one -> one.origin = retry_origin AND one.next_offset <= queue_offset)
"""

# The possible POP retry topics, with their groups. `%RETRY%a_b` cannot be split by its name alone: it belongs to group `a`
# if that group has offsets for topic `b`, unless there is a group `a_b`, or was one that left its dead-letter topic.
POP_RETRY_TOPICS_SQL = f"""
    SELECT concat('{RETRY_PREFIX}', suffix) AS pop_topic, max(`group`) AS pop_group
    FROM (
        SELECT `group`, explode(array(concat(`group`, '_', topic), concat(`group`, '+', topic))) AS suffix
        FROM {{consumer_offsets}} AS offsets
    ) AS candidate
    LEFT ANTI JOIN (
        SELECT concat('{DEAD_LETTER_PREFIX}', `group`) AS taken FROM {{subscription_groups}} AS known_group
        UNION ALL SELECT topic FROM {{topics}} AS known_topic
    ) AS known ON taken = concat('{DEAD_LETTER_PREFIX}', suffix)
    GROUP BY suffix
"""

# The group of a retry or dead letter, over a left join with POP_RETRY_TOPICS_SQL. Null for other messages.
GROUP_SQL = f"""CASE
        WHEN startswith(topic, '{DEAD_LETTER_PREFIX}') THEN substring(topic, {len(DEAD_LETTER_PREFIX) + 1})
        WHEN startswith(topic, '{RETRY_PREFIX}')
            THEN coalesce(pop_group, substring_index(substring(topic, {len(RETRY_PREFIX) + 1}), '+', 1))
    END"""

# The columns that differ when the source of an oversized failure, joined to its `failed_group`, is shown as a dead letter.
OVERSIZED_COLUMNS: Mapping[str, str] = {
    "topic": f"concat('{DEAD_LETTER_PREFIX}', failed_group)",
    "queue_id": "0",
    "queue_offset": "CAST(NULL AS BIGINT)",
    "properties": "IF(properties['RETRY_TOPIC'] IS NULL, map_concat(properties, map('RETRY_TOPIC', topic)), properties)",
}

_ORIGINAL_ID = "coalesce(properties['ORIGIN_MESSAGE_ID'], properties['DLQ_ORIGIN_MESSAGE_ID'])"


def _is_cancelled(group: str) -> str:
    """Build a SQL condition on `claims`, the array of the claims on a message."""
    return f"coalesce(arrays_overlap(claims, array('{CANCEL}', concat('{CANCEL}:', {group}))), false)"


_ORIGINAL_TOPIC = original_topic_sql("retry_group")
_RETRY_ROWS = f"""
    SELECT message.*, {GROUP_SQL} AS retry_group
    FROM {{messages}} AS message
    LEFT JOIN ({POP_RETRY_TOPICS_SQL}) AS pop ON pop_topic = topic
    WHERE startswith(topic, '{RETRY_PREFIX}') AND purpose IS DISTINCT FROM 'redrive'
"""
_BIT = "CAST(queue_offset & 63 AS INT)"
# The last two joins match a finished retry at or above its topic's position. `left_behind` has the rows of `key_positions`
# by key hash or block number. Retries are never filtered, so the filter of a range does not matter.
_POSITION_JOINS = f"""LEFT JOIN (
    SELECT `group` AS reader, topic AS read_topic, queue_id AS read_queue,
           coalesce(max(generation) FILTER (WHERE client_id = ''), 0) AS read_generation,
           {SLOWEST_SQL} AS committed, {SURVEYED_TO_SQL} AS surveyed_to, {BEHIND_SQL} AS behind
    FROM {{consumer_offsets}} AS offsets
    GROUP BY `group`, topic, queue_id
) AS offsets ON reader = retry_group AND read_topic = topic AND read_queue = queue_id
LEFT JOIN (
    SELECT `group` AS ahead_group, topic AS ahead_topic, queue_id AS ahead_queue, generation AS ahead_generation,
           queue_offset AS highest, bits
    FROM {{finished_ahead}} AS ahead WHERE client_id = ''
) AS ahead
    ON ahead_group = retry_group AND ahead_topic = topic AND ahead_queue = queue_id AND ahead_generation = read_generation
   AND shiftright(highest, 6) = shiftright(queue_offset, 6) AND getbit(bits, {_BIT}) = 1
LEFT JOIN (
    SELECT `group` AS front_group, topic AS front_topic, queue_id AS front_queue, origin AS front_origin,
           generation AS front_generation, max(front) AS front, collect_set(property) AS key_names,
           map_from_entries(collect_list(struct(slot, spans))) AS left_behind
    FROM (
        SELECT `group`, topic, queue_id, origin, generation, coalesce(key_hash, shiftright(next_offset, 6)) AS slot,
               max(front) AS front, max(property) AS property, collect_list(struct(next_offset, end_offset, bits)) AS spans
        FROM {{key_positions}} AS positions WHERE client_id = '' AND startswith(topic, '{RETRY_PREFIX}')
        GROUP BY 1, 2, 3, 4, 5, 6
    ) AS slots
    GROUP BY 1, 2, 3, 4, 5
) AS fronts
    ON front_group = retry_group AND front_topic = topic AND front_queue = queue_id AND front_generation = read_generation
   AND front_origin = IF(topic = concat('{RETRY_PREFIX}', retry_group), coalesce({_ORIGINAL_TOPIC}, topic), '')
   AND queue_offset < front
   AND exists(try_element_at(left_behind, shiftright(queue_offset, 6)), it -> getbit(it.bits, {_BIT}) = 1) IS NOT TRUE
   AND exists(key_names, name -> exists(try_element_at(left_behind, xxhash64(name, properties[name])),
       it -> it.next_offset <= queue_offset AND queue_offset < it.end_offset)) IS NOT TRUE"""
_OWN_POSITION = f"get(filter(behind, it -> it.origin = {_ORIGINAL_TOPIC}), 0).next_offset"
_IS_UNREAD = f"""coalesce(greatest(committed, least(surveyed_to, {_OWN_POSITION})) <= queue_offset, true)
        AND ahead_group IS NULL AND front_group IS NULL"""


def unread_retries(rows: str = _RETRY_ROWS) -> View:
    """Build a view of the retries that their group has yet to finish.

    Args:
        rows: A query with the columns of `messages` that locate a retry, its `properties`, and `retry_group`.
    """
    return View(
        "unread_retries", "", f"SELECT retry.* FROM ({rows}) AS retry {_POSITION_JOINS} WHERE {_IS_UNREAD}"
    )


# Both views filter the log rather than read `consume_queue`, so they include undispatched rows.
# A retry is several appends away from the row that failed, so it is matched by origin and attempt. An attempt number
# repeats after a reset or redrive; the latest failure before the retry applies. A cancellation does not change a retry that
# the group has already been called with.
RETRIES = View(
    "retries",
    "The retries of consumer groups, each with the error that caused it, and whether it was cancelled before its call. A "
    "redriven message is not a retry.",
    f"""
SELECT /*+ MERGE(failure, cancellation, skip) */
    retry_group AS `group`,
    {_ORIGINAL_TOPIC} AS original_topic,
    {_ORIGINAL_ID} AS original_message_id,
    retry.* EXCEPT (retry_group),
    failure.error,
    skipped_offset IS NOT NULL OR {_is_cancelled("retry_group")} AND {_IS_UNREAD} AS cancelled
FROM ({_RETRY_ROWS}) AS retry
LEFT JOIN (
    SELECT `group` AS failed_group, origin_offset AS failed_origin, attempt, error, failed_ms,
           lead(failed_ms) OVER (
               PARTITION BY `group`, origin_offset, attempt ORDER BY failed_ms, source_offset, claim) AS next_ms
    FROM {{failures}} AS failed
    WHERE outcome = 'retry'
) AS failure
    ON failed_group = retry_group AND failed_origin = origin_offset AND attempt = reconsume_times
   AND failed_ms < store_timestamp AND coalesce(store_timestamp <= next_ms, true)
LEFT JOIN (
    SELECT origin_offset AS cancelled_origin, collect_set(claim) AS claims
    FROM {{commitlog}} AS log
    WHERE {IS_CANCELLATION_SQL}
    GROUP BY origin_offset
) AS cancellation ON cancelled_origin = coalesce(origin_offset, physical_offset)
LEFT JOIN (
    SELECT DISTINCT source_offset AS skipped_offset, `group` AS skipping FROM {{skips}} AS skipped WHERE reason = 'cancelled'
) AS skip ON skipped_offset = physical_offset AND skipping = retry_group
{_POSITION_JOINS}
""",
)

_DEAD_GROUP = f"substring(topic, {len(DEAD_LETTER_PREFIX) + 1})"

# A message gets one copy for all its dead letters, so any later redrive that reaches the group counts. Several groups can
# share the row of an oversized dead letter, so its redrive to another group's retry topic does not count.
_LAST_REDRIVE = f"""array_max(filter(redrives, redrive -> redrive.physical_offset > dead.physical_offset AND (
        redrive.target IN (concat('{RETRY_PREFIX}', {_DEAD_GROUP}), {original_topic_sql(_DEAD_GROUP)})
        OR redrive.source_offset = dead.physical_offset
           AND NOT (oversized AND startswith(redrive.target, '{RETRY_PREFIX}')))))"""

# The condition on `segment` lets Spark skip the second scan of the log if there is no oversized dead letter. Their
# failures are broadcast, because they are rare, and a merge join would shuffle the whole log for one of them.
DEAD_LETTERS = View(
    "dead_letters",
    "Messages that a consumer group stopped retrying, with the last error and whether they were redriven or cancelled.",
    f"""
WITH failure AS (
    SELECT `group` AS failed_group, source_offset AS failed_offset, claim AS failed_claim, failed_ms, outcome, error
    FROM {{failures}} AS failed
),
dead AS (
    SELECT /*+ MERGE(failure) */ message.*, error, false AS oversized
    FROM {{messages}} AS message
    LEFT JOIN failure ON failed_offset = source_offset AND failed_claim = claim
    WHERE startswith(topic, '{DEAD_LETTER_PREFIX}')
    UNION ALL
    SELECT /*+ BROADCAST(failure) */
           {", ".join(OVERSIZED_COLUMNS.get(name, name) for name in MESSAGE_COLUMNS)},
           message.* EXCEPT ({", ".join(MESSAGE_COLUMNS)}), error, true
    FROM {{messages}} AS message
    JOIN failure ON failed_offset = physical_offset AND failed_ms >= store_timestamp AND outcome = '{OVERSIZED}'
    WHERE segment <= (SELECT max(failed_offset) FROM failure WHERE outcome = '{OVERSIZED}')
)
SELECT /*+ MERGE(redriven_rows) */
    {_DEAD_GROUP} AS `group`,
    {original_topic_sql(_DEAD_GROUP)} AS original_topic,
    coalesce({_ORIGINAL_ID}, IF(oversized, message_id, NULL)) AS original_message_id,
    dead.*,
    {_LAST_REDRIVE} IS NOT NULL AS redriven,
    {timestamp_sql(f"{_LAST_REDRIVE}.stored_ms")} AS redriven_time,
    {_LAST_REDRIVE}.target AS redriven_to,
    {_LAST_REDRIVE} IS NULL AND {_is_cancelled(_DEAD_GROUP)} AS cancelled
FROM dead
LEFT JOIN (
    SELECT origin_offset AS acted_on, collect_set(claim) FILTER (WHERE {IS_CANCELLATION_SQL}) AS claims,
           collect_list(struct(physical_offset, store_timestamp AS stored_ms, topic AS target, source_offset))
               FILTER (WHERE purpose = 'redrive') AS redrives
    FROM {{commitlog}} AS log
    WHERE purpose = 'redrive' OR {IS_CANCELLATION_SQL}
    GROUP BY origin_offset
) AS redriven_rows ON acted_on = coalesce(origin_offset, physical_offset)
""",
)
