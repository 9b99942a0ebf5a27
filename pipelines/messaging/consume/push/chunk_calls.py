"""Run one chunk's calls in a process, and pass their results to the buffers as they arrive."""

import math
import time
from dataclasses import replace
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.engine.plugins.call_runner import Bind, CallFailure
from commitlake.pipelines.engine.plugins.journal import NOT_CALLED, RUNNING
from commitlake.pipelines.engine.plugins.supervisor import ChildProcess
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.client_reader import invalid_result
from commitlake.pipelines.messaging.consume.fetching.batches import joined_rows
from commitlake.pipelines.messaging.consume.keys.turns import TURN
from commitlake.pipelines.messaging.consume.listeners.calls import bind_refusal
from commitlake.pipelines.messaging.consume.listeners.finished_calls import FinishedCalls
from commitlake.pipelines.messaging.consume.listeners.plan import CallPlan, MessageSource
from commitlake.pipelines.messaging.consume.push.pool import MessagePool
from commitlake.pipelines.messaging.consume.push.suspects import is_fatal
from commitlake.pipelines.messaging.consume.push.work import Chunk, ChunkReport
from commitlake.pipelines.messaging.consume.run import Tally

# The messages whose calls have not started after this long return to their buffers, so that other queues are served.
SERIES_SECONDS = 1.0
# A call that lasts this long is reported.
SLOW_SECONDS = 60.0


