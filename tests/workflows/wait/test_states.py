"""The wait sees each state that a message reaches in a real store."""

import pytest

from commitlake import ConsumeStatus, RetryLater, WaitError
from commitlake.pipelines.maintenance.retention.topics import expire_topics
from commitlake.pipelines.messaging.transaction import TransactionState
from commitlake.pipelines.monitoring.doctor.store import job_runs
from commitlake.pipelines.storage.rocketmq.names import TIMER_TOPIC
from commitlake.pipelines.workflows.wait import check, operation
from commitlake.schemas import TABLES_BY_NAME
from tests.harness import START_MS, apply_retention
from tests.messaging.produce.puts import context_of
from tests.workflows.wait.waits import checked, finish, opened, states

pytestmark = pytest.mark.slow
HOUR_MS = 3_600_000


def message(key, **more):
    return {"topic": "T", "queue_id": 0, "unique_key": key, "keys": key, "tags": "a", **more}


def listener(message):
    is_failing = message.unique_key in ("retried", "dead", "moved", "redriven")
    return ConsumeStatus.RECONSUME_LATER if is_failing else ConsumeStatus.CONSUME_SUCCESS


class RejectsAll:
    def match(self, message, context):
        return False


def test_life_cycle(harness, monkeypatch):
    shop = harness(transactionCheckMax="0")
    store, now = opened(shop), {"now_ms": START_MS}
    half = {"transaction": True, "producer_group": "shop"}
    receipt = shop.put(
        START_MS,
        *map(message, ("dead", "moved", "redriven", "retried", "consumed", "cancelled", "erased")),
        message("filtered", tags="b"),
        message("timer", delay_ms=HOUR_MS),
        message("cancelled-timer", delay_ms=HOUR_MS),
        message("half", **half),
        message("rolled-back", **half),
        message("discarded", transaction=True, producer_group="silent"),
        message("replaced", keys="consumed-later"),
        message("consumed-later"),
        message("lost", delay_ms=HOUR_MS),
        message("other", topic="U"),
    )["receipt"]
    store.subscribe(group="billing", topic="T", filter="a", **now)
    typo = checked(store, receipt, "biling")
    assert (typo.states, "did you mean billing?" in typo.waiting_for) == ({"not_subscribed": 17}, True)
    unread = {"waiting": 9, "filtered_out": 1, "scheduled": 3, "open_transaction": 3, "other_topic": 1}
    first = checked(store, receipt, "billing")  # not dispatched yet
    assert (first.states, "consumer-status --group billing" in first.waiting_for) == (unread, True)

    offset = {
        key: shop.by_key(key)[0].physical_offset
        for key in ("dead", "moved", "redriven", "rolled-back", "lost")
    }
    dead = shop.input(
        *({"physical_offset": offset[key], "delay_level": -1} for key in ("dead", "moved", "redriven"))
    )
    store.send_back(dead, group="billing", **now)
    end = {"physical_offset": offset["rolled-back"], "producer_group": "shop", "state": "ROLLBACK"}
    store.end_transactions(shop.input(end), **now)
    store.cancel("T", ["cancelled", "cancelled-timer"], **now)
    store.erase("array_contains(keys, 'erased')", "test", **now)
    store.dispatch(**now)
    store.consume(group="billing", topic="T", listener=listener, newest_only=True, **now)
    shop.put(START_MS, message("later"), message("later", topic="V"))
    is_dead = "topic = '%DLQ%billing' AND array_contains(keys, '{}')".format
    store.redrive(is_dead("moved"), to_topic="V", **now)
    store.redrive(is_dead("redriven"), **now)
    store.check_transactions(
        checker={"silent": lambda _: TransactionState.UNKNOWN}, now_ms=START_MS + HOUR_MS // 2
    )
    # No operation settles a timer without delivering it.
    lost = dict.fromkeys(("source_offset", "origin_offset"), offset["lost"])
    shop.append({"topic": TIMER_TOPIC, "claim": "settle", **lost})

    versions = [store.snapshot().version(table) for table in TABLES_BY_NAME.values()]
    run = shop.run("wait_consumed", START_MS, "--group", "billing", "--receipt", receipt)
    assert (run.exit_status, run.result["error_code"]) == (3, "MESSAGES_FAILED"), run.stderr
    assert "--allow-dead-letters" in run.stderr
    assert [store.snapshot().version(table) for table in TABLES_BY_NAME.values()] == versions
    monkeypatch.setattr(check, "SMALL_ROWS", 0)  # the way of a large input
    large = checked(store, receipt, "billing", allow_dead_letters=True)
    assert (large.open, large.done, large.failed) == tuple(
        run.result[key] for key in ("open", "done", "failed")
    )
    assert large.states["passed"] == 4
    assert run.result["states"] == {
        **dict.fromkeys(("scheduled", "open_transaction", "retrying", "redriven", "dead_lettered"), 1),
        **dict.fromkeys(("skipped", "filtered_out", "rolled_back", "erased", "moved", "other_topic"), 1),
        **dict.fromkeys(("discarded", "unknown"), 1),
        **dict.fromkeys(("consumed", "cancelled"), 2),
    }


