"""The `send_back` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.input_options import request_input_options
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.retry import operation


@job
@request_input_options
def send_back(
    run: Run,
    group: Annotated[str, typer.Option(help="The consumer group that failed.")],
    input_: Annotated[
        list[str],
        typer.Option(
            "--input",
            metavar="PATH",
            help="File, directory, glob or - for stdin; repeatable. Each row has physical_offset or message_id, and "
            "optionally delay_level, max_reconsume_times and error.",
        ),
    ],
    input_options: InputOptions,
    batch_id: Annotated[
        str | None, typer.Option(help="The append_id of the appended rows. Default: the run id.")
    ] = None,
    hook: Annotated[
        str | None,
        typer.Option(
            metavar="MODULE:NAME",
            help="Class whose consume_message_sent_back, or else consume_message_after, is called for each message.",
        ),
    ] = None,
) -> operation.SendBackResult:
    """Retry or dead-letter messages that failed in an external consumer."""
    return operation.send_back(
        run, input_, group=group, batch_id=batch_id, hook=hook, input_options=input_options
    )


if __name__ == "__main__":
    main(send_back)
