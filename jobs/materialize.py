"""The `materialize` command."""

from functools import reduce
from typing import Annotated

import typer

from commitlake.jobs.launch.catalog_options import Metastore, expect_database, use_metastore
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.ticks import expect_interval, repeat
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake import operation
from commitlake.pipelines.lake.catalog import LakeCatalog
from commitlake.pipelines.lake.feeds.operation import materialize_feed
from commitlake.pipelines.lake.targets.locations import is_table_name
from commitlake.pipelines.lake.targets.result import FailureWarnings, closing_error
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.lake.topics.refresh import RefreshRequest
from commitlake.pipelines.workflows import materialize as workflow
from commitlake.pipelines.workflows.backoff import Backoff


@job
def materialize(
    run: Run,
    topic: Annotated[
        list[str] | None,
        typer.Option(
            "--topic",
            metavar="TOPIC",
            help="The topic. Required for a new target. A change feed takes several, or patterns with * and !.",
        ),
    ] = None,
    to: Annotated[
        str | None,
        typer.Option(
            "--to",
            metavar="URI_OR_TABLE",
            help="The target: a path, a URI or DATABASE.TABLE. Default: all registered targets.",
        ),
    ] = None,
    select: Annotated[
        str | None,
        typer.Option(
            metavar="SQL", help="Expressions, or a query of the topic's view, that reshape the rows."
        ),
    ] = None,
    upsert_key: Annotated[
        str | None, typer.Option(metavar="COLUMNS", help="Keep only the newest row per key. Comma-separated.")
    ] = None,
    delete_where: Annotated[
        str | None, typer.Option(metavar="SQL", help="A row that matches this condition deletes its key.")
    ] = None,
    order_by: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMNS",
            help="The change to a key with the greatest values is the newest. Default: the order of the log.",
        ),
    ] = None,
    partition_by: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMNS",
            help="Comma-separated, or none. Default: message_date, or none with --upsert-key.",
        ),
    ] = None,
    changes: Annotated[
        str | None,
        typer.Option(
            metavar="canal|debezium", help="Read a change feed, and keep one table per source table in --to."
        ),
    ] = None,
    time_zone: Annotated[
        str | None, typer.Option(metavar="ZONE", help="The time zone of Canal's JVM, for TIMESTAMP columns.")
    ] = None,
    tables: Annotated[
        str | None,
        typer.Option(
            metavar="PATTERNS",
            help="The feed's tables, such as 'shop.*,!*_old'. Comma-separated. Default: all.",
        ),
    ] = None,
    rebuild: Annotated[
        bool, typer.Option("--rebuild", help="Derive the rows of all retained messages again.")
    ] = False,
    take_over: Annotated[
        bool, typer.Option("--take-over", help="Continue a target of another store, as after a failover.")
    ] = False,
    unregister: Annotated[
        bool, typer.Option("--unregister", help="Make the store forget the target. Its files remain.")
    ] = False,
    ignore_unreadable: Annotated[
        int | None,
        typer.Option(
            metavar="OFFSET",
            help="Declare a feed's unreadable message harmless, with the earlier ones of its topic.",
        ),
    ] = None,
    source: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=PATTERN",
            help="Give the databases of a feed's matching Debezium connectors or Canal topics the prefix NAME_. Repeatable.",
        ),
    ] = None,
    deletion_vectors: Annotated[
        bool | None,
        typer.Option(
            "--deletion-vectors/--no-deletion-vectors",
            help="Mark replaced rows instead of rewriting their files. Not every reader supports it. Default: as before.",
        ),
    ] = None,
    database: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="Register the tables of change feeds in this database of the catalog."
        ),
    ] = None,
    metastore: Metastore = None,
    every: Annotated[
        float | None,
        typer.Option(metavar="SECONDS", min=0.1, help="Keep running, and refresh at this interval."),
    ] = None,
    for_: Annotated[
        float | None,
        typer.Option(
            "--for",
            metavar="SECONDS",
            min=0,
            help="With --every, start no new refresh after this time. Default: run until SIGTERM.",
        ),
    ] = None,
) -> operation.MaterializeResult:
    """Write a topic to a plain Delta table with typed columns, and keep it up to date."""
    expect_interval(every, for_)
    if unregister and every is not None:
        raise BadInput("--unregister takes only --to.", code="CONFLICTING_OPTIONS")
    if to is not None and is_table_name(to) and not unregister:
        use_metastore(run, metastore)
    else:
        expect_database(database, metastore)
    if database is not None:
        use_metastore(run, metastore)
    catalog = None if database is None else LakeCatalog(run, database)
    spacing = None if every is None else RewriteSpacing(run, every)
    settings = (
        topic or None,
        to,
        select,
        upsert_key,
        delete_where,
        order_by,
        partition_by,
        changes,
        time_zone,
        tables,
    )
    more = (ignore_unreadable, source or None, deletion_vectors, rebuild or None, take_over or None)
    # With nothing to check or change, even the first refresh is spaced, as a scheduler's runs with --for 0 need.
    is_first = every is None or any(each is not None for each in (*settings, *more))

    def step() -> operation.MaterializeResult:
        nonlocal is_first
        run.store.read_settings_again()
        if not is_first:  # one failing target must not stop the refreshes of the others
            if to is None:
                return operation.refresh_registered(run, topic[0] if topic else None, spacing)
            if operation.is_feed_location(run, to):
                return materialize_feed(run, to, spacing=spacing)
            return operation.materialize_topic(run, to, RefreshRequest(spacing=spacing))
        is_first = False
        return workflow.materialize(
            run,
            topic,
            to=to,
            select=select,
            upsert_key=upsert_key,
            delete_where=delete_where,
            order_by=order_by,
            partition_by=partition_by,
            changes=changes,
            time_zone=time_zone,
            tables=tables,
            rebuild=rebuild,
            take_over=take_over,
            unregister=unregister,
            ignore_unreadable=ignore_unreadable,
            source=source or None,
            deletion_vectors=deletion_vectors,
            database=database if every is None else None,
        )

    if every is None:
        return step()
    backoff, failures = Backoff(run), FailureWarnings()

    def step_and_register() -> operation.MaterializeResult:
        result = step()
        failures.warn_of_new(run, result)
        if catalog is not None:
            backoff.attempt("catalog", lambda: operation.register_feeds(run, catalog, to))
            for error in backoff.errors.values():
                run.warn_once(str(error))
        return result

    if database is not None:
        operation.expect_feed(run, to, changes)
    result = reduce(operation.MaterializeResult.followed_by, repeat(run, every, for_, step_and_register))
    if result.errors:
        raise closing_error(result)
    for error in backoff.errors.values():
        raise error
    return result


if __name__ == "__main__":
    main(materialize)
