"""The `rejected_messages` table, the quarantine for invalid input rows."""

from commitlake.schemas.table import Table, columns

REJECTED_MESSAGES = Table(
    "rejected_messages",
    "One row per quarantined input row, with the reason.",
    columns(
        ("batch_id", "string", "the put's batch id"),
        ("arrival", "long", "the row's position in the input, from 0"),
        ("reason", "string", "the validation error"),
        ("raw", "string", "the original line or row"),
    ),
    key=("batch_id", "arrival"),
)
