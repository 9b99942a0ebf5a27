"""Deliver a consumer's messages through its own processes. The calls continue between its polls."""

import math
import os
import time
import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Protocol

from pyspark import SparkFiles

from commitlake.pipelines.engine.plugins.call_runner import Bind
from commitlake.pipelines.engine.plugins.hooks import RunningHook
from commitlake.pipelines.engine.plugins.names import user_directories
from commitlake.pipelines.engine.plugins.own_process import Interpreter
from commitlake.pipelines.engine.plugins.rate_limit import RateLimit
from commitlake.pipelines.engine.spark_internals.outside_tasks import WorkerState
from commitlake.pipelines.engine.spark_internals.sessions import is_local
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.delivery import Delivery
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.fetching.pacing import WATCH_SECONDS
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.options import CallOptions, RunLimits
from commitlake.pipelines.messaging.consume.push.buffered_reader import BufferedReader
from commitlake.pipelines.messaging.consume.push.death_watch import DeathWatch
from commitlake.pipelines.messaging.consume.push.keyed_pool import KeyedPool
from commitlake.pipelines.messaging.consume.push.keyed_reader import KeyedReader
from commitlake.pipelines.messaging.consume.push.listener import NamedListener, bind_hook
from commitlake.pipelines.messaging.consume.push.pool import MessagePool
from commitlake.pipelines.messaging.consume.push.processes import GroupProcesses, Launcher
from commitlake.pipelines.messaging.consume.push.suspects import stop_error
from commitlake.pipelines.messaging.consume.push.work import CallSettings
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.run import ConsumerRun, Tally
from commitlake.pipelines.messaging.consume.skipping.clearance import last_append
from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription
from commitlake.pipelines.reading.filter.class_filters import ClassFilter
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot

# After a pull that has taken this long, the next regular check would obey a cancellation too late.
_SLOW_PULL_SECONDS = 2.0


class JobSchedule(Protocol):
    """The schedule of the job that polls a consumer. Any thread may use it.

    Attributes:
        stopped_at: The `time.monotonic` at which the job was told to stop, or infinity.
    """

    stopped_at: float

    def wake(self) -> None:
        """Poll before the next interval."""


