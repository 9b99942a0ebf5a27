"""Cancelling by key after a message has fallen due, and before it has arrived."""

import json
import shutil

import pytest

from commitlake import ConsumeStatus, Producer, StoreError
from commitlake.pipelines.messaging.produce import cancellations, counted_input
from commitlake.pipelines.messaging.transaction import TransactionState
from tests.harness import START_MS, apply_retention
from tests.messaging.unique.test_unique_topics import HOUR_MS, SETTINGS, Billing, half, row
from tests.stored import log_records

pytestmark = pytest.mark.slow


@pytest.fixture
def billing(spark, new_store, tmp_path):
    return Billing(spark, new_store(**SETTINGS), tmp_path)


@pytest.fixture(params=["on the driver", "by joins"])
def either_way(request, monkeypatch):
    if request.param == "by joins":
        monkeypatch.setattr(counted_input, "MAX_KEY_BYTES", 0)
        monkeypatch.setattr(cancellations, "FEW_REQUESTS", 0)


def request(key, topic="T"):
    return {"topic": topic, "cancel_unique_key": key}


def plain(key, **columns):
    return row(key, topic="P", **columns)


def states(billing):
    rows = billing.store.message_states.select("physical_offset", "unique_key", "state").collect()
    return [(key, state) for _, key, state in sorted(rows)]


def put(billing, *rows, hours=0, **options):
    result = billing.store.put_messages(billing.file(*rows), now_ms=START_MS + hours * HOUR_MS, **options)
    return result.appended, result.cancelled


def consume(billing, topic):
    def accept(message):
        return ConsumeStatus.CONSUME_SUCCESS

    billing.store.dispatch(now_ms=START_MS)
    return billing.store.consume(group="g", topic=topic, listener=accept, now_ms=START_MS).consumed


def test_drain_cancels_whatever_a_group_could_still_get(billing, caplog):
    store, producer = billing.store, Producer(billing.inbox)
    billing.put(plain("consumed"), plain("retrying"), plain("dead letter"))
    assert consume(billing, "P") == 3
    _, retrying, dead = (each.physical_offset for each in log_records(store))
    failures = billing.file({"physical_offset": retrying}, {"physical_offset": dead, "delay_level": -1})
    store.send_back(failures, group="g", now_ms=START_MS)
    billing.put(plain("waiting"), plain("level", delay_level=3), row("waiting", topic="other"), dispatch=True)
    billing.put(plain("undispatched"))
    keys = ["consumed", "retrying", "dead letter", "waiting", "level", "undispatched", "own"]
    producer.send("P", "own", unique_key="own", now_ms=START_MS)
    for key in keys:
        producer.cancel("P", key, now_ms=START_MS)
    producer.send("P", "later", unique_key="own", now_ms=START_MS)

    result = store.drain(billing.inbox, now_ms=START_MS)
    assert (result.appended, result.cancelled) == (2, 6)
    assert (
        "1 cancellation matched no pending message. 'consumed' in topic P is consumed in group g."
        in caplog.text
    )
    expected = [("consumed", "consumed"), *((key, "cancelled") for key in keys[1:]), ("own", "waiting")]
    assert sorted(states(billing)) == sorted([*expected, ("waiting", "stored")])
    again = store.cancel("P", keys[:-1], now_ms=START_MS)
    assert (again.cancelled, again.unmatched, again.unknown) == (0, 6, 0)
    assert "'retrying' in topic P is cancelled in group g." in caplog.text
    assert store.deliver(now_ms=START_MS + HOUR_MS).delivered == 0


