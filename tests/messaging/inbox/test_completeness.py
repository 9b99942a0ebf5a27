"""A table is not complete, and `verify` does not compare it, while an earlier message waits in an inbox."""

import json
import time
from types import SimpleNamespace

import pytest

from commitlake import Producer, StoreError
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.inbox import appending, marks, operation
from commitlake.pipelines.storage.log import inbox_marks
from commitlake.pipelines.storage.log.time_marks import DRAINED, read_marks
from commitlake.pipelines.workflows.verify import waiting
from tests.harness import START_MS
from tests.messaging.inbox.drains import drop, kill_drain
from tests.workflows.sync.lakes import canal, creation, query

pytestmark = pytest.mark.slow
SECOND_MS = 1_000


def now_ms():
    return time.time_ns() // 1_000_000


def complete_ms(store):
    (table,) = store.tables().tables
    return table.complete_ms


def send_change(inbox, queue_id, batch, second, kind="INSERT", key=1, item="tea", **more):
    """Leave a message of Canal as the gateway does."""
    time_ms = START_MS + second * SECOND_MS
    body = json.loads(canal(kind, {"id": str(key), "item": item})) | {
        "es": time_ms,
        "ts": time_ms,
        "id": batch,
    }
    row = {"body": json.dumps(body | more), "queue_id": queue_id, "born_host": "10.0.0.7:4711"}
    drop(inbox, f"canal-{time.time_ns()}.jsonl", row)


@pytest.mark.parametrize("is_visible", [True, False], ids=["same machine", "another machine"])
def test_table_is_complete_only_before_the_oldest_waiting_message(
    opened, inbox, tmp_path, monkeypatch, is_visible
):
    store, producer = opened(), Producer(inbox)
    monkeypatch.setattr(marks, "MARK_INTERVAL_MS", 0)
    if not is_visible:
        monkeypatch.setattr(inbox_marks, "waiting_since", lambda *_: None)
    producer.send("T", "a")
    first_ms = now_ms()
    store.drain(inbox)
    store.materialize(topic="T", to=str(tmp_path / "table"))
    idle_ms = now_ms()
    assert first_ms <= complete_ms(store)
    assert (idle_ms <= complete_ms(store)) is is_visible, (
        "a stopped service holds up only those who cannot see its inbox"
    )

    producer.send("T", "b")
    sent_ms = now_ms()
    assert first_ms <= complete_ms(store) <= sent_ms
    with pytest.raises(StoreError, match="waiting in the inbox") as raised:
        store.tables(wait_until=sent_ms + 1, timeout=0)
    assert raised.value.code == "TABLES_NOT_COMPLETE"
    kill_drain(store, inbox, appending, "put_input")
    assert first_ms <= complete_ms(store) <= sent_ms, "it waits in the batch of a killed drain"
    store.drain(inbox)
    assert first_ms <= complete_ms(store) <= sent_ms, "its store time is later than its send"
    store.materialize(topic="T", to=str(tmp_path / "table"))
    assert complete_ms(store) > sent_ms


def test_marks_are_few_and_follow_a_backlog(opened, inbox, monkeypatch):
    store, later_ms = opened(), now_ms() + 30 * SECOND_MS
    monkeypatch.setattr(operation, "MAX_FILES", 1)
    monkeypatch.setattr(marks, "UNUSED_MARK_INTERVAL_MS", 0)
    for number in range(3):
        drop(inbox, f"a-{number}.jsonl", {"body": "b"}, modified_ms=START_MS + number)

    def drain(at_ms):
        store.drain(inbox, now_ms=at_ms)
        (own,) = read_marks(store, DRAINED).values()
        return own[-1].time_ms

    times = [drain(later_ms + each) for each in (0, 1, 2, 3, 2 + marks.MARK_INTERVAL_MS)]
    assert times == [
        START_MS + 1,
        START_MS + 1,
        later_ms + 2,
        later_ms + 2,
        later_ms + 2 + marks.MARK_INTERVAL_MS,
    ]


def test_marks_are_rare_until_the_store_has_a_table(opened, inbox, tmp_path, monkeypatch):
    store, first_ms = opened(), now_ms()
    monkeypatch.setattr(marks, "UNUSED_MARK_INTERVAL_MS", 25 * SECOND_MS)
    drop(inbox, "a.jsonl", {"body": "b"})

    def drain(after_seconds):
        store.drain(inbox, now_ms=first_ms + after_seconds * SECOND_MS)
        (own,) = read_marks(store, DRAINED).values()
        return (own[-1].time_ms - first_ms) / SECOND_MS

    assert [drain(each) for each in (0, 10, 30, 40)] == [0, 0, 30, 30]
    store.materialize(topic="T", to=str(tmp_path / "table"))
    assert drain(50) == 50


def test_inbox_of_a_store_that_refuses_puts_is_known(opened, inbox):
    store = opened(brokerPermission="4")
    drop(inbox, "a.jsonl", {"body": "b"}, modified_ms=START_MS)
    with pytest.raises(StoreError):
        store.drain(inbox)
    assert [own[-1].time_ms for own in read_marks(store, DRAINED).values()] == [START_MS]


def test_canal_sends_a_batch_to_several_queues(opened, inbox, tmp_path, monkeypatch):
    store, feed = opened(), tmp_path / "canal"

    def refresh():
        store.drain(inbox)
        store.materialize(topic="T", to=str(feed), changes="canal")

    send_change(inbox, 0, 1, 0, **creation())
    send_change(inbox, 0, 1, 0)
    refresh()
    assert complete_ms(store) == START_MS
    # One batch changes the key 1, and later moves it to the key 2. The move's queue is first.
    send_change(inbox, 1, 2, 20, "UPDATE", 2, "milk", old=[{"id": "1"}])
    refresh()
    assert complete_ms(store) == START_MS

    send_change(inbox, 0, 2, 10, "UPDATE", 1, "milk", old=[{"item": "tea"}])
    clock = SimpleNamespace(seconds=0, monotonic=lambda: clock.seconds)
    monkeypatch.setattr(waiting, "time", clock)
    run = Run("verify", store.uri)

    def pause():
        clock.seconds += 50
        run.fixed_now_ms = now_ms() + clock.seconds * SECOND_MS

    def verify():
        waiting.FeedWatch(run, str(feed), 120, pause).wait(
            store.spark, ("shop", "carts"), waiting.Reading(START_MS + 15_000)
        )

    with pytest.raises(StoreError, match="waiting in the inbox"):
        verify()
    refresh()
    verify()
    send_change(inbox, 0, 3, 30, key=3)
    refresh()
    assert query(feed / "shop/carts", "id", "id") == [(2,), (3,)]
    assert complete_ms(store) == START_MS + 20 * SECOND_MS
