"""The `failures` table, which records why a consumer group failed to process a message."""

from commitlake.schemas.table import Table, columns

FAILURES = Table(
    "failures",
    "One row per message that a consumer group sent back, with the reason.",
    columns(
        ("group", "string", "consumer group"),
        ("source_offset", "long", "physical offset of the message that failed"),
        ("attempt", "int", "number of the delivery attempt, from 1"),
        ("failed_ms", "long", "time of the send-back, epoch milliseconds"),
        ("error", "string", "the listener's exception or status, up to 2,000 characters"),
        ("origin_offset", "long", "physical offset of the original message"),
        ("claim", "string", "claim of the resulting retry or dead letter in the commit log"),
        (
            "outcome",
            "string",
            "retry, dead_letter, dropped, or oversized (a dead letter kept at source_offset)",
        ),
    ),
    key=("source_offset", "claim"),
    statistics=("source_offset", "failed_ms", "outcome"),
    optional=True,
)
