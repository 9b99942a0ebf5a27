"""One runner repeats every job, and Python programs can stop it."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import pytest

from commitlake import BadInput, Runner, Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.long_running import LongRunningConsumer
from commitlake.pipelines.messaging.consume.run import PollLimits
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, SUMMED, OperationResult
from commitlake.pipelines.storage.store.running_slaves import has_running_slave
from commitlake.pipelines.workflows.repeating import runner
from commitlake.pipelines.workflows.repeating.runner import RepeatingJob, Round, run_rounds
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from tests.replication.replicate.failures import fail_over_store
from tests.workflows.cycle.queue import Project


@dataclass(frozen=True)
class Counts(OperationResult):
    copied: int = field(metadata=SUMMED)
    lag: int
    note: str | None = field(default=None, metadata=OMIT_IF_NONE)


class Scripted(RepeatingJob):
    """Has these rounds, each of which asks for the next at once."""

    def __init__(self, schedule, *rounds):
        self._schedule, self._rounds = schedule, list(rounds)

    def run_round(self):
        self._schedule.wake() if len(self._rounds) > 1 else self._schedule.stop()
        if isinstance(outcome := self._rounds.pop(0), Exception):
            raise outcome
        return outcome


def test_rounds_are_added_up_and_each_outage_is_reported_once(monkeypatch, capsys):
    recorded, schedule, outage = [], Schedule(3600), StoreError("It is down.", code="DOWN")
    monkeypatch.setattr(
        runner, "record_run", lambda _run, _ms, line, number: recorded.append((number, line["status"]))
    )
    rounds = Round(Counts(1, 5, "first")), Round(None, outage), Round(None, outage), Round(Counts(2, 0))
    total, last = run_rounds(Run("job", "store"), Scripted(schedule, *rounds), schedule)
    assert (total, last.failure) == (Counts(3, 0, "first"), None)
    assert recorded == [(2, "failed"), (4, "ok")]
    assert capsys.readouterr().err == "warning: It is down.\n"


def test_job_outlasts_a_file_that_is_deleted_during_a_round(monkeypatch):
    recorded, schedule = [], Schedule(3600)
    monkeypatch.setattr(
        runner, "record_run", lambda _run, _ms, line, _: recorded.append(line.get("error_code"))
    )
    rounds = (
        Round(Counts(1, 0)),
        RuntimeError("[FAILED_READ_FILE.FILE_NOT_EXIST] part-0"),
        Round(Counts(2, 0)),
    )
    total, last = run_rounds(Run("job", "store"), Scripted(schedule, *rounds), schedule)
    assert (total, last.failure, recorded) == (Counts(3, 0), None, ["PATH_NOT_FOUND", None])


def test_time_limit_ends_a_job_that_keeps_waking_itself():
    schedule, rounds = Schedule(3600, duration_seconds=0), []
    schedule.repeat(Run("job", "store"), lambda: (rounds.append(1), schedule.wake()))
    assert rounds == [1]


@pytest.mark.parametrize(
    "arguments", [{"every": 0}, {"every": None}, {"every": "1"}, {"every": 1, "for_seconds": -1}]
)
def test_invalid_interval_is_bad_input(arguments):
    with pytest.raises(BadInput):
        Runner(**arguments)


def test_only_repeatable_methods_are_accepted(spark, store):
    for method in (Store(spark, store.uri).erase, Store.consume, print, None):
        with pytest.raises(BadInput, match="run_cycle"):
            Runner(1).run(method)


def until(condition, future):
    while not condition():
        assert not future.done(), future.result()
        threading.Event().wait(0.05)


@pytest.mark.slow
def test_consumer_keeps_running_until_it_is_stopped(spark, store, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    queue, project, repeating = Store(spark, store.uri), Project(tmp_path), Runner(0.1)
    with ThreadPoolExecutor() as pool:
        future = pool.submit(repeating.run, queue.consume, group="g", topic="T", listener=project.listener)
        try:
            for count, body in enumerate("ab", 1):
                queue.send("T", body)
                queue.dispatch()
                until(lambda count=count: len(project.calls("g")) == count, future)
        finally:
            repeating.stop()
    assert (future.result().consumed, project.calls("g")) == (2, ["a", "b"])
    assert queue.consume(group="g", topic="T", listener=project.listener).consumed == 0


@pytest.mark.slow
def test_running_slave_acknowledges_puts_until_it_is_promoted(spark, new_store, tmp_path, monkeypatch):
    monkeypatch.setattr("commitlake.pipelines.messaging.produce.send_status.RUNNING_SLAVE_WAIT_MS", 3_600_000)
    monkeypatch.setattr("commitlake.pipelines.storage.store.running_slaves.LOCK_MS", 3_600_000)
    master = Store(spark, new_store(brokerRole="SYNC_MASTER", inSyncReplicas="2").uri)
    slave, repeating = Store(spark, tmp_path / "slave"), Runner(0.1)
    with ThreadPoolExecutor() as pool:
        future = pool.submit(repeating.run, slave.replicate, master=master.uri)
        try:
            until(lambda: has_running_slave(master.snapshot()), future)
            assert master.send("T", "a").send_status == "SEND_OK"
            fail_over_store(slave)
            assert future.result().copied == 1
        finally:
            repeating.stop()
    assert (slave.settings["brokerRole"] != "SLAVE", has_running_slave(master.snapshot())) == (True, False)
    assert slave.consume_queue.count() == 1
    assert master.send("T", "b").send_status == "FLUSH_SLAVE_TIMEOUT"


@pytest.mark.slow
def test_consumer_on_a_slave_keeps_its_filter_through_a_failover(spark, store, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    master, slave, project = Store(spark, store.uri), Store(spark, tmp_path / "slave"), Project(tmp_path)
    rows = spark.createDataFrame(
        [("T", tag, tag) for tag in ("paid", "other")], "topic STRING, tags STRING, body STRING"
    )
    master.put_messages(rows)
    slave.replicate(master=master.uri)
    slave.dispatch()
    run = Run("consume", slave.uri)
    with run.at_end:
        arguments = ConsumerArguments(group="g", topic="T", filter="paid", listener=project.listener)
        consumer = LongRunningConsumer(run, arguments, Schedule(1))
        for _ in range(2):
            consumer.poll(PollLimits())
        slave.promote()
        slave.put_messages(rows, dispatch=True)
        consumer.poll(PollLimits())
        consumer.close()
    assert project.calls("g") == ["paid", "paid"]
