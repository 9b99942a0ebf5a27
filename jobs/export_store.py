"""The `export_store` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.brokers.export_store import operation
from commitlake.pipelines.brokers.export_store.operation import ExportFormat


@job
def export_store(
    run: Run,
    to: Annotated[
        str,
        typer.Option(
            "--to", metavar="DIR", help="An empty directory, or an earlier broker export to update."
        ),
    ],
    format: Annotated[
        ExportFormat,
        typer.Option(
            help="broker: files that RocketMQ opens. jsonl, parquet: rows that put_messages accepts."
        ),
    ] = ExportFormat.BROKER,
    topic: Annotated[list[str] | None, typer.Option(help="Export only this topic. Repeatable.")] = None,
    from_offset: Annotated[
        int | None, typer.Option(metavar="BYTE", help="First physical offset to export.")
    ] = None,
    to_offset: Annotated[
        int | None, typer.Option(metavar="BYTE", help="Physical offset to stop at, exclusive.")
    ] = None,
    begin: Annotated[str | None, typer.Option(metavar="TIME", help="Earliest store time, inclusive.")] = None,
    end: Annotated[str | None, typer.Option(metavar="TIME", help="Latest store time, inclusive.")] = None,
) -> operation.ExportStoreResult:
    """Export the store as a RocketMQ store directory, or selected messages as rows."""
    return operation.export_store(
        run,
        to,
        format=format,
        topics=topic or (),
        from_offset=from_offset,
        to_offset=to_offset,
        begin=begin,
        end=end,
    )


if __name__ == "__main__":
    main(export_store)
