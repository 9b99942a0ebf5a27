"""The `cuts` table, the history of log truncations."""

from commitlake.schemas.table import Table, columns

CUTS = Table(
    "cuts",
    "One row per truncation of the log.",
    columns(
        ("append_seq", "long", "transaction version of the truncation in the log"),
        ("physical_offset", "long", "messages from this offset on were moved to cut_rows"),
    ),
    key=("append_seq",),
)
