"""When a message first fell due, and from when its age counts. Re-appends carry both times.

A message falls due when it is put, at its last due time, or when its transaction is committed. A retry has RocketMQ's bytes,
so the times are columns of the log rather than properties. A record that a broker or an earlier release has re-appended
lacks them, and counts from its own store time.
"""

from commitlake.pipelines.storage.rocketmq.names import DEAD_LETTER_PREFIX, DISCARD_TOPIC, RETRY_PREFIX

FIRST_DUE_MS_SQL = "coalesce(first_due_ms, store_timestamp)"
# A redrive restarts the age, but does not make the message newer than others.
AGE_START_MS_SQL = "coalesce(redriven_ms, first_due_ms, store_timestamp)"
# The `first_due_ms` that a record passes on. A parked record or a discarded transaction has not fallen due by being stored.
# A retry or dead letter without one passes on none, so that `newest_only` keeps ranking its message by its birth. A redrive
# clears the retry count, so it stores that time.
INHERITED_FIRST_DUE_MS_SQL = f"""coalesce(first_due_ms, CASE
    WHEN reconsume_times > 0 AND (startswith(topic, '{RETRY_PREFIX}') OR startswith(topic, '{DEAD_LETTER_PREFIX}'))
        THEN IF(purpose = 'redrive', least(born_timestamp, store_timestamp), NULL)
    WHEN due_ms IS NULL AND topic != '{DISCARD_TOPIC}' THEN store_timestamp END)"""
