"""The `parked` table, an index of delayed messages and uncommitted transactional messages by due time."""

from commitlake.schemas.table import Table, columns

PARKED = Table(
    "parked",
    "One row per commit log row with a due time, sorted by that time. Derived from the log.",
    columns(
        ("segment", "long", "segment of physical_offset"),
        ("kind", "string", "schedule, timer or half"),
        ("due_ms", "long", "when it is due, epoch milliseconds"),
        ("physical_offset", "long", "byte offset of the record in the log"),
        ("origin_offset", "long", "physical offset of the original message in the lineage"),
        ("real_topic", "string", "target topic"),
        ("unique_key", "string", "its UNIQ_KEY"),
        ("cancels", "string", "unique key of the timed message it cancels"),
        ("append_seq", "long", "the log append this row was derived from"),
    ),
    key=("physical_offset",),
    statistics=("kind", "due_ms", "physical_offset", "append_seq", "segment"),
)
