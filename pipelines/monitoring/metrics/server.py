"""Serve a store's metrics over HTTP from a long-running job."""

import math
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric

from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.monitoring.metrics.endpoint import http_endpoint
from commitlake.pipelines.monitoring.metrics.gauges import gauges
from commitlake.pipelines.monitoring.metrics.job_metrics import JobReadings, call_metrics, with_inbox
from commitlake.pipelines.monitoring.metrics.readings import StoreReadings, take_readings
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.threads import spark_thread_pool

LOOPBACK = "127.0.0.1"
# A refresh scans the log's metadata columns, so it does not follow every round.
REFRESH_SECONDS = 60
# A slow refresh takes at most this part of the time, unless the metrics would become stale enough to alert.
_BUSY_PART, _MAX_REFRESH_SECONDS = 0.2, 600
# `/healthz` fails once the next round has not ended this long after it was due.
STALLED_SECONDS = 300


@contextmanager
def serve_metrics(
    context: JobContext, port: int | None, host: str = LOOPBACK, *, job: str = "run_cycle", every: float = 0
) -> Iterator[Callable[..., None]]:
    """Serve `/metrics` and `/healthz` while the block runs. Yields a callback to invoke after each round.

    The callback takes whether the round has succeeded, and the job's own readings. The store is read in the background,
    so neither a round nor a scrape waits for it.

    Args:
        port: The TCP port. 0 picks a free one, and None disables the server.
        host: The address to bind. There is no authentication.
        job: The job whose last success the callback updates.
        every: The seconds between its rounds.

    Raises:
        BadInput: If the address cannot be bound.
    """
    if port is None:
        yield lambda *_: None
        return
    live = _LiveMetrics(context, job)
    with http_endpoint(host, port, live.collect, partial(live.health_problem, every)) as url:
        context.info(f"serving metrics at {url}")
        with spark_thread_pool(context.spark, 1) as pool:
            yield partial(live.round_ended, pool)


class _LiveMetrics:
    """State behind the metrics endpoint: the last values read from the store, and the job's last successful iteration."""

    def __init__(self, context: JobContext, job: str) -> None:
        self._context, self._job = context, job
        # With its own cache, for the background thread. The first round may yet have to create the store.
        self._store, self._broker = StoreTables(context.spark, context.store_uri), ""
        self._own = JobReadings()
        self._ended_at = time.monotonic()
        self._readings: StoreReadings | None = None
        self._succeeded_ms = 0
        self._refresh: Future[None] | None = None
        self._due = -math.inf

    def round_ended(self, pool: Executor, has_succeeded: bool = True, own: JobReadings | None = None) -> None:
        self._own, self._ended_at = own or JobReadings(), time.monotonic()
        if has_succeeded:
            self._succeeded_ms = self._context.now_ms
        is_idle = self._refresh is None or self._refresh.done()
        if is_idle and time.monotonic() >= self._due:
            self._refresh = pool.submit(self._read)

    def health_problem(self, every: float) -> str | None:
        seconds = time.monotonic() - self._ended_at
        return f"No round has ended for {seconds:.0f} s." if seconds > every + STALLED_SECONDS else None

    def collect(self) -> list[Metric]:
        return [*self._gauges(), *call_metrics(self._broker, self._own.group_calls if self._broker else {})]

    def _gauges(self) -> list[GaugeMetricFamily]:
        if (readings := self._readings) is None:
            return gauges({})
        readings = replace(
            readings, group_successes=self._own.group_successes, held_due_ms=self._own.held_due_ms
        )
        if not self._succeeded_ms:
            return gauges({self._broker: readings})
        # A run is added to `job_runs` only when it ends.
        recorded = [row for row in readings.jobs if row[:2] != (self._job, "ok")]
        jobs = [*recorded, (self._job, "ok", self._succeeded_ms / 1000)]
        return gauges({self._broker: replace(readings, jobs=jobs)})

    def _read(self) -> None:
        began = time.monotonic()
        try:
            self._broker = self._store.settings["brokerName"]
            readings, inbox = take_readings(self._store.snapshot(), self._context.now_ms), self._own.inbox
            self._readings = readings if inbox is None else with_inbox(readings, inbox)
        except (
            Exception
        ) as failure:  # monitoring must not stop delivery; the stale timestamp triggers an alert
            if self._context.is_interruption(failure):
                return
            self._context.warn(f"the metrics could not be refreshed: {describe_failure(failure)}")
        interval = min((time.monotonic() - began) / _BUSY_PART, _MAX_REFRESH_SECONDS)
        self._due = began + max(REFRESH_SECONDS, interval)