def test_cancel_refuses_a_key_that_may_be_in_the_inbox(billing, tmp_path):
    store, producer = billing.store, Producer(billing.inbox)
    producer.send("P", "a", unique_key="stored", now_ms=START_MS)
    store.drain(billing.inbox, now_ms=START_MS)
    producer.send("P", "b", unique_key="sent", now_ms=START_MS)
    (billing.inbox / "foreign-1.jsonl").write_text(json.dumps({"Topic": "P", "uniqueKey": 7, "body": ""}))
    with pytest.raises(StoreError, match=r"'sent', '7'.*Producer\.cancel") as failure:
        store.cancel("P", ["stored", "sent", "7"], now_ms=START_MS)
    assert failure.value.code == "KEY_MAY_BE_IN_INBOX"
    assert store.cancel("P", "typo", now_ms=START_MS).unknown == 1

    shutil.move(billing.inbox, tmp_path / "on another machine")
    assert store.cancel("P", "stored", now_ms=START_MS).unmatched == 1
    with pytest.raises(StoreError, match=r"Producer\.cancel"):
        store.cancel("P", "typo", now_ms=START_MS)


def test_cancellation_that_comes_first_holds_its_key(billing, either_way, caplog):
    held = [row("plain"), row("timed", delay_ms=HOUR_MS), row("level", delay_level=3), half("half")]
    assert put(billing, *(request(each["unique_key"]) for each in held[1:]), dispatch=True) == (0, 0)
    result = billing.store.cancel("T", "plain", now_ms=START_MS)
    assert (result.cancelled, result.unmatched, result.unknown) == (0, 1, 0)

    assert put(billing, *held, row("free")) == (5, 4)
    assert "'plain' in topic T, 'timed' in topic T, 'level' in topic T, 'half' in topic T." in caplog.text
    assert put(billing, *held[1:], row("plain", "another amount")) == (1, 1)
    billing.store.deliver(now_ms=START_MS + HOUR_MS)
    assert billing.bodies() == ["free"]
    assert {state for key, state in states(billing) if key != "free"} == {"cancelled"}


def test_row_of_the_same_input_replaces_an_unconsumed_message(billing, either_way):
    billing.put(row("consumed"))
    assert consume(billing, "T") == 1
    billing.put(row("waiting"), dispatch=True)
    postponed = [request("waiting"), row("waiting", "postponed", delay_ms=HOUR_MS)]
    with pytest.raises(StoreError, match='unique_key "consumed"'):
        put(billing, *postponed, request("consumed"), row("consumed", "postponed"))
    assert put(billing, *postponed) == (1, 1)
    assert billing.put(row("waiting"), postponed[1]) == (0, 2, 0)
    assert states(billing) == [("consumed", "consumed"), ("waiting", "cancelled"), ("waiting", "scheduled")]


def test_only_a_send_after_the_cancellation_replaces_it(billing):
    store, producer = billing.store, Producer(billing.inbox)
    for key in "ab":
        producer.send("T", "before", unique_key=key, now_ms=START_MS)
    store.cancel("T", ["a", "b"], now_ms=START_MS + 1)
    producer.send("T", "after", unique_key="b", now_ms=START_MS + 2)
    producer.cancel("T", "b", now_ms=START_MS + 3)
    assert store.drain(billing.inbox, now_ms=START_MS + 10).cancelled == 3
    producer.send("T", "last", unique_key="b", now_ms=START_MS + 4)
    assert store.drain(billing.inbox, now_ms=START_MS + 20).cancelled is None
    assert billing.bodies() == ["last"]


def test_commit_of_a_cancelled_transaction_spares_its_replacement(billing):
    billing.put(half("a", "old"))
    assert put(billing, request("a"), half("a", "new")) == (1, 1)
    billing.store.check_transactions(
        checker={"pg": lambda _: TransactionState.COMMIT}, now_ms=START_MS + HOUR_MS
    )
    assert states(billing) == [("a", "cancelled"), ("a", "stored")]


def test_key_is_held_through_retention_until_the_window_ends(billing):
    billing.store.cancel("T", ["a", "b"], now_ms=START_MS)
    billing.put(row("filler", "x" * 3_900, topic="P"), dispatch=True)
    billing.store.deliver(now_ms=START_MS + HOUR_MS)
    apply_retention(billing.tables.uri, START_MS + HOUR_MS * 3 // 2, 1)
    assert put(billing, row("a"), hours=1, batch_id="night") == (1, 1)
    assert put(billing, row("b"), hours=3) == (1, None)
    assert put(billing, row("a"), hours=4, batch_id="night") == (0, None)
    assert billing.bodies() == ["b"]