class ChunkCalls:
    """The series of calls for a chunk. Only the thread of its process uses it.

    Attributes:
        running_since: By call number, when each call was first seen running.
        finished_at: When a call was last seen to have ended.
    """

    def __init__(self, pool: MessagePool, tally: Tally, chunk: Chunk, process: ChildProcess) -> None:
        self._pool = pool
        self._tally = tally
        self.chunk = chunk
        options, batch = chunk.options, _joined(chunk)
        source = MessageSource(
            tally.group,
            [each.queue for each in chunk.queues],
            sorted({topic for each in chunk.queues for topic in each.retry_topics}),
            pool.settings.max_unpacked_bytes,
            {index: each.tries for index, each in enumerate(chunk.queues) if each.tries},
            () if pool.rate is None else (pool.rate,),
            chunk.turns,
        )
        size, threads = (1, 1) if chunk.are_suspects else (options.batch_size, options.threads)
        self._plan = CallPlan.of(source, options, batch, np.arange(batch.num_rows), size)
        refusal = None if chunk.alone is None else self._prepare_alone(chunk.alone)
        self._is_pending = np.ones(len(self._plan.starts), bool)
        self.running_since: dict[int, float] = {}
        self._reported_slow: set[int] = set()
        self.has_called = False
        self.began = time.monotonic()
        self.finished_at = -math.inf
        stop_at = min(self.began + SERIES_SECONDS, pool.calls_until)
        # A forced call could wait for its rate long after a stop.
        series = self._plan.series(threads, stop_at, int(not (chunk.is_early or source.rates)))
        self.run = process.submit(series if refusal is None else replace(series, bind=refusal), chunk.stop_at)
        pool.note_start(chunk, self.run.journal)

    def collect(self, tells_hook: bool) -> None:
        """Pass on the calls that have ended, and return the messages whose calls will not start."""
        run = self.run
        run.close_if_overdue()
        results = run.results()
        is_running, is_uncalled = results.states == RUNNING, results.states == NOT_CALLED
        self.has_called = not is_uncalled.all()
        if not run.has_ended:
            for number, result in results.reported.items():
                # Its thread runs until the process is killed, so an orderly queue must not continue yet.
                is_running[number] |= isinstance(result, CallFailure)
        self._watch(np.flatnonzero(is_running).tolist())
        is_finished = self._is_pending & ~is_running & ~is_uncalled
        is_returned = self._is_pending & is_uncalled & run.is_closed
        is_closing = run.is_closed and self.chunk.is_open
        if not (is_finished.any() or is_returned.any() or run.has_ended or is_closing):
            return
        self._is_pending &= ~(is_finished | is_returned)
        finished = FinishedCalls.of(self._plan, results, is_finished)
        outcome = finished.outcome
        follows_crash = self.chunk.are_suspects and self.chunk.alone is None
        self._tally.add_calls(replace(outcome, isolated=len(finished.rows)) if follows_crash else outcome)
        indexes, offsets = (column.to_numpy() for column in outcome.delivered.columns)
        masks = {index: indexes == index for index in np.unique(indexes).tolist()}
        report = ChunkReport(
            finished={index: offsets[mask] for index, mask in masks.items()},
            failed=outcome.failed.to_pylist(),
            seconds=outcome.durations.total_seconds,
            uncalled=self._by_queue(self._plan.rows_of(is_returned)),
            suspects=self._by_queue(finished.suspects),
            hook_calls=(finished.tell_hook, range(finished.ended)) if finished.ended and tells_hook else None,
            failure=None if outcome.invalid_result is None else invalid_result(outcome.invalid_result),
            has_ended=run.has_ended,
            times={index: outcome.times[mask] for index, mask in masks.items() if len(outcome.times)},
            is_closed=run.is_closed,
            started=self._plan.started(results) if is_closing and self.chunk.turns is not None else None,
        )
        self._pool.report(self.chunk, report)
        if report.finished:
            self.finished_at = time.monotonic()

    def _prepare_alone(self, physical_offset: int) -> Bind | None:
        """Count a suspect's deaths as attempts, and log its call. If it has none left, return what fails it instead."""
        plan, (queue,) = self._plan, self.chunk.queues
        (message,), deaths = plan.message_reader()(0, None), queue.suspects.deaths.get(physical_offset, 0)
        is_refused = is_fatal(deaths, message.reconsume_times, plan.options.max_reconsume_times)
        offset = message.queue_offset or 0
        # A refusal reports the failure of the last attempt.
        tries = {0: {offset: queue.tries.get(offset, 0) + deaths - is_refused}}
        self._plan = replace(plan, source=replace(plan.source, tries=tries))
        if not is_refused:
            self._tally.log.alone(message.unique_key, physical_offset, deaths)
            return None
        self._plan = replace(self._plan, options=replace(plan.options, max_reconsume_times=0))
        return partial(bind_refusal, f"the whole job was killed during its call, {plural(deaths, 'time')}")

    def _by_queue(self, rows: np.ndarray) -> dict[int, pa.RecordBatch]:
        batch, rows = self._plan.batch, np.sort(rows)
        batch = batch.drop_columns([name for name in ("queue", TURN) if name in batch.column_names])
        indexes = self._plan.batch.column("queue").to_numpy()[rows]
        return {index: batch.take(rows[indexes == index]) for index in np.unique(indexes).tolist()}

    def _watch(self, running: list[int]) -> None:
        now = time.monotonic()
        self.running_since = {number: self.running_since.get(number, now) for number in running}
        for number, since in self.running_since.items():
            if now - since >= SLOW_SECONDS and number not in self._reported_slow:
                self._reported_slow.add(number)
                message = self._plan.message_reader()(number, None)[0]
                self._tally.log.slow(message.unique_key, message.physical_offset or 0, now - since)


def _joined(chunk: Chunk) -> pa.RecordBatch:
    """Copy a chunk's rows into one batch, sorted by offset within each queue. The new column `queue` indexes the chunk's."""
    counts = [sum(part.num_rows for part in parts) for parts in chunk.parts]
    # Even a single part is copied, because pickling a slice would send the whole pull.
    batch = joined_rows([part for parts in chunk.parts for part in parts])
    chunk.parts = []
    indexes = np.repeat(np.arange(len(counts), dtype=np.int32), counts)
    batch = batch.append_column("queue", pa.array(indexes))
    # Messages that have returned from several series can interleave.
    if ((np.diff(batch.column("queue_offset").to_numpy()) < 0) & (np.diff(indexes) == 0)).any():
        return batch.take(pc.sort_indices(batch, [("queue", "ascending"), ("queue_offset", "ascending")]))
    return batch
