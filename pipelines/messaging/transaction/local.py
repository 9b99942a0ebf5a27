"""Run the producer's own ("local") transaction for each transactional message of a put, then commit or roll it back."""

import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.plugins.loading import load_function
from commitlake.pipelines.engine.plugins.names import UserFunction
from commitlake.pipelines.engine.plugins.signatures import accepts_arguments
from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.transaction.batch_locks import BatchLocks
from commitlake.pipelines.messaging.transaction.callbacks import Checker, call_for_states
from commitlake.pipelines.messaging.transaction.operation import end_by_states
from commitlake.pipelines.messaging.transaction.requests import (
    open_halves_of,
    outcomes_of,
    with_checked_rollbacks,
)
from commitlake.pipelines.messaging.transaction.slices import next_slice, tally
from commitlake.pipelines.messaging.transaction.state import TransactionState
from commitlake.pipelines.storage.log.claims import at_offsets, spans_of_offsets
from commitlake.pipelines.storage.store.context import JobContext

# How often a put looks whether another put has finished the batch.
POLL_SECONDS = 1.0
# A put fails after this many consecutive slices in which no local transaction could start.
MAX_IDLE_SLICES = 5
_KEYS_NAMED = 20


def load_local_transaction(target: UserFunction | None, argument: Any) -> Checker | None:
    """Load a local transaction function and bind its second argument, like RocketMQ's `executeLocalTransaction`."""
    if target is None:
        if argument is not None:
            raise BadInput("--transaction-arg needs --local-transaction.", code="INVALID_OPTION")
        return None
    execute = load_function("--local-transaction", target)
    if argument is None and accepts_arguments(execute, 1):
        return execute
    if not accepts_arguments(execute, 2):
        expected = (
            "(message) or (message, arg)" if argument is None else "(message, arg) to use --transaction-arg"
        )
        raise BadInput(f"--local-transaction must accept the arguments {expected}.", code="USER_CODE_INVALID")
    # Ship the argument like code, because it may be an instance of a class in the user's project.
    shipped = load_function("--transaction-arg", partial(itemgetter(0), [argument]))
    return lambda message: execute(message, shipped())


@dataclass(frozen=True)
class AppendedBatch:
    """A batch whose messages are all in the log.

    Attributes:
        first_offset: The first physical offset that this put appended; None if it appended nothing.
        is_new: Whether this put appended all of the messages.
    """

    batch_id: str
    first_offset: int | None
    is_new: bool


def run_local_transactions(
    context: JobContext, locks: BatchLocks, batches: Sequence[AppendedBatch], execute: Checker
) -> Counter[str]:
    """Call the user's `execute` for each uncommitted message of a put, and commit or roll back as it decides.

    Waits for a batch that another put is running.

    Returns:
        The counts `committed`, `rolled_back`, `refused` and `unknown`.
    """
    runs = [_BatchRun(context, locks, batch, execute) for batch in batches]
    pending = [run for run in runs if run.batch.is_new or not run.open_halves().isEmpty()]
    locks.release(locks.batch_ids - {run.batch.batch_id for run in pending})
    is_waiting = False
    while pending:
        # Waiting only when no batch is available keeps two puts from waiting for each other.
        was_waiting, is_waiting = is_waiting, not any(run.run_slice() for run in pending)
        pending = [run for run in pending if not run.is_done]
        if is_waiting:
            if not was_waiting:
                context.info(f"waiting for the put that has locked batch {pending[0].batch.batch_id}")
            time.sleep(POLL_SECONDS)
    return sum((run.report() for run in runs), Counter())


