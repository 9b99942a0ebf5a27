"""The `end_transactions` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.input_options import request_input_options
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.transaction import operation


@job
@request_input_options
def end_transactions(
    run: Run,
    input_options: InputOptions,
    input_: Annotated[
        list[str],
        typer.Option(
            "--input",
            metavar="PATH",
            help="File of end requests: producer_group, message_id or physical_offset, and state. "
            "Repeatable.",
        ),
    ],
) -> operation.EndTransactionsResult:
    """Commit or roll back pending transactional messages."""
    return operation.end_transactions(run, input_, input_options=input_options)


if __name__ == "__main__":
    main(end_transactions)
