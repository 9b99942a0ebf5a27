"""Running instances of a group: how they divide its queues, and whose filter applies."""

import shlex
import threading
import time
import uuid
from dataclasses import replace

import pytest

from commitlake import BadInput, Runner, Store
from commitlake.pipelines.messaging.consume import allocate, rebalancing
from commitlake.pipelines.messaging.consume.offsets import absent_clients
from commitlake.pipelines.messaging.consume.offsets.committed import read_offsets
from commitlake.pipelines.messaging.consume.options import ClientOptions
from commitlake.pipelines.messaging.consume.push.push_delivery import PushDelivery
from commitlake.pipelines.messaging.consume.queues.instances import (
    blocking_holders,
    open_requests,
    request_of,
)
from commitlake.pipelines.messaging.consume.rebalancing import allocation_options
from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription
from commitlake.pipelines.storage.encodings.lease_names import OTHER, WIDER, GroupInstance
from commitlake.pipelines.storage.store import leases
from commitlake.pipelines.storage.store.leases import QueueLock, read_locks
from commitlake.pipelines.workflows.repeating import schedule
from tests.messaging.consume.instances import RunningInstances, settle

LISTENERS = """
import time
from pathlib import Path
from commitlake import ConsumeStatus

HERE = Path({directory!r})

def call(name, message):
    body = message.body.decode()
    with open(HERE / "calls", "a") as calls:
        calls.write(f"{{name}} {{body}}\\n")
    while (HERE / f"hold-{{body}}").exists():
        time.sleep(0.02)
    fails = body == "fails" and not message.reconsume_times
    return ConsumeStatus.RECONSUME_LATER if fails else ConsumeStatus.CONSUME_SUCCESS

def a(message):
    return call("a", message)

def b(message):
    return call("b", message)
"""
RETRIES = ("%RETRY%g/T", 0)
PAID, BOTH = Subscription("g", "T", expression="paid"), Subscription("g", "T", expression="paid || refunded")


class Group(RunningInstances):
    """The instances `a` and `b`. A call lasts for as long as its body is held."""

    def __init__(self, store, directory, monkeypatch):
        super().__init__(store, monkeypatch)
        self.directory, self.module, self._reported = directory, f"listeners_{uuid.uuid4().hex}", 0
        (directory / f"{self.module}.py").write_text(LISTENERS.format(directory=str(directory)))
        (directory / "calls").touch()
        monkeypatch.syspath_prepend(directory)
        store.create_topic("T", queues=4)

    def instance(self, name, rebalance=True, **options):
        return self.start(f"{self.module}:{name}", client_id=name, rebalance=rebalance, **options)

    def put(self, *messages, dispatch=True):
        """Put pairs of a queue id and a body, which is also the tag."""
        rows = [
            {"topic": "T", "queue_id": queue_id, "body": body, "tags": body} for queue_id, body in messages
        ]
        if dispatch:
            self.fill(rows)
        else:
            self.store.put_messages(self.store.spark.createDataFrame(rows))

    def calls(self):
        return (self.directory / "calls").read_text().split("\n")[:-1]

    def new_calls(self):
        calls, before = self.calls(), self._reported
        self._reported = len(calls)
        return sorted(calls[before:])

    def hold(self, body):
        (self.directory / f"hold-{body}").touch()

    def release(self, body="*"):
        for file in self.directory.glob(f"hold-{body}"):
            file.unlink()

    def holders(self, **options):
        rows = self.store.query("consumer-status", group="g", **options).rows.collect()
        return [row.holder for row in rows]


@pytest.fixture
def group(spark, new_store, tmp_path, monkeypatch):
    group = Group(Store(spark, new_store().uri), tmp_path, monkeypatch)
    yield group
    group.release()
    group.stop_all()


def wait_until(condition):
    while not condition():
        time.sleep(0.02)


def queues(*ids):
    return [("T", queue_id) for queue_id in ids]


@pytest.mark.parametrize(
    "options", [{"is_broadcasting": True, "client_id": "a"}, {"clients": ["a"]}, {"strategy": "CONFIG"}]
)
def test_rebalancing_conflicts_with_fixed_shares(options):
    with pytest.raises(BadInput) as error:
        ClientOptions(rebalances=True, **options)
    assert error.value.code == "CONFLICTING_OPTIONS"


