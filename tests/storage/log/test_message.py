"""`Message` reads its values lazily from a batch, and can be modified and pickled."""

import pickle
from dataclasses import fields, replace

import pyarrow as pa
import pytest

from commitlake.pipelines.storage.log.message import STORED, Columns, Message, StoredMessage
from commitlake.schemas.commitlog import MESSAGE_COLUMNS

pytestmark = pytest.mark.quick


@pytest.fixture
def messages() -> list[StoredMessage]:
    numbers = {name: [7, 8] for name in STORED}
    texts = {
        "topic": ["T", "U"], "born_host": ["10.0.0.1:5"] * 2, "store_host": ["127.0.0.1:10911"] * 2,
        "stored_body": [b"a", b"b"], "stored_properties": ["TAGS\x01x\x02", "KEYS\x01k\x02"],
    }  # fmt: skip
    batch = pa.RecordBatch.from_pydict({**numbers, **texts, "sys_flag": [0, 0], "max_unpacked_bytes": [9, 9]})
    return StoredMessage.of_rows(Columns(batch), range(2))


def test_message_has_its_row_values(messages: list[StoredMessage]) -> None:
    first, second = messages
    assert (first.topic, first.body, first.tags, first.keys, first.queue_offset) == ("T", b"a", "x", None, 7)
    assert (second.topic, second.body, second.tags, second.keys, second.queue_offset) == (
        "U",
        b"b",
        None,
        "k",
        8,
    )
    assert first.message_id == "7F00000100002A9F0000000000000007"
    assert first != second


def test_modified_message_keeps_other_fields(messages: list[StoredMessage]) -> None:
    message = messages[1]
    assert message.body == b"b"
    placed = message.placed("V", 3).tried(2)
    assert (placed.topic, placed.queue_id, placed.reconsume_times, placed.body) == ("V", 3, 10, b"b")
    assert (message.topic, message.queue_id, message.reconsume_times) == ("U", 8, 8)
    assert replace(message, topic="W").topic == "W"


def test_consumed_message_has_its_start_time(messages: list[StoredMessage]) -> None:
    message = messages[0].placed("V", 3)
    assert message.properties == {"TAGS": "x"}
    message.start_consuming(5)
    assert message.properties == {"TAGS": "x", "CONSUME_START_TIME": "5"}
    assert messages[0].properties == {"TAGS": "x"}


def test_message_exposes_every_log_column(messages: list[StoredMessage]) -> None:
    assert {*MESSAGE_COLUMNS} <= {field.name for field in fields(Message)}
    assert {name: getattr(messages[1], name) for name in ("segment", "append_seq", "claim")} == {
        "segment": 8,
        "append_seq": 8,
        "claim": 8,
    }


def test_pickled_message_omits_its_batch(messages: list[StoredMessage]) -> None:
    sent = pickle.loads(pickle.dumps(messages[0]))
    assert type(sent) is Message
    assert (sent.topic, sent.body, sent.properties) == ("T", b"a", {"TAGS": "x"})
