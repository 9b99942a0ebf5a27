"""The metrics of a running gateway. It must not import Spark."""

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric

from commitlake.pipelines.brokers.gateway.readings import GatewayReadings

# Field of GatewayReadings -> description.
COUNTERS = {
    "messages": "Messages that the gateway has flushed to the inbox, including half messages and recalls.",
    "files": "Files that the gateway has written. Concurrent sends share one.",
    "checks": "Transaction checks that were sent to producers.",
    "discarded": "Transactions that were discarded after too many UNKNOWN answers.",
    "moved_transactions": "Transactions that were moved to the store, still open, because no producer answered.",
    "dropped_connections": "Connections that were closed for an invalid frame or a limit, other than the idle time.",
}
GAUGES = {
    "connections": "Open connections.",
    "open_transactions": "Transactions that await a commit or rollback.",
    "unreachable_transactions": "Transactions that are due for a check, but whose group has no connected producer.",
    "oldest_open_transaction_age_seconds": "Age of the gateway's oldest open transaction, or 0.",
    "inbox_bytes": "Disk space that the inbox takes.",
    "inbox_limit_bytes": "The size of the inbox at which sends are refused.",
    "oldest_send_age_seconds": "How long the oldest send in the inbox has waited for the service, or 0 if none waits.",
}


def gateway_metrics(readings: GatewayReadings) -> Iterator[Metric]:
    """Yield the counters and gauges of one scrape."""
    for name, description in COUNTERS.items():
        yield CounterMetricFamily(f"commitlake_gateway_{name}", description, getattr(readings, name))
    for name, description in GAUGES.items():
        yield GaugeMetricFamily(f"commitlake_gateway_{name}", description, getattr(readings, name))
    refusals = CounterMetricFamily(
        "commitlake_gateway_refusals", "Requests that were refused, by response code.", labels=("code",)
    )
    for code, count in sorted(readings.refusals.copy().items()):
        refusals.add_metric((str(code),), count)
    yield refusals
