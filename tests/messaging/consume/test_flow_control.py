"""Holds, pauses, rate limits and a group's own backoff, in Spark tasks and in the group's own processes."""

import uuid

import pytest
from pyspark.sql import DataFrame

from commitlake import BadInput, RetryLater, Store, StoreError
from commitlake.pipelines.monitoring.metrics.gauges import gauges
from commitlake.pipelines.monitoring.metrics.readings import take_readings
from commitlake.pipelines.monitoring.report.overview import overview
from tests.harness import START_MS
from tests.messaging.consume.instances import RunningInstances, settle
from tests.stored import table_rows

pytestmark = pytest.mark.slow

LISTENERS = """
from pathlib import Path
from commitlake import ConsumeStatus, RetryLater

HERE = Path({directory!r})

def listen(message):
    body = message.body.decode()
    with open(HERE / "calls", "a") as calls:
        calls.write(f"{{body}}/{{message.reconsume_times}}\\n")
    if (HERE / f"busy-{{body}}").exists():
        raise RetryLater("2m")
    return ConsumeStatus.RECONSUME_LATER if (HERE / f"fail-{{body}}").exists() else ConsumeStatus.CONSUME_SUCCESS

async def listen_async(message):
    return listen(message)

def listen_to_list(messages, context):
    for index, message in enumerate(messages):
        listen(message)
        context.ack_index = index
    return ConsumeStatus.CONSUME_SUCCESS
"""
HOLD_MS = 120_000
LATER_MS = START_MS + HOLD_MS


class Group(RunningInstances):
    """The group `g` on a topic with two queues. Files make its listener hold the group or fail."""

    def __init__(self, store, directory, monkeypatch):
        super().__init__(store, monkeypatch)
        self.directory, self.module = directory, f"listeners_{uuid.uuid4().hex}"
        (directory / f"{self.module}.py").write_text(LISTENERS.format(directory=str(directory)))
        monkeypatch.syspath_prepend(directory)
        store.create_topic("T", queues=2)

    def put(self, *queues, now_ms=START_MS, topic="T"):
        """Put the messages of each queue. Each character is a body."""
        rows = [
            {"topic": topic, "queue_id": queue_id, "body": body}
            for queue_id, bodies in enumerate(queues)
            for body in bodies
        ]
        self.fill(rows, now_ms, maintain=False)

    def set(self, busy="", fail=""):
        for file in (*self.directory.glob("busy-*"), *self.directory.glob("fail-*")):
            file.unlink()
        for name in (*(f"busy-{body}" for body in busy), *(f"fail-{body}" for body in fail)):
            (self.directory / name).touch()

    def calls(self):
        """Return the new calls, each as the body and the earlier attempts."""
        (file := self.directory / "calls").touch()
        calls = file.read_text().split()
        file.unlink()
        return calls

    def run(self, now_ms, delivery="tasks", listener="listen", **options):
        listener = f"{self.module}:{listener}"
        if delivery == "tasks":
            return self.store.consume(group="g", topic="T", listener=listener, now_ms=now_ms, **options)
        instance = self.start(listener, now_ms=now_ms, **options)
        assert not instance.consumer.delivery.needs_slot
        return instance.poll().followed_by(instance.stop())

    def status(self, now_ms):
        rows = self.store.query("consumer-status", group="g", topic="T", now_ms=now_ms).rows.collect()
        return [(row.state, row.next_offset, row.waits_at, row.tries) for row in rows]

    def metrics(self, now_ms):
        families = gauges({"a": take_readings(self.store.snapshot(), now_ms)})
        samples = [each for family in families for each in family.samples]
        return {
            each.name.removeprefix("commitlake_consumer_"): each.value
            for each in samples
            if each.name.startswith(("commitlake_consumer_held", "commitlake_consumer_paused"))
        }


@pytest.fixture
def group(spark, new_store, tmp_path, monkeypatch):
    group = Group(Store(spark, new_store().uri), tmp_path, monkeypatch)
    yield group
    group.stop_all()


@pytest.mark.parametrize("delivery", ["tasks", "processes"])
def test_hold_keeps_the_message_and_lets_other_queues_go_first(group, delivery):
    group.put("abc", "wxyz")
    group.set(busy="b")
    result = group.run(START_MS, delivery, max_reconsume_times=0, trace=True)
    assert group.calls() == ["a/0", "w/0", "b/0"]
    assert (result.consumed, result.failed, result.errors, result.held_until_ms) == (2, 0, {}, LATER_MS)
    assert group.status(START_MS) == [("held", 1, 1, 0), ("held", 1, None, None)]
    assert (group.run(LATER_MS - 1, delivery).held_until_ms, group.calls()) == (LATER_MS, [])
    group.run(LATER_MS, delivery, max_reconsume_times=0)
    assert group.calls() == ["x/0", "y/0", "z/0", "b/0"]
    group.set()
    result = group.run(LATER_MS + HOLD_MS, delivery)
    assert (group.calls(), result.consumed, result.held_until_ms) == (["b/0", "c/0"], 2, None)
    assert (group.store.in_flight.count(), group.store.failures.count()) == (0, 0)


