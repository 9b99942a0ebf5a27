"""The files of `Producer` and the gateway are put as typed rows, with the same result as JSON Lines."""

import json
import uuid
from pathlib import Path
from types import SimpleNamespace

import pytest

from commitlake.pipelines.engine.runtime import row_functions
from commitlake.pipelines.messaging.inbox import appending, operation, reading
from commitlake.pipelines.messaging.inbox.own_rows import as_table, own_rows
from commitlake.pipelines.messaging.inbox.writing import content_of, write_messages
from commitlake.pipelines.messaging.inputs.arrow_reader import SPLIT_ROWS
from commitlake.pipelines.messaging.produce import cancellations, put_input
from commitlake.pipelines.messaging.produce.put import Put
from commitlake.pipelines.storage.log.append_ids import INBOX_PREFIX
from tests.harness import START_MS
from tests.messaging.inbox.drains import bodies, drop, kill_drain, left_in
from tests.stored import log_records, table_rows


def sent(body, **columns):
    return {"topic": "T", "body": body, "born_timestamp": START_MS - 5, **columns}


def from_gateway(properties, **columns):
    raw = "".join(f"{name}\x01{value}\x02" for name, value in properties.items())
    header = {"queue_id": 1, "sys_flag": 0, "flag": -7, "born_host": "[::1]:80"}
    return sent(b"\xff\x00", **header, properties_raw=raw, **columns)


PLAIN = [
    sent('{"price": 1.50} 😀 \\uD83D \u2028\r\n', tags='["a"]', keys='["b"] 1.0', unique_key="1.0"),
    sent("", sharding_key="42", properties={"z": "1.50", "é": "{}", "a": "\x01"}),
    sent("x^ is how zlib can start", sharding_key="顾客", topic="U"),
    sent("c", queue_id=3),
]
WAITING = [
    sent(b"\x00\xff", delay_ms=60_000, unique_key="kept"),
    sent("b", deliver_at_ms=START_MS + 90_000, unique_key="cancelled"),
    sent("c", transaction=True, producer_group="shop", unique_key="open"),
    sent("d", transaction=False, producer_group="shop", unique_key="committed"),
    {"topic": "T", "cancel_unique_key": "cancelled", "born_timestamp": START_MS},
]
GATEWAY_PLAIN = [from_gateway({"KEYS": "é", "UNIQ_KEY": "a", "TAGS": "t", "PGROUP": "g"}), *PLAIN]
GATEWAY_WAITING = [
    [from_gateway({"UNIQ_KEY": "b", "DELAY": 3})],
    [from_gateway({"UNIQ_KEY": "c", "TIMER_DELIVER_MS": START_MS + 9_000})],
    [from_gateway({"UNIQ_KEY": "d", "TRAN_MSG": "true", "PGROUP": "g"})],
    [from_gateway({"UNIQ_KEY": "e", "PGROUP": "g"}, transaction=True)],
]


@pytest.fixture
def formats(monkeypatch):
    """Whether each put of a drain was given typed rows or lines."""
    found, put = [], appending.put_input

    def note(context, listing, *given, **named):
        found.append("lines" if listing.rows is None else "typed")
        return put(context, listing, *given, **named)

    monkeypatch.setattr(appending, "put_input", note)
    return found


@pytest.mark.parametrize(
    "fields",
    [
        '"body":1.50',
        '"body":7',
        '"body":{"a":"b"}',
        '"body":"a","body":"b"',
        '"body":"a","body_base64":"YQ=="',
        '"body_base64":"Y Q=="',
        '"body_base64":null',
        '"body":"\\ud83d"',
        '"body":"\udcff"',
        '"body":' + "[" * 3_000 + "]" * 3_000,
        '"body":"a"} {"body":"b"',
        '"body":"a"},{"born_timestamp":1',
        '"Body":"a"',
        '"batch":"a"',
        '"keys":["a"]',
        '"sharding_key":7',
        '"flag":true',
        '"flag":1.0',
        '"flag":NaN',
        '"flag":"1"',
        '"flag":2147483648',
        '"delay_ms":' + "1" * 30,
        '"transaction":1',
        '"properties":[["a","b"]]',
        '"properties":{"a":1}',
        '"properties":{"a":"b","a":"c"}',
    ],
    ids=lambda fields: ascii(fields[:40]),
)
def test_irregular_line_is_not_typed(fields):
    line = f'{{"born_timestamp":1,{fields}}}\n'.encode(errors="surrogateescape")
    rows = own_rows(content_of([sent(b"regular")]) + line)
    assert rows is None or as_table(rows) is None


def test_line_without_a_born_time_is_not_typed():
    assert own_rows(content_of([{"topic": "T", "body": "a"}])) is None


def test_properties_keep_their_order():
    table = as_table(own_rows(content_of([sent("a", properties={"z": "1", "a": "2"})])))
    assert table["properties"].to_pylist() == [[("z", "1"), ("a", "2")]]


