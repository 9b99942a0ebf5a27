"""Record replication progress in the `replicas` table (docs/rocketmq/consume-filter-ha.md 5.4).

A slave writes its acknowledged offset to the master's table, and keeps a copy of the replica set in its own.
"""

from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.reading.query.replicas import AUTO, MASTER
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.former_replicas import (
    former_replica_writes,
    read_former_replicas,
)
from commitlake.pipelines.storage.store.lock import is_same_directory
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets, read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.replicas import (
    MASTERS_ID,
    Replica,
    confirm_offset,
    is_in_sync,
    read_replicas,
)
from commitlake.pipelines.storage.store.role import NO_MASTER, SLAVE, is_slave, settings_now
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import REPLICAS

# Minimum interval between the acknowledgements of an idle slave, like RocketMQ's heartbeat.
HEARTBEAT_MS = 60_000


def replica_id_of(snapshot: Snapshot, slave: StoreTables, given: str | None, broker_id: int) -> str:
    """Choose a slave's id: `given`, else its registered id, else its brokerId, else the next free number.

    Args:
        snapshot: A snapshot of the master.

    Raises:
        BadInput: If the id is invalid or belongs to another store.
    """
    if given is not None:
        _expect_valid(given)
    known = read_replicas(snapshot)
    mine = [each.replica_id for each in known.values() if is_same_directory(each.uri, slave.uri)]
    replica_id = given or (mine[0] if mine else None) or (str(broker_id) if broker_id > 0 else None)
    if replica_id is None:
        return str(next(number for number in range(1, len(known) + 2) if str(number) not in known))
    _expect_of_no_other(snapshot, known, replica_id, slave.uri)
    return replica_id


def _expect_valid(replica_id: str) -> None:
    """Raise BadInput for an id that is blank, reserved by `--replica`, or a number with a leading zero."""
    is_odd_number = replica_id.isdecimal() and replica_id.startswith("0")
    if is_odd_number or replica_id in (MASTER, AUTO) or not replica_id.strip():
        raise BadInput(
            f"--replica-id is {replica_id!r}; expected a name, or a number from 1 without leading zeros. The ids 0, "
            f"{MASTER} and {AUTO} are reserved.",
            code="INVALID_REPLICA_ID",
        )


def _expect_of_no_other(snapshot: Snapshot, known: Mapping[str, Replica], replica_id: str, uri: str) -> None:
    """Raise BadInput if the replica id is registered for another store that still exists."""
    other = known.get(replica_id)
    if (
        other is None
        or is_same_directory(other.uri, uri)
        or not StoreTables(snapshot.store.spark, other.uri).exists()
    ):
        return
    raise BadInput(
        f"The replica id {replica_id} belongs to the store at {other.uri}; give {uri} another --replica-id.",
        code="REPLICA_ID_IN_USE",
    )


def plan_ack(
    snapshot: Snapshot, replica_id: str, uri: str, acked_offset: int, now_ms: int, is_whole: bool = True
) -> Plan:
    """Plan recording a slave's acknowledged offset on the master, replacing any row under its previous id.

    Args:
        is_whole: False if the slave has lost records that the master has, which makes it out of sync.

    Raises:
        BadInput: If a concurrently created slave has taken the id.
    """
    known = read_replicas(snapshot)
    _expect_of_no_other(snapshot, known, replica_id, uri)
    # Compare with the current log end, because the master may have grown during the copy.
    in_sync = is_whole and is_in_sync(
        snapshot, acked_offset, read_unverified_log_offsets(snapshot).next_offset
    )
    now = Replica(replica_id, uri, SLAVE, acked_offset, in_sync, now_ms)
    others = {name: each for name, each in known.items() if not is_same_directory(each.uri, uri)}
    return Plan(_write_changes(snapshot, known, {**others, replica_id: now}))


def plan_first_ack(snapshot: Snapshot, replica_id: str, uri: str, now_ms: int, has_log: bool) -> Plan:
    """Plan registering a slave on the master, as out of sync, before it copies anything.

    A registered slave is left unchanged, unless it has lost its log.

    Raises:
        BadInput: If another store has the id, so that the second of two concurrently created slaves fails early.
    """
    known = read_replicas(snapshot)
    _expect_of_no_other(snapshot, known, replica_id, uri)
    before = [each for each in known.values() if is_same_directory(each.uri, uri)]
    if before and (has_log or not any(each.acked_offset for each in before)):
        return Plan()
    others = {name: each for name, each in known.items() if each not in before}
    new = Replica(replica_id, uri, SLAVE, 0, False, now_ms)
    return Plan(write_if_changed(snapshot, REPLICAS, known, {**others, replica_id: new}))


def demotion_writes(snapshot: Snapshot, now_ms: int) -> tuple[Write, ...]:
    """Return the write to the `replicas` table that prepares a store to become the slave of a new master.

    It records that the store has not replicated from that master yet. It also saves the high watermark and a demoted
    master's `brokerRole`, so that the role can be restored if the store is promoted again before it replicates.
    """
    known = read_replicas(snapshot)
    if not is_slave(snapshot):
        confirmed = confirm_offset(snapshot, read_unverified_log_offsets(snapshot).next_offset)
        before = Replica(
            MASTERS_ID, NO_MASTER, str(settings_now(snapshot)["brokerRole"]), confirmed, True, now_ms
        )
    elif MASTERS_ID in known:
        before = replace(known[MASTERS_ID], uri=NO_MASTER)
    else:
        return ()
    return write_if_changed(snapshot, REPLICAS, known, {**known, MASTERS_ID: before})


def plan_replica_list(snapshot: Snapshot, master: Snapshot, now_ms: int) -> Plan:
    """Plan storing the master's replica list and high watermark on the slave, for dispatch and failover decisions.

    Args:
        master: A snapshot of the master taken after this slave's acknowledgement.
    """
    confirmed = confirm_offset(master, read_log_offsets(master).next_offset)
    role = str(settings_now(master)["brokerRole"])
    itself = Replica(MASTERS_ID, master.store.uri, role, confirmed, True, now_ms)
    writes = _write_changes(snapshot, read_replicas(snapshot), {**read_replicas(master), MASTERS_ID: itself})
    if len(read_epochs(master)) > 1:
        writes = (*former_replica_writes(snapshot, read_former_replicas(master)), *writes)
    return Plan(writes, follows_master=master.store.uri)


def _write_changes(
    snapshot: Snapshot, before: Mapping[str, Replica], after: Mapping[str, Replica]
) -> tuple[Write, ...]:
    """Return the write that updates the `replicas` table, skipping heartbeats less than HEARTBEAT_MS apart."""

    def without_times(replicas: Mapping[str, Replica]) -> list[dict[str, Any]]:
        return [asdict(replicas[name]) | {"updated_timestamp": 0} for name in sorted(replicas)]

    is_recent = all(
        abs(after[name].updated_timestamp - each.updated_timestamp) < HEARTBEAT_MS
        for name, each in before.items()
        if name in after
    )
    if is_recent and without_times(before) == without_times(after):
        return ()
    return write_if_changed(snapshot, REPLICAS, before, after)
