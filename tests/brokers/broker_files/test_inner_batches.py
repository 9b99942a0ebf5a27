"""An inner batch is one record that takes one queue offset per message."""

from collections.abc import Callable
from pathlib import Path

import pytest

from commitlake.pipelines.storage.rocketmq.queue_slots import LAST_OFFSET
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import bounds_of, bounds_write, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from tests.conftest import JobRun
from tests.harness import SCHEDULE, START_MS, StoreHarness, raw
from tests.model.log import slots_taken
from tests.model.records import Record, place, write_commitlog

BATCH = 0xC0
SEGMENT_BYTES = 65_536
# What a record may say it holds, in the order of the queues.
SAID = (
    b"INNER_NUM\x013\x02", b"", b"INNER_NUM\x01\x02", b"INNER_NUM\x01three\x02", b"INNER_NUM\x010\x02",
    b"INNER_NUM\x01-3\x02", b"INNER_NUM\x01+4\x02", b"INNER_NUM\x0132767\x02", b"INNER_NUM\x0132768\x02",
    b"INNER_NUM\x01" + b"9" * 30 + b"\x02", b"INNER_NUM\x015\x02A\x01b\x02INNER_NUM\x016\x02", b"XINNER_NUM\x017\x02",
    b"INNER_NUM\x018", b"INNER_NUM\x019\n\x02",
)  # fmt: skip


@pytest.mark.usefixtures("on_driver_and_executors")
def test_log_offsets_import_and_model_agree_on_batch_sizes(
    commitlake: Callable[..., JobRun], new_store: Callable[..., StoreTables], tmp_path: Path
):
    """A record without the flag, and one with, a queue for each thing it may say."""
    store = new_store(mappedFileSizeCommitLog=str(SEGMENT_BYTES))
    records = [
        Record(queue_id=queue_id, sys_flag=flag, queue_offset=offset, properties=said)
        for queue_id, said in enumerate(SAID)
        for offset, flag in ((5, 0), (6, BATCH))
    ]
    # Offsets no queue can have leave their queue's bounds as they are.
    records += [
        Record(queue_id=0, queue_offset=offset) for offset in (-1, -(2**63), 2**63 - 1, LAST_OFFSET + 1)
    ]
    write_commitlog(tmp_path / "broker", place(records, SEGMENT_BYTES), SEGMENT_BYTES)
    run = commitlake("import_store", "--store", store.uri, "--from", tmp_path / "broker")
    assert run.exit_status == 0, run.stderr
    expected = {
        ("orders", queue_id): 6 + slots_taken(BATCH, said.decode()) for queue_id, said in enumerate(SAID)
    }
    assert expected["orders", 0] == 9
    assert read_log_offsets(store.snapshot()).next_queue_offsets == expected
    told = bounds_of(store.commitlog).where("topic <> ''").collect()
    assert {(row.topic, row.queue_id): row.next_offset for row in told} == expected
    assert {row.min_offset for row in told} == {5}


@pytest.mark.slow
def test_copied_inner_batch_takes_one_offset_per_message(harness: Callable[..., StoreHarness]):
    """Each copy (delivered, redriven, retried) is followed by another message in its queue."""
    store = harness(messageDelayLevel="1s 5s 10s")
    batch = {"sys_flag": BATCH, "body": b"batch", "body_crc": 2014008020}
    waits = raw(UNIQ_KEY="a", INNER_NUM=3, INNER_BASE=0, DELAY=1, REAL_TOPIC="T", REAL_QID=0)
    store.append(
        {**batch, "topic": SCHEDULE, "properties": waits, "due_ms": START_MS + 1_000},
        {
            "topic": SCHEDULE,
            "properties": raw(UNIQ_KEY="b", DELAY=1, REAL_TOPIC="T", REAL_QID=0),
            "due_ms": START_MS + 1_000,
        },
    )
    assert store.deliver(START_MS + 1_000)["delivered"] == 2
    again = ("--where", "unique_key IN ('a', 'b') AND topic = 'T'", "--all-groups", "--redrive-id", "again")
    assert store.job("redrive", START_MS + 2_000, *again).result["redriven"] == 2
    offsets = [row.physical_offset for row in store.rows() if row.topic == "T"]
    failed = store.input(*[{"physical_offset": offset, "delay_level": 1} for offset in offsets])
    assert (
        store.job("send_back", START_MS + 3_000, "--group", "g", "--input", failed).result["sent_back"] == 4
    )
    assert store.deliver(START_MS + 5_000)["delivered"] == 4
    rows = [(row.topic, row.queue_offset) for row in store.rows() if row.topic in ("T", "%RETRY%g")]
    assert rows == [("T", 0), ("T", 3), ("T", 4), ("T", 7)] + [("%RETRY%g", at) for at in (0, 3, 4, 7)]
    store.assert_log_invariants()
    assert store.job("dispatch", START_MS + 6_000).exit_status == 0
    # The log offsets match the rows, also if read from queue_bounds, and the store has no other violation.
    assert read_log_offsets(store.store.snapshot()).next_of("T", 0) == 8
    validated = store.commitlake("validate", "--store", store.store.uri, "--quiet")
    assert validated.exit_status == 0, validated.lines


@pytest.mark.slow
@pytest.mark.parametrize("sys_flag", [0, BATCH])
def test_copy_keeps_a_negative_queue_id(harness: Callable[..., StoreHarness], sys_flag: int):
    """An imported row can have any queue id."""
    store = harness()
    waits = raw(DELAY=1, REAL_TOPIC="T", REAL_QID=-7, INNER_NUM=2)
    store.append(*[{"topic": SCHEDULE, "sys_flag": sys_flag, "properties": waits, "due_ms": START_MS}] * 2)
    assert store.deliver(START_MS)["delivered"] == 2
    first, second = store.rows()[2:]
    step = slots_taken(sys_flag, waits)
    assert [(row.topic, row.queue_id, row.queue_offset) for row in (first, second)] == [
        ("T", -7, 0),
        ("T", -7, step),
    ]
    assert read_log_offsets(store.store.snapshot()).next_of("T", -7) == 2 * step


@pytest.mark.slow
def test_single_message_batches_skip_nothing_after_an_inner_batch(harness: Callable[..., StoreHarness]):
    store = harness()
    batch = {"sys_flag": BATCH, "properties": raw(INNER_NUM=3)}
    store.append({}, batch, {}, batch)
    store.job("dispatch", START_MS)
    at, found = 0, []
    while len(found) < 9:
        pull = ("pull", "--topic", "T", "--queue-id", 0, "--offset", at, "--max", 1, "--output", "json")
        answer = store.job("query", START_MS, *pull)
        found.append((at, answer.result["pull_status"], len(answer.lines)))
        if answer.result["pull_status"] == "OFFSET_OVERFLOW_ONE":
            break
        at = answer.result["next_offset"]
    assert [offset for offset, _, rows in found if rows] == [0, 1, 4, 5]
    assert found[-1][0] == 8
    # The view says the same, from the rows and, once they are far behind, from queue_bounds.
    for _ in range(2):
        (queue,) = store.store.topic_status.where("topic = 'T' AND queue_id = 0").collect()
        assert (queue.min_offset, queue.max_offset) == (0, 8)
        commit(store.store, lambda at: Plan((bounds_write(at, read_log_offsets(at)),)))
