"""`Producer` validates messages and writes them durably and in order, without Spark."""

import errno
import inspect
import itertools
import os
import stat
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from commitlake import BadInput, Producer, Store, StoreError
from commitlake.pipelines.messaging.inbox import writing
from tests.harness import START_MS
from tests.messaging.inbox.drains import left_in, waiting_rows
from tests.races import in_threads


def run_python(code, inbox):
    subprocess.run([sys.executable, "-c", code, str(inbox)], check=True)


def bodies(inbox):
    return [row["body"] for row in waiting_rows(inbox)]


def test_send_loads_no_heavy_library(inbox):
    code = """
import sys, commitlake
commitlake.Producer(sys.argv[1]).send("T", "b", delay="1s")
assert not {"pyspark", "py4j", "pyarrow", "numpy", "pandas"} & set(sys.modules)
"""
    run_python(code, inbox)
    assert bodies(inbox) == ["b"]


def test_send_has_the_arguments_of_the_store():
    def parameters(method):
        return [
            (each.name, each.kind, each.default) for each in inspect.signature(method).parameters.values()
        ]

    assert parameters(Producer.send) == parameters(Store.send)


def test_file_has_the_documented_columns(tmp_path):
    inbox = tmp_path / "new" / "inbox"
    producer = Producer(inbox)
    first = producer.send(
        "T", "é\n", tags="a", keys=["k", "l"], properties={"p": "1"}, sharding_key="7", delay=timedelta(seconds=2),
        now_ms=START_MS,
    )  # fmt: skip
    second = producer.send("U", b"\xff", deliver_at="+1m", now_ms=START_MS)
    assert waiting_rows(inbox) == [
        {
            "topic": "T", "body": "é\n", "tags": "a", "keys": "k l", "properties": {"p": "1"}, "unique_key": first,
            "sharding_key": "7", "delay_ms": 2_000, "born_timestamp": START_MS,
        },
        {
            "topic": "U", "body_base64": "/w==", "unique_key": second, "deliver_at_ms": START_MS + 60_000,
            "born_timestamp": START_MS,
        },
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ({"topic": "no good"}, "INVALID_ROWS"),
        ({"topic": None}, "INVALID_ROWS"),
        ({"topic": "rmq_sys_wheel_timer"}, "INVALID_ROWS"),
        ({"body": {"id": 1}}, "INVALID_OPTION"),
        ({"body": "\ud800"}, "INVALID_ROWS"),
        ({"body": "é" * 513}, "INVALID_ROWS"),
        ({"keys": 7}, "INVALID_OPTION"),
        ({"keys": [None]}, "INVALID_OPTION"),
        ({"keys": "a\x02"}, "INVALID_ROWS"),
        ({"tags": "a\x02"}, "INVALID_ROWS"),
        ({"properties": ["a"]}, "INVALID_OPTION"),
        ({"properties": {"a": 1}}, "INVALID_OPTION"),
        ({"properties": {"a": " "}}, "INVALID_ROWS"),
        ({"properties": {"a\x01": "b"}}, "INVALID_ROWS"),
        ({"properties": {"TAGS": "a"}}, "INVALID_ROWS"),
        ({"properties": {"UNIQ_KEY": "a"}}, "INVALID_ROWS"),
        ({"properties": {"a": "x" * 32_767}}, "INVALID_ROWS"),
        ({"delay": "1s", "deliver_at": "now"}, "INVALID_OPTION"),
        ({"delay": 10}, "INVALID_DURATION"),
        ({"delay": "500000w"}, "INVALID_ROWS"),
        ({"deliver_at": 1_800_000_000}, "TIME_IN_SECONDS"),
        ({"deliver_at": datetime(1960, 1, 1, tzinfo=UTC)}, "INVALID_ROWS"),
        ({"deliver_at": "2030-01-01#00:00:00"}, "INVALID_TIME"),
    ],
    ids=lambda value: ascii(value)[:40],
)
def test_invalid_message_is_refused_at_once(inbox, arguments, code):
    producer, message = Producer(inbox, max_message_bytes=1_024), {"topic": "T", "body": "b", **arguments}
    for send in (
        partial(producer.send, **message),
        partial(producer.send_batch, [{"topic": "T", "body": ""}, message]),
    ):
        with pytest.raises(BadInput) as raised:
            send()
        assert raised.value.code == code
        assert "--" not in str(raised.value)
    assert "messages[1]" in str(raised.value)
    assert left_in(inbox) == []


