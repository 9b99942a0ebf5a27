"""The status that a listener returns, and the contexts passed to listeners and hooks."""

import math
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, timedelta
from email.utils import parsedate_to_datetime
from enum import Enum
from typing import Any

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.rocketmq.limits import MAX_HOLD_MS
from commitlake.pipelines.times import parse_duration_ms, system_time_ms

# RocketMQ's default ackIndex, which acknowledges every message of a call.
ALL = 2**31 - 1
# The return type of a call that has raised RetryLater.
RETRY_LATER = "RETRY_LATER"
# The hold of a RetryLater without a time. It equals the first step of the default backoff schedule.
_DEFAULT_HOLD_MS = 10_000


class ConsumeStatus(Enum):
    """A listener's result: CONSUME_SUCCESS to acknowledge its messages, or RECONSUME_LATER to have them retried.

    SUCCESS and SUSPEND_CURRENT_QUEUE_A_MOMENT are their respective synonyms, which RocketMQ uses in ordered consumption.
    """

    CONSUME_SUCCESS = "CONSUME_SUCCESS"
    RECONSUME_LATER = "RECONSUME_LATER"
    SUCCESS = "SUCCESS"
    SUSPEND_CURRENT_QUEUE_A_MOMENT = "SUSPEND_CURRENT_QUEUE_A_MOMENT"

    @property
    def is_success(self) -> bool:
        return self in (ConsumeStatus.CONSUME_SUCCESS, ConsumeStatus.SUCCESS)


class RetryLater(Exception):
    """Raise this in a listener to hold its whole group for some time, as after HTTP 429 or during an outage.

    In a group with `fair_by`, it holds only the message's key, and the other keys continue.

    The message keeps its place and uses no attempt. The hold is stored, so other instances and later runs respect it, and
    a scheduled run ends successfully. Afterwards, the group's other queues go first. A listener that takes a list can set
    `ack_index` first, to acknowledge the messages that it has completed.

    It also counts inside a group of exceptions, such as that of an `asyncio.TaskGroup`, and the longest delay applies. The
    group's other errors are logged but use no attempt, because the same outage may have caused them.

    Args:
        delay: A duration such as "30s", a timedelta, seconds, or the text of a Retry-After header. None or an empty
            text, as from a missing header, means 10 seconds. A delay above 24 hours counts as 24 hours.

    Raises:
        BadInput: If the delay is none of these.
    """

    def __init__(self, delay: str | float | timedelta | None = None) -> None:
        super().__init__(delay)
        self._delay_ms = math.ceil(min(max(_as_ms(delay), 1), MAX_HOLD_MS))

    @property
    def delay_ms(self) -> int:
        """The length of the hold in milliseconds."""
        return self._delay_ms


def _as_ms(delay: object) -> float:
    if delay is None:
        return _DEFAULT_HOLD_MS
    if isinstance(delay, str):
        return _text_as_ms(delay)
    if isinstance(delay, timedelta):
        return delay / timedelta(milliseconds=1)
    if isinstance(delay, int | float) and not math.isnan(delay):
        return delay * 1_000
    raise BadInput(
        f'The delay of RetryLater is {delay!r}; expected a duration such as "30s", seconds or a timedelta.',
        code="INVALID_DURATION",
    )


def _text_as_ms(delay: str) -> float:
    if not delay.strip():
        return _DEFAULT_HOLD_MS
    if delay.strip().replace(".", "", 1).isdecimal():
        return float(delay) * 1_000
    with suppress(ValueError, OverflowError):
        date = parsedate_to_datetime(delay)
        # HTTP dates are in UTC, although their asctime form names no zone (RFC 9110, 5.6.7).
        return date.replace(tzinfo=date.tzinfo or UTC).timestamp() * 1_000 - system_time_ms()
    return parse_duration_ms(delay, name="The delay of RetryLater")


@dataclass
class ConsumeContext:
    """A listener's optional second argument. The listener may set the attributes below.

    Attributes:
        ack_index: Index of the last message in the list that succeeded. Later ones are retried.
        delay_level_when_next_consume: The delay level that failed messages wait before their retry. 0 uses the
            default backoff schedule, and -1 dead-letters them instead.
        suspend_current_queue_time_millis: How long an orderly queue pauses after this call has failed, limited to
            10-30,000 ms. -1 uses the group's option of the same name.
    """

    group: str
    topic: str
    queue_id: int
    ack_index: int = ALL
    delay_level_when_next_consume: int = 0
    suspend_current_queue_time_millis: int = -1


@dataclass
class ConsumeMessageContext:
    """The argument of a hook's `consume_message_before` and `consume_message_after`.

    Attributes:
        status: The name of the listener's status; None before the call.
        return_type: SUCCESS, TIME_OUT, EXCEPTION, RETURNNULL, FAILED or RETRY_LATER; None before the call.
        props: Values that the hook wants to pass from before the call to after it.
    """

    group: str
    topic: str
    queue_id: int
    messages: list[Any]
    success: bool = False
    status: str | None = None
    return_type: str | None = None
    props: dict[str, Any] = field(default_factory=dict)
