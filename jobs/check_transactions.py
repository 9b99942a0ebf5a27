"""The `check_transactions` command."""

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.put_options import Checker, Outcomes
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.transaction import operation


@job
def check_transactions(
    run: Run, checker: Checker = None, outcomes: Outcomes = None
) -> operation.CheckTransactionsResult:
    """Resolve timed-out half messages, and discard those that ran out of checks."""
    return operation.check_transactions(run, checker=checker, outcomes=outcomes)


if __name__ == "__main__":
    main(check_transactions)