@pytest.mark.parametrize("message", ["text", {"topic": "T"}, {"topic": "T", "body": "b", "tag": "a"}])
def test_batch_needs_the_arguments_of_send(inbox, message):
    with pytest.raises(BadInput) as raised:
        Producer(inbox).send_batch([message])
    assert raised.value.code == "INVALID_OPTION"


def test_batch_is_one_file(inbox, monkeypatch):
    producer = Producer(inbox)
    assert producer.send_batch([]) == []
    keys = producer.send_batch({"topic": "T", "body": str(number)} for number in range(3))
    assert [(row["body"], row["unique_key"]) for row in waiting_rows(inbox)] == list(
        zip("012", keys, strict=True)
    )
    monkeypatch.setattr(writing, "MAX_FILE_BYTES", 100)
    with pytest.raises(BadInput) as raised:
        producer.send_batch([{"topic": "T", "body": "b"}] * 2)
    assert raised.value.code == "INPUT_LIMIT_EXCEEDED"
    assert len(left_in(inbox)) == 1


def test_file_is_flushed_before_it_is_visible_and_the_directory_after(inbox, monkeypatch):
    producer, flushes = Producer(inbox), []
    monkeypatch.setattr(
        os, "fsync", lambda file: flushes.append((stat.S_ISDIR(os.fstat(file).st_mode), bodies(inbox)))
    )
    producer.send("T", "b")
    assert flushes == [(False, []), (True, ["b"])]


def test_full_disk_sends_nothing(inbox, monkeypatch):
    def fail(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(StoreError) as raised:
        Producer(inbox).send("T", "b")
    assert (raised.value.code, left_in(inbox)) == ("INBOX_UNAVAILABLE", [])


def test_inbox_must_be_a_local_directory(tmp_path):
    (tmp_path / "file").touch()
    for inbox, code in (
        ("s3a://bucket/inbox", "INVALID_PATH"),
        ("", "INVALID_PATH"),
        (tmp_path / "file", "INBOX_UNAVAILABLE"),
    ):
        with pytest.raises(StoreError) as raised:
            Producer(inbox)
        assert raised.value.code == code


def test_order_survives_new_producers_and_a_clock_that_steps_back(inbox, monkeypatch):
    clock = itertools.count(START_MS * 1_000_000, -(10**9))
    monkeypatch.setattr("time.time_ns", lambda: next(clock))
    for number in range(12):
        Producer(inbox).send("T", str(number))
    assert bodies(inbox) == [str(number) for number in range(12)]


def test_threads_keep_their_order(inbox):
    producer = Producer(inbox)
    in_threads(
        *(lambda name=name: [producer.send(name, str(number)) for number in range(10)] for name in "ABCD")
    )
    rows = waiting_rows(inbox)
    assert {
        name: "".join(row["body"] for row in rows if row["topic"] == name) for name in "ABCD"
    } == dict.fromkeys("ABCD", "0123456789")


def test_children_that_are_forked_during_a_send_can_send(inbox):
    code = """
import os, sys, threading, commitlake
from commitlake.pipelines.messaging.inbox import writing
producer = commitlake.Producer(sys.argv[1])
producer.send("A", "0")
sender = threading.Thread(target=writing._sequences[os.getpid()]._lock.acquire)
sender.start(), sender.join()
for topic in "BC":
    if not os.fork():
        for body in "012":
            producer.send(topic, body)
        os._exit(0)
assert [os.wait()[1] for _ in "BC"] == [0, 0]
"""
    run_python(code, inbox)
    rows = waiting_rows(inbox)
    assert rows[0]["topic"] == "A"
    assert ["".join(row["body"] for row in rows if row["topic"] == name) for name in "ABC"] == [
        "0",
        "012",
        "012",
    ]
    assert len({row["unique_key"] for row in rows}) == 7


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"body": {"id": 1}}, "dict in body.*json.dumps"),
        ({"body": "a", "sharding_key": 42}, "int in sharding_key"),
    ],
)
def test_wrong_type_names_its_argument(tmp_path, arguments, text):
    with pytest.raises(BadInput, match=text):
        Producer(tmp_path / "inbox").send("orders", **arguments)
