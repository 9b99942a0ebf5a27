"""The lag of a store's targets, for retention, metrics and the report."""

from dataclasses import dataclass

from pyspark.sql import functions as F

from commitlake.pipelines.reading.materialize.position import truncated_to
from commitlake.pipelines.reading.materialize.registry import Registration, own_registrations
from commitlake.pipelines.reading.materialize.target import Target
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, CUTS


@dataclass(frozen=True)
class TargetStatus:
    """A registered target.

    Attributes:
        next_offset: The physical offset from which it still needs the log. 0 if it has a problem.
        problem: Why its position is unknown, if it is.
    """

    uri: str
    topic: str
    is_upsert: bool = False
    next_offset: int = 0
    problem: str | None = None


def target_statuses(snapshot: Snapshot) -> list[TargetStatus]:
    """Return the status of each registered target, except those that another store has taken over. Never raises for one."""
    found = (_status(snapshot, registration) for registration in own_registrations(snapshot))
    return [status for status in found if status is not None]


def backlog(snapshot: Snapshot, status: TargetStatus) -> tuple[int, int | None]:
    """Return the number of messages that a target has yet to process, and their earliest store time."""
    is_waiting = (F.col("topic") == status.topic) & (F.col("physical_offset") >= status.next_offset)
    waiting = snapshot.read(COMMITLOG).where(is_waiting & has_queue_entry())
    messages, earliest_ms = waiting.agg(F.count("*"), F.min("store_timestamp")).collect()[0]
    return messages, earliest_ms


def _status(snapshot: Snapshot, registration: Registration) -> TargetStatus | None:
    uri, topic = registration.uri, registration.topic
    try:
        target = Target(snapshot.store.spark, uri)
        if target.definition is None:
            return TargetStatus(uri, topic, problem="it no longer exists")
        if not target.belongs_to(snapshot.store.uri):
            return None
        position = target.position
    except Exception as failure:
        first_line = str(failure).strip().partition("\n")[0]
        return TargetStatus(uri, topic, problem=f"it cannot be read ({first_line})")
    append_seq = snapshot.transaction_version(COMMITLOG)
    cut = truncated_to(
        position, [(row.append_seq, row.physical_offset) for row in snapshot.rows(CUTS)], append_seq
    )
    return TargetStatus(
        uri, topic, bool(target.definition.upsert_key), position.offset if cut is None else cut
    )
