"""Decide whether a store can become the slave of a master, and find the offset at which their logs diverge."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.replication.replicate.acks import demotion_writes
from commitlake.pipelines.replication.replicate.divergence import NEW_SLAVE_ADVICE, LogComparison, LogOutline
from commitlake.pipelines.replication.replicate.master import Master, queues_from, rows_from
from commitlake.pipelines.storage.log.one_row import diverging_record, first_records_differ, last_row
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX, Settings
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.holes import holes_of_log
from commitlake.pipelines.storage.store.lock import is_same_directory
from commitlake.pipelines.storage.store.log_offsets import has_begun, read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.replicas import read_replicas
from commitlake.pipelines.storage.store.role import SLAVE, follows, settings_now, without_role
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, CUTS, STORE_SETTINGS


def settings_of_slave(master: Master, replica_id: str) -> dict[str, str]:
    """Return the settings of a new slave: the master's, with the slave's own role and id."""
    return {**without_role(master.store.settings.given), **_role(master, replica_id)}


def _role(master: Master, replica_id: str) -> dict[str, str]:
    number = replica_id if _is_number(replica_id) else "1"
    return {"brokerRole": SLAVE, "haMasterAddress": master.uri, "brokerId": number}


def _role_in(settings: Settings | Mapping[str, str]) -> tuple[Any, Any]:
    return settings["brokerRole"], settings["haMasterAddress"]


def _is_number(replica_id: str) -> bool:
    """Whether a replica id can also serve as RocketMQ's brokerId, which is a Java long."""
    return replica_id.isascii() and replica_id.isdecimal() and int(replica_id) <= LONG_MAX


def plan_role(snapshot: Snapshot, master: Master, replica_id: str, known: Settings, now_ms: int) -> Plan:
    """Plan giving the store the slave role. Empty if it already follows this master.

    Args:
        known: The store's settings when its log was compared with the master's.

    Raises:
        StoreError: If the store's role has changed since then.
    """
    own = settings_now(snapshot)
    wanted = _role(master, replica_id)
    if follows(snapshot, master.uri):  # possibly under a different URI for the same directory
        wanted["haMasterAddress"] = str(own["haMasterAddress"])
    # A concurrent run may have made the same change.
    if _role_in(own) not in (_role_in(known), _role_in(wanted)):
        raise StoreError(
            f"The store at {snapshot.store.uri} was promoted or follows another master since this run started. Nothing "
            "was changed; check its role with `commitlake settings` before retrying.",
            code="ROLE_CHANGED",
        )
    if own["brokerId"] > 0 and not _is_number(replica_id):
        wanted.pop("brokerId")
    if all(own.given.get(name) == value for name, value in wanted.items()):
        return Plan()
    role = snapshot.replace(STORE_SETTINGS, sorted({**own.given, **wanted}.items()))
    return Plan((*demotion_writes(snapshot, now_ms), role))


def expect_joins(snapshot: Snapshot, master: Master) -> int:
    """Return the offset up to which the slave's log matches the master's. Later records must be truncated.

    Raises:
        BadInput: If the segment sizes differ, the logs are unrelated or diverged without a promotion, or the master has
            deleted records that the slave needs.
    """
    log_offsets = read_unverified_log_offsets(snapshot)
    master = master.reaching(log_offsets.next_offset)
    point = joining_point(snapshot, master)
    if point < log_offsets.next_offset:
        _expect_no_expired_claims(snapshot, point, master)
    return point


def _expect_no_expired_claims(snapshot: Snapshot, point: int, master: Master) -> None:
    """Raise BadInput if truncating the slave's log would leave it unable to deliver a message.

    Truncation can remove the record of a scheduled message's delivery, so the message must be delivered again. That is
    impossible if retention on the slave has already deleted the original.
    """
    begins, masters = read_unverified_log_offsets(snapshot).min_offset, master.log_offsets.min_offset
    source = F.col("source_offset")
    is_pending = F.col("claim").isNotNull() & (source >= masters) & (source < begins)
    pending = rows_from(snapshot, point).where(is_pending).agg(F.min(source).alias("first")).first()
    if pending is not None and pending["first"] is not None:
        raise BadInput(
            f"The store at {snapshot.store.uri} cannot become a replica of {master.uri}: retention has deleted its copy of "
            f"the message at byte {pending['first']}, which was not yet delivered or resolved when the two logs diverged "
            f"at byte {point}. {NEW_SLAVE_ADVICE}",
            code="REPLICA_OUT_OF_RANGE",
        )


