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
from types import SimpleNamespace

import pytest

from commitlake import BadInput, Producer, Store, StoreError
from commitlake.pipelines.messaging.inbox import access, writing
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
commitlake.Producer(sys.argv[1]).send_in_transaction(
    "T", "c", local_transaction=lambda _: commitlake.TransactionState.COMMIT, producer_group="g"
)
assert not {"pyspark", "py4j", "pyarrow", "numpy", "pandas"} & set(sys.modules)
"""
    run_python(code, inbox)
    assert bodies(inbox) == ["b", "c"]


def test_send_has_the_arguments_of_the_store():
    def parameters(method):
        return [
            (each.name, each.kind, each.default) for each in inspect.signature(method).parameters.values()
        ]

    shared = [each for each in parameters(Producer.send) if each[0] != "queue_id"]
    assert shared == parameters(Store.send)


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
            "topic": "U", "body_base64": "/w==", "unique_key": second, "delay_ms": 60_000,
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
        ({"unique_key": 7}, "INVALID_OPTION"),
        ({"unique_key": " "}, "INVALID_ROWS"),
        ({"unique_key": "a\x02"}, "INVALID_ROWS"),
        ({"queue_id": "1"}, "INVALID_OPTION"),
        ({"queue_id": True}, "INVALID_OPTION"),
        ({"queue_id": -1}, "INVALID_ROWS"),
        ({"queue_id": 2**31}, "INVALID_ROWS"),
        ({"queue_id": 1, "sharding_key": "a"}, "INVALID_OPTION"),
        ({"priority": "1"}, "INVALID_OPTION"),
        ({"priority": True}, "INVALID_OPTION"),
        ({"priority": -1}, "INVALID_ROWS"),
        ({"priority": 0, "sharding_key": "a"}, "INVALID_OPTION"),
        ({"priority": 0, "queue_id": 0}, "INVALID_OPTION"),
        ({"priority": 1, "properties": {"_SYS_MSG_PRIORITY_": "2"}}, "INVALID_ROWS"),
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


def test_huge_batch_is_read_only_up_to_the_limit(inbox):
    messages = itertools.repeat({"topic": "T", "body": "x" * 2**20}, 400)
    with pytest.raises(BadInput) as raised:
        Producer(inbox).send_batch(messages)
    assert (raised.value.code, waiting_rows(inbox)) == ("INPUT_LIMIT_EXCEEDED", [])
    assert len(list(messages)) == 400 - 32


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


@pytest.mark.parametrize(("topic", "key"), [("no good", "k"), ("T", None), ("T", ""), ("T", ["k"])])
def test_invalid_cancellation_is_refused(inbox, topic, key):
    with pytest.raises(BadInput):
        Producer(inbox).cancel(topic, key)
    assert left_in(inbox) == []


def test_first_send_warns_until_a_service_has_drained_the_directory(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    for producer in (Producer("inbox"), Producer("inbox")):
        producer.send("T", "a")
        producer.send("T", "b")
    (tmp_path / "inbox" / ".drain.lock").touch()
    Producer("inbox").send("T", "c")
    assert [str(tmp_path / "inbox") in text for text in caplog.messages] == [True, True]


def test_tilde_is_the_home_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    Producer("~/inbox").send("T", "b")
    assert bodies(tmp_path / "inbox") == ["b"]


@pytest.mark.parametrize(
    ("umask", "modes"), [(0o022, (0o750, 0o644)), (0o002, (0o770, 0o664)), (0o077, (0o700, 0o600))]
)
def test_new_inbox_is_closed_to_others_and_an_existing_one_keeps_its_mode(inbox, umask, modes):
    inbox.chmod(0o755)
    before, new = os.umask(umask), inbox / "parent" / "new"
    try:
        Producer(inbox)
        Producer(new).send("T", "b")
    finally:
        os.umask(before)
    found = [stat.S_IMODE(path.stat().st_mode) for path in (new, *new.iterdir(), new.parent, inbox)]
    assert found == [*modes, 0o777 & ~umask, 0o755]


@pytest.mark.parametrize(("directory_mode", "file_mode"), [(0o755, 0o600), (0o2770, 0o640), (0o777, 0o644)])
def test_umask_hides_no_file_from_a_user_who_may_drain(inbox, directory_mode, file_mode):
    inbox.chmod(directory_mode)
    before = os.umask(0o077)
    try:
        Producer(inbox).send("T", "b")
    finally:
        os.umask(before)
    assert stat.S_IMODE((inbox / left_in(inbox)[0]).stat().st_mode) == file_mode


@pytest.mark.parametrize(
    ("directory", "file_group", "bits"),
    [
        ((0o770, 1, 10), 10, 0o440),  # the service is in the inbox's group
        ((0o770, 2, 10), 10, 0o444),  # it only owns the inbox
        ((0o770, 1, 10), 30, 0o444),  # the sender could not give its file that group
        ((0o700, 3, 10), 30, 0o400),  # the sender owns the inbox
    ],
)
def test_read_permission_reaches_the_inboxs_owner_and_group(monkeypatch, directory, file_group, bits):
    monkeypatch.setattr(access, "_is_member", lambda user, group: (user, group) == (1, 10))
    status = SimpleNamespace(**dict(zip(("st_mode", "st_uid", "st_gid"), directory, strict=True)))
    assert access.read_bits(status, SimpleNamespace(st_uid=3, st_gid=file_group)) == bits


def test_producer_warns_rather_than_show_a_file_to_everybody(inbox, monkeypatch, caplog):
    monkeypatch.setattr(access, "read_bits", lambda *_: 0o444)
    (inbox / ".drain.lock").touch()
    inbox.chmod(0o775)
    before = os.umask(0o077)
    try:
        Producer(inbox).send_batch([{"topic": "T", "body": "b"}])
    finally:
        os.umask(before)
    assert not (inbox / left_in(inbox)[0]).stat().st_mode & stat.S_IROTH
    assert ["2770" in text for text in caplog.messages] == [True]
