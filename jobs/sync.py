"""The `sync` command."""

from typing import Annotated, Any

import typer

from commitlake.jobs.launch import remote_options as remote
from commitlake.jobs.launch.catalog_options import Metastore, expect_database, use_metastore
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.repeating import (
    CONCURRENT_STEPS,
    Every,
    For,
    MetricsHost,
    MetricsPort,
    run_job,
    schedule_of,
)
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.brokers.remoting.access import Endpoint
from commitlake.pipelines.monitoring.metrics.server import LOOPBACK
from commitlake.pipelines.workflows.repeating.remote import SyncRounds
from commitlake.pipelines.workflows.snapshots.operation import DEFAULT_CONNECTIONS


@job
def sync(
    run: Run,
    namesrv: remote.Namesrv,
    to: Annotated[
        str, typer.Option("--to", metavar="URI", help="The directory for the tables: a path or a URI.")
    ],
    topic: Annotated[
        list[str] | None,
        typer.Option(
            help="Topics, or patterns such as 'cdc*,!*_test'. Repeatable. Default: all, including later ones."
        ),
    ] = None,
    tables: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATTERNS",
            help="The tables of change feeds, such as 'shop.*,!*_old'. Repeatable. Default: as before, or all.",
        ),
    ] = None,
    snapshot: Annotated[
        list[str] | None,
        typer.Option(
            metavar="jdbc:mysql://HOST/DATABASE",
            help="Load the existing rows of Canal's tables, and reload those that may differ. The account is in MYSQL_USER "
            "and MYSQL_PASSWORD. Repeatable.",
        ),
    ] = None,
    snapshot_connections: Annotated[
        int, typer.Option(metavar="N", help="Read this many key ranges of a table at once.")
    ] = DEFAULT_CONNECTIONS,
    verify_every: Annotated[
        float | None,
        typer.Option(
            metavar="HOURS",
            help="Compare each table with the databases in --snapshot this often, and reload Canal's if they differ.",
        ),
    ] = None,
    database: Annotated[
        str | None, typer.Option(metavar="NAME", help="Register each table in this database of the catalog.")
    ] = None,
    metastore: Metastore = None,
    time_zone: Annotated[
        str | None,
        typer.Option(
            metavar="ZONE", help="The zone of Canal's JVM, for TIMESTAMP columns. Default: as before."
        ),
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
    omit_bodies: Annotated[
        bool | None,
        typer.Option(
            "--omit-bodies/--keep-bodies",
            help="Leave a JSON body out of its row if the columns hold all of it. Default: as before.",
        ),
    ] = None,
    every: Every = None,
    lasting: For = None,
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
    schedule = schedule_of(every, lasting, metrics_port)
    expect_database(database, metastore)
    if database is not None:
        use_metastore(run, metastore)
    endpoint = Endpoint(namesrv, namespace, namespace_v2, tls, tls_ca, tls_server_name)
    if every is not None:
        run.session_settings |= CONCURRENT_STEPS
    rounds = SyncRounds(
        run,
        schedule,
        endpoint,
        topic or (),
        to=to,
        time_zone=time_zone,
        group=group,
        take_over=take_over,
        deletion_vectors=deletion_vectors,
        tables=tables or None,
        snapshot=snapshot or (),
        snapshot_connections=snapshot_connections,
        database=database,
        verify_every=verify_every,
        omit_bodies=omit_bodies,
    )
    return run_job(run, rounds, schedule, metrics_port, metrics_host)


if __name__ == "__main__":
    main(sync)
