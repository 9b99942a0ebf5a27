"""Tell a master which of its slaves keep running, because a put can expect an acknowledgement only from those.

Such a slave renews a lease in the master's directory, which needs no commit.
"""

import hashlib

from commitlake.pipelines.storage.store.leases import LOCK_MS, forget_renewals, renew, renewed_until
from commitlake.pipelines.storage.store.replicas import read_slaves
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.times import system_time_ms


def announce_slave(master: StoreTables, slave_uri: str) -> None:
    """Record that a slave keeps running. This lapses after LOCK_MS."""
    renew(master, _holder(slave_uri), system_time_ms() + LOCK_MS)


def withdraw_slave(master: StoreTables, slave_uri: str) -> None:
    """Record that a slave has stopped."""
    forget_renewals(master, _holder(slave_uri))


def has_running_slave(snapshot: Snapshot) -> bool:
    """Return whether an in-sync slave of the store keeps running."""
    now_ms = system_time_ms()
    return any(
        each.in_sync and (renewed_until(snapshot.store, _holder(each.uri)) or 0) > now_ms
        for each in read_slaves(snapshot).values()
    )


def _holder(slave_uri: str) -> str:
    return f"slave-{hashlib.sha256(slave_uri.encode()).hexdigest()[:16]}"
