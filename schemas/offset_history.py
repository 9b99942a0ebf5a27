"""The `offset_history` table: which parts of a queue a group has read, with which filter, and which it has passed over."""

from commitlake.schemas.table import Table, columns

OFFSET_HISTORY = Table(
    "offset_history",
    "One row per queue and client each time that a group starts late, is reset, unsubscribes or changes its filter. The "
    "row describes the range that was read until then, and how reading continued.",
    columns(
        ("group", "string", "consumer group"),
        ("topic", "string", "topic"),
        ("queue_id", "int", "queue of the topic"),
        ("client_id", "string", "the client in broadcasting mode; empty in clustering mode"),
        ("sequence", "long", "position among the rows of this group, queue and client, from 0"),
        ("cause", "string", "start, reset, unsubscribe or filter"),
        ("read_from", "long", "first queue offset of the range: next_offset of the previous row, or 0"),
        ("read_to", "long", "end of the range, exclusive"),
        ("behind", "offsets", "in a retry queue, an earlier read_to for the retries of some topics; otherwise null"),
        ("next_offset", "long", "where the group continued; it passed over the offsets from read_to up to here"),
        ("generation", "long", "generation of the queue's offset while the range was read"),
        ("expression_type", "string", "type of the filter with which the range was read; null if there was none"),
        ("expression", "string", "that filter"),
        ("next_expression_type", "string", "type of the filter with which the group continued; null for its subscription's"),
        ("next_expression", "string", "that filter"),
        ("recorded_ms", "long", "time of the change, epoch milliseconds"),
    ),
    key=("group", "topic", "queue_id", "client_id", "sequence"),
    optional=True,
)  # fmt: skip
