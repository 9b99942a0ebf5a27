"""The `consume_queue` table, which maps queue offsets to log offsets."""

from commitlake.schemas.table import Table, columns

CONSUME_QUEUE = Table(
    "consume_queue",
    "One row per queued message, with its position in the log. Derived from the log.",
    columns(
        ("segment", "long", "segment of physical_offset"),
        ("topic", "string", "topic"),
        ("queue_id", "int", "queue of the topic"),
        ("queue_offset", "long", "position in the queue, from 0, without gaps"),
        ("physical_offset", "long", "byte offset of the record in the log"),
        ("size_bytes", "int", "length of the record"),
        ("tags_code", "long", "hash of the tag, or the delivery time of a message delayed by level"),
        ("store_timestamp", "long", "append time, epoch milliseconds"),
        ("append_seq", "long", "the log append this row was derived from"),
    ),
    key=("topic", "queue_id", "queue_offset"),
    statistics=(
        "topic",
        "queue_id",
        "queue_offset",
        "physical_offset",
        "store_timestamp",
        "append_seq",
        "segment",
    ),
)
