"""The `progress` table: the commit log position that each index and scheduled job has processed up to."""

from commitlake.schemas.table import Table, columns

PROGRESS = Table(
    "progress",
    "One row per derived table or scheduled job: the last append it has processed. A cache that can be rebuilt.",
    columns(
        ("follower", "string", "name of the derived table or job"),
        ("append_seq", "long", "last append that it has processed"),
        ("table_id", "string", "Delta table id of the derived table"),
        (
            "table_number",
            "long",
            "transaction version of the derived table; the row is invalid while the table has a lower one",
        ),
        (
            "table_version",
            "long",
            "Delta version of the derived table before the update; a later external change invalidates the row",
        ),
        ("log_id", "string", "Delta table id of the commit log"),
        ("log_version", "long", "Delta version of the commit log when the row was last verified"),
        (
            "log_commit",
            "string",
            "Delta txnId of that version; a different one means that the log has diverged",
        ),
        (
            "clock_ms",
            "long",
            "for a scheduled job, the time up to which it has processed due messages, in epoch milliseconds",
        ),
    ),
    key=("follower",),
)
