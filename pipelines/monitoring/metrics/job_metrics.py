"""The metrics that only a running job has: its listeners' calls, and its inbox."""

import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import accumulate

from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric

from commitlake.pipelines.messaging.consume.statistics import DURATION_BOUNDS, CallStatistics
from commitlake.pipelines.messaging.inbox.batch import REASON
from commitlake.pipelines.messaging.inbox.directory import QUARANTINE, inbox_path
from commitlake.pipelines.messaging.inbox.half_files import start_times_ms
from commitlake.pipelines.messaging.inbox.kept import list_kept
from commitlake.pipelines.monitoring.metrics.readings import Backlog, StoreReadings


@dataclass(frozen=True)
class JobReadings:
    """The metrics that a job reports after each round.

    Attributes:
        group_successes: When each of its consumer groups last succeeded, in epoch milliseconds, or 0.
        group_calls: Each group's calls since the job started.
        held_due_ms: The due time of the earliest timer that waits for the inbox's backlog.
    """

    group_successes: Mapping[str, int] = field(default_factory=dict)
    group_calls: Mapping[str, CallStatistics] = field(default_factory=dict)
    inbox: str | None = None
    held_due_ms: int | None = None


def call_metrics(broker: str, groups: Mapping[str, CallStatistics]) -> Iterator[Metric]:
    """Yield the counters and the histogram of a job's listeners."""
    labels = ("broker_name", "group")
    successes = CounterMetricFamily(
        "commitlake_consumer_successes", "Messages on which a group's listener has succeeded.", labels=labels
    )
    failures = CounterMetricFamily(
        "commitlake_consumer_failures", "Messages on which a group's listener has failed.", labels=labels
    )
    durations = HistogramMetricFamily(
        "commitlake_consumer_call_duration_seconds", "Duration of a group's listener calls.", labels=labels
    )
    bounds = [*map(str, DURATION_BOUNDS), "+Inf"]
    for group, calls in sorted(groups.items()):
        successes.add_metric((broker, group), calls.successes)
        failures.add_metric((broker, group), calls.failures)
        buckets = list(zip(bounds, accumulate(calls.durations.counts), strict=True))
        durations.add_metric((broker, group), buckets, calls.durations.total_seconds)
    yield from (successes, failures, durations) if groups else ()


def with_inbox(readings: StoreReadings, inbox: str) -> StoreReadings:
    """Add the state of an inbox to a store's readings."""
    kept = list_kept(inbox_path(inbox))
    kept_files = Backlog(sum(name.files for name in kept), kept[0].kept_ms if kept else None)
    # A running local transaction is open too, although its half message is not in the log.
    running, stored = start_times_ms(inbox_path(inbox)), readings.transactions
    starts = running if stored.earliest_ms is None else [*running, stored.earliest_ms]
    return replace(
        readings,
        transactions=Backlog(stored.messages + len(running), min(starts, default=None)),
        quarantined_files=count_quarantined(inbox),
        kept_files=kept_files,
    )


def count_quarantined(inbox: str) -> int:
    """Count the files in an inbox's quarantine."""
    return sum(name != REASON for _, _, names in os.walk(inbox_path(inbox) / QUARANTINE) for name in names)