@pytest.mark.slow
@pytest.mark.parametrize(
    "batches", [[PLAIN, WAITING], [GATEWAY_PLAIN, *GATEWAY_WAITING]], ids=["producer", "gateway"]
)
def test_typed_rows_give_the_same_log_as_lines(opened, tmp_path, monkeypatch, formats, caplog, batches):
    monkeypatch.setattr(operation, "new_batch_id", lambda log_end: f"{INBOX_PREFIX}{log_end:032x}")
    for module in (cancellations, put_input):
        monkeypatch.setattr(module, "uuid", SimpleNamespace(uuid4=lambda: uuid.UUID(int=1)))

    def drained(inbox):
        store = opened()
        inbox.mkdir()
        caplog.clear()
        for rows in batches:
            write_messages(inbox, rows)
            messages = [row for row in rows if "cancel_unique_key" not in row]
            assert store.drain(inbox, now_ms=START_MS).appended == len(messages)
        return log_records(store), [each.message for each in caplog.records if each.levelname == "WARNING"]

    typed = drained(tmp_path / "typed")
    monkeypatch.setattr(reading, "own_rows", lambda _: None)
    assert drained(tmp_path / "lines") == typed
    assert formats == ["typed"] * len(batches) + ["lines"] * len(batches)


@pytest.mark.slow
def test_driver_gives_the_same_offsets_as_a_job(opened, tmp_path, monkeypatch):
    """Segments roll, and the target queue of a parked message has one or two digits."""
    monkeypatch.setattr(operation, "new_batch_id", lambda log_end: f"{INBOX_PREFIX}{log_end:032x}")
    ways = [
        {},
        {"delay_ms": 9_000},
        {"sharding_key": "k", "delay_ms": 9_000},
        {"queue_id": 11},
        {"topic": "U"},
    ]
    rows = [sent("x" * number, **ways[number % len(ways)]) for number in range(120)]

    def drained(inbox):
        store = opened(mappedFileSizeCommitLog="8192", maxMessageSize="1024")
        store.create_topic("T", queues=16)
        inbox.mkdir()
        for part in (rows[:7], rows[7:]):
            write_messages(inbox, part)
            store.drain(inbox, now_ms=START_MS)
        return log_records(store)

    with monkeypatch.context() as patch:
        patch.delattr(Put, "log_rows")
        on_driver = drained(tmp_path / "driver")
    monkeypatch.setattr(row_functions, "LOCAL_ROWS", 0)
    assert drained(tmp_path / "job") == on_driver
    assert (len(on_driver), on_driver[-1].physical_offset > 3 * 8192) == (len(rows), True)


@pytest.mark.slow
def test_several_arrow_batches_keep_their_order(opened, inbox):
    count = SPLIT_ROWS + 3
    write_messages(inbox, [sent(str(number)) for number in range(count)])
    store = opened()
    store.drain(inbox)
    stored = [(row.body, row.queue_id, row.queue_offset) for row in log_records(store)]
    assert stored == [(b"%d" % number, number % 4, number // 4) for number in range(count)]


@pytest.mark.slow
def test_hand_written_file_keeps_its_place_between_sends(opened, inbox, formats):
    for number, body in ((1, "first"), (3, "third")):
        drop(
            inbox,
            f"commitlake-{0:016}-{number:012}-{0:016}.jsonl",
            content_of([sent(body)]),
            START_MS + number,
        )
    drop(inbox, "by-hand.jsonl", {"body": "second"}, START_MS + 2)
    store = opened()
    store.drain(inbox)
    assert (bodies(store), formats) == (["first", "second", "third"], ["lines"])


@pytest.mark.slow
def test_invalid_row_is_rejected_with_its_line(opened, inbox, formats):
    rows = [sent("first"), sent("lost", queue_id=99), sent("last")]
    write_messages(inbox, rows)
    store = opened()
    assert store.drain(inbox).rejected == 1
    (rejected,) = table_rows(store, "rejected_messages")
    assert (rejected.arrival, json.loads(rejected.raw)) == (1, rows[1])
    assert (bodies(store), formats) == (["first", "last"], ["typed", "lines"])


@pytest.mark.slow
@pytest.mark.parametrize("is_appended", [False, True])
def test_batch_interrupted_as_lines_is_resumed(opened, inbox, monkeypatch, is_appended):
    """Release 0.9.0 put every batch as lines."""
    write_messages(inbox, [sent("a"), sent("b")])
    store = opened()
    with monkeypatch.context() as patch:
        patch.setattr(reading, "own_rows", lambda _: None)
        kill_drain(store, inbox, put_input, "_append_remaining", after=is_appended)
    store.drain(inbox)
    assert (bodies(store), left_in(inbox)) == (["a", "b"], [])
    assert list(Path(store.uri).glob("_staging/*")) == []