def test_instances_with_different_strategies_and_equal_names_cover_every_queue():
    instances = [
        GroupInstance("T", "1", "web", strategy="AVG_BY_CIRCLE"),
        GroupInstance("T", "2", "web", strategy="AVG"),
        GroupInstance("T", "3", "standby"),
        GroupInstance("U", "4", "other topic", strategy="AVG"),
    ]
    shares = []
    for own in instances[:2]:
        client = allocation_options(own, [each for each in instances if each != own])
        shares += [allocate(client.strategy, ["b:0", "b:1", "b:2"], client.clients)[client.client_id]]
    assert shares == [["b:0", "b:2"], ["b:1"]]


def test_any_client_name_survives_its_entry():
    instance = GroupInstance("%DLQ%g|a", "run", "a?b&c=d/é@1 +", "f", "AVG")
    assert GroupInstance.of(instance.lock_name) == instance


@pytest.mark.parametrize(
    ("wanted", "stored", "name", "is_blocked"),
    [
        (None, PAID, GroupInstance("T", "r", "c", PAID.filter_hash).lock_name, False),
        (PAID, PAID, GroupInstance("T", "r", "c", PAID.filter_hash).lock_name, False),
        (PAID, replace(PAID, sub_version=5), GroupInstance("T", "r", "c").lock_name, False),
        (PAID, PAID, ("T", 0), False),
        (BOTH, PAID, GroupInstance("T", "r", "c").lock_name, True),
        (BOTH, PAID, ("T", 0), True),  # a single run, or an instance of an earlier release
        (BOTH, PAID, ("T@client", 0), True),
        (BOTH, PAID, RETRIES, True),
        (BOTH, PAID, GroupInstance("U", "r", "c", PAID.filter_hash).lock_name, False),
        (PAID, PAID, GroupInstance("T", "r", "c", BOTH.filter_hash).lock_name, True),
        (PAID, None, GroupInstance("T", "r", "c", BOTH.filter_hash).lock_name, True),
        (BOTH, PAID, GroupInstance("T", "r", "c", BOTH.filter_hash, request=WIDER).lock_name, False),
        (PAID, PAID, GroupInstance("T", "r", "c", BOTH.filter_hash, request=WIDER).lock_name, True),
    ],
)
def test_filter_waits_for_the_runs_that_it_would_affect(wanted, stored, name, is_blocked):
    assert blocking_holders(wanted, stored, {name: QueueLock("r", None, 0)}) == (
        {"r"} if is_blocked else set()
    )


@pytest.mark.parametrize(
    ("wanted", "stored", "expected"),
    [
        (BOTH, PAID, WIDER),
        (Subscription("g", "T"), Subscription("g", "T", "SQL92", "n > 5"), WIDER),
        (PAID, BOTH, ""),
        (replace(BOTH, expression="refunded||paid"), BOTH, ""),
        (PAID, Subscription("g", "T"), ""),
        (PAID, None, ""),
        (replace(PAID, expression="refunded"), PAID, OTHER),
        (Subscription("g", "T", "SQL92", "n > 1"), Subscription("g", "T", "SQL92", "n > 5"), OTHER),
    ],
)
def test_waiting_instance_makes_a_request_if_it_could_miss_messages(wanted, stored, expected):
    assert request_of(wanted, stored) == expected


def test_request_is_open_until_its_filter_is_stored():
    waiting = GroupInstance("T", "r", "c", BOTH.filter_hash, request=WIDER)
    others = {waiting.lock_name: QueueLock("r", None, 0)}
    assert (open_requests([PAID], others), open_requests([BOTH], others)) == ([waiting], [])


@pytest.mark.slow
@pytest.mark.parametrize("in_tasks", [False, True])
def test_queues_move_as_instances_join_stop_and_die(group, monkeypatch, in_tasks):
    if in_tasks:
        monkeypatch.setattr(PushDelivery, "start", lambda *_: None)  # as on a Spark cluster
    a, b = group.instance("a"), group.instance("b")
    assert b.consumer.delivery.needs_slot == in_tasks
    group.put((0, "first"))
    settle(b)
    group.put((0, "deferred"), (1, "deferred"), dispatch=False)
    settle(b)
    assert (group.new_calls(), b.held) == (
        ["b deferred", "b deferred", "b first"],
        queues(0, 1, 2, 3),
    )

    settle(a, b)
    group.put((0, "0"), (2, "2"), (3, "fails"))
    settle(a, b)
    group.store.run_cycle(now_ms=b.run.now_ms + 60_000)
    settle(a, b)
    assert group.new_calls() == ["a 0", "a fails", "b 2", "b fails"]
    assert group.holders() == ["a", "a", "a", "b", "b"]
    assert a.warnings == []

    group.put((0, "deferred"), dispatch=False)
    settle(a)
    assert a.stop().consumed == 0
    settle(b)
    assert (group.new_calls(), len(b.held)) == (["a deferred"], 5)

    a = group.instance("a")
    settle(a, b)
    b.kill()
    assert group.holders(topic="T") == ["a", "a", None, None]
    group.put((3, "3"))
    settle(a)
    assert (group.new_calls(), len(a.held)) == (["a 3"], 5)
    a.stop()
    assert read_locks(group.store.snapshot(), "g") == {}


