"""The `claims` table, which records that a message was delivered, retried or redriven."""

from commitlake.schemas.table import Table, columns

CLAIMS = Table(
    "claims",
    "One row per commit log row with a claim, sorted by source offset. Derived from the log.",
    columns(
        ("segment", "long", "segment of physical_offset"),
        ("origin_offset", "long", "physical offset of the original message in the lineage"),
        ("source_offset", "long", "physical offset of the claimed message"),
        ("claim", "string", "the action taken on the source: settle, mark, group:G#generation or redrive:ID"),
        ("purpose", "string", "why the claiming row was appended"),
        ("physical_offset", "long", "byte offset of the claiming row in the log"),
        ("append_seq", "long", "the log append this row was derived from"),
    ),
    key=("source_offset", "claim"),
    statistics=("source_offset", "origin_offset", "claim", "physical_offset", "append_seq", "segment"),
)