def test_filters_that_the_view_cannot_evaluate_and_broadcasts(harness):
    shop = harness(enablePropertyFilter="true")
    store = opened(shop)
    rows = [message("dead", properties={"n": "1"}), message("b", properties={"n": "2"}), message("c")]
    receipt = shop.put(START_MS, *rows)["receipt"]
    store.dispatch()
    store.consume(group="g", topic="T", filter="n = 2", filter_type="SQL92", listener=listener)
    assert store.wait_consumed("g", receipt, timeout=0).states == {"passed": 3}
    store.consume(
        group="c", topic="T", filter=f"{__name__}:RejectsAll", filter_type="CLASS", listener=listener
    )
    assert states(store, receipt, "c") == {"passed": 3}

    store.consume(group="all", topic="T", listener=listener, model="broadcasting", client_id="one")
    with pytest.raises(WaitError) as failure:
        store.wait_consumed("all", receipt)
    assert failure.value.result.states == {"consumed": 2, "dropped": 1}
    assert job_runs(store, START_MS).found == "no job's last run has failed"  # no success would clear it


def test_group_that_leaves_messages_out(harness):
    shop = harness()
    store = opened(shop)
    before = shop.put(START_MS, message("a"))["receipt"]
    store.dispatch()
    store.consume(group="late", topic="T", listener=listener, from_="last")
    store.consume(group="g", topic="T", listener=listener, max_age="1m", now_ms=START_MS + HOUR_MS)
    assert [states(store, before, each) for each in ("late", "g")] == [{"skipped": 1}] * 2
    after = shop.put(START_MS + HOUR_MS, message("b"))["receipt"]
    store.dispatch()
    store.reset_offsets(group="g", topic="T", skip_accumulation=True)
    assert states(store, after) == {"skipped": 1}


def test_named_topics(harness, monkeypatch):
    shop = harness()
    store = opened(shop)
    both = shop.put(START_MS, message("a"), message("b", topic="U"))["receipt"]
    foreign = shop.put(START_MS, message("c", topic="U"))["receipt"]
    finish(store, "T")
    monkeypatch.delattr(check, "ViewReader")  # uneventful messages of a group without a filter need no view
    cases = [
        (both, (), {"consumed": 1, "other_topic": 1}),
        (both, ["T", "U"], {"not_subscribed": 2}),
        (both, "typo", {"not_subscribed": 2}),
        (foreign, (), {"not_subscribed": 1}),
        (foreign, "T", {"other_topic": 1}),
    ]
    assert [(receipt, topic, states(store, receipt, topic=topic)) for receipt, topic, _ in cases] == cases
    store.subscribe(group="g", topic="U")
    options = ("--group", "g", "--receipt", both, "--no-wait", "--topic", "T", "--topic", "U")
    assert shop.job("wait_consumed", START_MS, *options).result["states"] == {"waiting": 1, "consumed": 1}


def test_erased_timer_of_another_topic(harness):
    shop = harness()
    store, now = opened(shop), {"now_ms": START_MS + HOUR_MS}
    receipt = shop.put(START_MS, message("a"), message("timer", topic="U", delay_ms=5_000))["receipt"]
    store.dispatch(**now)
    store.deliver(**now)
    store.erase("array_contains(keys, 'timer')", "test", **now)
    finish(store, "T")
    finish(store, "U", group="h")
    assert states(store, receipt) == {"consumed": 1, "other_topic": 1}


def test_large_input_of_a_group_whose_keys_take_turns(harness, monkeypatch):
    shop = harness()
    store = opened(shop)

    def put(*tenants):
        rows = (
            message(f"{shop.inputs}-{at}", properties={"tenant": each}) for at, each in enumerate(tenants)
        )
        return shop.put(START_MS, *rows)["receipt"]

    def call(message):
        if message.properties["tenant"] == "down":
            raise RetryLater("1h")
        return ConsumeStatus.CONSUME_SUCCESS

    held, served = put("down", "down"), put("up", "up")
    store.dispatch()
    store.consume(group="g", topic="T", listener=call, fair_by="tenant")
    unread = put("up", "up")
    monkeypatch.setattr(check, "SMALL_ROWS", 1)
    expected = [{"waiting": 2}, {"consumed": 2}, {"waiting": 2}]
    assert [states(store, each) for each in (held, served, unread)] == expected


