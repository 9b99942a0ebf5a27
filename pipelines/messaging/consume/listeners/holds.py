"""Decide whether a listener's exception holds its group."""

from dataclasses import dataclass

from commitlake.pipelines.engine.plugins.exception_groups import members_of
from commitlake.pipelines.engine.plugins.names import describe_exception, text_of
from commitlake.pipelines.messaging.consume.status import RetryLater
from commitlake.pipelines.storage.rocketmq.limits import ERROR_CHARS


@dataclass(frozen=True)
class RequestedHold:
    """A listener's RetryLater.

    Attributes:
        error: Names the RetryLater, its cause, and any errors that were raised in one group with it.
    """

    delay_ms: int
    error: str


def requested_hold(failure: BaseException) -> RequestedHold | None:
    """Return the longest hold that an exception or its members ask for, or None.

    A hold outranks the other members. If an outage caused them, counting attempts would create dead letters. If the
    message caused them, they recur without RetryLater after the outage, and count then.
    """
    if not isinstance(failure, (RetryLater, BaseExceptionGroup)):
        return None
    members = members_of(failure)
    holds = [each for each in members if isinstance(each, RetryLater)]
    if not holds:
        return None
    longest = max(holds, key=lambda each: each.delay_ms)
    others = dict.fromkeys(describe_exception(each) for each in members if not isinstance(each, RetryLater))
    error = text_of(repr(longest))
    if longest.__cause__ is not None:
        error += f" from {describe_exception(longest.__cause__)}"
    if others:
        error += f" together with {'; '.join(others)}"
    return RequestedHold(longest.delay_ms, error[:ERROR_CHARS])
