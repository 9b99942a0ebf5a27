"""Load a listener and run the Spark job that delivers a fetch batch to it."""

import math
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.plugins.isolation import IsolatedCode
from commitlake.pipelines.engine.plugins.loading import load_driver_function, load_function, load_hook
from commitlake.pipelines.engine.plugins.names import UserFunction
from commitlake.pipelines.engine.plugins.permits import PermitAddress
from commitlake.pipelines.engine.plugins.signatures import Slot, find_slot
from commitlake.pipelines.engine.runtime.query_size import has_one_partition, note_large_read
from commitlake.pipelines.engine.spark_internals.arrow import row_limited_batches
from commitlake.pipelines.messaging.consume.batch_outcome import BatchOutcome
from commitlake.pipelines.messaging.consume.fetching.batches import FetchBatch
from commitlake.pipelines.messaging.consume.fetching.pacing import OVERRUN_SECONDS
from commitlake.pipelines.messaging.consume.flow import Flow, callers_for, task_limits
from commitlake.pipelines.messaging.consume.keys.turns import KEY, TURN, TurnSource
from commitlake.pipelines.messaging.consume.listeners.calls import CONTEXT, Listener, takes_a_dataframe
from commitlake.pipelines.messaging.consume.listeners.dataframe import deliver_dataframe
from commitlake.pipelines.messaging.consume.listeners.distribution import Distribution, Split
from commitlake.pipelines.messaging.consume.listeners.finished_calls import MAX_ERROR_CHARS
from commitlake.pipelines.messaging.consume.listeners.plan import MessageSource
from commitlake.pipelines.messaging.consume.listeners.task import ListenerTask
from commitlake.pipelines.messaging.consume.listeners.task_results import BatchStaging, is_large, run_tasks
from commitlake.pipelines.messaging.consume.offsets.committed import tries_of
from commitlake.pipelines.messaging.consume.options import CallOptions, conflict
from commitlake.pipelines.messaging.consume.queues import QUEUE_COLUMNS, Queue
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection
from commitlake.pipelines.storage.encodings.waits import Waits
from commitlake.pipelines.storage.log.message_columns import message_columns
from commitlake.pipelines.storage.store.context import JobContext

# The size of a message in Arrow beyond that of its record: numeric columns, and hosts as text.
ARROW_OVERHEAD_BYTES = 256
# Fewer messages do not justify starting another Python worker.
MESSAGES_PER_TASK = 32


@dataclass(frozen=True)
class LoadedListener:
    """A user's listener and hook, ready to be called.

    Attributes:
        is_dataframe: The listener takes a DataFrame and runs on the driver.
    """

    function: Callable[..., Any]
    is_dataframe: bool
    context_slot: Slot
    hook: Any

    @classmethod
    def of(cls, listener: UserFunction, hook: Any) -> LoadedListener:
        """Load the listener and hook. Raises BadInput if that fails."""
        function = load_driver_function("--listener", listener)
        if takes_a_dataframe(function):
            return cls(function, True, None, hook)
        function = load_function("--listener", listener)
        return cls(function, False, find_slot("--listener", function, CONTEXT), load_hook(hook))

    def expect_suitable(self, options: CallOptions) -> None:
        """Raise BadInput if the options do not apply to this kind of listener."""
        if self.is_dataframe and (
            options.orderly or options.batch_size > 1 or options.threads > 1 or self.hook is not None
        ):
            raise conflict(
                "A DataFrame listener receives a whole batch, so --orderly, --batch-size, --consume-threads and --hook do "
                "not apply. Omit them, and pass --no-orderly if the group is configured as orderly."
            )
        if self.is_dataframe and options.fair_by is not None:
            raise conflict(
                "A DataFrame listener receives a whole batch at once, so --fair-by cannot give its keys turns. Use a "
                "listener that takes messages."
            )
        if self.is_dataframe and options.max_rate is not None:
            raise conflict(
                "A DataFrame listener receives a whole batch at once, so --max-rate cannot pace it. Use a listener that "
                "takes messages, or limit each run with --max-messages."
            )


def message_rows(batch: FetchBatch) -> DataFrame:
    """Select the columns that a CallPlan needs."""
    return batch.rows.select("queue", *message_columns()).drop(*QUEUE_COLUMNS)


@dataclass(frozen=True)
class KeyedRows:
    """Describes a batch whose keys take turns.

    Attributes:
        columns: KEY and TURN.
        keys: The key of each message.
    """

    columns: Mapping[str, Column]
    keys: np.ndarray
    turns: TurnSource


