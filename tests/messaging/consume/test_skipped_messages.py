"""A run that skips or repeats messages without being asked to is rejected, or warns."""

import pytest

from commitlake import BadInput, Store
from commitlake.pipelines.messaging.consume.batch_outcome import ConsumeCounts
from commitlake.pipelines.messaging.consume.offsets.committed import read_offsets
from tests.harness import START_MS
from tests.messaging.consume.listeners import Listeners
from tests.paths import PROJECT
from tests.stored import table_rows

CASE = PROJECT / "tests" / "data" / "bodies" / "sql92-as-tags" / "messages.jsonl"


@pytest.fixture
def listeners(tmp_path, monkeypatch):
    return Listeners(tmp_path, monkeypatch)


@pytest.mark.slow
def test_sql92_filter_needs_its_type(harness, listeners):
    store = harness(enablePropertyFilter="true")
    store.job("put_messages", START_MS, "--input", CASE, "--dispatch")
    api, topic = Store(store.store.spark, store.store.uri), "sql92_as_tags"
    untyped = ("--group", "g", "--topic", topic, "--filter", "amount > 99")
    listener = ("--listener", listeners.name("accept"))
    for command in (("subscribe", START_MS), ("consume", START_MS, *listener)):
        assert store.job(*command, *untyped, exit_status=2).result["error_code"] == "FILTER_TYPE_REQUIRED"
    with pytest.raises(BadInput, match="SQL92"):
        api.subscribe(group="g", topic=topic, filter="amount > 99")
    assert (len(table_rows(api, "subscriptions")), len(table_rows(api, "consumer_offsets"))) == (0, 0)
    with pytest.raises(BadInput, match="SQL92"):
        api.stream(topic, filter="amount > 99")
    assert api.stream(topic, filter="amount > 99", filter_type="TAG").isStreaming

    assert store.job("subscribe", START_MS, *untyped, "--filter-type", "TAG").stderr == ""
    assert store.job("consume", START_MS, "--group", "g", *listener).result["filtered"] == 1

    store.put(START_MS, {"topic": topic, "tags": "v=1"})
    assert store.job("subscribe", START_MS, "--group", "g", "--topic", topic, "--filter", "v=1").stderr == ""


@pytest.mark.slow
def test_skipped_messages_are_counted_in_warnings(harness, listeners):
    store = harness()
    store.fill(START_MS, *({"topic": "T", "queue_id": 0, "body": body} for body in ("ok", "later", "ok")))

    def consume(group, *options):
        listener = listeners.name("by_body")
        return store.job(
            "consume", START_MS, "--group", group, "--topic", "T", "--listener", listener, *options
        )

    assert "Dropped 1 failed message" in consume("all", "--model", "broadcasting", "--client-id", "c").stderr

    store.job("topics", START_MS, "create-group", "late", "--no-from-min-enable")
    assert "skips 3 existing messages" in consume("late").stderr

    reset = ("reset_offsets", START_MS, "--group", "late", "--topic", "T", "--queue-id", 0, "--to-offset")
    assert store.job(*reset, 0).stderr == ""
    assert "past 2 unread messages" in store.job(*reset, 2, "--dry-run").stderr


@pytest.mark.slow
def test_replay_from_a_time_skips_no_backlog_without_consent(harness):
    store = harness()
    for minute in range(3):
        store.put(START_MS + minute * 60_000, {"topic": "T", "queue_id": 0})
    now_ms, group = START_MS + 150_000, ("--group", "g", "--topic", "T")
    store.job("dispatch", now_ms)
    store.job("reset_offsets", now_ms, *group, "--to-offset", 0)

    def offset():
        return read_offsets(store.store.snapshot(), "g")["T", 0].next_offset

    replay = ("reset_offsets", now_ms, *group, "--to-timestamp", "-1m")
    assert "2 unread messages" in store.job(*replay, "--dry-run").stderr
    assert (store.job(*replay, exit_status=2).result["error_code"], offset()) == ("RESET_SKIPS_MESSAGES", 0)
    store.job(*replay, "--skip-accumulation")
    assert offset() == 2
    store.job("reset_offsets", now_ms, *group, "--to-timestamp", "now")
    assert offset() == 3


@pytest.mark.slow
def test_parked_retry_awaits_deliver(harness, listeners, commitlake):
    store = harness()
    store.put(START_MS, {"topic": "T", "body": "later"})
    store.job("dispatch", START_MS)
    at = ("--store", store.store.uri)
    consumed = commitlake(
        "consume",
        *at,
        "--now",
        START_MS,
        "--group",
        "g",
        "--topic",
        "T",
        "--listener",
        listeners.name("by_body"),
    )
    progress = commitlake("query", "consumer-progress", *at)
    for run in (consumed, progress):
        assert not run.result.get("awaiting_dispatch")
        assert ("commitlake deliver" in run.stderr, "commitlake dispatch" in run.stderr) == (True, False)
    store.deliver(START_MS + 60_000)
    delivered = commitlake("query", "consumer-progress", *at)
    assert (delivered.result["awaiting_dispatch"], "commitlake deliver" in delivered.stderr) == (1, False)


def test_timeouts_and_task_retries_warn():
    assert list(ConsumeCounts(delivered=5, failed=1).warnings()) == []
    timeouts, tasks = ConsumeCounts(timed_out=2, repeated_tasks=1).warnings().values()
    assert ("2 messages" in timeouts, "1 listener task" in tasks) == (True, True)
