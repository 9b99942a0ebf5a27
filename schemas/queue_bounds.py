"""The `queue_bounds` table, a checkpoint of the start and end offsets of the log and its queues."""

from commitlake.schemas.table import Table, columns

# Rows about the log itself use the empty topic name, which no real topic can have.
LOG_TOPIC = ""
LOG_BOUNDS_QUEUE = -1
LOG_CLOCK_QUEUE = -2

QUEUE_BOUNDS = Table(
    "queue_bounds",
    "One row per queue with its offset range, all as of the same append. Two more rows have topic '': "
    "queue -1 holds the log's first and next physical offset, queue -2 the last store timestamp.",
    columns(
        ("topic", "string", "topic; '' for the log itself"),
        ("queue_id", "int", "queue of the topic"),
        ("min_offset", "long", "first offset of the queue"),
        ("next_offset", "long", "offset of the queue's next message"),
        ("append_seq", "long", "the last log append that these bounds include"),
    ),
    key=("topic", "queue_id"),
)
