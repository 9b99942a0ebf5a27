"""The `offset_history` table: which parts of a queue a group has read, with which filter, and which it has passed over."""

from commitlake.schemas.table import Table, columns

OFFSET_HISTORY = Table(
    "offset_history",
    "One row per queue each time that a group starts late, is reset or changes its filter. The row describes the "
    "range that the group had read until then.",
    columns(
        ("group", "string", "consumer group"),
        ("topic", "string", "topic"),
        ("queue_id", "int", "queue of the topic"),
        ("sequence", "long", "position among the rows of this group and queue, from 0"),
        ("cause", "string", "start, reset or filter"),
        ("read_from", "long", "first queue offset of the range: next_offset of the previous row, or 0"),
        ("read_to", "long", "end of the range, exclusive"),
        ("next_offset", "long", "where the group continued; it passed over the offsets from read_to up to here"),
        ("generation", "long", "generation of the queue's offset while the range was read"),
        ("expression_type", "string", "type of the filter with which the range was read; null if there was none"),
        ("expression", "string", "that filter"),
        ("recorded_ms", "long", "time of the change, epoch milliseconds"),
    ),
    key=("group", "topic", "queue_id", "sequence"),
    optional=True,
)  # fmt: skip
