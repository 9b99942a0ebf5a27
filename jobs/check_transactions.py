"""The `check_transactions` command."""

from commitlake.jobs.launch.input_options import request_input_options
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.put_options import Checker, CheckTimeout, Outcomes, ProducerGroup, parse_checkers
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.transaction import operation
from commitlake.pipelines.messaging.transaction.state_source import CHECK_TIMEOUT_SECONDS


@job
@request_input_options
def check_transactions(
    run: Run,
    input_options: InputOptions,
    checker: Checker = None,
    outcomes: Outcomes = None,
    producer_group: ProducerGroup = None,
    check_timeout: CheckTimeout = CHECK_TIMEOUT_SECONDS,
) -> operation.CheckTransactionsResult:
    """Look up the outcome of overdue transactions, and commit or roll back their messages."""
    return operation.check_transactions(
        run,
        checker=parse_checkers(checker),
        outcomes=outcomes or None,
        producer_group=producer_group or None,
        check_timeout_seconds=check_timeout,
        input_options=input_options,
    )


if __name__ == "__main__":
    main(check_transactions)
