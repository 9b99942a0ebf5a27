"""The options that `archive`, `sync` and `publish` share, and how they repeat and report failed queues."""

import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from typing import Annotated, Any, Protocol

import typer

from commitlake.jobs.launch.command_line import EXIT_FAILED
from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.ticks import expect_interval, repeat
from commitlake.pipelines.brokers.remoting.errors import PartialFailureError, RemotingError
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.monitoring.execution.history import record_run
from commitlake.pipelines.monitoring.execution.result_line import result_line
from commitlake.pipelines.monitoring.execution.run import system_time_ms
from commitlake.pipelines.storage.store.result import OperationResult

# How often a lasting failure is recorded again. The alert CommitlakeJobFailing looks back one hour.
RECORD_FAILURE_EVERY_MS = 600_000

_access = partial(typer.Option, rich_help_panel="Cluster access")
Namesrv = Annotated[
    str,
    _access(
        metavar="HOST:PORT",
        help="Name servers, separated by semicolons, or a remoting proxy. Keys are read from ROCKETMQ_ACCESS_KEY, "
        "ROCKETMQ_SECRET_KEY and ROCKETMQ_SECURITY_TOKEN.",
    ),
]
Namespace = Annotated[
    str | None, _access(metavar="NAME", help="Prefix the cluster's topics and groups with NAME%.")
]
NamespaceV2 = Annotated[
    str | None,
    _access("--namespace-v2", metavar="NAME", help="Send this namespace with each request instead."),
]
Tls = Annotated[bool, _access("--tls", help="Use TLS, trusting the system's certificate authorities.")]
TlsCa = Annotated[
    str | None, _access(metavar="FILE", help="Use TLS, trusting the authorities in this PEM file.")
]
TlsServerName = Annotated[
    str | None,
    _access(metavar="NAME", help="Use TLS, expecting this name in certificates instead of the address."),
]
PullGroup = Annotated[
    str | None, typer.Option(help="Pull as this group and commit its offsets, so that consoles show the lag.")
]
Every = Annotated[
    float | None,
    typer.Option("--every", metavar="SECONDS", min=0.1, help="Keep running, and repeat at this interval."),
]
For = Annotated[
    float | None, typer.Option("--for", metavar="SECONDS", min=0, help="With --every, stop after this long.")
]


class OverlappingRounds(Protocol):
    """A job whose slow steps continue during later rounds. `SyncJob` documents the methods."""

    def is_idle(self) -> bool: ...

    def await_steps(self) -> bool: ...


def run_rounds(
    run: Run,
    step: Callable[[], OperationResult],
    every: float | None,
    lasting: float | None,
    summed: Sequence[str],
    overlapping: OverlappingRounds | None = None,
) -> dict[str, Any]:
    """Run `step` once or repeatedly. Return its last result, with the counts in `summed` totalled over all rounds.

    A repeating command outlasts an outage of the cluster. It exits with status 1 if its last round failed. Failures and
    recoveries are recorded in `job_runs` meanwhile, because the lag of an unreachable broker is unknown and cannot alert.
    """
    expect_interval(every, lasting)
    totals: dict[str, Any] = {}
    failure: StoreError | None = None
    numbers, recorded_ms = count(1), 0

    def one_round() -> None:
        nonlocal failure, recorded_ms
        previous, failure = failure, None
        number, started_ms, started = next(numbers), system_time_ms(), time.monotonic()
        try:
            counts = step().as_dict()
        except PartialFailureError as partial_failure:
            failure, counts = partial_failure, partial_failure.result.as_dict()
        except (RemotingError, BadInput) as outage:
            # A topic has no route while its brokers are down. In the first round, the options are the likelier cause.
            if not totals or not (
                isinstance(outage, RemotingError) or outage.code == "ROCKETMQ_TOPIC_NOT_FOUND"
            ):
                raise
            failure, counts = outage, {}
        totals.update(counts | {name: totals.get(name, 0) + counts.get(name, 0) for name in summed})
        if every is not None and failure is not None and str(failure) != str(previous):
            run.warn(str(failure))
        if (every is None or lasting == 0) and run.wrote:
            return  # recorded when the job ends
        is_overdue = failure is not None and started_ms - recorded_ms >= RECORD_FAILURE_EVERY_MS
        if is_overdue or (failure is None) != (previous is None):
            status, error = ("ok", {}) if failure is None else ("failed", {"error_code": failure.code})
            line = result_line(run.job, status, run.store_uri, time.monotonic() - started, counts | error)
            record_run(run, started_ms, line, number)
            recorded_ms = started_ms

    if every is None:
        one_round()
    else:
        repeat(run, every, lasting, one_round, lambda: overlapping is None or overlapping.is_idle())
        if overlapping is not None and overlapping.await_steps():
            one_round()
    if failure is None:
        return totals
    run.end_with(
        EXIT_FAILED, str(failure) if every is None else "The last round failed; see the warnings above."
    )
    return totals | {"error_code": failure.code}
