"""The options that `archive` and `publish` share, and how they repeat and report failed queues."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.command_line import EXIT_FAILED
from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.ticks import expect_interval, repeat
from commitlake.pipelines.brokers.remoting.errors import PartialFailureError, RemotingError
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.storage.store.result import OperationResult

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
Every = Annotated[
    float | None,
    typer.Option("--every", metavar="SECONDS", min=0.1, help="Keep running, and repeat at this interval."),
]
For = Annotated[
    float | None, typer.Option("--for", metavar="SECONDS", min=0, help="With --every, stop after this long.")
]


def run_rounds(
    run: Run,
    step: Callable[[], OperationResult],
    every: float | None,
    lasting: float | None,
    summed: Sequence[str],
) -> dict[str, Any]:
    """Run `step` once or repeatedly. Return its last result, with the counts in `summed` totalled over all rounds.

    A repeating command outlasts an outage of the cluster. It exits with status 1 if its last round failed.
    """
    expect_interval(every, lasting)
    totals: dict[str, Any] = {}
    failure: StoreError | None = None

    def one_round() -> None:
        nonlocal failure
        previous, failure = failure, None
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

    one_round() if every is None else repeat(run, every, lasting, one_round)
    if failure is None:
        return totals
    run.end_with(EXIT_FAILED, str(failure))
    return totals | {"error_code": failure.code}
