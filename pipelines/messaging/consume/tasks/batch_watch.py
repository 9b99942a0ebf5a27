"""Watch the store while Spark tasks deliver a batch, and end their calls if the batch is outdated."""

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

import pyarrow as pa

from commitlake.pipelines.engine.plugins.permits import PermitAddress, granting_permits
from commitlake.pipelines.engine.spark_internals.sessions import is_local
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.run import ConsumerRun
from commitlake.pipelines.messaging.consume.skipping.clearance import MIN_SECONDS, Clearance, last_append
from commitlake.pipelines.reading.query.holds import is_paused_or_held
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.threads import spark_thread_pool

_LOOPBACK = "127.0.0.1"


class BatchWatch:
    """Decides until when the calls of one batch may start.

    A pause, a hold or a stop ends the calls at once. After a cancellation, they continue until the batch is
    `pacing.TRUSTED_SECONDS` old, so that frequent cancellations still leave time for calls. They also end if the store
    has not been read for that long, or if a message gets too old.

    Args:
        origins: See `Clearance.is_revoked`. Without them, any cancellation in the group ends the batch.
        fetched_at: The `time.monotonic` at which the fetch began.
        must_advance: The last batch was outdated before its first call, so this one's time counts from its first task.
        must_yield: See `ClientReader.must_yield`.

    Attributes:
        is_revoked: One of the messages may have been cancelled.
    """

    def __init__(
        self,
        run: ConsumerRun,
        clearance: Clearance,
        origins: Sequence[pa.RecordBatch] | None,
        fetched_at: float,
        must_advance: bool,
        must_yield: Callable[[Snapshot], bool] = lambda _: False,
    ) -> None:
        self._run = run
        self._clearance = clearance
        self._origins = origins
        self._must_advance = must_advance
        self._must_yield = must_yield
        self._too_old_at = clearance.expires_at(run.context.now_ms)
        # `_valid_at` is the last time at which the batch is known to have had no cancelled message.
        self._fetched_at = self._valid_at = fetched_at
        self._first_asked_at = math.inf
        self.is_revoked = self._is_stopped = False

    @property
    def was_asked(self) -> bool:
        """Whether a task has reached the driver."""
        return self._first_asked_at < math.inf

    def may_begin(self) -> bool:
        """Return False if the batch has become outdated while it was fetched."""
        if time.monotonic() - self._fetched_at >= pacing.WATCH_SECONDS:
            self._check()
        return self._seconds_left() > 0

    @contextmanager
    def watching(self) -> Iterator[PermitAddress]:
        """Check the store and answer the tasks until the block ends."""
        spark, has_ended = self._run.context.spark, threading.Event()
        host = bind_host = _LOOPBACK
        if not is_local(spark):
            host = str(spark.conf.get("spark.driver.host"))
            bind_host = str(spark.conf.get("spark.driver.bindAddress", host))
        with granting_permits(host, bind_host, self._grant) as address, spark_thread_pool(spark) as threads:
            # If that fails, the calls end in time, and the next batch's reads report the cause.
            threads.submit(self._keep_checking, has_ended)
            try:
                yield address
            finally:
                has_ended.set()

    def _keep_checking(self, has_ended: threading.Event) -> None:
        while not has_ended.wait(pacing.WATCH_SECONDS):
            self._check()

    def _check(self) -> None:
        run, began = self._run, time.monotonic()
        snapshot = run.context.store.snapshot()
        # Even a poll that must stop makes some calls, so that frequent handovers cannot starve it.
        must_stop = self.was_asked and run.poll.must_stop()
        self._is_stopped |= must_stop or is_paused_or_held(snapshot, run.group.group, run.context.now_ms)
        # A busy topic must still leave time for calls.
        self._is_stopped |= began - self._first_asked_at >= pacing.WATCH_SECONDS and self._must_yield(
            snapshot
        )
        clearance = self._clearance
        if not self.is_revoked and clearance.may_be_revoked(snapshot, run.group.group):
            self.is_revoked = self._origins is None or clearance.is_revoked(
                snapshot, run.group.group, self._origins
            )
        self._clearance = replace(clearance, checked_to=last_append(snapshot))
        self._valid_at = self._fetched_at if self.is_revoked else began

    def _grant(self) -> float:
        self._first_asked_at = min(self._first_asked_at, time.monotonic())
        return self._seconds_left()

    def _seconds_left(self) -> float:
        if self._is_stopped:
            return 0
        since = max(self._valid_at, self._first_asked_at) if self._must_advance else self._valid_at
        too_old_at = max(self._too_old_at, self._first_asked_at + MIN_SECONDS)
        return min(too_old_at, since + pacing.TRUSTED_SECONDS) - time.monotonic()
