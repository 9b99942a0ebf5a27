"""The `former_replicas` table, which remembers the stores that a failover left behind, so that erasures reach them."""

from commitlake.schemas.table import Table, columns

FORMER_REPLICAS = Table(
    "former_replicas",
    "One row per store that was a replica before a failover, whether or not it has rejoined.",
    columns(("uri", "string", "location of its store")),
    key=("uri",),
    optional=True,
)
