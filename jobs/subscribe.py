"""The `subscribe` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.consume import subscribe as operation


@job
def subscribe(
    run: Run,
    group: Annotated[str, typer.Option(help="The consumer group.")],
    topic: Annotated[str, typer.Option(help="The topic.")],
    filter_type: Annotated[str | None, typer.Option(help="TAG, SQL92 or CLASS. Default: TAG.")] = None,
    filter_: Annotated[
        str | None,
        typer.Option(
            "--filter",
            help="Tags joined by ||, a SQL92 expression, or MODULE:NAME of a class. Default: * for all messages. "
            "Required if the group already has a filter.",
        ),
    ] = None,
    filter_class: Annotated[
        str | None,
        typer.Option(
            metavar="FILE:CLASS", help="Upload this class filter to the store. Requires filterSupportUpload."
        ),
    ] = None,
) -> operation.SubscribeResult:
    """Create or replace a consumer group's subscription to a topic."""
    return operation.subscribe(
        run, group=group, topic=topic, filter_type=filter_type, filter=filter_, filter_class=filter_class
    )


if __name__ == "__main__":
    main(subscribe)
