"""Groups with `fair_by`, in Spark tasks and in the group's own processes."""

import threading
import time

import pytest

from commitlake import BadInput, StoreError
from commitlake.pipelines.messaging.consume import client_reader
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.push import keyed_reader
from commitlake.pipelines.reading.query.key_positions import read_key_positions
from tests.harness import START_MS
from tests.messaging.consume.instances import settle
from tests.messaging.consume.keys.groups import LATER_MS, bodies
from tests.stored import table_rows

pytestmark = pytest.mark.slow
in_both = pytest.mark.parametrize("delivery", ["tasks", "processes"])


@pytest.fixture
def group(tenants):
    tenants.store.create_topic("T", queues=1)
    return tenants


def left(group):
    """Return the offset, the front and the number of messages left below it, for each queue with positions."""
    positions = read_key_positions(group.store.snapshot(), "g")
    return {queue.topic: (each.lowest, each.front, each.waiting) for queue, each in positions.items()}


def until(condition, instance):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        instance.poll(0.1)


def called(group):
    return {body for body, _ in group.timed_calls()}


@in_both
def test_backlog_delays_nobody_and_a_hold_stops_only_its_key(group, delivery):
    group.put([*bodies("a", 100), *bodies("d", 30), "b0", "_0", "b1"])
    group.set(busy="d1")
    result = group.run(delivery, max_messages=7)
    assert sorted(group.calls()) == ["_0", "a0", "a1", "b0", "b1", "d0", "d1"]
    assert (result.consumed, result.held_until_ms, left(group)) == (6, None, {"T": (2, 133, 127)})
    assert (group.run(delivery, trace=True).consumed, group.calls()) == (98, bodies("a", 98, first=2))
    assert left(group) == {"T": (101, 133, 29)}
    assert (group.run(delivery, LATER_MS - 1).consumed, group.calls()) == (0, [])
    group.set()
    result = group.run(delivery, LATER_MS)
    assert (group.calls(), result.filtered) == (bodies("d", 29, first=1), 0)
    assert not any(table_rows(group.store, name) for name in ("key_positions", "in_flight", "failures"))
    assert [row.next_offset for row in table_rows(group.store, "consumer_offsets") if row.topic == "T"] == [
        133
    ]


@in_both
@pytest.mark.parametrize(
    "options", [{"fair_by": None, "orderly": True}, {"fair_by": "TAGS"}, {"filter": "1 || 2 || 3"}], ids=str
)
def test_changed_options_repeat_and_lose_nothing(group, delivery, options):
    group.put([body for pair in zip(bodies("a", 30), bodies("d", 30), strict=True) for body in pair])
    group.set(busy="d")
    group.run(delivery)
    group.put(["d31", "a32"])
    group.set(), group.calls()
    expected = [
        body for body in [*bodies("d", 30), "d31", "a32"] if "filter" not in options or body[-1] in "123"
    ]
    group.run(delivery, LATER_MS, max_messages=5, **options)
    if "filter" not in options:
        assert group.lag() == 27
    group.run(delivery, LATER_MS, **options)
    assert (sorted(group.calls()), left(group)) == (sorted(expected), {})
    assert [row.reason for row in table_rows(group.store, "skips")] == ["filtered"] * (32 - len(expected))


@in_both
def test_retries_take_turns_and_obey_holds(group, delivery):
    group.put([*bodies("d", 12), "a0", "c0"])
    group.set(fail="d a", crash="c")
    assert group.run(delivery).sent_back == 14
    group.store.run_cycle(now_ms=LATER_MS, maintain=False)
    group.set(busy="d"), group.calls()
    assert group.run(delivery, LATER_MS).consumed == 2
    assert (sorted(group.calls()), left(group)) == (["a0", "c0", "d0"], {"%RETRY%g": (0, 14, 12)})
    group.set()
    assert (group.run(delivery, LATER_MS * 2).consumed, left(group)) == (12, {})


@in_both
def test_each_key_has_its_rate_and_its_own_calls(tenants, delivery):
    tenants.store.create_topic("T", queues=3)
    tenants.put([*bodies("a", 24), *bodies("b", 24)])
    tenants.run(
        delivery,
        listener="listen_to_list",
        max_rate_per_key=20,
        max_rate=200,
        batch_size=2,
        consume_threads=4,
    )
    calls = tenants.timed_calls()
    assert sorted(body for body, _ in calls) == sorted([*bodies("a", 24), *bodies("b", 24)])
    for tenant in "ab":
        times = sorted(at for body, at in calls if body[0] == tenant)
        assert times[-1] - times[0] >= 1


