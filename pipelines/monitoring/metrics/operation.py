"""The metrics operation: report lag, backlogs and job health as OpenMetrics text."""

from dataclasses import dataclass, field
from importlib.resources import files
from pathlib import Path

from prometheus_client.openmetrics.exposition import generate_latest

from commitlake.pipelines.monitoring.metrics.endpoint import registry_of
from commitlake.pipelines.monitoring.metrics.gauges import gauges
from commitlake.pipelines.monitoring.metrics.readings import take_readings
from commitlake.pipelines.reading.query.cluster import ClusterSpec, open_stores
from commitlake.pipelines.reading.query.out_file import expect_out_file, write_text
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import PYTHON_ONLY, OperationResult


@dataclass(frozen=True)
class MetricsResult(OperationResult):
    """The metrics of a store or cluster.

    Attributes:
        metrics: The number of samples.
        text: The samples in the OpenMetrics text format.
    """

    metrics: int
    text: str = field(repr=False, metadata=PYTHON_ONLY)


def metrics(
    context: JobContext, *, out: str | Path | None = None, cluster: ClusterSpec | None = None
) -> MetricsResult:
    """Measure dispatch and consumer lag, overdue messages, open transactions, dead letters and job runs.

    Args:
        out: A local file to replace atomically with the text, for example for node_exporter's textfile collector.
        cluster: Measure these stores. Their names replace the `brokerName` setting in the `broker_name` label.

    Raises:
        BadInput: If the file cannot be written.
    """
    file = None if out is None else expect_out_file(out)
    families = gauges(
        {
            broker or store.settings["brokerName"]: take_readings(store.snapshot(), context.now_ms)
            for broker, store in open_stores(context, cluster).items()
        }
    )
    text = generate_latest(registry_of(lambda: families)).decode()
    if file is not None:
        write_text(file, text)
    return MetricsResult(sum(len(family.samples) for family in families), text)


def write_alert_rules(out: str | Path) -> None:
    """Copy the packaged Prometheus alert rules to a local file."""
    write_text(
        expect_out_file(out),
        files("commitlake.pipelines.monitoring.metrics").joinpath("alerts.yml").read_text("utf-8"),
    )
