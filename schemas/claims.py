"""The `claims` table, which records that a message was delivered, retried or redriven."""

from commitlake.schemas.table import Table, columns

CLAIMS = Table(
    "claims",
    "One row per delivery, retry, transaction end or redrive of a message, so that it happens once. Derived from the log.",
    columns(
        ("segment", "long", "segment of physical_offset"),
        ("origin_offset", "long", "physical offset at which the message was first stored"),
        ("source_offset", "long", "physical offset of the record that was acted on"),
        ("claim", "string", "idempotency key of the action: settle, mark, group:G#generation or redrive:ID"),
        ("purpose", "string", "the kind of action, as in commitlog.purpose"),
        ("physical_offset", "long", "byte offset of the record that the action appended to the log"),
        ("append_seq", "long", "the log append this row was derived from"),
    ),
    key=("source_offset", "claim"),
    statistics=("source_offset", "origin_offset", "claim", "physical_offset", "append_seq", "segment"),
)