@in_both
def test_cancelled_backlog_passes_without_calls(group, delivery):
    group.put([*bodies("a", 200), "b0"])
    group.run(delivery, max_messages=2)
    group.store.cancel(
        topic="T", group="g", where="properties['tenant'] = 'a' AND tags <> '7'", now_ms=START_MS
    )
    result = group.run(delivery)
    assert sorted(group.calls()) == sorted(["a0", "b0", *(f"a{number}" for number in range(7, 200, 10))])
    assert (result.consumed, result.cancelled, left(group)) == (20, 179, {})


def test_slow_key_leaves_a_thread_and_a_kill_repeats_only_unfinished_calls(group):
    group.put(bodies("s", 30))
    group.set(slow="s")
    instance = group.begin(consume_threads=4)
    until(lambda: len(called(group)) == 3, instance)
    for body in ("a0", "b0"):
        group.put([body])
        until(lambda body=body: body in called(group), instance)
    group.set(slow="s", busy="d")
    group.put(["d0"])
    until(lambda: left(group) == {"T": (0, 33, 31)}, instance)  # a hold is committed at once
    instance.kill()
    assert sorted(group.calls()) == ["a0", "b0", "d0", "s0", "s1", "s2"]
    group.set()
    group.run("processes", consume_threads=4)
    assert sorted(group.calls()) == sorted(bodies("s", 30))


def test_pulls_continue_during_a_send_back(group, monkeypatch):
    has_begun, may_end, send_back = threading.Event(), threading.Event(), keyed_reader.send_back_failures
    monkeypatch.setattr(
        keyed_reader,
        "send_back_failures",
        lambda *given: has_begun.set() or (may_end.wait(120) and send_back(*given)),
    )
    group.put(["f0"])
    group.set(fail="f")
    instance = group.begin()
    try:
        until(has_begun.is_set, instance)
        group.put(["a0"])
        until(lambda: "a0" in called(group), instance)
        assert not table_rows(group.store, "failures")
    finally:
        may_end.set()
    assert (instance.stop().sent_back, group.calls(), left(group)) == (1, ["f0", "a0"], {})


def test_rebalancing_hands_over_positions_and_holds(tenants):
    tenants.store.create_topic("T", queues=2)
    tenants.put([*bodies("d", 20), *bodies("a", 20)])
    tenants.set(busy="d")
    first = tenants.begin(rebalance=True, client_id="one")
    settle(first)
    second = tenants.begin(rebalance=True, client_id="two")
    settle(first, second)
    assert [len([name for name in each.held if name[0] == "T"]) for each in (first, second)] == [1, 1]
    tenants.put([*bodies("a", 2, first=20), *bodies("d", 2, first=20)])
    settle(first, second)
    calls = tenants.calls()
    assert (sorted(body for body in calls if body[0] == "a"), len(calls)) == (sorted(bodies("a", 22)), 23)
    tenants.set()
    for each in (first, second):
        each.run.fixed_now_ms = LATER_MS
    settle(first, second)
    tenants.stop_all()
    assert (sorted(tenants.calls()), left(tenants)) == (sorted(bodies("d", 22)), {})


def test_reset_ends_a_hold_in_a_running_instance(group):
    group.put(["d0", "a0"])
    group.set(busy="d")
    instance = group.begin()
    settle(instance)
    group.set(), group.calls()
    group.store.reset_offsets(group="g", topic="T", to_offset=0, now_ms=START_MS)
    settle(instance)
    assert sorted(group.calls()) == ["a0", "d0"]


def test_warnings_name_a_held_key_and_a_property_that_several_messages_lack(group):
    group.put(["a0"])
    instance = group.begin(fair_by="tennant")
    assert (instance.poll().consumed, instance.warnings) == (1, [])
    group.put(bodies("a", 4, first=1))
    group.set(busy="a4")
    instance.poll()
    lacking, held = instance.warnings
    assert "has the property tennant" in lacking
    assert (
        "holds the key tennant=None for 120 s, because its listener has raised RetryLater('2m') from OSError: down."
        in held
    )


@in_both
@pytest.mark.parametrize("fair_by", [None, "tenant"])
def test_higher_priorities_go_first_and_retries_take_turns(tenants, delivery, fair_by):
    tenants.store.create_topic("T", priorities=3)
    tenants.put(["r0"])
    tenants.set(fail="r")
    tenants.run(delivery, fair_by=fair_by)
    tenants.set(), tenants.calls()
    tenants.put(
        ["a00", "a10", "b20", "a01", "b12", "a02", "a12"], LATER_MS, priority=lambda body: int(body[-1])
    )
    tenants.run(delivery, LATER_MS, fair_by=fair_by, max_rate=20)
    calls = tenants.calls()
    assert calls.index("r0") <= 3
    assert [body[-1] for body in calls if body != "r0"] == list("2221000")
    with pytest.raises(BadInput, match="has priorities"):
        tenants.run(delivery, fair_by=None, orderly=True)


