"""A running batch obeys pauses, cancellations and stops, and no later run repeats its successful calls."""

import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake import Store
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.run import PollLimits
from commitlake.pipelines.messaging.consume.skipper import Skipper
from commitlake.pipelines.messaging.consume.skipping.clearance import Clearance
from commitlake.pipelines.messaging.consume.tasks import batch_watch
from commitlake.pipelines.messaging.consume.tasks.task_reader import TaskReader
from tests.harness import START_MS
from tests.messaging.consume.instances import RunningInstances
from tests.storage.log.test_cancelled import cancel_records
from tests.stored import table_rows

pytestmark = pytest.mark.slow

LISTENER = """
import time
from pathlib import Path
from commitlake import ConsumeStatus, RetryLater

HERE = Path({directory!r})

def listen(message):
    body = message.body.decode()
    with open(HERE / "calls", "a") as calls:
        calls.write(f"{{body}} {{time.time()}}\\n")
    if (HERE / f"busy-{{body}}").exists():
        awaited, ends_at = int((HERE / f"busy-{{body}}").read_text()), time.time() + 10
        while len((HERE / "calls").read_text().splitlines()) < awaited and time.time() < ends_at:
            time.sleep(0.01)
        raise RetryLater("2m")
    if (HERE / "slow").exists():
        time.sleep(0.2)
    if body.startswith("sleep-"):
        time.sleep(float(body[6:]))
    return ConsumeStatus.CONSUME_SUCCESS
"""
LATER_MS = START_MS + 120_000
BODIES = [str(number) for number in range(90)]


class Group(RunningInstances):
    """The group `g` on a topic with one queue. Files make its listener slow, or hold the group after some calls."""

    def __init__(self, store, directory, monkeypatch):
        super().__init__(store, monkeypatch)
        self.directory, module = directory, f"listeners_{uuid.uuid4().hex}"
        self.listener = f"{module}:listen"
        (directory / f"{module}.py").write_text(LISTENER.format(directory=str(directory)))
        (directory / "calls").touch()
        monkeypatch.syspath_prepend(directory)
        store.create_topic("T", queues=1)

    def put(self, bodies):
        self.fill([{"topic": "T", "queue_id": 0, "body": body} for body in bodies], START_MS)

    def calls(self):
        """Return the body and the start time of each call."""
        lines = map(str.split, (self.directory / "calls").read_text().splitlines())
        return [(body, float(at)) for body, at in lines]

    def bodies(self):
        return sorted((body for body, _ in self.calls()), key=int)

    def run(self, delivery, now_ms=START_MS, **options):
        if delivery == "tasks":
            return self.store.consume(group="g", topic="T", listener=self.listener, now_ms=now_ms, **options)
        instance = self.start(self.listener, now_ms=now_ms, **options)
        return instance.poll().followed_by(instance.stop())

    def during(self, run, change):
        """Make a change after a slow run's first call. Return the run's result, and the time of the change."""

        def change_after_first_call():
            while not self.calls() and slow.exists():
                time.sleep(0.02)
            change()
            return time.time()

        (slow := self.directory / "slow").touch()
        with ThreadPoolExecutor(1) as thread:
            changed_at = thread.submit(change_after_first_call)
            try:
                return run(), changed_at.result()
            finally:
                slow.unlink()


@pytest.fixture
def group(spark, new_store, tmp_path, monkeypatch):
    group = Group(Store(spark, new_store().uri), tmp_path, monkeypatch)
    yield group
    group.stop_all()


@pytest.mark.parametrize("delivery", ["consume", "run_cycle"])
def test_pause_stops_a_single_run_within_seconds(group, delivery):
    (file := group.directory / "consumers.toml").write_text(
        f'[groups.g]\ntopic = "T"\nlistener = "{group.listener}"'
    )

    def run():
        if delivery == "consume":
            return group.run("tasks")
        return group.store.run_cycle(consumers=str(file), maintain=False, now_ms=START_MS).consumers["g"]

    group.put(BODIES)
    result, paused_at = group.during(run, lambda: group.store.update_group("g", consume_enable=False))
    assert (result.paused, result.consumed) == (True, len(group.calls()))
    assert group.calls()[-1][1] < paused_at + 5
    group.store.update_group("g", consume_enable=True)
    assert (run().paused, group.bodies()) == (None, BODIES)


@pytest.mark.parametrize(("first", "second"), [("tasks", "processes"), ("processes", "tasks")])
def test_hold_repeats_no_successful_call(group, first, second):
    group.put(BODIES)
    (busy := group.directory / "busy-2").write_text("90")
    assert group.run(first, consume_threads=4).consumed == 89
    assert [row.queue_offset for row in table_rows(group.store, "finished_ahead")] == [63, 89]
    busy.unlink()
    result = group.run(second, LATER_MS)
    assert (result.consumed, result.filtered, group.bodies()) == (1, 0, sorted([*BODIES, "2"], key=int))
    assert not table_rows(group.store, "finished_ahead")


