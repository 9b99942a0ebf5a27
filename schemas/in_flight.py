"""The `in_flight` table: messages that block their queue, because the group is orderly or has been held."""

from commitlake.schemas.table import Table, columns

IN_FLIGHT = Table(
    "in_flight",
    "One row per message that awaits its next attempt in place: after an orderly failure, or after RetryLater.",
    columns(
        ("group", "string", "consumer group"),
        ("topic", "string", "topic"),
        ("queue_id", "int", "queue of the topic"),
        ("queue_offset", "long", "position in the queue"),
        ("tries", "int", "number of failed attempts; 0 or negated if the message holds its group"),
        ("due_ms", "long", "earliest time of the next attempt, epoch milliseconds"),
    ),
    key=("group", "topic", "queue_id", "queue_offset"),
    partition_by=("group", "topic"),
    numbered_by="group",
)
