"""Run one round of replication: register with the master, truncate diverging records, copy new ones and acknowledge."""

import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.targets.registry import note_masters_targets
from commitlake.pipelines.replication.replicate import copy_log
from commitlake.pipelines.replication.replicate.acks import (
    plan_ack,
    plan_first_ack,
    plan_replica_list,
    replica_id_of,
)
from commitlake.pipelines.replication.replicate.copy_log import (
    corrupt_record_errors,
    next_batch,
    plan_copy,
    plan_start,
    start_of,
)
from commitlake.pipelines.replication.replicate.erasures import exchange_erasures
from commitlake.pipelines.replication.replicate.fence import plan_verified_fence
from commitlake.pipelines.replication.replicate.join import expect_joins, plan_role, settings_of_slave
from commitlake.pipelines.replication.replicate.journals import ingestion_writes, plan_outcomes
from commitlake.pipelines.replication.replicate.master import Master, open_master
from commitlake.pipelines.replication.replicate.master_settings import record_master_settings
from commitlake.pipelines.replication.replicate.metadata import (
    offset_planners,
    plan_epochs,
    plan_metadata,
    plan_offset_history,
    plan_unsubscribed,
)
from commitlake.pipelines.replication.replicate.truncate import (
    finish_truncation,
    truncate,
    unreported_truncation,
)
from commitlake.pipelines.storage.provisioning.create import make_store, make_tables
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.commit_in_parts import commit_in_parts
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.holes import holes_of_log, joined
from commitlake.pipelines.storage.store.log_id import follow_log_id
from commitlake.pipelines.storage.store.log_offsets import has_begun, read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.replicas import has_followed
from commitlake.pipelines.storage.store.role import follows, is_slave, master_of, settings_now
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.threads import spark_thread_pool
from commitlake.schemas import FAILURES, SKIPS


@dataclass(frozen=True)
class ReplicationOptions:
    """The options of the `replicate` operation."""

    master_uri: str | None
    replica_id: str | None = None
    from_last_file: bool = False


def expect_named(slave: StoreTables, master_uri: str | None) -> str:
    """Return `master_uri`, defaulting to the slave's current master. Raises BadInput if there is neither."""
    if master_uri is not None:
        return master_uri
    known = master_of(slave.snapshot()) if slave.exists() else None
    if known is None:
        raise BadInput(
            f"--master is missing: {slave.uri} has no master yet, so give the URI of the store to replicate.",
            code="MISSING_OPTION",
        )
    return known


@dataclass(frozen=True)
class ReplicationLink:
    """The master that a slave replicates from, and the id under which that master tracks the slave.

    If an earlier run crashed while truncating the slave's log, connecting finishes that truncation. `truncated_from` is then
    the offset at which the log was truncated, so that it can be reported to the user.
    """

    master: Master
    replica_id: str
    truncated_from: int | None = None


def join_master(slave: StoreTables, options: ReplicationOptions, now_ms: int) -> ReplicationLink:
    """Create the store if needed, give it the slave role and register it with the master.

    Raises:
        BadInput: If the store cannot replicate from this master. Its log is then unchanged.
    """
    named, exists = open_master(slave, expect_named(slave, options.master_uri)), slave.exists()
    if exists and is_slave(named.snapshot()):
        _expect_no_half_promotion(slave.snapshot(), named.snapshot())
    master = Master.read(named)
    broker_id = slave.settings["brokerId"] if exists else 0
    replica_id = replica_id_of(master.snapshot, slave, options.replica_id, broker_id)
    first_ack = partial(plan_first_ack, replica_id=replica_id, uri=slave.uri, now_ms=now_ms)
    if not exists:
        make_store(slave, settings_of_slave(master, replica_id))
        commit(master.store, partial(first_ack, has_log=False))
        return ReplicationLink(master, replica_id)
    make_tables(slave)  # some may be deleted, or absent in an earlier format
    snapshot = slave.snapshot()
    known = settings_now(snapshot)
    known_master = master if follows(snapshot, master.uri) else None  # another store may be named by mistake
    truncation_offsets = [finish_truncation(slave, known_master) if is_slave(snapshot) else None]
    expect_joins(slave.snapshot(), master)
    commit(master.store, partial(first_ack, has_log=has_begun(slave.snapshot())))
    taken = commit(slave, lambda snapshot: plan_role(snapshot, master, replica_id, known, now_ms))
    # Fence until one run has completed, because an interrupted run may have taken the role without fencing.
    is_new = taken.plan.writes or not has_followed(slave.snapshot(), master.uri)
    if is_new:
        truncation_offsets.append(_fence(slave, master))
    return ReplicationLink(master, replica_id, _first_of(truncation_offsets))


def _expect_no_half_promotion(snapshot: Snapshot, other: Snapshot) -> None:
    """Raise BadInput if an interrupted promotion has left both this store and `other` as slaves."""
    for new, old in ((other, snapshot), (snapshot, other)):
        # The store being promoted is the one that has actually replicated from the other.
        if follows(old, new.store.uri) and has_followed(new, old.store.uri):
            raise BadInput(
                f"The stores at {snapshot.store.uri} and {other.store.uri} are both slaves because a promotion is "
                f"running or was interrupted. Complete it with `commitlake promote --store {shlex.quote(new.store.uri)} "
                f"--old-master {shlex.quote(old.store.uri)}`, then replicate again.",
                code="PROMOTION_INCOMPLETE",
            )


def _first_of(truncation_offsets: Iterable[int | None]) -> int | None:
    return min((offset for offset in truncation_offsets if offset is not None), default=None)


def _fence(slave: StoreTables, master: Master) -> int | None:
    """Commit an empty append, so that writes prepared before this store became a slave conflict and are rejected.

    If a log truncation is pending, complete it afterwards and return its offset.
    """
    commit(slave, partial(plan_verified_fence, master_uri=master.uri))
    return finish_truncation(slave, master)


