"""The `erasures` table, which records what `erase` has removed, and never the predicate that selected it."""

from commitlake.schemas.table import Table, columns

ERASURES = Table(
    "erasures",
    "One row per erased message or rejected input row, with the reason and state of its erasure.",
    columns(
        ("erasure_id", "string", "id of the erasure, which is that of the run that recorded it"),
        ("state", "string", "recorded; redacted once no table has the data; complete once no file has it"),
        ("reason", "string", "the reason that was given"),
        ("requested_ms", "long", "when the erasure was recorded, epoch milliseconds"),
        ("system_ms", "long", "the system clock at that time, to compare with file times; differs only with --now"),
        ("purge_ms", "long", "when the replaced files may be deleted, epoch milliseconds"),
        ("completed_ms", "long", "when it became complete in this store, epoch milliseconds; otherwise null"),
        ("log_end_offset", "long", "physical offset up to which the log was searched"),
        ("found_in", "string", "commitlog, rejected_messages, materialized_tables, or cut_rows if this log lacks it"),
        ("physical_offset", "long", "byte offset of the record in the log; null for a rejected row, or if nothing matched"),
        ("topic", "string", "topic of the record"),
        ("queue_id", "int", "queue of the topic"),
        ("queue_offset", "long", "position in the queue"),
        ("store_timestamp", "long", "append time of the record, epoch milliseconds"),
        ("append_id", "string", "append_id of the record, which tells it from a later one at the same offset"),
        ("batch_id", "string", "batch_id of a rejected row; otherwise null"),
        ("arrival", "long", "position of a rejected row in its input; otherwise null"),
        ("links", "strings", "hashes of its ids and generated or imported key, to find later copies, and of Canal's table"),
    ),
    key=("erasure_id", "physical_offset", "store_timestamp", "append_id", "batch_id", "arrival"),
    statistics=("erasure_id", "physical_offset"),
    optional=True,
)  # fmt: skip
