"""The `validations` table, the history of `validate` results."""

from commitlake.schemas.table import Table, columns

VALIDATIONS = Table(
    "validations",
    "One row per invariant and validate run, with row counts and sample violations.",
    columns(
        ("run_id", "string", "id of the job run; RUN_ID:repaired for the check after a repair"),
        ("checked_ms", "long", "time of the run, epoch milliseconds; strictly increasing between runs"),
        ("suite", "string", "suite of the invariant: log, queues, index, …"),
        ("expectation", "string", "description of the invariant"),
        ("severity", "string", "critical, warning or info"),
        ("from_append_seq", "long", "segments with appends after this one were checked; -1: everything"),
        ("to_append_seq", "long", "the log's last append when it was checked"),
        ("checked", "long", "rows that were checked"),
        ("broken", "long", "rows that violate the invariant"),
        ("complaints", "strings", "descriptions of the first 20 violations"),
    ),
    key=("run_id", "suite", "expectation"),
    numbered_by="nothing",
    generation=2,
)
