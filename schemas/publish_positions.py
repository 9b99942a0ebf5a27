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
            "latest store time of the sent messages; those appended after a truncation are later",
        ),
    ),
    key=("publish_id", "topic", "queue_id"),
    optional=True,
)
