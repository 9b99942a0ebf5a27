"""The steps that the readers of a group with `fair_by` share: survey the queues, and fetch the messages whose turn it is."""

import math
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame

from commitlake.pipelines.engine.runtime.row_functions import RowFunction
from commitlake.pipelines.messaging.consume.fetching.batches import FetchBatch
from commitlake.pipelines.messaging.consume.keys.backlog import Capacity, KeyedBacklog
from commitlake.pipelines.messaging.consume.keys.survey import Survey, entries_of, fetch_entries
from commitlake.pipelines.messaging.consume.keys.turns import KEY, NO_KEYS, Candidates, choose_turns
from commitlake.pipelines.messaging.consume.offsets.position import ConsumerPosition
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.priorities import outranked, urgency_levels
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.run import ConsumerRun
from commitlake.pipelines.messaging.consume.skipper import Skipper
from commitlake.pipelines.reading.query.key_positions import fair_key
from commitlake.pipelines.storage.encodings.key_positions import KeyPositions, KeyRule

# The most keys, and the most messages beyond their first calls, that a client has pending in all its queues.
MAX_PENDING = 200_000
# A survey that has found too much is repeated with this part of its length.
_SHORTENED = 1 / 8
# After this many messages that all lack the property, its name is probably wrong.
_SUSPICIOUS_MESSAGES = 5


@dataclass(frozen=True)
class ChosenEntries:
    """The entries of each queue to fetch, and their places in the order of the calls. See `choose_turns` for `more`."""

    entries: Mapping[Queue, np.ndarray]
    turns: Mapping[Queue, np.ndarray]
    more: np.ndarray | None


