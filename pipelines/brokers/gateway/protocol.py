"""The codes and small formats of the requests that producers send. Clients use it too, so it needs only Python itself."""

import base64

from commitlake.pipelines.storage.rocketmq.limits import LAST_MS

BROKER_NAME = "commitlake"

# Requests. SEND has the long field names, and only the server sends CHECK_TRANSACTION.
SEND, SEND_V2, SEND_BATCH, RECALL = 10, 310, 320, 370
ROUTE, HEARTBEAT, UNREGISTER, END_TRANSACTION, CHECK_TRANSACTION = 105, 34, 35, 37, 39
CREATE_TOPIC = 17

# Responses. After OUTCOME_UNKNOWN the message may be stored; after the other failures it is not.
OK, OUTCOME_UNKNOWN, UNSUPPORTED, ILLEGAL, UNAVAILABLE, DENIED, NO_TOPIC, TOO_LATE = (
    0,
    1,
    3,
    13,
    14,
    16,
    17,
    604,
)


def offset_message_id(offset: int) -> str:
    """Return a message id in a broker's form: an address and a port, which are zero here, and an offset."""
    return f"{offset % 2**64:032X}"


# A plain send has no offset until the service puts it.
UNKNOWN_MESSAGE_ID = offset_message_id(-1)


class Refusal(Exception):
    """A request is answered with a failure's code, and with the reason as its remark."""

    def __init__(self, code: int, reason: str) -> None:
        super().__init__(reason)
        self.code = code


def parse_properties(text: str) -> dict[str, str]:
    """Parse a properties string as the store does: an entry needs a name and a value, and the last of a name wins.

    >>> parse_properties("a\\x011\\x02b\\x01\\x02c\\x02a\\x012")
    {'a': '2'}
    """
    properties = {}
    for entry in text.split("\x02"):
        name, _, value = entry.partition("\x01")
        if name and value:
            properties[name] = value
    return properties


def recall_handle(topic: str, unique_key: str, due_ms: int = LAST_MS) -> str:
    """Return the handle that recalls a timed message. Without `due_ms`, it matches any time, and is never too late."""
    return base64.urlsafe_b64encode(f"v1 {topic} {BROKER_NAME} {due_ms} {unique_key}".encode()).decode()


def parse_recall_handle(handle: str) -> tuple[str, str, int]:
    """Return the arguments of `recall_handle`. Raises ValueError if the gateway did not issue the handle.

    >>> parse_recall_handle(recall_handle("Orders", "order 1", 7))
    ('Orders', 'order 1', 7)
    """
    words = base64.urlsafe_b64decode(handle + "==").decode().split(" ", 4)
    if len(words) != 5 or words[0] != "v1" or words[2] != BROKER_NAME:
        raise ValueError("the recall handle is not one of this gateway")
    return words[1], words[4], int(words[3])
