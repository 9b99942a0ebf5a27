"""The Spark task that delivers one partition of a batch to a listener (docs/rocketmq/consume-filter-ha.md 2.6, 2.7)."""

import math
import time
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import chain, pairwise

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.engine.plugins.call_runner import CallFailure
from commitlake.pipelines.engine.plugins.isolation import IsolatedCode
from commitlake.pipelines.engine.plugins.journal import NOT_CALLED
from commitlake.pipelines.engine.plugins.permits import Permit, PermitAddress
from commitlake.pipelines.messaging.consume.batch_outcome import BatchOutcome
from commitlake.pipelines.messaging.consume.fetching.batches import POSITIONS
from commitlake.pipelines.messaging.consume.keys.turns import KEY, NO_KEYS
from commitlake.pipelines.messaging.consume.listeners.finished_calls import MAX_ERROR_CHARS, FinishedCalls
from commitlake.pipelines.messaging.consume.listeners.plan import CallPlan, MessageSource
from commitlake.pipelines.messaging.consume.options import CallOptions


@dataclass(frozen=True)
class ListenerTask:
    """The listener, queues and time limits that are sent to each Spark task that delivers messages.

    Attributes:
        listener: A serialized Listener.
        seconds: Stop starting listener calls after this long. The first call is made anyway, so a run always advances.
        stop_time: Start no call after this time, in epoch seconds. It limits tasks that had to wait for a free core.
        max_error_chars: Start no call once the failures have this much error text.
        shares_queues: Other tasks deliver messages of the same queues.
        driver: Where to ask for how long calls may start. The answer outranks the other limits.
    """

    listener: IsolatedCode
    options: CallOptions
    source: MessageSource
    seconds: float = math.inf
    stop_time: float = math.inf
    max_error_chars: float = MAX_ERROR_CHARS
    shares_queues: bool = False
    driver: PermitAddress | None = None

    def run(self, batches: Iterable[pa.RecordBatch]) -> Iterator[BatchOutcome]:
        """Pass the messages to the listener, and report for each Arrow batch which were delivered and which failed.

        Raises StoreError if the listener cannot be loaded.
        """
        scheduler = None
        # Keys wait for their rates only in the last batch, because they would delay the calls of later ones.
        pairs = (
            ((each, None) for each in batches)
            if self.source.turns is None
            else pairwise(chain(batches, [None]))
        )
        for batch, following in pairs:
            scheduler = scheduler or _CallScheduler(self)  # an empty task does not load the listener
            yield scheduler.deliver(batch, is_last=following is None)
        self.listener.unload()


