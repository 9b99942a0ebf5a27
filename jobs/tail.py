"""The `tail` command."""

from enum import StrEnum
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.output import readable_messages, show, show_message_lines
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.reading.query import tail as operation
from commitlake.pipelines.workflows.repeating.schedule import Schedule


class TailOutput(StrEnum):
    """The output formats of `tail`."""

    text = "text"
    table = "table"
    json = "json"


class _StdoutClosedError(Exception):
    """The reader of the output, such as `head`, has exited."""


_PRINTERS = {
    TailOutput.text: show_message_lines,
    TailOutput.table: lambda rows: show(readable_messages(rows), "table"),
    TailOutput.json: lambda rows: show(rows, "json"),
}


@job
def tail(
    run: Run,
    topic: Annotated[str, typer.Option(help="The topic to read.", show_default=False)],
    count: Annotated[int, typer.Option("--count", "-n", metavar="N", help="Print the last N messages.")] = 10,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep printing new messages until Ctrl-C.")
    ] = False,
    every: Annotated[
        float | None,
        typer.Option(metavar="SECONDS", min=0.1, help="Polling interval of --follow. Default: 1."),
    ] = None,
    duration: Annotated[
        float | None, typer.Option("--for", metavar="SECONDS", min=0, help="Stop following after this long.")
    ] = None,
    output: Annotated[
        TailOutput,
        typer.Option(help="text: time, queue:offset, tags, keys and body on one line. json: every column."),
    ] = TailOutput.text,
) -> dict[str, Any]:
    """Print the newest messages of a topic, without a listener or consumer group."""
    if not follow and (every, duration) != (None, None):
        raise BadInput("--every and --for need --follow.", code="CONFLICTING_OPTIONS")
    totals: dict[str, Any] = {"found": 0, "next_offset": None}

    def print_new() -> None:
        result = operation.tail(run, topic, count=count, from_offset=totals["next_offset"])
        if result.found and _PRINTERS[output](result.rows).is_truncated:
            raise _StdoutClosedError
        totals.update(found=totals["found"] + result.found, next_offset=result.next_offset)

    try:
        if follow:
            schedule = Schedule(every or 1, duration)
            with schedule.stopping_on_sigterm(run):
                schedule.repeat(run, print_new)
        else:
            print_new()
    except _StdoutClosedError:
        pass
    except (Exception, KeyboardInterrupt) as failure:
        if not (follow and run.is_interruption(failure)):
            raise
    return totals


if __name__ == "__main__":
    main(tail)
