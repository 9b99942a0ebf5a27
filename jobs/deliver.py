"""The `deliver` command."""

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.delay import operation


@job
def deliver(run: Run) -> operation.DeliverResult:
    """Deliver delayed, timed and retried messages that are due."""
    return operation.deliver(run)


if __name__ == "__main__":
    main(deliver)
