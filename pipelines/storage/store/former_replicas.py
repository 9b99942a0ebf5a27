"""Remember the replicas from before a failover.

A promotion clears `replicas`, so that puts and retention do not wait for stores that may be lost. Those stores still hold
messages, so erasures do wait for them.
"""

from collections.abc import Iterable

from commitlake.pipelines.storage.store.lock import is_same_directory
from commitlake.pipelines.storage.store.plan import Write
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import FORMER_REPLICAS


def read_former_replicas(snapshot: Snapshot) -> list[str]:
    """Return their sorted URIs, including those that have rejoined. On a slave, one of them may be its own."""
    return (
        []
        if snapshot.is_empty(FORMER_REPLICAS)
        else sorted(row.uri for row in snapshot.rows(FORMER_REPLICAS))
    )


def former_replica_writes(snapshot: Snapshot, uris: Iterable[str]) -> tuple[Write, ...]:
    """Return the write, if any, that makes `uris` the store's former replicas."""
    wanted = sorted(other_directories(uris, ()))
    if wanted == read_former_replicas(snapshot):
        return ()
    return (snapshot.replace(FORMER_REPLICAS, [(uri,) for uri in wanted]),)


def other_directories(uris: Iterable[str], excluded: Iterable[str]) -> list[str]:
    """Return one spelling of each directory that is not excluded.

    >>> other_directories(["s3a://b/one", "s3a://b/two", "s3a://b/one"], ["s3a://b/two"])
    ['s3a://b/one']
    """
    seen, found = list(excluded), []
    for uri in uris:
        if not any(is_same_directory(uri, other) for other in seen):
            seen.append(uri)
            found.append(uri)
    return found
