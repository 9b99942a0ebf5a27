"""The `end_transactions` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.transaction import operation


@job
def end_transactions(
    run: Run,
    input_: Annotated[
        str,
        typer.Option(
            "--input",
            metavar="PATH",
            help="File of end requests: producer_group, message_id (or queue_offset and physical_offset) and state.",
        ),
    ],
) -> operation.EndTransactionsResult:
    """Commit or roll back half messages."""
    return operation.end_transactions(run, input_)


if __name__ == "__main__":
    main(end_transactions)