def joining_point(snapshot: Snapshot, master: Master) -> int:
    """Return the offset at which the slave's log diverges from the given snapshot of the master."""
    _expect_same_segments(snapshot, master)
    log_offsets = read_unverified_log_offsets(snapshot)
    if not has_begun(snapshot):
        return log_offsets.next_offset
    if snapshot.is_empty(COMMITLOG) and not holes_of_log(snapshot):
        _expect_not_expired(snapshot, log_offsets.next_offset, master)
        return log_offsets.next_offset
    point = compare_logs(snapshot, master).diverging_offset()
    _expect_not_expired(snapshot, point, master)
    return point


def compare_logs(snapshot: Snapshot, master: Master) -> LogComparison:
    """Return the comparison of a store's log with the master's."""
    own = read_unverified_log_offsets(snapshot)
    return LogComparison(
        LogOutline(snapshot.store.uri, own.min_offset, own.next_offset, read_epochs(snapshot)),
        LogOutline(master.uri, master.log_offsets.min_offset, master.end, master.epochs),
        _StoredEvidence(snapshot, master),
    )


@dataclass(frozen=True)
class _StoredEvidence:
    """The `LogEvidence` of two stores."""

    slave: Snapshot
    master: Master

    def record_across(self, offset: int) -> int | None:
        row = last_row(self.slave, offset)
        return (
            row.physical_offset if row is not None and row.physical_offset + row.size_bytes > offset else None
        )

    def mismatch_before(self, offset: int) -> int | None:
        row = diverging_record(self.slave, offset, self.master.snapshot)
        return None if row is None else row.physical_offset

    def differ_from(self, offset: int) -> bool:
        return first_records_differ(self.slave, offset, self.master.snapshot)

    def master_truncations(self) -> list[int]:
        return [row.physical_offset for row in self.master.snapshot.rows(CUTS)]

    def knows_master(self) -> bool:
        known = (each.uri for each in read_replicas(self.slave).values() if each.uri)
        return follows(self.slave, self.master.uri) or any(
            is_same_directory(uri, self.master.uri) for uri in known
        )


def _expect_not_expired(snapshot: Snapshot, end: int, master: Master) -> None:
    """Raise BadInput if retention on the master has deleted the records that the slave needs next."""
    if end < master.log_offsets.min_offset and not _is_blank(snapshot, end, master):
        raise BadInput(
            f"The slave's log ends at byte {end}, but the master's starts at {master.log_offsets.min_offset}: the records "
            f"in between have expired. {NEW_SLAVE_ADVICE}",
            code="REPLICA_OUT_OF_RANGE",
        )


def _is_blank(snapshot: Snapshot, end: int, master: Master) -> bool:
    """Whether only padding, and no message, lies between the slave's log end (`end`) and the master's log start.

    This holds if the gap is shorter than a segment and no queue offset is skipped across it.
    """
    begins, segment_bytes = master.log_offsets.min_offset, settings_now(master.snapshot).segment_bytes
    if begins % segment_bytes or begins - end >= segment_bytes:
        return False
    own, masters = (
        queues_from(snapshot, read_unverified_log_offsets(snapshot), end),
        master.queues_from(begins),
    )
    return all(own.get(queue, 0) == masters.get(queue, 0) for queue in {**own, **masters})


def _expect_same_segments(snapshot: Snapshot, master: Master) -> None:
    own, theirs = settings_now(snapshot).segment_bytes, settings_now(master.snapshot).segment_bytes
    if own != theirs:
        raise BadInput(
            f"The slave's segments have {own} bytes (mappedFileSizeCommitLog), the master's {theirs}, so record offsets "
            f"would differ. {NEW_SLAVE_ADVICE}",
            code="SEGMENT_SIZE_MISMATCH",
        )
