"""The `send` command."""

import os
import sys
from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.put_options import ForceClock, parse_assignments
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.produce import send as operation


@job
def send(
    run: Run,
    body: Annotated[
        str, typer.Argument(metavar="BODY", help="The message body, or - to read it from stdin.")
    ],
    topic: Annotated[str, typer.Option(help="Target topic.")],
    tags: Annotated[str | None, typer.Option("--tags", "--tag", help="Tag that consumers filter by.")] = None,
    keys: Annotated[
        list[str] | None,
        typer.Option("--keys", "--key", help="Keys to index, separated by spaces. Repeatable."),
    ] = None,
    properties: Annotated[
        list[str] | None, typer.Option("--property", metavar="NAME=VALUE", help="User property. Repeatable.")
    ] = None,
    sharding_key: Annotated[
        str | None, typer.Option(help="Messages with the same sharding key go to the same queue.")
    ] = None,
    delay: Annotated[
        str | None, typer.Option(metavar="DURATION", help="Deliver after this duration, such as 30s or 10m.")
    ] = None,
    deliver_at: Annotated[
        str | None, typer.Option(metavar="TIME", help="Deliver at this time, such as 2027-01-04T09:00:00Z.")
    ] = None,
    unique_key: Annotated[
        str | None, typer.Option(help="Key by which a unique topic recognizes a repeat. Default: a new one.")
    ] = None,
    priority: Annotated[
        int | None,
        typer.Option(help="Level in a topic with priorities. Higher numbers go first. Default: the lowest."),
    ] = None,
    force_clock: ForceClock = False,
) -> operation.SendResult:
    """Append one message and update the queues that consumers read."""
    return operation.send(
        run,
        topic,
        sys.stdin.buffer.read() if body == "-" else os.fsencode(body),
        tags=tags,
        keys=keys or (),
        properties=parse_assignments("--property", "NAME=VALUE", properties or ()),
        sharding_key=sharding_key,
        delay=delay,
        deliver_at=deliver_at,
        unique_key=unique_key,
        priority=priority,
        force_clock=force_clock,
    )


if __name__ == "__main__":
    main(send)
