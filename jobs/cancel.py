"""The `cancel` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.command_line import EXIT_FAILED
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.produce import cancel as operation


@job
def cancel(
    run: Run,
    unique_keys: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[UNIQUE_KEY]...",
            help="The unique keys of messages to cancel in every group. Needs --topic.",
        ),
    ] = None,
    topic: Annotated[
        str | None, typer.Option(help="The topic to which the messages were sent. Optional with --where.")
    ] = None,
    where: Annotated[
        str | None,
        typer.Option(
            metavar="SQL",
            help="Instead of keys, a predicate over the view message_states, such as state = 'retrying'. Needs --group "
            "or --all-groups.",
        ),
    ] = None,
    group: Annotated[
        str | None, typer.Option(help="With --where: cancel the messages only in this consumer group.")
    ] = None,
    all_groups: Annotated[
        bool,
        typer.Option(
            "--all-groups",
            help="Cancel the messages in every group, including future ones. If --where tells groups apart, as by "
            "state or error, only in those that it matches.",
        ),
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="With --where: count the matches by state, and cancel nothing.")
    ] = False,
) -> operation.CancelResult:
    """Cancel scheduled, waiting, retrying or dead-lettered messages."""
    result = operation.cancel(
        run, topic, unique_keys or None, where=where, group=group, all_groups=all_groups, dry_run=dry_run
    )
    if result.unknown:
        run.end_with(
            EXIT_FAILED,
            f"Topic {topic} has no message for {plural(result.unknown, 'key')}. Check the keys and the topic. A message "
            f"that is sent later with such a key is delivered. The other keys have cancelled "
            f"{plural(result.cancelled, 'message')}.",
        )
    return result


if __name__ == "__main__":
    main(cancel)
