"""The `in_flight` table: failed messages that block their queue, because the group consumes it strictly in order."""

from commitlake.schemas.table import Table, columns

IN_FLIGHT = Table(
    "in_flight",
    "One row per orderly message that failed and awaits its next attempt.",
    columns(
        ("group", "string", "consumer group"),
        ("topic", "string", "topic"),
        ("queue_id", "int", "queue of the topic"),
        ("queue_offset", "long", "position in the queue"),
        ("tries", "int", "number of failed attempts"),
        ("due_ms", "long", "earliest time of the next attempt, epoch milliseconds"),
    ),
    key=("group", "topic", "queue_id", "queue_offset"),
    partition_by=("group", "topic"),
    numbered_by="group",
)
