"""Ranges of the commit log whose rows are lost."""

from commitlake.schemas.table import Table, columns

HOLES = Table(
    "holes",
    "One row per lost log range, and one per affected queue. Written by validate --cut-damaged and by import_store.",
    columns(
        ("from_offset", "long", "physical offset at which the lost range starts"),
        ("to_offset", "long", "physical offset at which the lost range ends, exclusive"),
        ("topic", "string", "topic that lost messages; '' in the row for the log itself"),
        ("queue_id", "int", "queue of the topic; -1 in the row for the log itself"),
        ("from_queue_offset", "long", "first lost queue offset; null in the row for the log itself"),
        ("to_queue_offset", "long", "queue offset at which the queue resumes; null in the row for the log itself"),
        ("reason", "string", "cause of the loss"),
        ("cut_ms", "long", "when the loss was recorded, epoch milliseconds"),
    ),
    key=("topic", "queue_id", "from_offset"),
    generation=4,
)  # fmt: skip