class PushDelivery(Delivery):
    """Owns the group's listener processes. It buffers the pulled messages, and has the processes call them."""

    needs_slot = False

    def __init__(
        self,
        context: JobContext,
        group: str,
        processes: GroupProcesses,
        watch: DeathWatch,
        schedule: JobSchedule,
    ) -> None:
        self._context = context
        self._group = group
        self._processes = processes
        self._pool = processes.pool
        self._watch = watch
        self._schedule = schedule
        self._readers: list[BufferedReader] = []
        # Spark removes its directory when it stops.
        self._rate_file = os.path.join(SparkFiles.getRootDirectory(), f".rate-{uuid.uuid4().hex}")
        # As of the last poll, because closing the processes empties the buffers.
        self._stop_error: StoreError | None = None

    @classmethod
    def start(
        cls,
        context: JobContext,
        arguments: ConsumerArguments,
        options: CallOptions,
        tally: Tally,
        schedule: JobSchedule,
    ) -> PushDelivery | None:
        """Start a group's first process. Return None if its listener needs Spark tasks or the driver instead.

        Raises:
            StoreError: If the listener cannot be loaded; BadInput if it is invalid.
        """
        spark, listener, hook = context.spark, arguments.listener, arguments.hook
        are_named = isinstance(listener, str) and (hook is None or isinstance(hook, str))
        if not (are_named and is_local(spark)):
            return None
        worker = WorkerState(SparkFiles.getRootDirectory())
        launcher = Launcher(
            NamedListener(str(listener), hook, tuple(user_directories()), worker), Interpreter.of(spark).start
        )
        settings = _settings(context, options)
        process, facts = launcher.launch(settings)
        if facts.is_dataframe or facts.uses_spark:  # only the driver can load a DataFrame listener
            process.close()
            return None
        cores = min(spark.sparkContext.defaultParallelism, os.cpu_count() or 1)
        pool = MessagePool(settings, lambda: schedule.stopped_at)
        if options.fair_by is not None:
            pool = KeyedPool(settings, lambda: schedule.stopped_at, lambda: context.now_ms)
        watch = DeathWatch(context, arguments.group, pool)
        processes = GroupProcesses(pool, tally, launcher, process, facts, cores, context.warn, watch.record)
        return cls(context, arguments.group, processes, watch, schedule)

    @property
    def is_busy(self) -> bool:
        return self._processes.is_busy

    @property
    def oldest_call_seconds(self) -> float:
        return self._processes.oldest_call_seconds()

    @property
    def held_error(self) -> StoreError | None:
        if (error := self._pool.send_back_error) is not None:
            text = f"Their failed messages cannot be sent back. {error}"
            return StoreError(text, code=error.code, remedy=error.remedy)
        return self._stop_error

    def prepare(self, options: CallOptions) -> RunningHook:
        return RunningHook(self._processes.facts.hook_methods, self._call_hook_later)

    def needs_poll(self, snapshot: Snapshot) -> bool:
        pool, ends = self._pool, read_unverified_log_offsets(snapshot)
        reached = (each for reader in self._readers for each in reader.reached.items())
        return (
            pool.has_failed
            or any(offset < ends.next_of(*queue) for queue, offset in reached)
            or bool(pool.unsettled())
            or pool.wants_pull({each: ends.next_of(*each.queue) for each in pool.queues().values()})
            or (any(pool.backlog().values()) and not self.is_busy)
        )

    def drop_outdated(self, snapshot: Snapshot) -> None:
        try:
            for reader in self._readers:
                reader.drop_outdated(snapshot)
            self._drop_skippable(snapshot)
        except Exception as failure:  # a replica that cannot be read must fail only this group's next poll
            if self._context.is_interruption(failure):
                raise
            self._pool.halt(failure)

    def forget(self) -> None:
        for reader in self._readers:
            reader.close()
        self._readers = []
        self._stop_error = None
        self._pool.discard_others(())

    def drain_others(self, kept: Collection[Queue], held: Collection[Queue]) -> set[Queue]:
        if not self._pool.drain_others(kept, held):
            return set()
        self.settle()
        return self._pool.drain_others(kept, held)

    def settle(self, next_in_seconds: float = math.inf) -> None:
        failures = []
        for reader in self._readers:
            try:
                reader.settle(next_in_seconds)
            except StoreError as failure:  # the calls of the other topics and clients must not be repeated
                failures.append(failure)
        if failures:
            raise failures[0]

    def release(self) -> None:
        try:
            self.settle()
        except Exception:
            self.forget()  # keeping what fails would fail every later poll too
            raise

    def read(
        self,
        run: ConsumerRun,
        trackers: Sequence[OffsetTracker],
        class_filters: Mapping[Subscription, ClassFilter],
    ) -> None:
        """Pull the messages that are readable now as the buffers make room."""
        pool, rate = self._pool, run.flow.rate
        # Nothing has watched the buffers of a held group.
        self._drop_skippable(self._context.store.snapshot())
        pool.control_flow(run.flow, None if rate is None else RateLimit(rate, self._rate_file, is_file=True))
        try:
            readers = [
                self._reader(run, each, class_filters.get(each.client.selection.subscription))
                for each in trackers
            ]
        except BaseException:
            self.forget()  # some buffers would have no reader
            raise
        self._readers = readers
        queues = {queue for reader in readers for queue in reader.queues.values()}
        run.taken_messages, run.taken_bytes = pool.begin_poll(queues, _settings(self._context, run.options))
        self._watch.update(run.locks)
        self._pull_and_wait(run)

    def commit(self, run: ConsumerRun, trackers: Sequence[OffsetTracker]) -> None:
        pool = self._pool
        self.settle(run.poll.next_in_seconds)
        self._watch.update(run.locks)
        for tracker in trackers:
            tracker.flush()
        stopped = sorted((each.queue, offset) for each, offset in pool.stopped().items())
        self._stop_error = (
            stop_error(self._context.store.uri, run.group.group, *stopped[0]) if stopped else None
        )
        if run.limits == RunLimits():  # a limit is a rate per interval
            pool.call_on_room(self._schedule.wake)
            run.has_yielded |= any(each.has_sent for each in self._readers)
        self._raise_failure()

    def halt(self, seconds: float) -> bool:
        self._pool.halt()
        return self._pool.wait_for_calls(seconds)

    def finish(
        self, hand_over: Callable[[], bool], release_others: Callable[[Collection[Queue]], None]
    ) -> None:
        self._pool.begin_stop()
        try:
            while time.monotonic() < self._pool.last_start and hand_over():
                pass
        except StoreError:  # the group may have lost a permission, which must not end its running calls
            self._finish_calls(release_others)
            raise
        self._finish_calls(release_others)

    def kill(self) -> None:
        self._processes.kill()

    def close(self) -> None:
        self.kill()
        self._watch.close()
        self._processes.close()
        for reader in self._readers:
            reader.close()

    def _reader(
        self, run: ConsumerRun, offsets: OffsetTracker, class_filter: ClassFilter | None
    ) -> BufferedReader:
        if isinstance(self._pool, KeyedPool):
            return KeyedReader(run, offsets, class_filter, self._pool, self._readers)
        return BufferedReader(run, offsets, class_filter, self._pool, self._readers)

    def _drop_skippable(self, snapshot: Snapshot) -> None:
        """Rewind a queue's buffer if one of its messages may be cancelled, too old or replaced by now."""
        for queue, (clearance, rows) in self._pool.cleared().items():
            renewed = None
            if not clearance.is_void(snapshot, self._group, rows, self._context.now_ms):
                renewed = replace(clearance, checked_to=last_append(snapshot))
            self._pool.renew(queue, clearance, renewed)

    def _finish_calls(self, release_others: Callable[[Collection[Queue]], None]) -> None:
        pool, is_reported = self._pool, False
        pool.call_on_room(None)
        for _ in range(2):  # a settlement can call the hook
            while not self._processes.wait_until_idle(WATCH_SECONDS):
                self.drop_outdated(self._context.store.snapshot())
                with suppress(StoreError):  # the last settlement raises it, once the calls have ended
                    self.settle()
                if pool.is_winding_down:  # the job may be killed before a slow call ends
                    busy = pool.busy_names()
                    release_others(busy)
                    if busy and not is_reported:
                        is_reported = True
                        names = ", ".join(f"{topic}/{queue_id}" for topic, queue_id in sorted(busy))
                        self._context.info(f"stopping; waiting for calls in the queues {names}")
            self._expect_not_killed()
            self.settle()
        self._raise_failure()

    def _pull_and_wait(self, run: ConsumerRun) -> None:
        pool, pulling = self._pool, list(self._readers)
        pulled_at = settled_at = time.monotonic()
        has_opened = False
        while not pool.has_failed and not run.poll.must_end():
            hungry = [each for each in pulling if each.wants_more()]
            for reader in hungry:
                began = time.monotonic()
                if run.has_reached_limit() or not reader.pull():
                    pulling.remove(reader)
                if (pulled_at := time.monotonic()) - began >= _SLOW_PULL_SECONDS:
                    self._drop_skippable(self._context.store.snapshot())
                if not has_opened:
                    self._open(run)
                    has_opened = True
            if not has_opened:
                self._open(run)
                has_opened = True
            seen = pool.changes
            # Asked first, because a call that ends makes room for a pull.
            is_busy = self.is_busy
            messages, size_bytes = pool.take_dropped()
            if messages:  # only calls count towards the run's limits
                run.taken_messages -= messages
                run.taken_bytes -= size_bytes
                pulling = list(self._readers)
            if any(each.must_yield(self._context.store.snapshot()) for each in pulling):
                break
            if any(each.has_sent for each in pulling) or pool.awaits_send_back:
                self.settle(min(run.poll.next_in_seconds, pacing.COMMIT_SECONDS))
            if not any(each.wants_more() for each in pulling):
                if run.poll.is_last_poll and not is_busy and any(each.has_unsent for each in pulling):
                    self.settle()
                    continue
                # Calls continue after the poll, which ends in time for the next cycle's messages.
                left = pulled_at + run.poll.next_in_seconds / 2 - time.monotonic()
                if left <= 0 or not (is_busy or pool.is_clogged):
                    break
                if not pool.is_clogged:
                    pool.wait_for_change(seen, min(left, WATCH_SECONDS))
            if time.monotonic() - settled_at >= max(pacing.COMMIT_SECONDS, WATCH_SECONDS) or pool.is_clogged:
                # Keys that fail must not stop the pulls of the others, even in a run's only poll.
                self.settle(
                    min(run.poll.next_in_seconds, pacing.COMMIT_SECONDS if run.options.fair_by else math.inf)
                )
                settled_at = time.monotonic()
        self._expect_not_killed()

    def _open(self, run: ConsumerRun) -> None:
        """Let calls start. `--max-seconds` counts from here, because a slow pull could otherwise use it up."""
        self._processes.start_calls(math.inf if run.limits.seconds is None else run.limits.seconds)

    def _raise_failure(self) -> None:
        if (failure := self._pool.take_failure()) is not None:
            raise failure

    def _expect_not_killed(self) -> None:
        if self._processes.is_killed:
            raise KeyboardInterrupt

    def _call_hook_later(self, bind: Bind, count: int) -> None:
        self._pool.add_hook_calls((partial(bind_hook, bind), range(count)))


def _settings(context: JobContext, options: CallOptions) -> CallSettings:
    return CallSettings(options, context.fixed_now_ms, context.store.settings["maxUnpackedBytes"])
