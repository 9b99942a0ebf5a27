"""Deliver a consumer's messages through its own processes. The calls continue between its polls."""

import math
import os
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial

from pyspark import SparkFiles

from commitlake.pipelines.engine.plugins.call_runner import Bind
from commitlake.pipelines.engine.plugins.hooks import RunningHook
from commitlake.pipelines.engine.plugins.names import is_named, user_directories
from commitlake.pipelines.engine.plugins.notices import warn_once
from commitlake.pipelines.engine.plugins.own_process import Interpreter
from commitlake.pipelines.engine.plugins.policy import imports_named_code
from commitlake.pipelines.engine.spark_internals.outside_tasks import WorkerState
from commitlake.pipelines.engine.spark_internals.sessions import is_local
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.delivery import Delivery, Handover, JobSchedule
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.listeners.results import MAX_ERROR_CHARS
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.options import CallOptions, RunLimits
from commitlake.pipelines.messaging.consume.push.death_watch import DeathWatch
from commitlake.pipelines.messaging.consume.push.listener import NamedListener, bind_hook
from commitlake.pipelines.messaging.consume.push.pool import CallSettings, MessagePool
from commitlake.pipelines.messaging.consume.push.processes import GroupProcesses, Launcher
from commitlake.pipelines.messaging.consume.push.reader import BufferedReader
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.run import ConsumerRun, Tally
from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription
from commitlake.pipelines.reading.filter.class_filters import ClassFilter
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot

# While a poll waits for calls, it looks for changes in the store and settles failures this often.
WATCH_SECONDS = 1.0


