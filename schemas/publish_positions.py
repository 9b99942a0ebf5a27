"""The `publish_positions` table, which records how far each `publish --where` has come."""

from commitlake.schemas.table import Table, columns

PUBLISH_POSITIONS = Table(
    "publish_positions",
    "One row per replay and queue, with the last message that was sent to a RocketMQ cluster.",
    columns(
        ("publish_id", "string", "the replay's idempotency key"),
        ("topic", "string", "topic in this store"),
        ("queue_id", "int", "queue of the topic"),
        ("physical_offset", "long", "offset of the last sent message"),
        (
            "store_timestamp",
            "long",
            "its store time, which tells it from a message at that offset after a truncation",
        ),
    ),
    key=("publish_id", "topic", "queue_id"),
    optional=True,
)