class _CallScheduler:
    """Has the listener called for a task's rows until the deadline, and collects the results."""

    def __init__(self, task: ListenerTask) -> None:
        self._task = task
        self._options = task.options
        task.listener.load()
        self._permit = Permit(task.driver)
        self._deadline = time.monotonic() + min(task.seconds, task.stop_time - time.time())
        # The calls that are made whatever the time.
        self._at_least = task.options.threads if task.stop_time == math.inf else 0
        self._suspended: set[int] = set()
        self._error_chars = 0
        self._turns = task.source.turns
        # The keys that are held, or that have left a message of an earlier batch.
        self._stopped_keys = NO_KEYS
        self._is_last = self._has_crashed = False
        # Of the current Arrow batch:
        self._outcomes: list[BatchOutcome] = []
        self._is_delivered = np.zeros(0, bool)

    def deliver(self, batch: pa.RecordBatch, is_last: bool = True) -> BatchOutcome:
        began, self._is_last = time.monotonic(), is_last
        self._outcomes = []
        is_delivered = self._is_delivered = np.zeros(batch.num_rows, bool)
        isolated = 0
        # Sort row numbers rather than rows, to avoid copying bodies.
        order = pc.sort_indices(batch, [(name, "ascending") for name in POSITIONS.names]).to_numpy()
        size, threads, permit = self._options.batch_size, self._options.threads, self._permit
        while (self._at_least or time.monotonic() < self._deadline) and len(
            rows := self._left(batch, order, permit)
        ):
            suspects = self._call(batch, rows, size, threads, self._deadline, permit)
            self._at_least, has_crashed = 0, self._has_crashed
            # One at a time, to find the message that ended the process. A task that cannot reach the driver would
            # run out of time for that in every batch.
            for_suspects = permit if permit.was_answered else Permit()
            while len(suspects := self._left(batch, suspects, for_suspects)):
                before = is_delivered.sum()
                self._call(batch, suspects, 1, 1, math.inf, for_suspects)
                isolated += int(is_delivered.sum() - before)
            if self._turns is not None and not has_crashed:
                break  # the series has ended because another batch has more to offer
        positions = pa.table([batch.column(name) for name in POSITIONS.names], schema=POSITIONS)
        rest = positions.filter(~is_delivered).sort_by("queue_offset")
        if self._turns is None:
            rest = rest.take(np.unique(rest.column("queue").to_numpy(), return_index=True)[1])
        else:
            self._stopped_keys = np.union1d(self._stopped_keys, batch.column(KEY).to_numpy()[~is_delivered])
        called, seconds = BatchOutcome.combine(self._outcomes), [time.monotonic() - began]
        return replace(called, pending=rest, task_seconds=seconds, isolated=isolated)

    def _left(self, batch: pa.RecordBatch, rows: np.ndarray, permit: Permit) -> np.ndarray:
        """Select the rows that are neither delivered nor in a blocked queue, unless the permit has ended."""
        if permit.seconds_left() <= 0:
            return rows[:0]
        rows = rows[~self._is_delivered[rows]]
        if self._turns is not None:
            return rows[~np.isin(batch.column(KEY).to_numpy()[rows], self._stopped_keys)]
        if not self._suspended:
            return rows
        return rows[~np.isin(batch.column("queue").to_numpy()[rows], list(self._suspended))]

    def _call(
        self, batch: pa.RecordBatch, rows: np.ndarray, size: int, threads: int, stop_at: float, permit: Permit
    ) -> np.ndarray:
        """Call the listener for some rows, `size` at a time, and record the outcome. Return the suspect rows."""
        task = self._task
        # If the messages arrive unsorted, stopping would leave gaps, and a kill would repeat the calls beyond them.
        is_sorted = task.stop_time == math.inf and not task.shares_queues
        turns = self._turns if self._turns is None or self._is_last else replace(self._turns, more=None)
        plan = CallPlan.of(replace(task.source, turns=turns), self._options, batch, rows, size)
        plan = replace(plan, stops_if_invalid=is_sorted)
        results = task.listener.run(plan.series(threads, stop_at, self._at_least), permit)
        finished = FinishedCalls.of(plan, results, results.states != NOT_CALLED)
        self._is_delivered[finished.rows] = True
        self._outcomes.append(finished.outcome)
        failed = finished.outcome.failed
        self._suspended.update(failed.column("queue").filter(failed.column("is_suspended")).to_pylist())
        self._error_chars += finished.error_chars
        if self._error_chars > task.max_error_chars or (is_sorted and finished.outcome.invalid_result):
            self._deadline = -math.inf
        if self._turns is not None:
            if self._turns.pace.rate is not None:
                self._turns.pace.note(*plan.started(results))
            self._has_crashed = any(isinstance(each, CallFailure) for each in results.reported.values())
            is_held = np.isin(batch.column("physical_offset"), finished.outcome.held["source_offset"])
            self._stopped_keys = np.union1d(self._stopped_keys, batch.column(KEY).to_numpy()[is_held])
        elif finished.outcome.held.num_rows:
            self._deadline = -math.inf
        deque(task.listener.call_each(finished.tell_hook, finished.ended), maxlen=0)
        return finished.suspects
