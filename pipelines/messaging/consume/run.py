"""The state that the readers of one consumer share: their options, limits, locks and counts."""

import math
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from commitlake.pipelines.messaging.consume.batch_outcome import BatchOutcome, ConsumeCounts
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.fetching.tail import LogTail
from commitlake.pipelines.messaging.consume.flow import Flow
from commitlake.pipelines.messaging.consume.listeners.failure_log import WINDOW_SECONDS, FailureLog
from commitlake.pipelines.messaging.consume.options import CallOptions, RunLimits, StartOptions
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.held import HeldQueues
from commitlake.pipelines.messaging.consume.result import ConsumeResult
from commitlake.pipelines.messaging.consume.skipping.recorded import RecordedSkips
from commitlake.pipelines.messaging.consume.statistics import CallStatistics
from commitlake.pipelines.messaging.consume.subscriptions.filter_checks import TagCheck
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig
from commitlake.pipelines.storage.store.context import JobContext


class Tally:
    """Counts and logs what a consumer has done. Any thread may add calls.

    Attributes:
        counts: What has happened since the last `take_result`. The thread of a poll may change any but the calls' counts.
        statistics: The calls since the consumer started.
        sent_back_at: The `time.monotonic` at which buffered failures were last settled.
    """

    def __init__(self, context: JobContext, group: str) -> None:
        self._context = context
        self.group = group
        self.log = FailureLog(context, group)
        self._lock = threading.Lock()
        self.counts = ConsumeCounts()
        self.statistics = CallStatistics()
        self.sent_back_at = -math.inf
        self._warned_at: dict[str, float] = {}

    def add_calls(self, outcome: BatchOutcome) -> None:
        with self._lock:
            self.counts.add_calls(outcome)
            self.statistics += outcome.statistics

    def add_skips(self, by_reason: Mapping[str, int]) -> None:
        with self._lock:
            self.counts.skips.update(by_reason)

    def add_filter_errors(self, errors: Sequence[str]) -> None:
        with self._lock:
            self.counts.filter_errors += len(errors)
            self.counts.errors.update(f"class filter: {error}" for error in errors)

    def take_result(self, queues_left: int = 0, awaiting_dispatch: int = 0) -> ConsumeResult:
        """Return the counts since the last call. Warns of skipped or repeated messages, once a minute for each cause."""
        with self._lock:
            counts, self.counts = self.counts, ConsumeCounts()
        now = time.monotonic()
        for cause, warning in counts.warnings().items():
            if now - self._warned_at.get(cause, -math.inf) >= WINDOW_SECONDS:
                self._warned_at[cause] = now
                self._context.warn(f"Group {self.group}: {warning}")
        self.log.flush()
        return ConsumeResult.of(self.group, counts, queues_left, awaiting_dispatch)


@dataclass(frozen=True)
class PollLimits:
    """How long a poll may last, and what follows it.

    Attributes:
        max_tasks: The most Spark tasks that call the listener at once. Default: one per core.
        must_end: Called before each batch. The poll ends once it returns True.
        interval_seconds: The time from one poll to the next.
        has_next: Returns whether another poll will follow.
        must_stop: Called by another thread during a batch of Spark tasks. Their calls end once it returns True.
    """

    max_tasks: int | None = None
    must_end: Callable[[], bool] = lambda: False
    interval_seconds: float = math.inf
    has_next: Callable[[], bool] = lambda: False
    must_stop: Callable[[], bool] = lambda: False

    @property
    def is_last_poll(self) -> bool:
        return not self.has_next()

    @property
    def next_in_seconds(self) -> float:
        return math.inf if self.is_last_poll else self.interval_seconds


@dataclass
class ConsumerRun:
    """The state shared by all subscriptions and clients of one run.

    Attributes:
        sends_back: False in broadcasting mode, which has no retries.
        locks: The run's queue locks, or None if it needs none.
        tail: The end of the log, if the run reads ahead of dispatch.
        follows_filter: Whether the stored subscriptions apply, which they do not on a slave.
        tags: Checks the tag filters before messages are skipped.
        taken_messages: The messages that count towards the limits.
        may_have_keys: False if the group has no rows in `key_positions`, and can get none.
        has_yielded: The poll has ended early, so that the next one reads messages that must not wait for this backlog.
    """

    context: JobContext
    group: SubscriptionGroupConfig
    start: StartOptions
    options: CallOptions
    hook: Any
    tally: Tally
    limits: RunLimits
    sends_back: bool
    trace: bool
    locks: HeldQueues | None
    tags: TagCheck
    skips: RecordedSkips
    poll: PollLimits = PollLimits()
    tail: LogTail | None = None
    flow: Flow = field(default_factory=Flow)
    follows_filter: bool = False
    taken_messages: int = 0
    taken_bytes: int = 0
    may_have_keys: bool = False
    has_yielded: bool = False
    began: float = field(default_factory=time.monotonic)

    @cached_property
    def _deadline(self) -> float:
        """The monotonic time at which `--max-seconds` ends the run.

        It counts from the first batch. Otherwise a slow start could use up the limit, and the group would never advance.
        """
        return time.monotonic() + (self.limits.seconds or 0)

    def owns(self, queue: Queue) -> bool:
        """Return whether the run may still read a queue and commit its offset."""
        return self.locks is None or self.locks.holds(queue)

    def batch_seconds(self) -> float:
        """Return the time available for the next batch; zero or less after `--max-seconds`."""
        seconds = pacing.COMMIT_SECONDS if self.flow.rate is None else pacing.LIMITED_BATCH_SECONDS
        if self.limits.seconds is None:
            return seconds
        return min(seconds, self._deadline - time.monotonic())

    def remaining(self) -> tuple[int | None, int | None]:
        """Return the messages and bytes that may still be delivered; None for no limit."""
        messages, size_bytes = self.limits.messages, self.limits.size_bytes
        return (
            None if messages is None else messages - self.taken_messages,
            None if size_bytes is None else size_bytes - self.taken_bytes,
        )

    def has_reached_limit(self) -> bool:
        return any(limit is not None and limit <= 0 for limit in (self.batch_seconds(), *self.remaining()))