class PushDelivery(Delivery):
    """Buffers the pulled messages, and has the group's processes call them."""

    needs_task_slots = False

    def __init__(
        self, context: JobContext, processes: GroupProcesses, watch: DeathWatch, schedule: JobSchedule
    ) -> None:
        self._context = context
        self._processes = processes
        self._pool = processes.pool
        self._watch = watch
        self._schedule = schedule
        self._finishing_since = math.inf
        self._pool.stopping_since = lambda: min(schedule.stopped_at, self._finishing_since)
        self._readers: list[BufferedReader] = []

    @classmethod
    def start(
        cls,
        context: JobContext,
        arguments: ConsumerArguments,
        options: CallOptions,
        tally: Tally,
        schedule: JobSchedule,
    ) -> "PushDelivery | None":
        """Start a group's first process. Return None if its listener needs Spark tasks or the driver instead.

        Raises:
            StoreError: If the listener cannot be loaded; BadInput if it is invalid.
        """
        spark, listener, hook = context.spark, arguments.listener, arguments.hook
        are_named = isinstance(listener, str) and is_named(listener) and (hook is None or is_named(hook))
        if not (are_named and is_local(spark) and imports_named_code(spark)):
            return None
        worker = WorkerState(SparkFiles.getRootDirectory())
        launcher = Launcher(
            NamedListener(str(listener), hook, tuple(user_directories()), worker), Interpreter.of(spark).start
        )
        settings = _settings(context, options)
        process, facts = launcher.launch(settings)
        if facts.is_dataframe or facts.uses_spark:  # the driver imports it, and reports any error
            process.close()
            return None
        for warning in facts.warnings:
            warn_once(warning)
        cores = min(spark.sparkContext.defaultParallelism, os.cpu_count() or 1)
        pool = MessagePool(arguments.group, settings, tally)
        watch = DeathWatch(context, pool)
        processes = GroupProcesses(pool, launcher, process, facts, cores, context.warn, watch.record)
        return cls(context, processes, watch, schedule)

    @property
    def hook(self) -> RunningHook:
        return RunningHook(self._processes.facts.hook_methods, self._call_hook_later)

    @property
    def is_busy(self) -> bool:
        with self._pool.changed:
            return self._processes.is_busy

    @property
    def oldest_call_seconds(self) -> float:
        with self._pool.changed:
            return self._processes.oldest_call_seconds()

    @property
    def send_back_error(self) -> StoreError | None:
        with self._pool.changed:
            return next(filter(None, (each.send_back_error for each in self._pool.queues.values())), None)

    def needs_poll(self, snapshot: Snapshot) -> bool:
        pool, ends = self._pool, read_unverified_log_offsets(snapshot)
        with pool.changed:
            limits = pool.limits()
            return (
                pool.failure is not None
                or any(
                    offset < ends.next_of(*queue)
                    for each in self._readers
                    for queue, offset in each.reached.items()
                )
                or any(
                    each.buffer.has_progress
                    or pool.wants_more(each, ends.next_of(*each.queue), limits)
                    or (each.buffer.waiting_messages and not self._processes.is_busy)
                    for each in pool.queues.values()
                )
            )

    def drop_outdated(self, snapshot: Snapshot) -> None:
        try:
            for reader in self._readers:
                reader.drop_outdated(snapshot)
        except Exception as failure:  # a replica that cannot be read must fail only this group's next poll
            if self._context.is_interruption(failure):
                raise
            with self._pool.changed:
                self._pool.halt(failure)

    def forget(self) -> None:
        with self._pool.changed:
            self._readers = []
            for queue in list(self._pool.queues.values()):
                self._pool.discard(queue)

    def drain_others(self, kept: Collection[Queue], held: Collection[Queue]) -> set[Queue]:
        with self._pool.changed:
            if not self._pool.drain_others(kept, held):
                return set()
        self.settle()
        with self._pool.changed:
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
        """Pull the messages that are readable now as the buffers make room, and settle their results."""
        pool = self._pool
        try:
            readers = [
                BufferedReader(
                    run, each, class_filters.get(each.client.selection.subscription), pool, self._readers
                )
                for each in trackers
            ]
        except BaseException:
            self.forget()  # some buffers would have no reader
            raise
        with pool.changed:
            self._readers, pool.on_room = readers, None
            read = {queue for reader in readers for queue in reader.queues.values()}
            for queue in set(pool.queues.values()) - read:
                pool.discard(queue)
            pool.settings = _settings(self._context, run.options)
            run.taken_messages = sum(each.buffer.messages for each in read)
            run.taken_bytes = sum(each.buffer.size_bytes for each in read)
        self._watch.update(run.locks)
        self._pull_and_wait(run)
        self.settle(run.poll.next_in_seconds)
        self._watch.update(run.locks)
        for reader in readers:
            reader.flush()
        with pool.changed:
            failure, pool.failure = pool.failure, None
            if run.limits == RunLimits():  # a limit is a rate per interval
                pool.on_room = self._schedule.wake
        if failure is not None:
            raise failure

    def halt(self, seconds: float) -> bool:
        with self._pool.changed:
            self._pool.halt()
            return self._pool.changed.wait_for(lambda: not self._pool.chunks, seconds)

    def finish(self, handover: Handover) -> None:
        self._finishing_since = time.monotonic()
        try:
            while time.monotonic() < self._pool.last_start and handover.poll_for_handover():
                pass
        except StoreError:  # the group may have been disabled, which must not end its running calls
            self._finish_calls(handover)
            raise
        self._finish_calls(handover)

    def _finish_calls(self, handover: Handover) -> None:
        pool, is_reported = self._pool, False
        with pool.changed:
            pool.on_room = None
        for _ in range(2):  # a settlement can call the hook
            while not self._wait_until_idle(WATCH_SECONDS):
                self.drop_outdated(self._context.store.snapshot())
                with suppress(StoreError):  # the last settlement raises it, once the calls have ended
                    self.settle()
                if pool.is_winding_down:  # the job may be killed before a slow call ends
                    with pool.changed:
                        busy = pool.busy_names()
                    handover.release_others(busy)
                    if busy and not is_reported:
                        is_reported = True
                        names = ", ".join(f"{topic}/{queue_id}" for topic, queue_id in sorted(busy))
                        self._context.info(f"stopping; waiting for calls in the queues {names}")
            self._expect_not_killed()
            self.settle()
        with pool.changed:
            failure, pool.failure = pool.failure, None
        if failure is not None:
            raise failure

    def kill(self) -> None:
        with self._pool.changed:
            self._processes.kill()

    def close(self) -> None:
        self.kill()
        self._watch.close()
        self._processes.close()

    def _pull_and_wait(self, run: ConsumerRun) -> None:
        pool, pulling = self._pool, list(self._readers)
        pulled_at = watched_at = settled_at = time.monotonic()
        has_opened = False
        while pool.failure is None and not run.poll.must_end():
            with pool.changed:
                hungry = [each for each in pulling if each.wants_more()]
            for reader in hungry:
                if run.has_reached_limit() or not reader.pull():
                    pulling.remove(reader)
                pulled_at = time.monotonic()
                has_opened = has_opened or self._open(run)
            has_opened = has_opened or self._open(run)
            with pool.changed:
                if not any(each.wants_more() for each in pulling):
                    # Calls continue after the poll, which ends in time for the next cycle's messages.
                    left = pulled_at + run.poll.next_in_seconds / 2 - time.monotonic()
                    if left <= 0 or not (self._processes.is_busy or self._is_clogged()):
                        break
                    if not self._is_clogged():
                        pool.changed.wait(min(left, WATCH_SECONDS))
            if (now := time.monotonic()) - watched_at >= WATCH_SECONDS and run.poll.is_last_poll:
                self.drop_outdated(self._context.store.snapshot())  # no cycle follows that would do it
                watched_at = now
            if now - settled_at >= max(pacing.COMMIT_SECONDS, WATCH_SECONDS) or self._is_clogged():
                self.settle(run.poll.next_in_seconds)
                settled_at = time.monotonic()
        self._expect_not_killed()

    def _open(self, run: ConsumerRun) -> bool:
        """Let calls start. `--max-seconds` counts from here, because a slow pull could otherwise use it up."""
        pool = self._pool
        with pool.changed:
            if pool.failure is None:
                pool.calls_until = time.monotonic() + (
                    math.inf if run.limits.seconds is None else run.limits.seconds
                )
                self._processes.start()
                pool.changed.notify_all()
        return True

    def _is_clogged(self) -> bool:
        return self._pool.error_chars > MAX_ERROR_CHARS

    def _wait_until_idle(self, seconds: float) -> bool:
        with self._pool.changed:
            return self._pool.changed.wait_for(lambda: not self._processes.is_busy, seconds)

    def _expect_not_killed(self) -> None:
        if self._processes.is_killed:
            raise KeyboardInterrupt

    def _call_hook_later(self, bind: Bind, count: int) -> None:
        with self._pool.changed:
            self._pool.hook_calls.append((partial(bind_hook, bind), range(count)))
            self._pool.changed.notify_all()


def _settings(context: JobContext, options: CallOptions) -> CallSettings:
    return CallSettings(options, context.fixed_now_ms, context.store.settings["maxUnpackedBytes"])
