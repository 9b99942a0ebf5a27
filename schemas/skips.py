"""The `skips` table, which records the messages that a consumer group has left out."""

from commitlake.schemas.table import Table, columns

SKIPS = Table(
    "skips",
    "One row per message that a consumer group left out instead of calling its listener, with the reason.",
    columns(
        ("group", "string", "consumer group"),
        ("client_id", "string", "the client in broadcasting mode; empty in clustering mode"),
        ("source_offset", "long", "physical offset of the record that was left out"),
        ("origin_offset", "long", "physical offset of the original message"),
        ("generation", "long", "generation of the queue's offset, so that a reset lets the group decide again"),
        ("reason", "string", "cancelled, too_old or replaced; for a key that lagged, also filtered or passed"),
        ("skipped_ms", "long", "time of the decision, epoch milliseconds"),
    ),
    key=("source_offset", "group", "client_id", "generation"),
    statistics=("source_offset", "origin_offset", "group"),
    optional=True,
)  # fmt: skip
