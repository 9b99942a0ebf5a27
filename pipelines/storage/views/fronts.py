"""SQL for a client's lag in a queue: the messages from its front on, and those that it has left behind below."""

from commitlake.pipelines.storage.encodings.retry_positions import TOPIC_ID_PREFIX
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, PLAIN, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.properties import QUOTED_BACKSLASH
from commitlake.pipelines.storage.rocketmq.redaction import ERASED_MARK, HAS_CONTENT_SQL, ROCKETMQ_BITS
from commitlake.pipelines.storage.views.retries import UNREAD_SURVEYED_SQL
from commitlake.pipelines.storage.views.text import literal_sql
from commitlake.pipelines.storage.views.topics import SLOTS_SQL

_IS_IN_QUEUE = f"sys_flag & {TRANSACTION_BITS} IN ({PLAIN}, {COMMITTED})"
# The queue offsets of erased messages, one row per queue. The join lets Spark skip the log if nothing was erased.
ERASED_IN_QUEUES_SQL = f"""
    SELECT /*+ MERGE(listed) */ topic AS erased_topic, queue_id AS erased_queue_id,
           collect_list(struct(queue_offset, {SLOTS_SQL} AS slots)) AS erased
    FROM {{commitlog}} AS log
    LEFT SEMI JOIN {{erasures}} AS listed ON listed.physical_offset = log.physical_offset
    WHERE sys_flag BETWEEN {ERASED_MARK} AND {ERASED_MARK | ROCKETMQ_BITS} AND {_IS_IN_QUEUE}
    GROUP BY topic, queue_id
"""

# The rows of `key_positions` that are in force, each with the offset from which it counts.
_POSITIONS_SQL = f"""
    SELECT positions.*, offsets.next_offset AS committed
    FROM {{key_positions}} AS positions
    JOIN {{consumer_offsets}} AS offsets
        ON offsets.`group` = positions.`group` AND offsets.topic = positions.topic AND offsets.queue_id = positions.queue_id
       AND offsets.client_id = IF(origin = '', positions.client_id, concat('{TOPIC_ID_PREFIX}', origin))
       AND coalesce(offsets.generation, 0) = positions.generation AND offsets.next_offset < front
"""

_QUOTED_NAME = f"replace(log_property, chr(92), {literal_sql(QUOTED_BACKSLASH)})"
_PATTERN = f"concat(chr(2), chr(92), 'Q', {_QUOTED_NAME}, chr(92), 'E', chr(1), '([^', chr(2), ']+)')"
# As `fair_key`, for the name in the column `log_property`.
KEY_HASH_SQL = (
    f"xxhash64(log_property, try_element_at(regexp_extract_all(concat(chr(2), properties), {_PATTERN}), -1))"
)
# The queues with an erased message among their positions. It has lost its key, so the others are counted in the log.
_RECOUNTED_SQL = f"""
    SELECT topic AS log_topic, queue_id AS log_queue_id, property AS log_property, low, high
    FROM (
        SELECT topic, queue_id, property, min(next_offset) - 63 AS low, max(front) AS high
        FROM {{key_positions}} AS positions
        GROUP BY topic, queue_id, property
    ) AS spans
    JOIN ({ERASED_IN_QUEUES_SQL}) AS gone
        ON erased_topic = topic AND erased_queue_id = queue_id
       AND exists(erased, one -> one.queue_offset BETWEEN low AND high)
"""
_IS_OF_ROW = "log_topic = topic AND log_queue_id = queue_id AND log_property <=> property"
# Their offsets that have content, by key, or by block if the property is null. Without such a queue, Spark skips the log.
_INTACT_SQL = f"""
    SELECT /*+ BROADCAST(recounted) */ log_topic, log_queue_id, log_property,
           IF(log_property IS NULL, queue_offset DIV 64, {KEY_HASH_SQL}) AS unit, collect_list(queue_offset) AS intact
    FROM {{commitlog}} AS log
    JOIN ({_RECOUNTED_SQL}) AS recounted
        ON log_topic = topic AND log_queue_id = queue_id AND queue_offset BETWEEN low AND high
    WHERE {HAS_CONTENT_SQL} AND {_IS_IN_QUEUE}
    GROUP BY 1, 2, 3, 4
"""
_STORED_COUNT = """CASE
        WHEN bits IS NULL THEN greatest(least(waiting, end_offset - committed), 0)
        WHEN next_offset < committed THEN 0
        ELSE bit_count(shiftrightunsigned(bits, CAST(greatest(committed - next_offset DIV 64 * 64, 0) AS INT)))
    END"""
_INTACT_COUNT = """size(filter(coalesce(intact, array()), it -> it >= committed
        AND IF(bits IS NULL, it >= next_offset AND it < end_offset, bit_get(bits, CAST(it % 64 AS INT)) = 1)))"""

# Per client that has read beyond its offset: its `front`, and the number of messages `waiting` below it. A retry queue has
# a front per origin, which UNREAD_RETRIES_SQL applies, so its `front` is null.
_LEFT_BEHIND_SQL = f"""
    SELECT /*+ MERGE(counted) */ `group`, topic, queue_id, client_id, max(front) FILTER (WHERE origin = '') AS front,
           sum(least({_STORED_COUNT}, IF(low IS NULL, NULL, {_INTACT_COUNT}))) AS waiting
    FROM (
        SELECT positions.*, low
        FROM ({_POSITIONS_SQL}) AS positions
        LEFT JOIN ({_RECOUNTED_SQL}) AS recounted ON {_IS_OF_ROW}
    ) AS positions
    LEFT JOIN ({_INTACT_SQL}) AS counted ON {_IS_OF_ROW} AND unit = coalesce(key_hash, next_offset DIV 64)
    GROUP BY `group`, topic, queue_id, client_id
"""
# `consumer_offsets` with those two columns.
CLIENTS_SQL = f"""
    SELECT * FROM {{consumer_offsets}} AS offsets
    LEFT JOIN ({_LEFT_BEHIND_SQL}) AS left_behind USING (`group`, topic, queue_id, client_id)
"""

# Per retry queue, the number of unread retries from their origin's position or front up to `surveyed_to`.
UNREAD_RETRIES_SQL = f"""
    SELECT topic AS retry_topic, queue_id AS retry_queue_id, count(*) AS unread_surveyed
    FROM ({UNREAD_SURVEYED_SQL}) AS retry
    LEFT ANTI JOIN (SELECT DISTINCT topic, queue_id, origin, front FROM ({_POSITIONS_SQL}) AS positions) AS fronts
        ON fronts.topic = retry.topic AND fronts.queue_id = retry.queue_id AND origin = retry_origin AND queue_offset < front
    GROUP BY topic, queue_id
"""

# A client's lag, over CLIENTS_SQL left joined with its erased messages and unread retries.
# `next_offset` is its offset, front or `surveyed_to`.
LAG_SQL = """greatest(coalesce(try_subtract(max_offset, next_offset), 9223372036854775807) - coalesce(aggregate(
    filter(erased, one -> one.queue_offset >= next_offset AND one.queue_offset < max_offset),
    0L, (total, one) -> total + one.slots), 0), 0) + coalesce(waiting, 0) + coalesce(unread_surveyed, 0)"""
