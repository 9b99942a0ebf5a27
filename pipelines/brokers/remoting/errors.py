"""Failures of requests to a RocketMQ cluster."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from commitlake.pipelines.errors import Command, StoreError, capitalized

# How long a run waits for a broker that stopped answering, for example during a restart.
PATIENCE_SECONDS = 30.0
# The most distinct causes that one error message lists.
CAUSES_LISTED = 3


class RemotingError(StoreError):
    """A request failed, or its reply was invalid."""

    @property
    def is_transient(self) -> bool:
        """Whether the same request may succeed soon."""
        return self.code in ("ROCKETMQ_UNREACHABLE", "ROCKETMQ_BUSY")


class UnreadableSlaveError(RemotingError):
    """A broker has no master, and its slave rejects pulls. Such a broker is as good as absent."""

    code = "ROCKETMQ_UNREACHABLE"


class UnlistedBrokerError(RemotingError):
    """The name server no longer lists the broker of a known queue."""

    code = "ROCKETMQ_UNREACHABLE"


class PartialFailureError(StoreError):
    """A job could not finish some queues, topics or consumer groups. The others are committed.

    Attributes:
        result: The counts of the work that was done.
        causes: The failures that the message lists.
    """

    def __init__(
        self,
        *args: object,
        code: str | None = None,
        result: Any = None,
        causes: Sequence[str] = (),
        remedy: Command | None = None,
    ) -> None:
        super().__init__(*args, code=code, remedy=remedy)
        self.result, self.causes = result, causes


def raise_if_partial(
    summary: str, failures: Mapping[Any, RemotingError], result: object, remedy: Command | None = None
) -> None:
    """Raise PartialFailureError if any queue has failed. It has the code of the first failure."""
    if not failures:
        return
    ordered = [failures[queue] for queue in sorted(failures)]
    # Each kind of failure is listed before any is repeated.
    examples = {failure.code: failure for failure in reversed(ordered)}
    causes = list(dict.fromkeys(map(str, [ordered[0], *examples.values(), *ordered])))
    more = [f"{len(causes) - CAUSES_LISTED:,} more"] if len(causes) > CAUSES_LISTED else []
    listed = [*causes[:CAUSES_LISTED], *more]
    lines = "\n  ".join([f"{summary}:", *with_remedy(listed, remedy)])
    raise PartialFailureError(lines, code=ordered[0].code, result=result, causes=listed, remedy=remedy)


def with_remedy(lines: list[str], remedy: Command | None) -> list[str]:
    """Add the command that gets past the failed queues, if there is one."""
    return (
        lines if remedy is None else [*lines, f"To recover, run {remedy}. A repeating job can keep running."]
    )


def invalid_reply(found: str) -> RemotingError:
    """Build the error for data that does not follow the protocol."""
    return RemotingError(
        f"{capitalized(found)}; expected RocketMQ's remoting protocol. Check the port, and whether it needs TLS.",
        code="ROCKETMQ_INVALID_REPLY",
    )


def patiently[T](request: Callable[[], T]) -> T:
    """Call `request`, repeating it after transient failures for PATIENCE_SECONDS."""
    # Not at the top, because a `Producer` works without the package's dependencies.
    from tenacity import Retrying, retry_if_exception, wait_exponential

    deadline = time.monotonic() + PATIENCE_SECONDS
    return Retrying(
        retry=retry_if_exception(lambda failure: isinstance(failure, RemotingError) and failure.is_transient),
        stop=lambda _: time.monotonic() >= deadline,
        wait=wait_exponential(multiplier=0.05, max=2),
        reraise=True,
    )(request)


@contextmanager
def codes_in_messages() -> Iterator[None]:
    """Put an error's code into its message, because Spark passes on only the text of a worker's exception."""
    try:
        yield
    except StoreError as error:
        if not str(error).startswith(prefix := f"[{error.code}] "):
            error.args = (f"{prefix}{error}",)
        raise