def test_finished_calls_outlast_a_kill_during_the_hold_but_not_a_reset(group):
    group.put(BODIES[:5])
    (busy := group.directory / "busy-0").write_text("5")
    killed = group.start(group.listener, now_ms=START_MS, consume_threads=4)
    assert killed.poll().held_until_ms == LATER_MS
    killed.kill()
    assert [row.bits for row in table_rows(group.store, "finished_ahead")] == [0b11110]
    busy.unlink()
    group.store.reset_offsets(group="g", topic="T", queue_id=0, to_offset=0)
    assert group.run("processes").consumed == 5
    assert not table_rows(group.store, "finished_ahead")


def test_constant_cancellations_end_each_batch_but_not_the_run(group, monkeypatch):
    fetched_at, fetch = [], TaskReader._fetch

    def timed_fetch(*arguments):
        fetched_at.append(time.time())
        return fetch(*arguments)

    monkeypatch.setattr(TaskReader, "_fetch", timed_fetch)
    monkeypatch.setattr(batch_watch.Clearance, "may_be_revoked", lambda *_: True)
    monkeypatch.setattr(Clearance, "is_revoked", lambda *_: True)
    # Shorter than any fetch, so only every other batch makes calls.
    monkeypatch.setattr(pacing, "TRUSTED_SECONDS", 0.3)
    monkeypatch.setattr(pacing, "WATCH_SECONDS", 0.1)
    group.put(BODIES[:5])
    result, _ = group.during(lambda: group.run("tasks"), lambda: None)
    assert (result.consumed, group.bodies()) == (5, BODIES[:5])
    assert len(fetched_at) >= 3


def test_running_tasks_obey_a_cancellation_within_five_seconds(group):
    group.put(BODIES[:45])
    offsets = sorted(row.physical_offset for row in table_rows(group.store, "commitlog"))
    result, cancelled_at = group.during(
        lambda: group.run("tasks"),
        lambda: cancel_records(group.store, START_MS, *((offset, "g") for offset in offsets[1:])),
    )
    assert group.calls()[-1][1] < cancelled_at + 5
    assert (group.bodies(), result.cancelled) == (BODIES[: result.consumed], 45 - result.consumed)


def test_cancellations_of_other_messages_end_only_one_batch(group, monkeypatch):
    fetches, fetch = [], TaskReader._fetch
    monkeypatch.setattr(TaskReader, "_fetch", lambda *arguments: fetches.append(1) or fetch(*arguments))
    monkeypatch.setattr(batch_watch.Clearance, "may_be_revoked", lambda *_: True)
    group.put(BODIES[:50])
    result, _ = group.during(lambda: group.run("tasks"), lambda: None)
    assert (result.consumed, len(fetches)) == (50, 2)


def test_running_tasks_stop_when_their_messages_get_too_old(group, monkeypatch):
    group.put(BODIES)
    # The first decision finds them a millisecond younger than the limit.
    times_ms = iter([START_MS + 59_999])
    decide = Skipper.decide

    def decide_later(self, batch):
        self._run.context.fixed_now_ms = next(times_ms, START_MS + 60_000)
        return decide(self, batch)

    monkeypatch.setattr(Skipper, "decide", decide_later)
    result, _ = group.during(lambda: group.run("tasks", max_age="1m"), lambda: None)
    assert 0 < result.consumed == len(BODIES) - result.skipped <= 12


def test_stopping_service_ends_its_tasks(group):
    group.put(BODIES)
    instance, stop = group.start(__import__(group.listener.split(":")[0]).listen), []
    limits = PollLimits(must_end=lambda: bool(stop), must_stop=lambda: bool(stop))
    result, stopped_at = group.during(lambda: instance.consumer.poll(limits), lambda: stop.append(True))
    assert group.bodies() == BODIES[: result.consumed]
    assert group.calls()[-1][1] < stopped_at + 5


@pytest.mark.parametrize("delivery", ["tasks", "processes"])
def test_trace_has_the_start_and_duration_of_each_call(group, delivery):
    group.put(["sleep-0.8", "sleep-0", "sleep-0.4"])
    group.run(delivery, now_ms=None, trace=True)
    traces = group.store.message_traces.selectExpr(
        "trace_type", "unix_millis(trace_time) / 1000 AS at", "cost_ms"
    )
    rows = traces.orderBy("at", "cost_ms").collect()
    starts = [row.at for row in rows if row.trace_type == "SubBefore"]
    costs = sorted(row.cost_ms for row in rows if row.trace_type == "SubAfter")
    assert starts == pytest.approx([at for _, at in group.calls()], abs=0.2)
    assert costs[0] < 400 <= costs[1] < 800 <= costs[2]


def test_messages_of_a_dataframe_listener_share_the_times_of_its_call(group):
    def listen(messages: DataFrame):
        time.sleep(0.3)
        return messages.selectExpr("physical_offset", "'CONSUME_SUCCESS' AS status")

    group.put(BODIES[:3])
    group.store.consume(group="g", topic="T", listener=listen, trace=True, now_ms=START_MS)
    ends = group.store.message_traces.where("trace_type = 'SubAfter'")
    ((end_ms, cost_ms, count),) = ends.groupBy(F.unix_millis("trace_time"), "cost_ms").count().collect()
    assert (end_ms - cost_ms, cost_ms >= 300, count) == (START_MS, True, 3)
