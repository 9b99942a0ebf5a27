"""The consume loop of a client with `fair_by` whose listener runs in Spark tasks."""

import time
from collections.abc import MutableMapping

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import functions as F

from commitlake.pipelines.engine.plugins.call_runner import STOP_CHECK_SECONDS
from commitlake.pipelines.engine.spark_internals.catalyst import number_at, search
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.batch_outcome import BatchOutcome, first_positions
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.fetching.batches import FetchBatch
from commitlake.pipelines.messaging.consume.key_reader import ChosenEntries, KeyReader
from commitlake.pipelines.messaging.consume.keys.backlog import Capacity, KeyedBacklog
from commitlake.pipelines.messaging.consume.keys.turns import KEY, NO_KEYS, TURN, TurnSource
from commitlake.pipelines.messaging.consume.listeners.batch_job import BatchJob, KeyedRows
from commitlake.pipelines.messaging.consume.listeners.distribution import Distribution
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.priorities import urgency_levels
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.run import ConsumerRun
from commitlake.pipelines.messaging.consume.tasks.task_reader import TaskReader
from commitlake.pipelines.reading.filter.class_filters import ClassFilter

# A batch has a higher fixed cost than a pull, and the driver holds no bodies for it. See `MAX_PENDING`.
_MAX_PENDING = 500_000
# By lock name, a backlog with the state that it depends on.
type KeptBacklogs = MutableMapping[Queue, tuple[object, KeyedBacklog]]


