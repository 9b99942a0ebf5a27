"""Deliver a consumer's messages in Spark tasks, or to a DataFrame listener on the driver. Calls end with their poll."""

import math
from collections import deque
from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import zip_longest
from typing import Any

from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.delivery import Delivery
from commitlake.pipelines.messaging.consume.fetching.pacing import OVERRUN_SECONDS
from commitlake.pipelines.messaging.consume.listeners.batch_job import BatchJob, LoadedListener
from commitlake.pipelines.messaging.consume.listeners.distribution import UNHURRIED_OVERRUN_SECONDS
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.run import ConsumerRun
from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription
from commitlake.pipelines.messaging.consume.tasks.keyed_task_reader import KeptBacklogs, KeyedTaskReader
from commitlake.pipelines.messaging.consume.tasks.task_reader import TaskReader
from commitlake.pipelines.reading.filter.class_filters import ClassFilter
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot


class TaskDelivery(Delivery):
    def __init__(self, context: JobContext, arguments: ConsumerArguments) -> None:
        self._context = context
        self._arguments = arguments
        # For each queue of the last poll, the next offset to read. A retry queue has one per topic.
        self._reached: Sequence[tuple[Queue, int]] = ()
        self._backlogs: KeptBacklogs = {}

    @cached_property
    def _listener(self) -> LoadedListener:
        listener = LoadedListener.of(self._arguments.listener, self._arguments.hook)
        if warning := speculation_warning(str(self._context.spark.conf.get("spark.speculation", "false"))):
            self._context.warn_once(warning)
        return listener

    def prepare(self, options: CallOptions) -> Any:
        self._listener.expect_suitable(options)
        return self._listener.hook

    def read(
        self,
        run: ConsumerRun,
        trackers: Sequence[OffsetTracker],
        class_filters: Mapping[Subscription, ClassFilter],
    ) -> None:
        is_timed = run.limits.seconds is not None or run.poll.interval_seconds != math.inf
        overrun_seconds = OVERRUN_SECONDS if is_timed else UNHURRIED_OVERRUN_SECONDS
        batches = BatchJob(
            self._context, self._listener, run.options, run.poll.max_tasks, run.flow, overrun_seconds
        )
        # A group that has just been held may be held again, which would leave gaps in an unsorted batch.
        must_sort = self._arguments.rebalance or run.flow.rate is not None or bool(run.flow.held_last)
        readers: list[TaskReader] = []
        for tracker in trackers:
            class_filter = class_filters.get(tracker.client.selection.subscription)
            if run.options.fair_by is None:
                readers.append(TaskReader(run, tracker, class_filter, batches, must_sort=must_sort))
                deque(readers[-1].read(), maxlen=0)
            else:
                readers.append(KeyedTaskReader(run, tracker, class_filter, batches, self._backlogs))
        if run.options.fair_by is not None:  # the topics take turns, as their keys do
            deque(zip_longest(*(each.read() for each in readers)), maxlen=0)
        self._reached = [each for reader in readers for each in reader.reached.items()]
        if failures := [each.send_back_error for each in readers if each.send_back_error is not None]:
            raise failures[0]

    def needs_poll(self, snapshot: Snapshot) -> bool:
        ends = read_unverified_log_offsets(snapshot)
        return any(offset < ends.next_of(*queue) for queue, offset in self._reached)

    def forget(self) -> None:
        self._reached = ()
        self._backlogs = {}


def speculation_warning(setting: str) -> str | None:
    """Return a warning if this value of spark.speculation enables speculative execution."""
    if setting.strip().lower() != "true":
        return None
    return (
        "spark.speculation is enabled, so Spark may run a slow task twice and call the listener twice, concurrently and "
        "out of order. Set spark.speculation=false for consumers."
    )
