"""The `key_positions` table: the messages that a group with `fair_by` has left behind while it reads on."""

from commitlake.schemas.table import Table, columns

KEY_POSITIONS = Table(
    "key_positions",
    "One row per key that lags or is held in a queue, and one per block of 64 queue offsets with messages that await their "
    "call. The group has finished every other message below the front.",
    columns(
        ("group", "string", "consumer group"),
        ("topic", "string", "topic"),
        ("queue_id", "int", "queue of the topic"),
        ("client_id", "string", "the client in broadcasting mode; empty in clustering mode"),
        ("origin", "string", "in the group's retry queue, the topic whose retries the row concerns; otherwise empty"),
        ("generation", "long", "generation of the queue's offset; the row is void in any other"),
        ("front", "long", "queue offset from which no message has been read; equal in all rows of a queue and origin"),
        ("key_hash", "long", "xxhash64 of the property's name and value; null for a block"),
        ("property", "string", "name of the property whose value is the key; null for a block"),
        ("expression_type", "string", "type of the filter that selects the key's messages in the range; null for a block"),
        ("expression", "string", "that filter"),
        ("next_offset", "long", "the key's messages from this queue offset on are unread; for a block, its highest offset"),
        ("end_offset", "long", "end of that range, exclusive, which may be empty; null for a block"),
        ("is_open", "boolean", "whether the key's messages from the front on will extend the range"),
        ("waiting", "long", "number of messages in the range or the block"),
        ("in_blocks", "long", "number of the key's further messages, which the blocks list"),
        ("example_offset", "long", "physical offset of a message with the key, from which its value can be read"),
        ("held_until_ms", "long", "end of the key's hold in all queues of the group, epoch milliseconds; otherwise null"),
        ("bits", "long", "for a block, bit N is set if its offset with remainder N modulo 64 is unfinished"),
    ),
    key=("group", "topic", "queue_id", "client_id", "origin", "generation", "key_hash", "next_offset"),
    partition_by=("group", "topic"),
    numbered_by="group",
    optional=True,
)  # fmt: skip