@pytest.mark.slow
def test_standby_polls_when_the_holder_dies_but_not_for_its_commits(group):
    working, standby = (group.instance(name, rebalance=False) for name in "ab")
    group.put((0, "fails"))  # creates the retry queue
    settle(working)
    settle(standby)
    group.put((0, "fails"))
    settle(working)
    assert not standby.has_work
    working.kill()
    assert standby.has_work
    standby.poll()
    assert standby.held == [RETRIES, *queues(0, 1, 2, 3)]


@pytest.mark.slow
def test_queues_of_an_instance_on_another_machine_move_when_its_lease_ends(group, monkeypatch):
    a, b = group.instance("a"), group.instance("b")
    settle(a, b)
    group.running.remove(b)
    b.consumer.abandon()
    assert not a.has_work
    monkeypatch.setattr(
        QueueLock, "has_ended", lambda lock, _: lock.holder == b.run.run_id and lock.expires_ms > 1
    )
    leases.renew(group.store, b.run.run_id, 1)
    assert not a.has_work
    monkeypatch.setattr(QueueLock, "has_ended", lambda lock, _: lock.holder == b.run.run_id)
    settle(a)
    assert (len(a.held), b.held) == (4, [])


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"orderly": True}, {"consume_threads": 2}])
@pytest.mark.parametrize("change", ["join", "stop"])
def test_running_call_delays_only_its_own_queue(group, options, change):
    a, b = group.instance("a", **options), group.instance("b", **options)
    later = [f"later{number}" for number in range(30)]
    group.hold("slow")
    group.put((2, "slow"), *((2, body) for body in later))
    wait_until(lambda: a.poll(0) and "a slow" in group.calls())
    b.poll()
    stopping = threading.Thread(target=a.stop)
    if change == "stop":
        stopping.start()
    wait_until(lambda: (change == "stop" or a.poll(0)) and b.poll() and ("T", 3) in b.held)
    group.put((3, "free"), (2, "last"))
    b.poll()
    assert ("b free" in group.calls(), ("T", 2) in a.held) == (True, True)

    group.release()
    wait_until(lambda: (change == "stop" or a.poll(0)) and b.poll() and "b last" in group.calls())
    if change == "stop":
        stopping.join()
    bodies = [call.split()[1] for call in group.calls() if call != "b free"]
    order = list if options.get("orderly") else sorted
    assert order(bodies) == order(["slow", *later, "last"])


@pytest.mark.slow
def test_backlog_does_not_delay_a_handover(group, monkeypatch):
    monkeypatch.setattr(rebalancing, "WATCH_SECONDS", 0)
    a, b = group.instance("a"), group.instance("b")
    group.hold("slow")
    group.put((0, "slow"))
    poll = threading.Thread(target=a.poll)
    poll.start()
    wait_until(group.calls)
    b.poll()
    poll.join()  # although it would wait for the call
    a.poll(0)
    assert a.held == queues(0, 1)


@pytest.mark.slow
def test_handover_does_not_wait_for_the_interval(group, monkeypatch):
    monkeypatch.setattr(schedule, "WATCH_SECONDS", 0.1)
    runner, b = Runner(3600), group.instance("b")
    options = {
        "group": "g",
        "topic": "T",
        "listener": f"{group.module}:a",
        "client_id": "a",
        "rebalance": True,
    }
    running = threading.Thread(target=runner.run, args=[group.store.consume], kwargs=options)
    running.start()
    try:
        wait_until(lambda: read_locks(group.store.snapshot(), "g"))
        wait_until(lambda: b.poll() and b.held == queues(2, 3))
        b.stop()
        wait_until(lambda: set(queues(2, 3)) <= read_locks(group.store.snapshot(), "g").keys())
    finally:
        runner.stop()
        running.join()


