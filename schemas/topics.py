"""The `topics` table: the configuration of each topic, equivalent to RocketMQ's TopicConfig."""

from commitlake.schemas.table import Table, columns

TOPICS = Table(
    "topics",
    "One row per topic: RocketMQ's TopicConfig.",
    columns(
        ("topic", "string", "name of the topic"),
        ("read_queue_nums", "int", "number of readable queues"),
        ("write_queue_nums", "int", "number of writable queues"),
        ("perm", "int", "permission bits: 4 read, 2 write, 1 inherit"),
        (
            "topic_filter_type",
            "string",
            "SINGLE_TAG, or MULTI_TAG, which sets a sys_flag bit on new messages",
        ),
        ("topic_sys_flag", "int", "bits: 1 unit, 2 unit-sub; stored but unused"),
        ("order", "boolean", "whether the topic is globally ordered; stored but unused"),
        (
            "attributes",
            "map",
            "RocketMQ's attributes, of which only message.type=PRIORITY has an effect; commitlake.queue.changes lists "
            "where keys moved, and commitlake.unique.ms is the window of a unique topic",
        ),
    ),
    key=("topic",),
)