@pytest.mark.parametrize("fair_by", [None, "tenant"])
def test_urgent_message_overtakes_the_buffers(tenants, fair_by):
    tenants.store.create_topic("T", priorities=2)
    tenants.put(bodies("a", 2_000))
    instance = tenants.begin(fair_by=fair_by, max_rate=5)
    until(lambda: called(tenants), instance)
    tenants.put(["u0"], priority=1)
    instance.poll(0.1)
    pulled_at = time.time()
    until(lambda: "u0" in called(tenants), instance)
    calls = tenants.timed_calls()
    assert len([at for _, at in calls if pulled_at < at < dict(calls)["u0"]]) <= 1


@in_both
def test_urgent_backlog_goes_first_although_its_key_lags(tenants, delivery):
    tenants.store.create_topic("T", priorities=2)
    tenants.put([*bodies("a", 30), *bodies("u", 30)], priority=lambda body: int(body[0] == "u"))
    tenants.run(delivery, max_messages=20)
    assert tenants.calls() == bodies("u", 20)


@in_both
def test_single_run_ends_although_its_holds_are_over(group, delivery):
    group.put([*bodies("d", 3), "a0"], now_ms=None)
    group.set(brief="d")
    assert (group.run(delivery, None).consumed, sorted(group.calls())) == (1, ["a0", "d0"])


def test_successes_are_committed_while_failures_keep_coming(group, monkeypatch):
    group.put(["f9"])
    group.set(fail="f")
    group.run("processes")  # the first retry adds a queue, for which a poll waits until all is settled
    monkeypatch.setattr(pacing, "COMMIT_SECONDS", 0.001)
    monkeypatch.setattr(keyed_reader.KeyedReader, "_may_hold", lambda *_: False)
    may_end, send_back = threading.Semaphore(0), keyed_reader.send_back_failures
    monkeypatch.setattr(
        keyed_reader, "send_back_failures", lambda *given: may_end.acquire(timeout=120) and send_back(*given)
    )
    group.put(["f0"])
    instance = group.begin()
    try:
        until(lambda: instance.consumer.tally.statistics.failures == 1, instance)
        instance.poll(0.1)
        group.put(["a0", "f1"])
        until(lambda: instance.consumer.tally.statistics.failures == 2, instance)
        may_end.release()  # the next send-back begins as this one ends
        until(lambda: left(group) == {"T": (3, 4, 1)}, instance)
    finally:
        may_end.release(2)
    instance.stop()
    assert (sorted(group.calls()), left(group)) == (["a0", "f0", "f1", "f9"], {})


def test_topics_take_turns_in_tasks(group):
    group.store.create_topic("U", queues=1)
    group.put(bodies("a", 30))
    group.put(bodies("b", 30), topic="U")
    for topic in "TU":
        group.store.subscribe(group="g", topic=topic)
    group.store.consume(group="g", listener=f"{group.module}:listen", fair_by="tenant", max_messages=8)
    assert sorted(group.calls()) == [*bodies("a", 4), *bodies("b", 4)]


@in_both
def test_failed_send_back_loses_nothing(group, delivery, monkeypatch):
    def refuse(*_):
        raise StoreError("The disk is full.", code="RENAME_FAILED")

    group.put(["a0", "f0", "b0"])
    group.set(fail="f")
    with monkeypatch.context() as patch:
        for module in (keyed_reader, client_reader):
            patch.setattr(module, "send_back_failures", refuse)
        with pytest.raises(StoreError, match="is full"):
            group.run(delivery)
    group.set(), group.calls(), group.stop_all()
    group.run(delivery)
    assert {"f0"} <= set(group.calls()) <= {"f0", "b0"}


def test_selective_filter_needs_few_pulls(group, monkeypatch):
    pulls, pull = [], keyed_reader.KeyedReader.pull
    monkeypatch.setattr(keyed_reader.KeyedReader, "pull", lambda self: pulls.append(1) or pull(self))
    group.put([*bodies("a", 12_000), "b0"], tags=lambda body: body[0])
    result = group.run("processes", filter="b")
    assert (group.calls(), result.filtered, len(pulls)) == (["b0"], 12_000, 1)