def test_wait_checks_again_only_after_a_change(harness, monkeypatch):
    shop = harness()
    store = opened(shop)
    receipt = shop.put(START_MS, message("a"))["receipt"]
    run = shop.run("wait_consumed", START_MS, "--group", "g", "--receipt", receipt, "--timeout", 0)
    assert (run.exit_status, run.result["error_code"], run.result["open"]) == (1, "WAIT_TIMEOUT", 1)

    events = []

    class Clock:
        monotonic = operation.time.monotonic

        def sleep(_seconds):
            events.append("sleep")
            if events.count("sleep") == 3:
                finish(store, "T")

    monkeypatch.setattr(operation, "time", Clock)
    monkeypatch.setattr(
        operation,
        "check_consumed",
        lambda *given, **named: events.append("check") or check.check_consumed(*given, **named),
    )
    assert store.wait_consumed("g", receipt).done == 1
    assert events == ["check", "sleep", "sleep", "sleep", "check"]


def test_single_check_is_remembered_until_a_commit(harness):
    shop = harness()
    receipt = shop.put(START_MS, message("a"))["receipt"]

    def poke():
        result = shop.job("wait_consumed", START_MS, "--group", "g", "--receipt", receipt, "--no-wait").result
        return result["open"], result.get("unchanged", False)

    assert [poke(), poke()] == [(1, False), (1, True)]
    finish(shop.store, "T")
    assert poke() == (0, False)


def test_retention(harness):
    shop = harness(mappedFileSizeCommitLog="4096")
    store, folder, filler = opened(shop), shop.directory / "in", {"body": "x" * 3_000}
    folder.mkdir()

    def put(name, *rows):
        shop.input(*({"body": "b", **row} for row in rows)).rename(folder / f"{name}.jsonl")
        return store.put_messages(folder, dispatch=True, now_ms=START_MS).receipt

    first = put("first", message("a", **filler), message("timer", delay_ms=48 * HOUR_MS))
    second = put("second", message("b", **filler))
    finish(store, "T")
    apply_retention(store.uri, START_MS + 2 * HOUR_MS, 1)
    assert states(store, first) == {"scheduled": 1, "deleted": 1}
    assert states(store, second) == {"scheduled": 1, "consumed": 1}

    shop.put(START_MS + 2 * HOUR_MS, message("unrelated", **filler))
    store.dispatch()
    apply_retention(store.uri, START_MS + 4 * HOUR_MS, 1)
    assert states(store, store.put_messages(folder).receipt) == {"scheduled": 1}


def test_batch_id_after_retention(harness):
    shop = harness(mappedFileSizeCommitLog="4096")
    store, source = opened(shop), shop.input(message("a", body="x" * 3_000))

    def put(path, batch_id, now_ms):
        return store.put_messages(path, batch_id=batch_id, dispatch=True, now_ms=now_ms).receipt

    put(source, "day-1", START_MS)
    other = shop.input(message("unrelated", body="b", delay_ms=48 * HOUR_MS), message("b", body="x" * 3_000))
    put(other, "other", START_MS)
    put(shop.input(message("c", body="x" * 3_000)), "last", START_MS + 2 * HOUR_MS)
    finish(store, "T")
    assert apply_retention(store.uri, START_MS + 2 * HOUR_MS, 1).segments == 2
    # The journal keeps the first put of `day-1`, and has no batch `copy`. Each id is put and then retried.
    receipts = [put(source, each, START_MS + 2 * HOUR_MS) for each in ("day-1", "day-1", "copy", "copy")]
    assert [states(store, each) for each in receipts] == [{"waiting": 1}] * 4


def test_expiry_of_a_topic(harness):
    shop = harness(topicReservedTime="T:1", topicExpiryEnable="true")
    store, folder = opened(shop), shop.directory / "in"
    folder.mkdir()

    def put(hours, *keys):
        for key in keys:
            shop.input(message(key, body=key)).rename(folder / f"{key}.jsonl")
        return store.put_messages(folder, dispatch=True, now_ms=START_MS + hours * HOUR_MS).receipt

    def expire(hours):
        expire_topics(context_of(shop, START_MS + hours * HOUR_MS), dry_run=False)

    first = put(0, "a")
    store.subscribe(group="g", topic="T")
    expire(2)
    assert (states(store, first), states(store, put(2))) == ({"expired": 1}, {})
    second, retried = put(2, "b"), put(2)
    assert states(store, retried) == {"waiting": 1}
    expire(4)
    assert [states(store, each) for each in (second, retried)] == [{"expired": 1}] * 2


def test_cancelled_transaction_stays_cancelled_after_its_last_check(harness):
    shop = harness(transactionCheckMax="0")
    store = opened(shop)
    receipt = shop.put(START_MS, message("half", transaction=True, producer_group="silent"))["receipt"]
    store.subscribe(group="g", topic="T", now_ms=START_MS)
    assert store.cancel("T", "half", now_ms=START_MS).cancelled == 1
    checker = {"silent": lambda _: TransactionState.UNKNOWN}
    assert store.check_transactions(checker=checker, now_ms=START_MS + HOUR_MS).discarded == 1
    assert states(store, receipt) == {"cancelled": 1}
