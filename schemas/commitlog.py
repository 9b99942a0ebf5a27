"""The `commitlog` table, the source of truth for messages."""

from commitlake.schemas.table import Table, columns

COMMITLOG = Table(
    "commitlog",
    "One row per message, in the order and at the offsets RocketMQ gives them; append-only.",
    columns(
        ("segment", "long", "start offset of the commit log file this row belongs to, bytes"),
        ("physical_offset", "long", "byte offset of the record in the log"),
        ("size_bytes", "int", "length of the record as RocketMQ stores it"),
        ("topic", "string", "topic; a system topic for delayed, timed and half messages"),
        ("queue_id", "int", "queue of the topic"),
        ("queue_offset", "long", "position in the queue, from 0, without gaps"),
        ("flag", "int", "the user's flag, opaque"),
        ("sys_flag", "int", "RocketMQ's bits: compression, transaction type, IPv6 hosts"),
        ("body_crc", "int", "CRC-32 of the stored body, without its highest bit; 0 for an empty body"),
        ("born_timestamp", "long", "the producer's clock, epoch milliseconds"),
        ("born_host", "string", "the producer, ip:port"),
        ("store_timestamp", "long", "append time, epoch milliseconds; never decreases along the log"),
        ("store_host", "string", "the store, ip:port"),
        ("reconsume_times", "int", "number of failed consume attempts"),
        ("prepared_transaction_offset", "long", "physical offset of the half message for commit rows, else 0"),
        ("body", "binary", "stored bytes, compressed if sys_flag says so; may be empty, never null"),
        ("properties", "string", "as stored: name 0x01 value 0x02, repeated"),
        ("append_seq", "long", "transaction version of the append, from 0; never reused"),
        ("append_id", "string", "BATCH_ID:from-to (input rows) for a put, an archived message's origin, or a run id"),
        ("due_ms", "long", "due time of a delayed, timed or half message, epoch milliseconds; otherwise null"),
        ("source_offset", "long", "physical offset of the message this one was derived from"),
        ("origin_offset", "long", "physical offset of the original message in the lineage"),
        ("purpose", "string", "why it was re-appended: deliver, hop, roll, retry, dead_letter, check, commit, rollback, …"),
        ("claim", "string", "the action taken on the source; (source_offset, claim) is unique"),
        ("first_due_ms", "long", "when the message first fell due, epoch milliseconds; null stands for store_timestamp"),
        ("redriven_ms", "long", "store_timestamp of the message's latest redrive, if one led to this row"),
    ),
    key=("physical_offset",),
    partition_by=("segment",),
    statistics=(
        "physical_offset", "topic", "queue_id", "queue_offset", "store_timestamp",
        "append_seq", "append_id", "due_ms", "source_offset", "origin_offset", "claim", "sys_flag",
    ),
    properties={"delta.appendOnly": "true"},
    constraints={"only_commitlake_may_append": "physical_offset IS NOT NULL AND append_seq IS NOT NULL"},
    added_columns=("first_due_ms", "redriven_ms"),
)  # fmt: skip

# The columns that views show and that messages have in user code.
MESSAGE_COLUMNS = tuple(name for name in COMMITLOG.names if name not in COMMITLOG.added_columns)
