"""The `metrics` command."""

from typing import Annotated, Any

import typer

from commitlake.jobs.launch.cluster_option import ClusterOption, select_target
from commitlake.jobs.launch.job import job_for_any_store, main
from commitlake.jobs.launch.output import print_lines
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.monitoring.metrics import operation


@job_for_any_store
def metrics(
    run: Run,
    out: Annotated[
        str | None,
        typer.Option(
            metavar="FILE", help="Write the metrics to a local file, atomically, instead of stdout."
        ),
    ] = None,
    cluster: ClusterOption = None,
    alert_rules: Annotated[
        str | None,
        typer.Option(
            metavar="FILE", help="Write the Prometheus alert rules to this file instead. Needs no store."
        ),
    ] = None,
) -> operation.MetricsResult | dict[str, Any]:
    """Print lag, backlog and job metrics in the OpenMetrics format."""
    if alert_rules is not None:
        if out is not None:
            raise BadInput("Pass --alert-rules or --out, not both.", code="CONFLICTING_OPTIONS")
        operation.write_alert_rules(alert_rules)
        return {"out": alert_rules}
    select_target(run, cluster)
    result = operation.metrics(run, out=out, cluster=cluster)
    if out is None:
        print_lines([result.text])
    return result


if __name__ == "__main__":
    main(metrics)
