"""The status that a listener returns, and the contexts passed to listeners and hooks."""

from dataclasses import dataclass, field
from enum import Enum
from typing import Any

# RocketMQ's default ackIndex, which acknowledges every message of a call.
ALL = 2**31 - 1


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
        return_type: SUCCESS, TIME_OUT, EXCEPTION, RETURNNULL or FAILED; None before the call.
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
