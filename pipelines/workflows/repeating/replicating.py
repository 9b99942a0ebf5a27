"""The rounds of `replicate --every`, which outlast an outage of the master and end when the slave is promoted."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial

from commitlake.pipelines.replication.replicate.operation import ReplicateResult, replicate
from commitlake.pipelines.storage.dispatch.operation import dispatch
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.leases import RENEWED_AFTER_SECONDS
from commitlake.pipelines.storage.store.role import is_slave, master_of
from commitlake.pipelines.storage.store.running_slaves import announce_slave, withdraw_slave
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.workflows.backoff import Backoff
from commitlake.pipelines.workflows.repeating.runner import RepeatingJob, Round
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from commitlake.pipelines.workflows.steps import Steps
from commitlake.schemas import CHECK_FAILURES, DERIVED, JOB_RUNS, PROGRESS, QUEUE_LOCKS, REPLICAS, TABLES

_COPY, _DISPATCH = "replicate", "dispatch"
# A commit to any other table of the master gives a slave nothing to copy. Its own acknowledgements are in `replicas`.
_NOT_COPIED = (*DERIVED, PROGRESS, JOB_RUNS, QUEUE_LOCKS, REPLICAS, CHECK_FAILURES)
_COPIED = [table for table in TABLES if table not in _NOT_COPIED]


class ReplicationRounds(RepeatingJob[ReplicateResult]):
    """Repeats `replicate` with these arguments. While the master is unchanged, it runs only as a heartbeat.

    The slave is dispatched concurrently, so that an acknowledgement never waits for that.
    """

    def __init__(
        self,
        context: JobContext,
        schedule: Schedule,
        *,
        master: str | None = None,
        replica_id: str | None = None,
        from_last_file: bool = False,
    ) -> None:
        self._context, self._schedule, self._backoff = context, schedule, Backoff(context, "STEP_FAILED")
        self._steps, self._needs_dispatch = Steps(context.spark, self._backoff, threads=1), True
        self._first_master, self._replica_id, self._from_last_file = master, replica_id, from_last_file
        self._master: StoreTables | None = None
        # The master's tables before the last round that has succeeded, and when that began.
        self._copied: object = None
        self._copied_at = self._announced_at = -math.inf

    @contextmanager
    def running(self) -> Iterator[None]:
        try:
            with self._steps.running():
                yield
        finally:
            if self._master is not None:
                with suppress(Exception):  # the announcement expires anyway
                    withdraw_slave(self._master, self._context.store.uri)

    def run_round(self) -> Round[ReplicateResult]:
        context = self._context
        if self._master is None:
            result = replicate(
                context,
                master=self._first_master,
                replica_id=self._replica_id,
                from_last_file=self._from_last_file,
            )
            self._announce(self._current_master())
            return self._dispatching(result)
        context.store.read_settings_again()
        if not is_slave(context.store.snapshot()):
            context.info("the store has been promoted, so replication ends")
            self._backoff.record(_COPY, None)  # the master's outage may be the reason
            self._schedule.stop()
            return Round(None)
        return self._dispatching(self._backoff.attempt(_COPY, self._copy_changes))

    def is_idle(self) -> bool:
        return self._steps.is_idle

    def finish(self) -> Round[ReplicateResult]:
        self._steps.collect()
        self._dispatching(None)
        self._steps.collect()
        return self._dispatching(None)

    def _dispatching(self, result: ReplicateResult | None) -> Round[ReplicateResult]:
        """Start a dispatch if one is needed, and return the round's outcome."""
        self._steps.collect_ended()
        self._needs_dispatch |= result is not None or _DISPATCH in self._backoff.errors
        if self._needs_dispatch and self._steps.can_start(_DISPATCH):
            self._needs_dispatch = False
            self._steps.start(_DISPATCH, partial(dispatch, self._context))
        return Round(result, next(iter(self._backoff.errors.values()), None))

    def _copy_changes(self) -> ReplicateResult | None:
        master, began = self._current_master(), time.monotonic()
        tables = [master.delta(table).newest().identity for table in _COPIED]
        if tables == self._copied and began - self._copied_at < RENEWED_AFTER_SECONDS:
            return None
        # Naming the first master again would undo a promotion, or a change to another master.
        result = replicate(self._context, from_last_file=self._from_last_file)
        self._copied, self._copied_at = tables, began
        self._announce(master)
        if result.copied:
            self._context.info(
                f"copied {result.copied:,} messages; the log ends at byte {result.max_offset:,}"
            )
        return result

    def _current_master(self) -> StoreTables:
        uri = master_of(self._context.store.snapshot())
        if uri is not None and (self._master is None or self._master.uri != uri):
            self._master, self._announced_at = StoreTables(self._context.spark, uri), -math.inf
        assert self._master is not None, "the first round has made the store a slave"
        return self._master

    def _announce(self, master: StoreTables) -> None:
        if time.monotonic() - self._announced_at >= RENEWED_AFTER_SECONDS / 2:
            announce_slave(master, self._context.store.uri)
            self._announced_at = time.monotonic()