def follow(context: JobContext, joined: ReplicationLink, from_last_file: bool) -> dict[str, Any]:
    """Copy everything in the master's snapshot and acknowledge it. Returns the fields of ReplicateResult."""
    slave = context.store
    master = joined.master.reaching(read_unverified_log_offsets(slave.snapshot()).next_offset)
    truncated_from = _truncate_to_master(context, master, joined.truncated_from)
    result = copy_master(context, master, from_last_file)
    acknowledge(context, master, joined.replica_id, result["reached"])
    context.commit(partial(plan_replica_list, master=master.store.snapshot(), now_ms=context.now_ms))
    return {
        "copied": result["copied"],
        "max_offset": result["reached"],
        "truncated_from": truncated_from,
    }


def copy_master(context: JobContext, master: Master, from_last_file: bool) -> Mapping[str, Any]:
    """Copy the master's snapshot to a slave whose log is a prefix of it. Returns the summed fields of CopyStep."""
    slave = context.store
    follow_log_id(slave, master.snapshot)
    record_master_settings(slave, master)
    note_masters_targets(slave, master.snapshot)
    exchange_erasures(context, master.store)
    part_bytes = copy_log.PART_BYTES
    start = start_of(slave.snapshot(), master, from_last_file)
    with spark_thread_pool(context.spark) as thread:
        first_part = thread.submit(next_batch, master, start, part_bytes)
        context.commit(partial(plan_unsubscribed, master=master))
        context.commit(lambda snapshot: _plan_before_rows(snapshot, master, from_last_file))
    with (
        context.progress("copying", max(0, master.end - start), "bytes") as advance,
        corrupt_record_errors(master),
    ):
        ahead, reached = first_part.result(), start

        def count(part: Any) -> None:
            nonlocal reached
            advance(part["reached"] - reached)
            reached = part["reached"]

        result = commit_in_parts(
            context.commit,
            lambda snapshot, _: _with_journal(
                snapshot, master, plan_copy(snapshot, master, part_bytes, ahead)
            ),
            ("copied",),
            after_each=count,
        )
    # Before the offsets, or a message that a group has left out or passed over would count as consumed.
    for table in (FAILURES, SKIPS):
        context.commit(partial(plan_outcomes, master=master, table=table))
    context.commit(partial(plan_offset_history, master=master))
    for planner in offset_planners(slave.snapshot(), master):
        context.commit(planner)
    return result


def acknowledge(context: JobContext, master: Master, replica_id: str, offset: int) -> None:
    """Record on the master that this slave has its log up to `offset`."""
    ack = partial(
        plan_ack,
        replica_id=replica_id,
        uri=context.store.uri,
        acked_offset=offset,
        now_ms=context.now_ms,
        is_whole=not _has_local_hole(context, master),
    )
    commit(master.store, ack)


def _with_journal(snapshot: Snapshot, master: Master, plan: Plan) -> Plan:
    """Extend a log replication plan so that it first copies the master's record of already ingested input files."""
    writes = ingestion_writes(snapshot, master)
    return replace(plan, writes=(*writes, *plan.writes), follows_master=master.uri) if writes else plan


def _has_local_hole(context: JobContext, master: Master) -> bool:
    """Warn and return True if the slave has lost records to damaged files that the master still has."""
    masters = joined([(row.from_offset, row.to_offset) for row in holes_of_log(master.snapshot)])
    own = [
        (row.from_offset, row.to_offset)
        for row in holes_of_log(context.store.snapshot())
        if row.to_offset > master.log_offsets.min_offset
        and not any(begin <= row.from_offset and row.to_offset <= end for begin, end in masters)
    ]
    if own:
        begin, end = own[0]
        context.warn(
            f"this slave has lost bytes {begin} to {end} of its log (see the holes table), so it is not an in-sync "
            f"replica. Create a complete one with `commitlake replicate --store NEW --master {shlex.quote(master.uri)}`"
        )
    return bool(own)


def _plan_before_rows(snapshot: Snapshot, master: Master, from_last_file: bool) -> Plan:
    """Plan the writes that must precede copied records: metadata, the log start offset and epochs.

    Writing epochs first ensures that an interrupted copy leaves no records of an unknown epoch.
    """
    parts = (
        plan_metadata(snapshot, master),
        plan_start(snapshot, master, from_last_file),
        plan_epochs(snapshot, master),
    )
    writes = tuple(write for part in parts for write in part.writes)
    return Plan(writes, concurrent_writes=len(writes), follows_master=master.uri)


def _truncate_to_master(context: JobContext, master: Master, made_before: int | None) -> int | None:
    """Remove the slave's records that the master never had, as after a failover, and warn about it.

    Returns the offset at which this run or an interrupted earlier one truncated the log, or None.

    Args:
        made_before: Offset of an interrupted truncation that this run completed while connecting to the master.
    """
    # A concurrent run may have recorded a truncation since this one joined.
    truncation_offsets = [made_before, finish_truncation(context.store, master)]
    snapshot = context.store.snapshot()
    if (
        has_begun(snapshot)
        and expect_joins(snapshot, master) < read_unverified_log_offsets(snapshot).next_offset
    ):
        point = partial(expect_joins, master=master)
        truncation_offsets.append(truncate(context.store, point, master.uri, master))
    truncated_from = _first_of(truncation_offsets)
    if truncated_from is None:
        truncated_from = unreported_truncation(context.store.snapshot())
    if truncated_from is not None:
        context.wrote = True
        context.warn(
            f"truncated the log from byte {truncated_from} on, because the master never had those records. They are kept in "
            "cut_rows"
        )
    return truncated_from
