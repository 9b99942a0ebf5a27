"""When a message first fell due, and from when its age counts. Re-appends carry both times.

A message falls due when it is put, at its last due time, or when its transaction is committed. A retry has RocketMQ's bytes,
so the times are columns of the log rather than properties. A record that a broker or an earlier release has re-appended
lacks them, and counts from its own store time.
"""

from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC

FIRST_DUE_MS_SQL = "coalesce(first_due_ms, store_timestamp)"
# A redrive restarts the age, but does not make the message newer than others.
AGE_START_MS_SQL = "coalesce(redriven_ms, first_due_ms, store_timestamp)"
# The `first_due_ms` that a record passes on. A parked record or a discarded transaction has not fallen due by being stored.
INHERITED_FIRST_DUE_MS_SQL = (
    f"IF(due_ms IS NULL AND topic != '{DISCARD_TOPIC}', {FIRST_DUE_MS_SQL}, first_due_ms)"
)