class KeyedTaskReader(TaskReader):
    """Delivers batches in which the keys take turns.

    Args:
        kept: The backlogs of the last poll. They continue unless the store has changed under them.
    """

    def __init__(
        self,
        run: ConsumerRun,
        offsets: OffsetTracker,
        class_filter: ClassFilter | None,
        delivery: BatchJob,
        kept: KeptBacklogs,
    ) -> None:
        super().__init__(
            run,
            offsets,
            class_filter,
            delivery,
            must_sort=run.flow.rate is not None or run.flow.key_pace.rate is not None,
        )
        self._keys = KeyReader(run, offsets, self._position, self._skipper, lambda: self._ends, self._urgency)
        self._backlogs: dict[Queue, KeyedBacklog] = {}
        self._chosen = ChosenEntries({}, {}, None)
        for queue in self._starts:
            stored, rule = self._keys.positions_of(queue), self._keys.rule_of(queue)
            basis = self._position.generation_of(queue), offsets.truncations.rows, rule
            before, backlog = kept.get(self._lock_name(queue), (None, None))
            if backlog is None or (before, backlog.settled) != (basis, stored):
                backlog = KeyedBacklog(stored, rule)
            kept[self._lock_name(queue)] = basis, backlog
            self._backlogs[queue] = backlog

    def _next_batch(self) -> FetchBatch | None:
        run, options = self._run, self._run.options
        least = options.batch_size * max(options.threads, pacing.MIN_ENTRIES)
        while True:
            backlogs = {queue: self._backlogs[queue] for queue in self._starts}
            run.flow.read_key_holds(run.context.store.snapshot(), run.group.group)
            held = run.flow.held_keys(run.context.now_ms, *(each.holds for each in backlogs.values()))
            count, most = self._pace.entries(run.batch_seconds(), least), _MAX_PENDING // len(backlogs) + 1
            capacity = Capacity(
                min(max(count, pacing.FIRST_ENTRIES // len(backlogs)), most), most, options.batch_size
            )
            self._keys.survey(backlogs, held, capacity)
            later = self._keys.outranked(backlogs, held, capacity)
            unfetched = {
                queue: each.unfetched(self._ends[queue], held)
                for queue, each in backlogs.items()
                if queue not in later
            }
            if (
                chosen := self._keys.choose(unfetched, count, pacing.MAX_SORTED_BYTES, run.batch_seconds())
            ) is not None:
                self._chosen = chosen
                return self._cleared(self._keys.fetch(chosen.entries))
            self._commit_positions(may_defer=True)
            if any(each.is_behind_due(self._ends[queue], held) for queue, each in backlogs.items()):
                is_waiting = True  # the survey has found only messages that need no call
            elif is_waiting := options.max_rate_per_key is not None and any(map(len, unfetched.values())):
                time.sleep(STOP_CHECK_SECONDS)
            if not (is_waiting and run.remaining()[1] is None and self._may_fetch()):
                return None

    def _keyed_rows(self, batch: FetchBatch) -> KeyedRows | None:
        chosen, pace = self._chosen, self._run.flow.key_pace
        entries, turns = (np.concatenate(list(each.values())) for each in (chosen.entries, chosen.turns))
        order = np.argsort(entries["physical_offset"])
        index = search(entries["physical_offset"][order], F.col("physical_offset"))
        columns = {KEY: number_at(entries["key"][order], index), TURN: number_at(turns[order], index)}
        more = chosen.more
        if more is not None and pace.rate is None:
            more = np.concatenate([more, *(each.lagging_keys for each in self._backlogs.values())])
        levels = urgency_levels([each.queue for each in batch.ranges], self._urgency)
        # A fast listener needs no shuffle if the order of the calls does not matter.
        keys = np.sort(entries["key"])
        is_direct = self._pace.is_direct and not any(levels) and (keys[1:] != keys[:-1]).all()
        self._distribution = Distribution.DIRECT if is_direct else Distribution.SORTED
        return KeyedRows(columns, entries["key"], TurnSource(levels, pace, more))

    def _settle(self, batch: FetchBatch, outcome: BatchOutcome, seconds: float) -> None:
        run, held, unsent = self._run, outcome.held, []
        if not self._was_starved:
            self._adapt_pace(outcome.delivered.num_rows, seconds, outcome)
        try:
            self._send_back(batch.ranges, outcome)
        except StoreError as error:
            self.send_back_error, unsent = self.send_back_error or error, outcome.unsent_queues
        for index, each in enumerate(batch.ranges):
            backlog, is_own = self._backlogs[each.queue], pc.field("queue") == index
            called, left, holding = (
                rows.filter(is_own)["queue_offset"].to_numpy()
                for rows in (outcome.delivered, outcome.pending, held)
            )
            # The tasks' clocks may differ from the driver's, so each key counts as called just now.
            keys, counts = np.unique(backlog.entries_at(called)["key"], return_counts=True)
            sizes = np.minimum(counts, run.options.batch_size)
            run.flow.key_pace.note(keys, np.full(len(keys), time.time()), sizes)
            backlog.hold(
                holding,
                (run.context.now_ms + held.filter(is_own)["suspend_ms"].to_numpy().astype(int)).tolist(),
            )
            asked = self._chosen.entries[each.queue]["offset"]
            finished = np.setdiff1d(asked[asked < each.to_offset], np.concatenate([left, holding]))
            matched = len(called) - len(holding) + batch.already.filter(is_own).num_rows
            self._keys.note_passed(each.queue, len(finished), min(matched, len(finished)), NO_KEYS)
            # The failures may have stayed on the executors, so the successes are not known.
            if index in unsent:
                failed = pa.concat_tables([first_positions(outcome.failed), outcome.staged.firsts])
                finished = finished[finished < failed.filter(is_own)["queue_offset"].to_numpy().min()]
                self._ends[each.queue] = 0
            backlog.finish(finished)
        run.tally.log.kept(held, holds_key=True)
        self._commit_positions(may_defer=not held.num_rows)

    def _commit_positions(self, may_defer: bool) -> None:
        changed = [queue for queue in self._starts if self._backlogs[queue].has_changed]
        now_ms = self._run.flow.time_of_holds(self._run.context.now_ms)
        positions = {queue: self._backlogs[queue].positions(now_ms) for queue in changed}
        lost = self._commit_keys(positions, may_defer) if positions else ()
        for queue, own in positions.items():
            self._backlogs[queue].settled, self._starts[queue] = own, own.lowest
        self._abandon(lost)
