"""The `replicas` table, which records each replica's location and replication progress."""

from commitlake.schemas.table import Table, columns

REPLICAS = Table(
    "replicas",
    "One row per replica, with its replication progress.",
    columns(
        ("replica_id", "string", "name of the replica"),
        ("uri", "string", "location of its store"),
        ("role", "string", "its broker role"),
        ("acked_offset", "long", "log end offset that it has acknowledged"),
        ("in_sync", "boolean", "whether it is in the in-sync replica set"),
        ("updated_timestamp", "long", "when it last reported, epoch milliseconds"),
    ),
    key=("replica_id",),
)
