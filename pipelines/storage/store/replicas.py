"""Track replicas and their acknowledged offsets. See docs/rocketmq/consume-filter-ha.md, sections 5.4 and 5.5.

A master's `replicas` table has a row per slave that has reported. Each replication run copies those rows to the slave and
adds one for the master, so that the slave knows its peers if the master fails.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.store.former_replicas import (
    former_replica_writes,
    other_directories,
    read_former_replicas,
)
from commitlake.pipelines.storage.store.lock import is_same_directory
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.role import NO_MASTER, is_slave, settings_now
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import REPLICAS

MASTERS_ID = "0"


@dataclass(frozen=True)
class Replica:
    """A row of the `replicas` table.

    Attributes:
        acked_offset: The replica's log end offset in bytes. On a slave, the row that describes the master holds the
            master's high watermark instead.
        in_sync: Whether its lag was at most haMaxGapNotInSync when it last reported.
    """

    replica_id: str
    uri: str
    role: str
    acked_offset: int
    in_sync: bool
    updated_timestamp: int


def read_replicas(snapshot: Snapshot) -> Mapping[str, Replica]:
    """Return all replicas by id."""
    return {row.replica_id: Replica(**row.asDict()) for row in snapshot.rows(REPLICAS)}


def read_slaves(snapshot: Snapshot) -> Mapping[str, Replica]:
    """Return the slaves by replica id. If this store was promoted from slave to master, its own old row is left out."""
    slaves = {name: each for name, each in read_replicas(snapshot).items() if name != MASTERS_ID}
    if is_slave(snapshot):
        return slaves
    return {
        name: each for name, each in slaves.items() if not is_same_directory(each.uri, snapshot.store.uri)
    }


def has_followed(snapshot: Snapshot, master_uri: str) -> bool:
    """Return whether the slave has completed a replication run from this master.

    Until then, its log may contain rows that the master never had.
    """
    known = read_replicas(snapshot).get(MASTERS_ID)
    return known is not None and known.uri != NO_MASTER and is_same_directory(known.uri, master_uri)


def is_in_sync(snapshot: Snapshot, acked_offset: int, log_end: int) -> bool:
    """Return whether a replica that has acknowledged `acked_offset` belongs in the in-sync replica set.

    With allAckInSyncStateSet it must have reached the high watermark, which must never move backwards.
    """
    settings = settings_now(snapshot)
    if settings["allAckInSyncStateSet"] and acked_offset < confirm_offset(snapshot, log_end):
        return False
    return bool(log_end - acked_offset <= settings["haMaxGapNotInSync"])


def in_sync_count(snapshot: Snapshot) -> int:
    """Return the number of in-sync replicas, including the master (RocketMQ's SyncStateSet)."""
    return 1 + sum(each.in_sync for each in read_slaves(snapshot).values())


def expect_enough_copies(snapshot: Snapshot) -> None:
    """Raise StoreError if a SYNC_MASTER has fewer in-sync replicas than minInSyncReplicas."""
    settings = settings_now(snapshot)
    if settings["brokerRole"] != "SYNC_MASTER":
        return
    copies, need = in_sync_count(snapshot), settings["minInSyncReplicas"]
    if copies < need:
        raise StoreError(
            f"IN_SYNC_REPLICAS_NOT_ENOUGH: {copies} of the store's replicas are in sync, including the master; expected at "
            f"least {need} (minInSyncReplicas). Nothing was written. Run `commitlake replicate` on the slaves, then retry.",
            code="IN_SYNC_REPLICAS_NOT_ENOUGH",
        )


def is_acknowledged(snapshot: Snapshot, offset: int) -> bool:
    """Return whether enough replicas have the log up to `offset` to acknowledge a put.

    That takes `inSyncReplicas` including the master, and with allAckInSyncStateSet also every in-sync replica.
    """
    settings, slaves = settings_now(snapshot), read_slaves(snapshot).values()
    copies = 1 + sum(each.acked_offset >= offset for each in slaves)
    is_lacking = any(each.in_sync and each.acked_offset < offset for each in slaves)
    return copies >= settings["inSyncReplicas"] and not (settings["allAckInSyncStateSet"] and is_lacking)


def confirm_offset(snapshot: Snapshot, log_end: int) -> int:
    """Return the high watermark: the physical offset up to which consumers may read.

    On a master it is the log end, or with allAckInSyncStateSet the lowest in-sync offset. A slave uses the value from its
    last replication run, and 0 before the first.
    """
    if is_slave(snapshot):
        master = read_replicas(snapshot).get(MASTERS_ID)
        return 0 if master is None else min(log_end, master.acked_offset)
    if not settings_now(snapshot)["allAckInSyncStateSet"]:
        return log_end
    return min([log_end, *(each.acked_offset for each in read_slaves(snapshot).values() if each.in_sync)])


def acks_within_log(snapshot: Snapshot) -> tuple[Write, ...]:
    """Plan to lower any replica acknowledgement that lies beyond the master's log end. Runs before an append.

    After a restore or truncation, a slave's rows beyond the log end differ from those about to be appended.
    """
    settings = settings_now(snapshot)
    if (
        settings["inSyncReplicas"] <= 1 and not settings["allAckInSyncStateSet"]
    ):  # acknowledgements are unused
        return ()
    log_end = read_unverified_log_offsets(snapshot).next_offset
    if all(each.acked_offset <= log_end for each in read_replicas(snapshot).values()):
        return ()
    # Use a new snapshot: a slave may have acknowledged rows appended after the log was pinned.
    return acks_up_to(snapshot, read_unverified_log_offsets(Snapshot(snapshot.store)).next_offset)


def acks_up_to(snapshot: Snapshot, offset: int) -> tuple[Write, ...]:
    """Plan to cap every replica's acknowledged offset at `offset`. Returns no write if none exceeds it."""
    known = read_replicas(snapshot)
    within = {
        name: replace(each, acked_offset=min(each.acked_offset, offset)) for name, each in known.items()
    }
    return write_if_changed(snapshot, REPLICAS, known, within)


def plan_forget(snapshot: Snapshot, uri: str) -> Plan:
    """Plan to unregister the slave or former replica at `uri`, so that nothing waits for it. Empty if it is unknown."""
    known = read_replicas(snapshot)
    kept = {name: each for name, each in known.items() if not is_same_directory(each.uri, uri)}
    former = former_replica_writes(snapshot, other_directories(read_former_replicas(snapshot), [uri]))
    return Plan((*former, *write_if_changed(snapshot, REPLICAS, known, kept)))