class _BatchRun:
    """Runs the local transactions of one batch, in slices."""

    def __init__(
        self, context: JobContext, locks: BatchLocks, batch: AppendedBatch, execute: Checker
    ) -> None:
        self.batch, self.is_done = batch, False
        self._context, self._locks, self._execute = context, locks, execute
        self._answers = [pa.schema({"physical_offset": pa.int64(), "state": pa.string()}).empty_table()]
        self._idle_slices = 0
        # These are set if the first slice leaves messages. `_chosen` has the indexes of the next slice's messages.
        self._chosen: np.ndarray | None = None
        self._offsets = self._tasks = self._is_waiting = np.empty(0, np.int64)

    def open_halves(self) -> DataFrame:
        """Read the messages of the next slice, except those that have ended."""
        snapshot, batch_id = self._context.store.snapshot(), self.batch.batch_id
        if self._chosen is None:
            return open_halves_of(snapshot, batch_id)
        offsets = np.sort(self._offsets[self._chosen])
        near = open_halves_of(snapshot, batch_id, at_offsets(spans_of_offsets(offsets)))
        return near.where(search(offsets, F.col("physical_offset")) >= 0)

    def run_slice(self) -> bool:
        """Run local transactions until the lease expires, and apply their answers. False if another put has the batch."""
        batch_id = self.batch.batch_id
        if (until_ms := self._locks.acquire(batch_id, self.batch.is_new)) is None:
            return False
        halves, clock = self.open_halves(), self._locks.clock
        if self._idle_slices:
            # Reading the messages may have used up the last slice, so this slice's time starts once they are read.
            halves = halves.localCheckpoint()
            until_ms = self._locks.held_until_ms(batch_id)
        with self._locks.kept_on_failure(batch_id):
            states: pa.Table = call_for_states(
                self._context,
                halves,
                self._execute,
                "local transaction",
                may_start=lambda: clock() < until_ms,
            )
        has_run = pc.field("state").is_valid()
        answers, deferred = (
            states.filter(has_run),
            states.filter(~has_run).column("physical_offset").to_numpy(),
        )
        self._answers.append(answers.select(["physical_offset", "state"]))
        end_by_states(self._context, answers)
        self._choose_next(halves, answers.column("physical_offset").to_numpy(), deferred)
        if self.is_done:
            self._locks.release([batch_id])
        return True

    def _choose_next(self, halves: DataFrame, ran: np.ndarray, deferred: np.ndarray) -> None:
        if self._chosen is None:
            if not len(deferred):
                self.is_done = True
                return
            places = halves.select("physical_offset", F.spark_partition_id().alias("task")).toArrow()
            places = places.sort_by([("task", "ascending"), ("physical_offset", "ascending")])
            self._offsets, self._tasks = (column.to_numpy() for column in places.columns)
            self._chosen, self._is_waiting = np.arange(places.num_rows), np.ones(places.num_rows, bool)
        self._is_waiting[self._chosen] = np.isin(self._offsets[self._chosen], deferred)
        self.is_done = not self._is_waiting.any()
        self._idle_slices = self._idle_slices + 1 if len(deferred) and not len(ran) else 0
        if self._idle_slices == MAX_IDLE_SLICES:
            raise StoreError(
                f"The lock of batch {self.batch.batch_id} expired {MAX_IDLE_SLICES} times before a local transaction could "
                "start. Spark's tasks must start within 40 seconds, and the executors' clocks must agree with the "
                "driver's. Correct that, then repeat the put.",
                code="BATCH_LOCK_EXPIRED",
            )
        has_run = np.isin(self._offsets, ran)
        if has_run.any():
            self._chosen = next_slice(self._tasks, has_run, self._is_waiting)
        else:
            self._chosen = np.flatnonzero(self._is_waiting)

    def report(self) -> Counter[str]:
        """Return the batch's counts, and warn of messages whose local transactions will never run."""
        snapshot = self._context.store.snapshot()
        outcomes = outcomes_of(snapshot, self.batch.batch_id).toArrow()
        if not self.batch.is_new:
            outcomes = with_checked_rollbacks(snapshot, outcomes)
        found = tally(outcomes, pa.concat_tables(self._answers), self.batch.first_offset)
        if count := len(found.not_run):
            keys = ", ".join(map(str, found.not_run[:_KEYS_NAMED].to_pylist())) + ", …" * (
                count > _KEYS_NAMED
            )
            self._context.warn(
                f"This put did not run the local transactions of {plural(count, 'half message')} of batch "
                f"{self.batch.batch_id}, because another job had rolled them back or discarded them: {keys}. To run "
                "them, put these messages again under a new batch id."
            )
        return found.counts


def roll_back_halves(context: JobContext, batch_id: str, from_offset: int | None) -> dict[str, int]:
    """Roll back the transactional messages that a put just appended, without calling the user's transaction function.

    A RocketMQ producer does the same if the send status is not SEND_OK (docs/rocketmq/delay-retry-transaction.md 5.1).

    Args:
        from_offset: The first physical offset that this run appended, or None if it appended nothing. Half messages of
            earlier runs stay unresolved, because their local transactions may have run.
    """
    is_new = F.lit(False) if from_offset is None else F.col("physical_offset") >= from_offset
    open_halves = open_halves_of(context.store.snapshot(), batch_id).where(is_new)
    state = F.lit(TransactionState.ROLLBACK.value).alias("state")
    states = open_halves.select("physical_offset", state).toArrow()
    if states.num_rows:
        context.warn(
            f"{states.num_rows:,} half messages are rolled back without running their local transactions, because they "
            "were not replicated in time. When the slaves have caught up, put only these messages under a new batch id."
        )
    return {**end_by_states(context, states).as_dict(), "unknown": 0}
