"""A drain puts an inbox's files exactly once and in order, through kills, races and bad files."""

import json
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path

import pytest

from commitlake import BadInput, InboxResult, Producer
from commitlake.pipelines.messaging.inbox import appending, operation
from commitlake.pipelines.messaging.inbox.batch import ClaimedBatch
from commitlake.pipelines.messaging.produce import put_input
from commitlake.schemas import INGESTIONS
from tests.harness import SCHEDULE, START_MS, WHEEL
from tests.messaging.inbox.drains import DrainingStore, bodies, drop, kill_drain, left_in
from tests.model.log import read_properties
from tests.replication.replicate.failures import fail_over_store
from tests.storage.store.test_snapshot import expect_jobs
from tests.stored import log_records, table_rows

HOUR_MS = 3_600_000


def test_empty_inbox_costs_no_job_and_no_commit(spark, opened, tmp_path):
    store = opened()
    files = set(Path(store.uri).rglob("*"))
    with expect_jobs(spark, 0):
        assert store.drain(tmp_path / "missing") == InboxResult()
    marks = Path(store.uri, "_time_marks")
    assert set(Path(store.uri).rglob("*")) == {*files, marks, *marks.rglob("*")}
    assert left_in(tmp_path / "missing") == []


@pytest.mark.slow
def test_message_is_stored_as_by_the_stores_send(opened, inbox):
    store, producer = opened(), Producer(inbox)
    timed = {"tags": "[a]", "keys": ['["k"]', "1.50"], "sharding_key": "7", "delay": "1m", "now_ms": START_MS}
    # The largest properties that a producer accepts.
    for size in range(32_767, 0, -1):
        with suppress(BadInput):
            timed["properties"] = {"price": "1.50", "p": "x" * size}
            keys = [producer.send("T", '{"a": 1.50, "b": "\\uD83D😀\u2028"}\r\n', **timed)]
            break
    keys.append(producer.send("T", b"\0\xff", sharding_key="é", now_ms=START_MS))
    assert store.drain(inbox, now_ms=START_MS) == InboxResult(appended=2, files=2)
    keys.append(store.send("T", '{"a": 1.50, "b": "\\uD83D😀\u2028"}\r\n', **timed).unique_key)
    keys.append(store.send("T", b"\0\xff", sharding_key="é", now_ms=START_MS).unique_key)
    stored = log_records(store)
    assert [read_properties(row.properties)["UNIQ_KEY"] for row in stored] == keys
    contents = [
        (
            row.topic,
            row.queue_id,
            row.body,
            row.properties.replace(key, ""),
            row.born_timestamp,
            row.due_ms,
            row.sys_flag,
        )
        for row, key in zip(stored, keys, strict=True)
    ]
    assert contents[:2] == contents[2:]
    assert len(stored[0].properties.encode()) == 32_767
    assert left_in(inbox) == []
    assert store.snapshot().is_empty(INGESTIONS)


@pytest.mark.slow
def test_delays_count_from_the_send(opened, inbox):
    store, producer = opened(timeZone="UTC"), Producer(inbox)
    sent_ms, now_ms = START_MS, START_MS + 20_000  # 22:13:20 and 22:13:40
    producer.send("T", "timer", delay="1m", now_ms=sent_ms)
    producer.send("T", "overdue", delay="10s", now_ms=sent_ms)
    producer.send("T", "clock ahead", delay="1m", now_ms=now_ms + HOUR_MS)
    foreign = {
        "file time": {"delay_ms": 60_000},
        "null": {"delay_ms": 60_000, "born_timestamp": None},
        "own time": {"delay_ms": 60_000, "bornTimestamp": "2023-11-14T22:13:21Z"},
        "level": {"delay_level": 4},
        "overdue level": {"delay_level": 1},
        "time of day": {"deliver_at_time": "22:13:30"},
        "closed window": {
            "delay_level": 1,
            "deliver_window": "22:00-22:14",
            "born_timestamp": sent_ms - 60_000,
        },
        "missed window": {
            "delay_level": 1,
            "deliver_window": "22:00-22:13",
            "born_timestamp": sent_ms - 60_000,
        },
    }
    for number, (body, columns) in enumerate(foreign.items()):
        drop(inbox, f"shop-{number}.jsonl", {"body": body, **columns}, sent_ms)
    assert store.drain(inbox, now_ms=now_ms) == InboxResult(appended=11, files=11)
    assert {
        bytes(row.body).decode(): (row.topic, row.due_ms and row.due_ms - sent_ms)
        for row in log_records(store)
    } == {
        "timer": (WHEEL, 60_000),
        "overdue": (WHEEL, 10_000),
        "clock ahead": (WHEEL, 80_000),
        "file time": (WHEEL, 60_000),
        "null": (WHEEL, 60_000),
        "own time": (WHEEL, 61_000),
        "level": (SCHEDULE, 30_000),
        "overdue level": (SCHEDULE, 1_000),
        "time of day": (SCHEDULE, 10_000),
        "closed window": (SCHEDULE, -59_000),
        "missed window": (WHEEL, 24 * HOUR_MS - 800_000),
    }
    assert store.deliver(now_ms=now_ms).delivered == 4