@dataclass(frozen=True)
class KeyReader:
    """Serves one client's backlogs during a poll.

    Attributes:
        ends: Returns the offset below which each queue may be read.
        urgency: See `read_urgency`.
        lock: Is held while a backlog is used.
    """

    run: ConsumerRun
    offsets: OffsetTracker
    position: ConsumerPosition
    skipper: Skipper
    ends: Callable[[], Mapping[Queue, int]]
    urgency: Mapping[Queue, int]
    lock: AbstractContextManager[object] = field(default_factory=nullcontext)

    @property
    def fair_by(self) -> str:
        assert self.run.options.fair_by is not None
        return self.run.options.fair_by

    def rule_of(self, queue: Queue) -> KeyRule:
        selection = self.offsets.client.selection
        return KeyRule(
            self.fair_by, *(() if queue[0] in selection.retry_topics else selection.subscription.filter)
        )

    def positions_of(self, queue: Queue) -> KeyPositions:
        return self.position.keys.get(queue) or KeyPositions(self.position.starts[queue])

    def survey(
        self, backlogs: Mapping[Queue, KeyedBacklog], held: Collection[int], capacity: Capacity
    ) -> None:
        """Refill the keys that lag, and move each front until it has seen all keys for which there is room."""
        scale, ends, is_first = 1.0, self.ends(), True
        while True:
            with self.lock:
                due = any(
                    each.is_front_due(ends[queue], held, capacity)
                    or (is_first and each.is_behind_due(ends[queue], held))
                    for queue, each in backlogs.items()
                )
                if not due:
                    return
                planned = {
                    queue: each.request(ends[queue], held, capacity, scale)
                    for queue, each in backlogs.items()
                }
            selection = self.offsets.client.selection
            self.run.tags.expect_intended(self.position.source, selection.subscription)
            requests = {queue: each for queue, each in planned.items() if each.spans}
            if not requests:  # the shares have shrunk meanwhile
                return
            survey = Survey(self.position, selection, self.fair_by, requests)
            if (rows := survey.collect()) is None:
                scale *= _SHORTENED
                continue
            self._admit(survey, rows, backlogs, held, capacity)
            scale, is_first = 1.0, False

    def outranked(
        self,
        backlogs: Mapping[Queue, KeyedBacklog],
        held: Collection[int],
        capacity: Capacity,
        seconds: float = math.inf,
    ) -> set[Queue]:
        """Select the queues that wait for a more urgent one, which has more to survey and was surveyed within some seconds.

        With a rate per key, none does, because one key's rate must not delay the others.
        """
        if not self.urgency or self.run.options.max_rate_per_key is not None:
            return set()
        ends = self.ends()
        with self.lock:
            unread = [
                queue
                for queue, each in backlogs.items()
                if each.has_more(ends[queue], held, capacity, seconds)
            ]
        return outranked(backlogs, unread, self.urgency)

    def with_keys(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Add the column KEY to a few messages that the driver holds."""
        return rows.append_column(KEY, pa.array(self._keys_of(rows["stored_properties"])))

    def note_passed(self, queue: Queue, entries: int, messages: int, keys: np.ndarray) -> None:
        """Account for the entries that a front has passed, of which some were messages."""
        run = self.run
        if self.offsets.client.selection.origin_in(queue[0]) is not None:
            return
        run.tally.counts.filtered += entries - messages
        if len(keys) and run.flow.without_key is not None:
            has_key = (keys != self._keys_of(pa.array([""]))[0]).any()
            run.flow.without_key = None if has_key else run.flow.without_key + len(keys)
            if (run.flow.without_key or 0) >= _SUSPICIOUS_MESSAGES:
                run.context.warn_once(
                    f"No message that this run of group {run.group.group} has read has the property {self.fair_by}, so they "
                    "all share one key. Check the spelling of fair_by; it names a property, not a field of the body."
                )

    def choose(
        self, unfetched: Mapping[Queue, np.ndarray], count: int, max_bytes: float, seconds: float
    ) -> ChosenEntries | None:
        """Choose the entries whose calls come first, within the run's limits. None if that leaves none."""
        run, queues = self.run, [queue for queue, own in unfetched.items() if len(own)]
        messages, size_bytes = run.remaining()
        if not queues or run.has_reached_limit():
            return None
        entries = np.concatenate([unfetched[queue] for queue in queues])
        indexes = np.repeat(np.arange(len(queues)), [len(unfetched[queue]) for queue in queues])
        waiting = Candidates(
            entries["key"], indexes, entries["physical_offset"], urgency_levels(queues, self.urgency)
        )
        order, more = choose_turns(
            waiting,
            run.flow.key_pace,
            run.options.batch_size,
            min(count, messages or count),
            seconds,
            run.flow.rotate(),
        )
        sums = np.cumsum(entries["size_bytes"][order])
        if not len(order) or (size_bytes is not None and sums[0] > size_bytes and run.taken_messages):
            return None  # only a run's first message may exceed --max-bytes
        kept = order[: max(int(np.searchsorted(sums, min(max_bytes, size_bytes or max_bytes), "right")), 1)]
        turns = {queue: np.flatnonzero(indexes[kept] == index) for index, queue in enumerate(queues)}
        turns = {queue: own for queue, own in turns.items() if len(own)}
        chosen = {queue: entries[kept[own]] for queue, own in turns.items()}
        return ChosenEntries(chosen, turns, more if len(kept) == len(order) else None)

    def fetch(self, entries: Mapping[Queue, np.ndarray]) -> FetchBatch:
        """Select the messages of some entries, except those that were already called or sent back."""
        group = self.run.group.group if self.run.sends_back else None
        batch = fetch_entries(self.position, self.offsets.client.selection, group, entries)
        finished = self.offsets.finished.by_queue
        return batch.without(
            {
                queue: np.intersect1d(finished[queue], entries[queue]["offset"])
                for queue in finished.keys() & entries
            }
        )

    def _admit(
        self,
        survey: Survey,
        rows: pa.Table,
        backlogs: Mapping[Queue, KeyedBacklog],
        held: Collection[int],
        capacity: Capacity,
    ) -> None:
        requests = survey.requests
        fronts = np.array([each.front for each in requests.values()], np.int64)
        # A key's cancelled backlog thus passes at the speed of the surveys, whatever its rate.
        behind = rows.filter(rows["queue_offset"].to_numpy() < fronts[rows["queue"].to_numpy()])
        skipped = self.skipper.decide_surveyed(survey.ranges, behind) if behind.num_rows else {}
        found = [entries_of(rows.filter(pc.field("queue") == index)) for index in range(len(requests))]
        with self.lock:
            for (queue, request), entries in zip(requests.items(), found, strict=True):
                backlogs[queue].admit(request, entries, held, capacity, skipped.get(queue, NO_KEYS))
        counts = survey.count([backlogs[queue].front for queue in requests])
        for (queue, request), entries, counted in zip(requests.items(), found, counts, strict=True):
            backlog = backlogs[queue]
            with self.lock:
                backlog.add_counted(counted)
            passed = entries["key"][
                (entries["offset"] >= request.front) & (entries["offset"] < backlog.front)
            ]
            self.note_passed(
                queue, backlog.front - request.front, len(passed) + sum(counted.values()), passed
            )

    def _keys_of(self, properties: pa.Array) -> np.ndarray:
        function = RowFunction.of(_select_key, self.fair_by)
        return np.asarray(
            function.evaluate(self.run.context.spark, pa.table({"properties": properties}))[KEY]
        )


def _select_key(rows: DataFrame, name: str) -> DataFrame:
    return rows.select(fair_key(name).alias(KEY))