@pytest.mark.slow
@pytest.mark.parametrize("rebalance", [False, True])
def test_instance_with_a_wider_filter_takes_over_and_none_is_skipped(group, rebalance):
    old, standby = (group.instance("a", rebalance, filter=PAID.expression) for _ in range(2))
    settle(old, standby)
    once = group.store.consume(group="g", topic="T", listener=f"{group.module}:b", filter="refunded")
    new = group.instance("b", rebalance, filter=BOTH.expression)
    new.poll()
    group.put((0, "refunded"), (0, "paid"))
    settle(old, standby, new)
    assert (group.new_calls(), once.consumed, old.held, standby.held) == (["b paid", "b refunded"], 0, [], [])

    group.put((0, "refunded"))
    restarted = group.instance("a", rebalance, filter=PAID.expression)
    settle(restarted, old, standby, new)
    assert (group.new_calls(), restarted.held) == (["b refunded"], [])
    assert not any(each.consumer.is_stalled for each in group.running)

    for instance in (old, standby, restarted):
        instance.stop()
    group.store.subscribe(group="g", topic="T", filter="other")
    settle(new)
    assert "stored TAG filter 'other'" in new.warnings[-1]


@pytest.mark.slow
def test_running_call_ends_before_its_instance_gives_way(group):
    old, new = group.instance("a", filter=PAID.expression), group.instance("b", filter="*")
    group.hold("paid")
    group.put((0, "paid"))
    wait_until(lambda: old.poll(0) and group.calls())
    new.poll()
    group.put((0, "untagged"), (1, "refunded"))
    old.poll(0)
    new.poll()
    assert (group.new_calls(), new.held) == (["a paid"], [])
    group.release()
    wait_until(lambda: old.poll() and not old.held)
    settle(old, new)
    assert group.new_calls() == ["b refunded", "b untagged"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("remedy", "calls"),
    [("stop old", ["b refunded"]), ("stop new", ["a paid"]), ("subscribe", ["a refunded"])],
)
def test_group_reads_nothing_while_its_instances_need_different_messages(group, commitlake, remedy, calls):
    old, new = group.instance("a", filter=PAID.expression), group.instance("b", filter="refunded")
    settle(old, new)
    group.put((0, "refunded"), (0, "paid"))
    settle(old, new)
    assert (group.calls(), old.consumer.is_stalled, new.consumer.is_stalled) == ([], True, True)
    if remedy == "subscribe":
        commitlake(*shlex.split(new.warnings[0].split("`")[1])[1:])
    else:
        (old if remedy == "stop old" else new).stop()
    settle(*group.running)
    assert (group.calls(), any(each.consumer.is_stalled for each in group.running)) == (calls, False)


@pytest.mark.slow
def test_paused_instance_keeps_its_filter_in_effect(group):
    old, new = group.instance("a", filter=BOTH.expression), group.instance("b", filter=PAID.expression)
    settle(old, new)
    group.store.update_group("g", consume_enable=False)
    assert old.poll().paused
    group.store.update_group("g", consume_enable=True)
    group.put((0, "refunded"), (0, "other"))
    settle(new)
    assert (new.held, old.held) == ([], [])
    same = group.instance("b", filter=BOTH.expression)
    settle(same)
    assert (len(same.held), same.warnings) == (4, [])
    same.stop()
    group.put((0, "refunded"), (0, "other"))
    settle(new, old)
    assert group.calls() == ["b refunded", "a refunded"]


@pytest.mark.slow
def test_fixed_client_warns_once_of_an_absent_one(group, monkeypatch):
    monkeypatch.setattr(absent_clients, "CHECK_SECONDS", 0)
    a, b = (group.instance(name, rebalance=False, clients="a,b") for name in "ab")

    def warnings_after_two_checks():
        a.poll()
        a.poll()
        return len(a.warnings)

    assert warnings_after_two_checks() == 0
    group.put((2, "x"), (2, "y"))
    assert warnings_after_two_checks() == warnings_after_two_checks() == 1
    assert "2 unread messages in queue 2 of T" in a.warnings[0]
    b.poll()
    group.put((3, "z"))
    assert warnings_after_two_checks() == 1
    b.stop()
    assert warnings_after_two_checks() == 2


@pytest.mark.slow
def test_rebalancing_needs_a_running_consumer(group, commitlake):
    group.put((3, "x"))
    options = {"group": "g", "topic": "T", "listener": f"{group.module}:a"}
    words = [word for name, value in options.items() for word in (f"--{name}", value)]
    run = commitlake("consume", "--store", group.store.uri, *words, "--rebalance")
    assert run.result["error_code"] == "CONFLICTING_OPTIONS"
    assert Runner(1, for_seconds=0).run(group.store.consume, rebalance=True, **options).consumed == 1
    assert read_offsets(group.store.snapshot(), "g")["T", 3].next_offset == 1
