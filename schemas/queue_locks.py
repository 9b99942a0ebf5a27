"""The `queue_locks` table: leases that keep concurrent runs of a group from consuming the same queue.

A put also leases its batch here while it runs local transactions.
"""

from commitlake.schemas.table import Table, columns

QUEUE_LOCKS = Table(
    "queue_locks",
    "One row per running consumer and topic, per queue leased to it, or per batch whose put runs local transactions.",
    columns(
        ("group", "string", "consumer group; CID_RMQ_SYS_TRANS for a put"),
        ("topic", "string", "topic, a running consumer's entry, or the put's batch id"),
        ("queue_id", "int", "queue of the topic; -1 for a running consumer's entry"),
        ("holder", "string", "id of the job run that holds the lease"),
        ("process", "string", "identifies the holder's processes if it runs in local mode; otherwise null"),
        ("expires_ms", "long", "when the lease expires unless renewed, epoch milliseconds"),
    ),
    key=("group", "topic", "queue_id"),
    partition_by=("group",),
    numbered_by="group",
    generation=3,
)
