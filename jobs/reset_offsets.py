"""The `reset_offsets` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.consume import reset as operation


@job
def reset_offsets(
    run: Run,
    group: Annotated[str, typer.Option(help="The consumer group.")],
    topic: Annotated[
        str | None,
        typer.Option(help="The topic. With --clone-from, the default is all of that group's topics."),
    ] = None,
    queue_id: Annotated[int | None, typer.Option(min=0, help="Reset only this queue.")] = None,
    to_timestamp: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Move to the first message stored at or after TIME: ISO time, now, -10m, yyyy-MM-dd#HH:mm:ss:SSS or "
            "epoch milliseconds. -1 is the end.",
        ),
    ] = None,
    to_offset: Annotated[int | None, typer.Option(help="Move to this queue offset.")] = None,
    skip_accumulation: Annotated[
        bool,
        typer.Option("--skip-accumulation", help="Skip the backlog, up to the end or to --to-timestamp."),
    ] = False,
    clone_from: Annotated[
        str | None, typer.Option(metavar="GROUP", help="Copy another group's offsets.")
    ] = None,
    offsets_file: Annotated[
        str | None,
        typer.Option(
            metavar="FILE", help="Reset a broadcasting client's offsets file instead of the store's offsets."
        ),
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print the new offsets without setting them.")
    ] = False,
    dead_letter_retries: Annotated[
        bool,
        typer.Option(
            "--dead-letter-retries",
            help="Turn the group's waiting retries of the topic into dead letters. Works with or without a new position.",
        ),
    ] = False,
) -> operation.ResetOffsetsResult:
    """Move a consumer group's offsets."""
    return operation.reset_offsets(
        run,
        group=group,
        topic=topic,
        queue_id=queue_id,
        to_timestamp=to_timestamp,
        to_offset=to_offset,
        skip_accumulation=skip_accumulation,
        clone_from=clone_from,
        offsets_file=offsets_file,
        dry_run=dry_run,
        dead_letter_retries=dead_letter_retries,
    )


if __name__ == "__main__":
    main(reset_offsets)
