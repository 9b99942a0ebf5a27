"""The `archive_positions` table, a checkpoint of how far each queue of a RocketMQ cluster is archived."""

from commitlake.schemas.table import Table, columns

ARCHIVE_POSITIONS = Table(
    "archive_positions",
    "One row per archived queue of a RocketMQ cluster. Later archived messages in the log take precedence. "
    "A row with topic '' records that all topics are archived.",
    columns(
        ("topic", "string", "topic, without its namespace"),
        ("upstream_broker", "string", "name of the upstream broker"),
        ("queue_id", "int", "upstream queue"),
        ("first_offset", "long", "upstream offset from which the log has the archived messages"),
        ("next_offset", "long", "upstream offset of the next message to archive"),
        ("end_offset", "long", "the upstream queue's end offset when it was last seen"),
        ("message_id", "string", "upstream id of the message before next_offset, if known"),
        ("store_timestamp", "long", "that message's upstream store time, epoch milliseconds"),
        ("physical_offset", "long", "offset in this store's log of the queue's last archived message"),
        ("append_id", "string", "append_id of that row, by which a truncation of the log is detected"),
        ("retired", "boolean", "the cluster no longer has the queue"),
    ),
    key=("topic", "upstream_broker", "queue_id"),
    optional=True,
)
