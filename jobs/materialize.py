"""The `materialize` command."""

from typing import Annotated, Any

import typer

from commitlake.jobs.launch.catalog_options import Metastore, expect_database, use_metastore
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.repeating import Every, For, run_job, schedule_of
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.lake import operation
from commitlake.pipelines.lake.targets.locations import is_table_name
from commitlake.pipelines.workflows import materialize as workflow
from commitlake.pipelines.workflows.repeating.materializing import MaterializeRounds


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
    accept_gaps: Annotated[
        bool,
        typer.Option(
            "--accept-gaps",
            help="Accept the gaps that `tables` reports: lost, skipped or reordered messages, and rows that predate a feed.",
        ),
    ] = False,
    reload: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATTERN",
            help="Have `sync --snapshot` read these tables of a Canal feed again, such as 'shop.order*'. Repeatable.",
        ),
    ] = None,
    cancel_reload: Annotated[
        list[str] | None,
        typer.Option(metavar="PATTERN", help="Withdraw the --reload of these tables. Repeatable."),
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
    omit_bodies: Annotated[
        bool | None,
        typer.Option(
            "--omit-bodies/--keep-bodies",
            help="Leave a JSON body out of its row if the columns hold all of it. Default: as before.",
        ),
    ] = None,
    database: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="Register the tables of change feeds in this database of the catalog."
        ),
    ] = None,
    metastore: Metastore = None,
    every: Every = None,
    for_: For = None,
) -> operation.MaterializeResult | dict[str, Any]:
    """Write a topic to a plain Delta table with typed columns, and keep it up to date."""
    schedule = schedule_of(every, for_)
    if database is not None or (to is not None and is_table_name(to) and not unregister):
        use_metastore(run, metastore)
    else:
        expect_database(database, metastore)
    options: dict[str, Any] = {
        "select": select, "upsert_key": upsert_key, "delete_where": delete_where, "order_by": order_by,
        "partition_by": partition_by, "changes": changes, "time_zone": time_zone, "tables": tables,
        "rebuild": rebuild, "take_over": take_over, "unregister": unregister, "ignore_unreadable": ignore_unreadable,
        "source": source or None, "reload": reload or None, "cancel_reload": cancel_reload or None,
        "deletion_vectors": deletion_vectors, "omit_bodies": omit_bodies, "accept_gaps": accept_gaps,
    }  # fmt: skip
    if every is None:
        return workflow.materialize(run, topic, to=to, database=database, **options)
    return run_job(
        run, MaterializeRounds(run, schedule, topic, to=to, database=database, **options), schedule
    )


if __name__ == "__main__":
    main(materialize)