@pytest.mark.parametrize(
    ("delivery", "listener", "options"),
    [
        ("tasks", "listen_to_list", {"batch_size": 3}),
        ("tasks", "listen", {"model": "broadcasting", "client_id": "a"}),
        ("processes", "listen_async", {"max_rate": 1_000}),
        ("processes", "listen", {"orderly": True, "consume_threads": 2, "max_rate": 1_000}),
    ],
)
def test_each_kind_of_listener_resumes_at_the_held_message(group, delivery, listener, options):
    group.put("abc")
    group.set(busy="b")
    assert group.run(START_MS, delivery, listener, **options).held_until_ms == LATER_MS
    group.set()
    group.run(LATER_MS, delivery, listener, **options)
    assert group.calls() == ["a/0", "b/0", "b/0", "c/0"]
    assert group.store.in_flight.isEmpty()


def test_hold_keeps_the_attempts_of_an_orderly_message(group):
    group.put("a")
    for now_ms, behaviour in (
        (START_MS - 1_000, {"fail": "a"}),
        (START_MS, {"busy": "a"}),
        (LATER_MS, {"fail": "a"}),
    ):
        group.set(**behaviour)
        result = group.run(now_ms, orderly=True, max_reconsume_times=1)
    assert (group.calls(), result.dead_lettered) == (["a/0", "a/1", "a/1"], 1)


def test_dataframe_listener_can_hold_but_has_no_rate(group):
    def busy(messages: DataFrame):
        raise RetryLater(120)

    group.put("ab", "x")
    with pytest.raises(BadInput) as error:
        group.store.consume(group="g", topic="T", listener=busy, max_rate=5)
    assert error.value.code == "CONFLICTING_OPTIONS"
    result = group.store.consume(group="g", topic="T", listener=busy, now_ms=START_MS)
    assert (result.consumed, result.failed, result.filtered, result.held_until_ms) == (0, 0, 0, LATER_MS)
    assert group.run(LATER_MS).consumed == 3


def test_dataframe_listener_raises_groups(group):
    def busy(messages: DataFrame):
        raise ExceptionGroup("calls", [ValueError("reset"), ExceptionGroup("inner", [RetryLater(120)])])

    def broken(messages: DataFrame):
        raise ExceptionGroup("calls", [ValueError("no price"), ExceptionGroup("inner", [KeyError("id")])])

    group.put("ab")
    with pytest.raises(StoreError, match="ValueError: no price; KeyError: 'id'"):
        group.store.consume(group="g", topic="T", listener=broken, now_ms=START_MS)
    result = group.store.consume(group="g", topic="T", listener=busy, now_ms=START_MS)
    assert (result.consumed, result.failed, result.held_until_ms) == (0, 0, LATER_MS)


def test_hold_outlasts_a_kill_and_ends_with_a_reset(group):
    group.put("ab")
    group.set(busy="a")
    killed, successor = (group.start(f"{group.module}:listen") for _ in range(2))
    until_ms = killed.poll().held_until_ms
    killed.kill()
    group.set()
    assert (successor.poll().held_until_ms, group.calls()) == (until_ms, ["a/0"])
    group.store.reset_offsets(group="g", topic="T", queue_id=0, to_offset=1)
    assert successor.has_work
    assert (successor.poll().held_until_ms, group.calls()) == (None, ["b/0"])


def test_hold_on_a_deleted_topic_does_not_count(group):
    group.put("a")
    group.set(busy="a")
    assert group.run(START_MS).held_until_ms == LATER_MS
    group.store.delete_topic("T", force=True)
    assert group.metrics(START_MS) == {}
    group.put("b", topic="U")
    result = group.store.consume(group="g", topic="U", listener=f"{group.module}:listen", now_ms=START_MS)
    assert (result.consumed, result.held_until_ms) == (1, None)


def test_hold_survives_a_failover(group):
    slave = Store(group.store.spark, str(group.directory / "slave"))
    group.put("ab")
    group.set(busy="a")
    group.run(START_MS - HOLD_MS)
    slave.replicate(master=group.store.uri, now_ms=START_MS)
    assert [(row.queue_offset, row.due_ms) for row in slave.in_flight.collect()] == [(0, START_MS)]
    group.set(busy="b")
    group.run(START_MS)
    slave.promote(now_ms=START_MS)
    slave.dispatch(now_ms=START_MS)
    old, group.store = group.store, slave
    group.set()
    assert (group.run(START_MS).held_until_ms, group.calls()) == (LATER_MS, ["a/0", "a/0", "b/0"])
    assert (group.run(LATER_MS).consumed, group.calls()) == (1, ["b/0"])
    old.replicate(master=slave.uri, now_ms=LATER_MS)
    assert old.in_flight.isEmpty()