@dataclass(frozen=True)
class BatchJob:
    """Delivers fetch batches to one listener, in at most `max_tasks` Spark tasks at once.

    Attributes:
        split_overrun_seconds: How long the tasks that share a queue may exceed their batch's time.
    """

    context: JobContext
    listener: LoadedListener
    options: CallOptions
    max_tasks: int | None
    flow: Flow
    split_overrun_seconds: float

    def deliver(
        self,
        batch: FetchBatch,
        selection: Selection,
        in_flight: Mapping[Queue, Waits],
        seconds: float,
        staging: BatchStaging,
        watching: AbstractContextManager[PermitAddress],
        distribution: Distribution,
        keyed: KeyedRows | None = None,
    ) -> BatchOutcome:
        """Deliver as much of a batch as fits into about `seconds`. A DataFrame listener always gets all of it.

        Args:
            staging: Takes the failures of a large batch.
            watching: Is entered while Spark tasks call the listener, and can end their calls.

        Raises:
            StoreError: If the listener cannot be loaded on a worker, or a DataFrame listener returns an invalid result.
        """
        context, loaded = self.context, self.listener
        if loaded.is_dataframe:
            note_large_read(context.spark)  # the listener may join the messages with anything
            max_unpacked_bytes = context.store.settings["maxUnpackedBytes"]
            return deliver_dataframe(batch, loaded.function, selection, max_unpacked_bytes, staging)
        queues = [each.queue for each in batch.ranges]
        rows, stop_time, split = message_rows(batch), math.inf, None
        tasks = self._task_count(batch.entries, len(batch.ranges))
        entries = [sum(each.messages for each in batch.ranges[task::tasks]) for task in range(tasks)]
        if distribution is Distribution.SPLIT:
            split = Split.of(batch.ranges, selection.retry_topics, self.options, self._most_tasks())
        if keyed is not None:
            rows = rows.withColumns(dict(keyed.columns))
        if keyed is not None and distribution is not Distribution.DIRECT:
            rows, entries = self._by_key(rows, keyed, len(queues))
        elif distribution is Distribution.DIRECT:
            rows = rows if self.max_tasks is None else rows.coalesce(self.max_tasks)
            seconds, stop_time = math.inf, time.time() + seconds + OVERRUN_SECONDS
        elif split is not None:
            rows = self._sorted(
                rows.repartitionById(split.tasks, split.task_of(self._call_number(batch))), batch
            )
            seconds += self.split_overrun_seconds
        else:
            is_small = tasks == 1 and has_one_partition(context.spark)  # then one stage scans and delivers
            rows = self._sorted(
                rows.coalesce(1) if is_small else rows.repartitionById(tasks, F.col("queue")), batch
            )
        listener = Listener(loaded.function, loaded.context_slot, loaded.hook, context.fixed_now_ms)
        source = MessageSource(
            selection.subscription.group,
            queues,
            selection.retry_topics,
            context.store.settings["maxUnpackedBytes"],
            {
                index: tries_of(in_flight.get(queue, ()))
                for index, queue in enumerate(queues)
                if queue in in_flight
            },
            () if self.flow.rate is None else task_limits(self.flow.rate, entries),
            None if keyed is None else keyed.turns,
        )
        task = ListenerTask(
            IsolatedCode.of("listener", listener, self.options.timeout_seconds),
            self.options,
            source,
            seconds=seconds,
            stop_time=stop_time,
            shares_queues=split is not None,
            max_error_chars=math.inf if is_large(batch) else MAX_ERROR_CHARS,
        )
        with (
            watching as driver,
            row_limited_batches(context.spark, batch.largest_size + ARROW_OVERHEAD_BYTES),
        ):
            return run_tasks(rows, replace(task, driver=driver).run, staging if is_large(batch) else None)

    def _by_key(self, rows: DataFrame, keyed: KeyedRows, queues: int) -> tuple[DataFrame, list[int]]:
        """Divide the keys among tasks. Return the rows, and each task's number of messages if there is a rate."""
        has_rate = self.flow.rate is not None or self.options.max_rate_per_key is not None
        # A rate needs each key in one task. Otherwise its queues may be in several.
        lane = F.col(KEY) if has_rate else F.col(KEY).bitwiseXOR(F.col("queue"))
        tasks = self._task_count(len(keyed.keys), len(np.unique(keyed.keys)) * (1 if has_rate else queues))
        rows = rows.repartitionById(tasks, F.pmod(lane, F.lit(tasks)).cast("int"))
        return rows.sortWithinPartitions(TURN), np.bincount(keyed.keys % tasks, minlength=tasks).tolist()

    def _call_number(self, batch: FetchBatch) -> Column:
        """Number the calls within each queue."""
        return F.floor(batch.distance() / self.options.batch_size)

    def _sorted(self, rows: DataFrame, batch: FetchBatch) -> DataFrame:
        """Interleave each task's queues call by call, so that all advance and orderly ones can use several threads."""
        return rows.sortWithinPartitions(self._call_number(batch), "queue", "queue_offset")

    def _most_tasks(self) -> int:
        """Never more than the available cores: each task has its own time limit, so queued tasks would prolong a batch."""
        cores = self.context.spark.sparkContext.defaultParallelism
        return min(cores, self.max_tasks or cores)

    def _task_count(self, entries: int, parts: int) -> int:
        """Choose how many Spark tasks deliver a batch whose parts, such as its queues, are not divided."""
        worthwhile = math.ceil(entries / MESSAGES_PER_TASK)
        if (rate := self.flow.rate) is not None:
            seconds = self.flow.seconds_per_message  # unknown before the first batch
            needed = callers_for(rate, seconds, self.options.threads) if seconds else worthwhile
            # Tasks do not know of each other, so all may start a call at once. That must fit in a tenth of the rate.
            worthwhile = min(needed, int(rate / 10 / self.options.batch_size))
        return max(min(worthwhile, parts, self._most_tasks()), 1)
