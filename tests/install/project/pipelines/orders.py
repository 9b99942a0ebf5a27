"""The user's listener and selector."""

from commitlake import ConsumeStatus, Message
from schemas import TOPIC


def listen(message: Message) -> ConsumeStatus:
    is_accepted = message.topic == TOPIC and message.body != b"rejected"
    return ConsumeStatus.CONSUME_SUCCESS if is_accepted else ConsumeStatus.RECONSUME_LATER


def select(queues: list[int], message: Message, argument: str | None) -> int:
    return queues[int(message.properties.get("queue", "0"))]