def test_own_backoff_and_a_held_retry_survive_an_export(group, tmp_path):
    group.put("a")
    group.set(fail="a")
    options = {"retry_delays": ["45s", "3h"], "max_reconsume_times": 3}
    group.run(START_MS, **options)
    now_ms = START_MS + 45_000
    assert [
        group.store.run_cycle(maintain=False, now_ms=each).deliver.delivered for each in (now_ms - 1, now_ms)
    ] == [0, 1]
    group.set(busy="a")
    assert group.run(now_ms, **options).held_until_ms == now_ms + HOLD_MS
    group.store.validate(now_ms=now_ms)
    group.set(fail="a")
    group.run(now_ms := now_ms + HOLD_MS, **options)
    assert group.calls() == ["a/0", "a/1", "a/1"]
    retries = [row for row in table_rows(group.store, "commitlog") if row.purpose == "retry"]
    # Level 5 is a minute, and level 18 is the longest.
    assert sorted((row.due_ms, row.queue_id + 1) for row in retries) == [
        (START_MS + 45_000, 5),
        (now_ms + 10_800_000, 18),
    ]
    group.put("b", now_ms=now_ms)
    group.set(busy="b")
    group.run(now_ms, **options)
    group.store.export_store(str(tmp_path / "broker"), now_ms=now_ms)
    imported = Store(group.store.spark, str(tmp_path / "imported"))
    imported.import_store(str(tmp_path / "broker"), now_ms=now_ms)
    imported.run_cycle(maintain=False, now_ms=now_ms + 10_800_000)
    group.set()
    group.calls()
    imported.consume(group="g", topic="T", listener=f"{group.module}:listen", now_ms=now_ms + 10_800_000)
    assert sorted(group.calls()) == ["a/2", "b/0"]


def test_paused_and_held_groups_are_shown_and_their_cycles_succeed(group):
    (file := group.directory / "consumers.toml").write_text(
        f'[groups.g]\ntopic = "T"\nlistener = "{group.module}:listen"'
    )

    def cycle(now_ms):
        return group.store.run_cycle(consumers=str(file), maintain=False, now_ms=now_ms).consumers["g"]

    def lead():
        return next(
            each.lead
            for each in overview(group.store.snapshot(), START_MS).sections
            if each.anchor == "groups"
        )

    group.put("ab")
    group.set(busy="b")
    assert cycle(START_MS).held_until_ms == LATER_MS
    assert group.metrics(START_MS) == {
        "held_until_timestamp_seconds": LATER_MS / 1000,
        "held_queue_offset": 1,
    }
    assert group.metrics(LATER_MS) == {"held_queue_offset": 1}
    assert "g is held until" in lead()
    group.set()
    group.store.update_group("g", consume_enable=False)
    assert (cycle(LATER_MS).paused, group.run(LATER_MS).paused, group.calls()) == (True, True, ["a/0", "b/0"])
    assert (group.status(LATER_MS)[0][0], group.metrics(LATER_MS)) == ("paused", {"paused": 1})
    group.store.update_group("g", consume_enable=True)
    assert (cycle(LATER_MS).paused, group.calls(), group.metrics(LATER_MS)) == (None, ["b/0"], {})


def test_instances_divide_the_rate_by_their_queues(group):
    group.put("a", "x")
    running = [
        group.start(f"{group.module}:listen", client_id=name, rebalance=True, max_rate=60) for name in "ab"
    ]

    def rates():
        for instance in running * 3:
            instance.poll()
        return [instance.consumer.delivery._pool.rate.per_second for instance in running]

    assert sum(rates()) == 60
    running.pop().stop()
    assert rates() == [60]


def test_paused_instances_ask_for_no_handover(group):
    group.put("a", "x")
    running = [group.start(f"{group.module}:listen", client_id=name, rebalance=True) for name in "ab"]
    settle(*running)
    group.store.update_group("g", consume_enable=False)
    assert [instance.poll().paused for instance in running] == [True, True]
    assert [(instance.held, instance.consumer.has_due_handover()) for instance in running] == [
        ([], False)
    ] * 2
    group.store.update_group("g", consume_enable=True)
    group.put("b", "y")
    settle(*running)
    assert sorted(group.calls()) == ["a/0", "b/0", "x/0", "y/0"]
