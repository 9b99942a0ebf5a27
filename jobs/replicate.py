"""The `replicate` command."""

from typing import Annotated, Any

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.repeating import Every, For, MetricsHost, MetricsPort, run_job, schedule_of
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.monitoring.metrics.server import LOOPBACK
from commitlake.pipelines.replication.replicate import operation
from commitlake.pipelines.workflows.repeating.replicating import ReplicationRounds


@job
def replicate(
    run: Run,
    master: Annotated[
        str | None,
        typer.Option("--master", metavar="URI", help="The store to replicate. Default: the current master."),
    ] = None,
    replica_id: Annotated[
        str | None,
        typer.Option("--replica-id", metavar="ID", help="Id under which the master tracks this slave."),
    ] = None,
    from_last_file: Annotated[
        bool,
        typer.Option("--from-last-file", help="Start a new slave at the master's last segment."),
    ] = False,
    every: Every = None,
    for_: For = None,
    metrics_port: MetricsPort = None,
    metrics_host: MetricsHost = LOOPBACK,
) -> operation.ReplicateResult | dict[str, Any]:
    """Copy a master's new messages, metadata and offsets to a slave, creating it if needed."""
    schedule = schedule_of(every, for_, metrics_port)
    if every is None:
        return operation.replicate(run, master=master, replica_id=replica_id, from_last_file=from_last_file)
    rounds = ReplicationRounds(
        run, schedule, master=master, replica_id=replica_id, from_last_file=from_last_file
    )
    return run_job(run, rounds, schedule, metrics_port, metrics_host)


if __name__ == "__main__":
    main(replicate)
