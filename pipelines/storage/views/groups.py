"""The view `consumer_progress`: the lag of each consumer group."""

from commitlake.pipelines.storage.encodings.retry_positions import IS_CLIENT_SQL, SLOWEST_SQL, SURVEYED_TO_SQL
from commitlake.pipelines.storage.rocketmq.names import DEAD_LETTER_PREFIX, FIRST_GROUPS, RETRY_PREFIX
from commitlake.pipelines.storage.views.fronts import (
    CLIENTS_SQL,
    ERASED_IN_QUEUES_SQL,
    LAG_SQL,
    UNREAD_RETRIES_SQL,
)
from commitlake.pipelines.storage.views.retries import POP_RETRY_TOPICS_SQL
from commitlake.pipelines.storage.views.topics import QUEUE_ENDS
from commitlake.pipelines.storage.views.view import View

# Followed by a topic that the group has unsubscribed from, the attribute with the generation of its next offsets there.
FIRST_GENERATION = "commitlake.first.generation."

# The groups that have existed but have no configuration now, as `metadata/deleted_groups.py` defines them.
DELETED_GROUPS_SQL = f"""
    SELECT explode(IF(array_contains(existing, '{FIRST_GROUPS[0]}'), array_except(former, existing), NULL)) AS deleted_group
    FROM (
        SELECT collect_set(existing) AS existing, collect_set(former) AS former
        FROM (
            SELECT `group` AS existing, CAST(NULL AS STRING) AS former FROM {{subscription_groups}} AS known_group
            UNION ALL
            SELECT NULL, `group` FROM {{subscriptions}} AS subscription
            UNION ALL
            SELECT NULL, regexp_extract(topic, '^({RETRY_PREFIX}|{DEAD_LETTER_PREFIX})(.*)', 2)
            FROM {{topics}} AS known_topic
        ) AS names
    ) AS known
"""

# The subscriptions, and whether the group skips a topic's existing messages if it has no offsets there yet.
SUBSCRIBERS_SQL = """
    SELECT `group`, topic, consume_from_min_enable <=> false AS starts_at_end
    FROM {subscriptions} AS subscription
    LEFT JOIN {subscription_groups} AS known_group USING (`group`)
"""


# A group that subscribes to a topic, or has an offset for one of its queues, is a consumer of all its read queues. A queue
# without an offset counts from where the group would start it. A group's non-empty retry queues count even before it has an
# offset for any of them. In broadcasting mode the slowest client determines the lag.
# A queue beyond the read queues appears only while it has lag. No run moves its offset, so expired messages do not count.
# In a retry queue, the retries that the group has read for one topic do not count, even if another topic is behind.
# With `fair_by`, the messages that the group has finished beyond its offset do not count.
# `readers` must not start with a partitioned table: Spark would apply dynamic partition pruning to every branch and fail.
# Delta runs a job to plan each scan, and Spark would repeat an anti join's scans in every branch of the unions.
def consumer_progress_sql(queue_ends: str, clients: str = f"({CLIENTS_SQL})") -> str:
    """Build the view's text over relations with the columns of QUEUE_ENDS and CLIENTS_SQL.

    A running group can be ahead of dispatch. Its queue then ends with the log, instead of at the last dispatched message.
    """
    return f"""
WITH committed AS (
    SELECT `group`, topic, queue_id, {SLOWEST_SQL} AS next_offset, {SURVEYED_TO_SQL} AS surveyed_to,
           min_by(struct(coalesce(front, next_offset) AS front, coalesce(waiting, 0) AS waiting),
                  coalesce(front - waiting, next_offset)) FILTER (WHERE {IS_CLIENT_SQL}) AS slowest
    FROM {clients} AS offset
    GROUP BY `group`, topic, queue_id
),
readers AS (
    SELECT `group`, concat('{RETRY_PREFIX}', `group`) AS topic, false AS lists_empty, false AS starts_at_end
    FROM {{subscription_groups}} AS known_group
    UNION ALL
    SELECT DISTINCT `group`, topic, true, false FROM {{consumer_offsets}} AS offset
    UNION ALL
    SELECT pop_group, pop_topic, false, false FROM ({POP_RETRY_TOPICS_SQL}) AS pop
    UNION ALL
    SELECT `group`, topic, true, starts_at_end
    FROM ({SUBSCRIBERS_SQL}) AS subscriber LEFT SEMI JOIN {{topics}} AS known_topic USING (topic)
),
queues AS (
    SELECT `group`, topic, queue_id,
           coalesce(max(min_offset), 0) AS min_offset,
           coalesce(IF(max(greatest(front, surveyed_to)) > max(max_offset), max(log_offset), max(max_offset)), 0)
               AS max_offset,
           coalesce(max(next_offset), IF(bool_and(starts_at_end), max(max_offset), max(min_offset)), 0)
               AS committed_offset,
           max(surveyed_to) AS surveyed_to, max(front) AS front, coalesce(max(waiting), 0) AS left_behind
    FROM (
        SELECT `group`, readers.topic, queue_id, min_offset, max_offset, log_offset, CAST(NULL AS BIGINT) AS next_offset,
               CAST(NULL AS BIGINT) AS surveyed_to, CAST(NULL AS BIGINT) AS front, 0L AS waiting, starts_at_end
        FROM readers
        JOIN {queue_ends} AS status ON status.topic = readers.topic AND (lists_empty OR max_offset > 0)
        UNION ALL
        SELECT `group`, topic, queue_id, NULL, NULL, NULL, next_offset, surveyed_to, slowest.*, false FROM committed
    ) AS positions
    GROUP BY `group`, topic, queue_id
),
unread AS (
    SELECT queues.*, config.topic IS NULL AS is_read,
           greatest(committed_offset, front, IF(config.topic IS NULL, surveyed_to, min_offset)) AS next_offset,
           least(left_behind, IF(config.topic IS NULL, NULL, greatest(try_subtract(front, min_offset), 0))) AS waiting,
           unread_surveyed
    FROM queues
    LEFT JOIN ({DELETED_GROUPS_SQL}) AS deleted ON deleted_group = `group`
    LEFT JOIN ({UNREAD_RETRIES_SQL}) AS backlog
        ON retry_topic = queues.topic AND retry_queue_id = queue_id AND queues.topic = concat('{RETRY_PREFIX}', `group`)
    LEFT JOIN {{topics}} AS config
        ON config.topic = queues.topic AND queue_id >= read_queue_nums AND NOT startswith(queues.topic, '{RETRY_PREFIX}')
    WHERE deleted_group IS NULL
)
SELECT `group`, topic, queue_id, max_offset, committed_offset AS next_offset, lag
FROM (
    SELECT /*+ MERGE(gone) */ unread.*, {LAG_SQL} AS lag
    FROM unread
    LEFT JOIN ({ERASED_IN_QUEUES_SQL}) AS gone ON erased_topic = unread.topic AND erased_queue_id = unread.queue_id
) AS progress
WHERE is_read OR lag > 0
"""


CONSUMER_PROGRESS = View(
    "consumer_progress",
    "The committed offset and lag of each consumer group per queue, including its retry queues. A group has rows as soon "
    "as it subscribes.",
    consumer_progress_sql(f"({QUEUE_ENDS.text})"),
)
