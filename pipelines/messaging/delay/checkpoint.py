"""Keep the checkpoint of a running job's deliveries in memory, so that not each of them needs a second commit.

A lost checkpoint costs only time, because the log records which messages were delivered.
"""

from dataclasses import dataclass, replace

from commitlake.pipelines.messaging.delay.deliver import (
    FOLLOWER,
    DeliveryStep,
    DueBacklog,
    plan_deliver,
    settled_ms,
)
from commitlake.pipelines.storage.log.backlog import Backlog
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.progress import NOTHING_SEEN, ClockProgress, seen_by, seen_write
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG


@dataclass(frozen=True)
class _Unsaved:
    """A checkpoint, and the state of the store that it holds for.

    Attributes:
        stored: The checkpoint in `progress`, which a truncation resets.
        log_version: A version of the log that has the deliveries, with the id `log_commit`.
    """

    seen: ClockProgress
    stored: ClockProgress
    log_version: int
    log_commit: str | None

    def holds_in(self, snapshot: Snapshot) -> bool:
        return (
            seen_by(snapshot, FOLLOWER) == self.stored
            and snapshot.version(COMMITLOG) >= self.log_version
            and snapshot.commit_id(COMMITLOG, self.log_version) == self.log_commit
        )


class DeferredCheckpoint:
    """Plans deliveries, and writes their checkpoint only in `save`. One thread at a time may use it."""

    def __init__(self) -> None:
        self._unsaved: _Unsaved | None = None
        # The checkpoint that follows from the last plan, and the stored one that it has seen.
        self._planned: tuple[ClockProgress, ClockProgress] | None = None

    def plan_deliver(
        self,
        snapshot: Snapshot,
        now_ms: int,
        run_id: str,
        backlog: Backlog[DueBacklog] | None,
        timers_until_ms: int | None = None,
    ) -> Plan[DeliveryStep]:
        """Like the function of this name. Call `note_commit` once the plan is committed."""
        stored, self._planned = seen_by(snapshot, FOLLOWER), None
        plan = plan_deliver(
            snapshot, now_ms, run_id, backlog, known=self._seen_in(snapshot), timers_until_ms=timers_until_ms
        )
        if plan.afterwards is None or backlog is not None or stored == NOTHING_SEEN:
            return plan
        clock_ms = settled_ms(now_ms, plan.result["held_due_ms"])
        self._planned = ClockProgress(snapshot.transaction_version(COMMITLOG), clock_ms), stored
        return replace(plan, afterwards=None)

    def note_commit(self, snapshot: Snapshot) -> None:
        """Advance the checkpoint. The snapshot must be newer than the commit."""
        if self._planned is not None:
            version = snapshot.version(COMMITLOG)
            self._unsaved = _Unsaved(*self._planned, version, snapshot.commit_id(COMMITLOG, version))

    def save(self, context: JobContext) -> None:
        """Write the checkpoint to `progress`, unless another job has written one since."""

        def plan(snapshot: Snapshot) -> Plan:
            seen = self._seen_in(snapshot)
            return Plan(() if seen is None else (seen_write(snapshot, FOLLOWER, seen),))

        if self._unsaved is not None:
            context.commit(plan)
            self._unsaved = None

    def _seen_in(self, snapshot: Snapshot) -> ClockProgress | None:
        return self._unsaved.seen if self._unsaved is not None and self._unsaved.holds_in(snapshot) else None
