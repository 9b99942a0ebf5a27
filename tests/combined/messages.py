"""The model's messages as JSON bodies, and the listener that consumes them."""

import json
from pathlib import Path

from commitlake.pipelines.messaging.consume import ConsumeStatus, Message
from tests.combined.feed_messages import canal_message, debezium_message
from tests.combined.rows import event_fields, order_fields
from tests.model.deployment import BINLOG, CDC, EVENTS, ORDERS, SEGMENT_RECORDS, Change, Schema

# Bodies are padded so that a segment holds SEGMENT_RECORDS records, whatever their properties. The rest is for
# cancellations.
RECORD_BYTES, BODY_BYTES = 4_096, 3_100
SEGMENT_BYTES = SEGMENT_RECORDS * RECORD_BYTES
SELECT = "SELECT number, item.* FROM topic_orders LATERAL VIEW explode(items) AS item"
# No quantity is negative, but one that does not fit leaves the deletion undecided.
DELETE_WHERE = "is_deletion OR quantity < 0"


def body_of(changes: tuple[Change, ...], topic: str = ORDERS) -> str:
    if topic == BINLOG:
        content = canal_message(changes)
    elif topic == CDC:
        content = debezium_message(*changes)
    elif topic == EVENTS:
        content = event_fields(*changes)
    else:
        content = {"items": [order_fields(change) for change in changes]}
    body = {"number": changes[0].number, **content, "padding": ""}
    room = BODY_BYTES - len(json.dumps(body))
    assert room >= 0
    return json.dumps(body | {"padding": "." * room})


def number_of(body: bytes) -> int:
    return json.loads(body)["number"]


def ddl_of(schema: Schema) -> str:
    extras = "".join(f", extra{index}: INT" for index in range(schema.extras))
    decimal = f"DECIMAL({schema.digits}, 0)"
    item = f"id: INT, buyer: STRING, secret: STRING, amount: {decimal}, quantity: {decimal}, is_deletion: BOOLEAN"
    return f"number INT, items ARRAY<STRUCT<{item}{extras}>>"


def listener(calls: Path, failing: int):
    """Return a listener that writes the number of each message to a file, and fails on one."""

    def listen(message: Message) -> ConsumeStatus:
        number = number_of(bytes(message.body))
        with calls.open("a") as file:
            file.write(f"{number}\n")
        return ConsumeStatus.RECONSUME_LATER if number == failing else ConsumeStatus.CONSUME_SUCCESS

    return listen