@pytest.mark.slow
def test_bad_files_and_messages_stop_nothing(opened, inbox, caplog):
    store = opened(maxMessageSize="1024")
    contents = [
        {"body": "first", "batch": 1},
        {"topic": "U", "body": "other batch", "batch": 1},
        '{"topic": "T", "body": "in a cut file"}\n{"topic": "T',
        {"value": "Kafka", "key": "k"},
        "",
        {"body": "x" * 1_025},
        {"topic": "no good", "body": "b"},
        {"body": "b", "delay_ms": 1, "born_timestamp": -(2**63)},
        {
            "body": "b",
            "deliver_at_time": "10:00:00",
            "deliver_window": "09:00-11:00",
            "born_timestamp": -(2**63),
        },
        {"body": "b", "properties": ["a"]},
        {"body": float("nan")},
        b'{"topic": "T", "body": "\xff"}\n',
        '{"topic": "T", "body": "a", "body": "b"}\n',
        '{"topic": "T", "body": "repeated property", "properties": {"a": "1", "a": "2"}}\n',
        json.dumps({"Topic": "T", "body": {"price": 1.5}}, indent=1).replace("1.5", "1.50"),
    ]
    for number, content in enumerate(contents):
        drop(inbox, f"a:b [{number}.jsonl", content)
    os.mkfifo(inbox / "pipe.jsonl")
    (inbox / "link.jsonl").symlink_to("missing")
    result = store.drain(inbox)
    assert bodies(store) == ["first", "other batch", "repeated property", '{"price":1.50}']
    assert result == InboxResult(appended=4, files=13, quarantined=4, rejected=8)
    assert len(table_rows(store, "rejected_messages")) == 8
    quarantined = list(inbox.glob("_quarantine/*/*.jsonl"))
    assert sorted(path.name for path in quarantined) == [
        "a:b [2.jsonl",
        "a:b [3.jsonl",
        "link.jsonl",
        "pipe.jsonl",
    ]
    assert all(str(path) in caplog.text and (path.parent / "_reason.txt").read_text() for path in quarantined)
    assert left_in(inbox) == ["_quarantine"]
    assert store.drain(inbox) == InboxResult()


@pytest.mark.slow
def test_each_message_is_put_once_through_kills(opened, inbox):
    store, sent = opened(), []
    moments = [
        (Path, "rename", True),  # after the first file is claimed
        (ClaimedBatch, "record", True),
        (put_input, "_append_remaining", False),  # after the invalid row is quarantined
        (put_input, "_append_remaining", True),
    ]
    for owner, step, after in moments:
        for number in (1, 2):  # the writer uses its names again
            sent.append(str(len(sent)))
            drop(inbox, f"a-{number}.jsonl", {"body": sent[-1]})
        drop(inbox, "a-3.jsonl", {"body": None})
        kill_drain(store, inbox, owner, step, after=after)
        store = DrainingStore(store.spark, store.uri)
        store.drain(inbox)
        assert left_in(inbox) == []
    assert bodies(store) == sent
    assert len(table_rows(store, "rejected_messages")) == len(moments)
    assert list(Path(store.uri).glob("_staging/*")) == []


