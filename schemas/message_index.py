"""The `message_index` table, which maps message keys to log offsets."""

from commitlake.schemas.table import Table, columns

MESSAGE_INDEX = Table(
    "message_index",
    "One row per UNIQ_KEY and per word of KEYS of a message. Derived from the log.",
    columns(
        ("segment", "long", "segment of physical_offset"),
        ("topic", "string", "topic of the row in the log"),
        ("key", "string", "UNIQ_KEY or one word of KEYS"),
        ("key_hash", "int", "RocketMQ's index hash of topic#key"),
        ("physical_offset", "long", "byte offset of the record in the log"),
        ("store_timestamp", "long", "append time, epoch milliseconds"),
        ("append_seq", "long", "the log append this row was derived from"),
    ),
    key=("physical_offset", "key"),
    statistics=("key_hash", "append_seq", "segment"),
)
