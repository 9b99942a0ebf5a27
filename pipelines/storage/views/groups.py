"""The view `consumer_progress`: the lag of each consumer group."""

from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX
from commitlake.pipelines.storage.views.retries import POP_RETRY_TOPICS_SQL
from commitlake.pipelines.storage.views.view import View

# As in a broker, a group with an offset for one queue of a topic is a consumer of all its read queues, and a queue without
# an offset counts from 0. A group's non-empty retry queues count even before it has an offset for any of them. In
# broadcasting mode the slowest client determines the lag.
# `readers` must not start with a partitioned table: Spark would apply dynamic partition pruning to every branch and fail.
CONSUMER_PROGRESS = View(
    "consumer_progress",
    "The committed offset and lag of each consumer group per queue, including its retry queues.",
    f"""
WITH committed AS (
    SELECT `group`, topic, queue_id, min(next_offset) AS next_offset
    FROM {{consumer_offsets}} AS offset
    GROUP BY `group`, topic, queue_id
),
readers AS (
    SELECT `group`, concat('{RETRY_PREFIX}', `group`) AS topic, false AS has_offsets
    FROM {{subscription_groups}} AS known_group
    UNION ALL
    SELECT DISTINCT `group`, topic, true FROM committed
    UNION ALL
    SELECT pop_group, pop_topic, false FROM ({POP_RETRY_TOPICS_SQL}) AS pop
),
queues AS (
    SELECT `group`, topic, queue_id,
           coalesce(max(max_offset), 0) AS max_offset, coalesce(max(next_offset), 0) AS next_offset
    FROM (
        SELECT `group`, readers.topic, queue_id, max_offset, CAST(NULL AS BIGINT) AS next_offset
        FROM readers
        JOIN {{topic_status}} AS status ON status.topic = readers.topic AND (has_offsets OR max_offset > 0)
        UNION ALL
        SELECT `group`, topic, queue_id, NULL, next_offset FROM committed
    ) AS positions
    GROUP BY `group`, topic, queue_id
)
SELECT queues.*, greatest(coalesce(try_subtract(max_offset, next_offset), 9223372036854775807), 0) AS lag
FROM queues
LEFT ANTI JOIN {{topics}} AS config
    ON config.topic = queues.topic AND queue_id >= read_queue_nums AND NOT startswith(queues.topic, '{RETRY_PREFIX}')
""",
)
