"""Resolve the `cluster`, `replica` and `as_of` arguments to the stores that a query reads."""

from datetime import datetime

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.reading.query.cluster import ClusterSpec, open_stores
from commitlake.pipelines.reading.query.replicas import replica_to_query
from commitlake.pipelines.storage.store.context import JobContext, resolve_time
from commitlake.pipelines.storage.store.past import epoch_ms
from commitlake.pipelines.storage.store.store import StoreTables


def stores_to_read(
    context: JobContext, cluster: ClusterSpec | None, replica: str | None
) -> dict[str, StoreTables]:
    """Open the stores that a query should read, by broker name, replacing each with its requested replica."""
    stores = open_stores(context, cluster)
    return {broker: replica_to_query(store, replica, context.info) for broker, store in stores.items()}


def resolve_as_of(context: JobContext, store: StoreTables, as_of: int | str | datetime | None) -> int | None:
    """Convert `as_of` to epoch milliseconds. Unlike other time options, it also accepts any Spark timestamp literal."""
    is_year = isinstance(as_of, str) and len(as_of) == len("2026") and as_of.isdigit()
    try:
        return resolve_time(context, "--as-of", f"{as_of}-01-01" if is_year else as_of, store=store)
    except BadInput as invalid:
        if invalid.code != "INVALID_TIME":
            raise
        return resolve_time(context, "--as-of", epoch_ms(store.spark, "--as-of", str(as_of)), store=store)