@pytest.mark.slow
def test_concurrent_drains_and_writers(opened, inbox, tmp_path, monkeypatch):
    store, append = opened(), put_input._append_remaining
    for number in range(3):
        drop(inbox, f"a-{number}.jsonl", {"body": str(number)})
    writer = drop(inbox, "b.jsonl", {"body": "3"})

    def race(*arguments):
        monkeypatch.setattr(put_input, "_append_remaining", append)
        second = DrainingStore(store.spark, store.uri)
        assert second.drain(inbox) == InboxResult()
        # Like the JVM of a killed drain, another writer commits this batch after the check for it.
        other = shutil.copytree(inbox / "_batch", tmp_path / "other" / "_batch").parent
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(appending, "_staging", lambda *_: str(tmp_path / "staging"))
            assert second.drain(other).appended == 4
        drop(inbox, "a-0.jsonl", {"body": "4"})
        with (inbox / "_batch" / writer.name).open("a") as late:
            late.write("more")
        append(*arguments)

    monkeypatch.setattr(put_input, "_append_remaining", race)
    assert store.drain(inbox) == InboxResult(files=3, quarantined=1)
    assert (inbox / "_quarantine" / "b" / writer.name).read_text().endswith("more")
    monkeypatch.setattr(operation, "MAX_FILES", 1)
    drop(inbox, "a-1.jsonl", {"body": "5"})
    assert [store.drain(inbox).has_more for _ in range(2)] == [True, False]
    assert bodies(store) == list("012345")


@pytest.mark.slow
def test_erasure_reports_the_inbox_even_if_nothing_matches(opened, inbox):
    store, producer = opened(), Producer(inbox)
    producer.send("T", "other")
    store.drain(inbox)
    producer.send("T", "waiting", keys="customer-42")
    erased = store.erase(where="array_contains(keys, 'customer-42')", reason="test", dry_run=True)
    assert ["_quarantine" in place for place in erased.out_of_reach] == [True]


@pytest.mark.slow
def test_interrupted_batch_follows_a_failover(opened, inbox, tmp_path):
    master, slave, producer = opened(), opened(brokerRole="SLAVE", brokerId="1"), Producer(inbox)
    other = tmp_path / "other"
    producer.send("T", "replicated")
    kill_drain(master, inbox, ClaimedBatch, "delete")
    slave.replicate(master=master.uri)
    Producer(other).send("T", "not replicated")
    kill_drain(master, other, ClaimedBatch, "delete")
    producer.send("T", "waiting")
    with pytest.raises(BadInput) as raised:
        slave.drain(inbox)
    assert raised.value.code == "STORE_IS_SLAVE"
    fail_over_store(slave)
    assert [slave.drain(each).appended for each in (inbox, other)] == [1, 1]
    assert bodies(slave) == ["replicated", "waiting", "not replicated"]


@pytest.mark.slow
def test_batch_whose_append_may_have_expired_is_not_put_again(opened, inbox, tmp_path):
    store, other = opened(mappedFileSizeCommitLog="65536", fileReservedTime="1"), tmp_path / "other"
    Producer(inbox).send("T", "b")
    kill_drain(store, inbox, ClaimedBatch, "delete", now_ms=START_MS)
    Producer(other).send_batch([{"topic": "T", "body": "x" * 40_000}] * 2)
    store.drain(other, now_ms=START_MS)
    store.dispatch()
    store.maintain(force=True, now_ms=START_MS + 2 * HOUR_MS)
    assert store.drain(inbox) == InboxResult(quarantined=1)
    assert bodies(store) == ["x" * 40_000]


@pytest.mark.slow
def test_producer_cancels_a_send_of_the_same_or_an_earlier_drain(opened, tmp_path):
    store, inbox = opened(), tmp_path / "inbox"
    producer = Producer(inbox)
    keys = [producer.send("T", "earlier", delay="1h", unique_key="reminder 1")]
    assert store.drain(inbox).created_topics == ("T",)
    keys.append(producer.send("T", "same", delay="1h"))
    for key in keys:
        producer.cancel("T", key)
    producer.send("T", "kept", delay="90m", unique_key="reminder 1", queue_id=3)
    producer.send("T", "no such queue", queue_id=99)
    assert store.drain(inbox) == InboxResult(appended=2, files=5, rejected=1, cancelled=2)
    assert store.deliver(now_ms=time.time_ns() // 1_000_000 + 2 * HOUR_MS).delivered == 1
    assert (bodies(store)[-1], log_records(store)[-1].queue_id) == ("kept", 3)
