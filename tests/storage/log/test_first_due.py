"""When a message first fell due, and from when its age counts, through every kind of re-append."""

import shutil

import pytest

from commitlake import ConsumeStatus, Store
from commitlake.pipelines.messaging.delay import deliver
from commitlake.pipelines.storage.log.first_due import AGE_START_MS_SQL, FIRST_DUE_MS_SQL
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG
from tests.harness import HALF, START_MS, StoreHarness
from tests.paths import DATA

pytestmark = pytest.mark.slow


def at(seconds):
    return START_MS + seconds * 1_000


def seconds_of(store, topic):
    """Return when each message of a topic first fell due and when its age starts, by body."""
    rows = store.store.commitlog.where(f"topic = '{topic}'").selectExpr(
        "string(body)", FIRST_DUE_MS_SQL, AGE_START_MS_SQL, "physical_offset"
    )
    return {
        body: ((due - START_MS) / 1_000, (aged - START_MS) / 1_000)
        for body, due, aged, _ in sorted(rows.collect(), key=lambda row: row.physical_offset)
    }


def send_back(store, now_ms, rows, **request):
    requests = store.input(*({"physical_offset": row.physical_offset, **request} for row in rows))
    store.job("send_back", now_ms, "--group", "g", "--input", requests)


def test_first_due_time_survives_delays_retries_and_redrives(harness, monkeypatch):
    store = harness()
    messages = {
        "plain": {},
        "overdue": {"deliver_at_ms": at(-60)},
        "level": {"delay_level": 3},
        "timer": {"deliver_at_ms": at(20)},
        "late hops": {"deliver_through": [1, 2, 3]},
        "hop": {"deliver_through": [3, 5]},
        "transaction": {"transaction": True, "producer_group": "pg"},
    }
    store.put(at(0), *({"topic": "T", "body": body, **more} for body, more in messages.items()))
    assert {(row.first_due_ms, row.redriven_ms) for row in store.rows()} == {(None, None)}
    (half,) = (row for row in store.rows() if row.topic == HALF)
    end = {"producer_group": "pg", "physical_offset": half.physical_offset, "state": "COMMIT"}
    store.job("end_transactions", at(5), "--input", store.input(end))
    store.deliver(at(50))
    assert [row.purpose for row in store.rows()].count("hop") == 1
    store.deliver(at(100))
    due = {"plain": 0, "overdue": 0, "level": 10, "timer": 20, "late hops": 16, "hop": 70, "transaction": 5}
    unredriven = {body: (seconds, seconds) for body, seconds in due.items()}
    assert seconds_of(store, "T") == unredriven

    send_back(store, at(110), [row for row in store.rows() if row.topic == "T"])
    with monkeypatch.context() as staged:
        staged.setattr(deliver, "FEW_COPIES", 1)
        store.deliver(at(200))
    assert seconds_of(store, "%RETRY%g") == unredriven
    send_back(store, at(210), [row for row in store.rows() if row.topic == "%RETRY%g"], delay_level=-1)
    assert seconds_of(store, "%DLQ%g") == unredriven

    store.job("redrive", at(300), "--where", "topic = '%DLQ%g'", "--group-only")
    redriven = {body: (seconds, 300) for body, seconds in due.items()}
    assert seconds_of(store, "%RETRY%g") == redriven
    send_back(store, at(310), [row for row in store.rows() if row.purpose == "redrive"], delay_level=-1)
    assert seconds_of(store, "%DLQ%g") == redriven


def test_released_log_gains_the_columns_with_its_next_append(spark, commitlake, tmp_path):
    shutil.unpack_archive(DATA / "released" / "store-d1cda8d.tar.gz", tmp_path)
    store = StoreHarness(commitlake, StoreTables(spark, str(tmp_path / "store")), tmp_path)
    before = store.rows()
    assert "first_due_ms" not in before[0]
    assert store.store.commitlog.columns == COMMITLOG.names
    failed = next(row for row in before if row.topic == "invoices")

    send_back(store, before[-1].store_timestamp + 1, [failed])
    assert [row.first_due_ms for row in store.rows()] == [*[None] * len(before), failed.store_timestamp]
    assert set(store.store.messages.columns).isdisjoint(COMMITLOG.added_columns)
    slave = tmp_path / "new-slave"
    assert commitlake("replicate", "--store", slave, "--master", store.store.uri).exit_status == 0
    assert StoreHarness(commitlake, StoreTables(spark, str(slave)), tmp_path).rows()[-1].first_due_ms


def test_retries_without_a_first_due_time_stay_older_than_later_messages(harness):
    shop = harness()
    store = Store(shop.store.spark, shop.store.uri)
    keys = ("dead", "parked", "failing")
    shop.put(at(10), *({"topic": "T", "queue_id": 0, "keys": key, "body": f"new {key}"} for key in keys))
    parked = "REAL_TOPIC\x01%RETRY%g\x02REAL_QID\x010\x02"
    # Born at second 0, and appended again by a broker or an earlier release.
    *_, failing = shop.append(
        *(
            {
                "topic": topic,
                "body": f"old {key}".encode(),
                "properties": f"KEYS\x01{key}\x02RETRY_TOPIC\x01T\x02{more}",
                "reconsume_times": 1,
                "store_timestamp": at(20),
                "due_ms": at(30) if more else None,
            }
            for key, topic, more in zip(
                keys, ("%DLQ%g", "SCHEDULE_TOPIC_XXXX", "%RETRY%g"), ("", parked, ""), strict=True
            )
        )
    )
    store.subscribe(group="g", topic="T", now_ms=at(20))
    send_back(shop, at(21), [failing])
    assert store.redrive("topic = '%DLQ%g'", now_ms=at(40)).redriven == 1
    assert store.run_cycle(now_ms=at(600), maintain=False).deliver.delivered == 2

    calls = shop.directory / "calls"

    def listener(message):
        with open(calls, "a") as file:
            file.write(f"{message.body.decode()}\n")
        return ConsumeStatus.CONSUME_SUCCESS

    store.consume(group="g", topic="T", listener=listener, newest_only=True, now_ms=at(600))
    assert sorted(calls.read_text().splitlines()) == sorted(f"new {key}" for key in keys)
