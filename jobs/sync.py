"""The `sync` command."""

from typing import Annotated, Any

import typer

from commitlake.jobs.launch import remote_options as remote
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.metrics_options import MetricsHost, MetricsPort, expect_repeating
from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.ticks import expect_interval
from commitlake.pipelines.brokers.remoting.access import Endpoint
from commitlake.pipelines.monitoring.metrics.server import LOOPBACK, serve_metrics
from commitlake.pipelines.workflows.sync.operation import SUMMED, SyncJob, SyncResult

# The small jobs of other tables must not queue behind a large rewrite.
REPEATING_SETTINGS = {"spark.scheduler.mode": "FAIR"}


@job
def sync(
    run: Run,
    namesrv: remote.Namesrv,
    to: Annotated[
        str, typer.Option("--to", metavar="URI", help="The directory for the tables: a path or a URI.")
    ],
    topic: Annotated[
        list[str] | None,
        typer.Option(help="Repeatable, or separated by commas. Default: all topics, including later ones."),
    ] = None,
    time_zone: Annotated[
        str | None,
        typer.Option(metavar="ZONE", help="The zone of Canal's JVM, in which it writes TIMESTAMP columns."),
    ] = None,
    take_over: Annotated[
        bool, typer.Option("--take-over", help="Continue the tables of another store, as after a failover.")
    ] = False,
    deletion_vectors: Annotated[
        bool | None,
        typer.Option(
            "--deletion-vectors/--no-deletion-vectors",
            help="Mark a feed's replaced rows instead of rewriting files. Not every reader supports it. Default: as before.",
        ),
    ] = None,
    every: remote.Every = None,
    lasting: remote.For = None,
    metrics_port: MetricsPort = None,
    metrics_host: MetricsHost = LOOPBACK,
    group: remote.PullGroup = None,
    namespace: remote.Namespace = None,
    namespace_v2: remote.NamespaceV2 = None,
    tls: remote.Tls = False,
    tls_ca: remote.TlsCa = None,
    tls_server_name: remote.TlsServerName = None,
) -> dict[str, Any]:
    """Keep a typed Delta table for every topic of a running RocketMQ cluster, and for every table of its change feeds."""
    expect_interval(every, lasting)
    expect_repeating(metrics_port, every)
    endpoint = Endpoint(namesrv, namespace, namespace_v2, tls, tls_ca, tls_server_name)
    if every is not None:
        run.session_settings |= REPEATING_SETTINGS
    rounds = SyncJob(
        run,
        endpoint,
        to,
        topic or (),
        time_zone=time_zone,
        group=group,
        take_over=take_over,
        deletion_vectors=deletion_vectors,
    )
    with (
        serve_metrics(run, metrics_port, metrics_host, job="sync") as round_ended,
        rounds.repeating(every, lasting),
    ):

        def step() -> SyncResult:
            has_succeeded = False
            try:
                result = rounds.run_round()
                has_succeeded = True
                return result
            finally:
                round_ended(has_succeeded)

        return remote.run_rounds(run, step, every, lasting, SUMMED, rounds)


if __name__ == "__main__":
    main(sync)
