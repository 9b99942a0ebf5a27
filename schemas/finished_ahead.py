"""The `finished_ahead` table: calls that have ended above a group's committed offset, and must not be repeated."""

from commitlake.schemas.table import Table, columns

FINISHED_AHEAD = Table(
    "finished_ahead",
    "One row per block of 64 queue offsets in which calls had overtaken an unfinished message at a hold, pause or stop.",
    columns(
        ("group", "string", "consumer group"),
        ("topic", "string", "topic"),
        ("queue_id", "int", "queue of the topic"),
        ("client_id", "string", "the client in broadcasting mode; empty in clustering mode"),
        ("generation", "long", "generation of the queue's offset; the row is void in any other"),
        ("queue_offset", "long", "the highest finished offset of the block"),
        ("bits", "long", "bit N is set if the block's offset with remainder N modulo 64 has finished"),
    ),
    key=("group", "topic", "queue_id", "client_id", "generation", "queue_offset"),
    partition_by=("group", "topic"),
    numbered_by="group",
    optional=True,
)
