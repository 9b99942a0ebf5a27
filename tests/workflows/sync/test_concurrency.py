"""A round shares one scan among its topics, and refreshes their tables concurrently."""

import itertools
import json
import threading
from contextlib import ExitStack

import pytest

from commitlake import Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.lake.feeds import rounds
from commitlake.pipelines.lake.topics import shared_scan
from commitlake.pipelines.maintenance.maintain.operation import MaintainResult
from commitlake.pipelines.workflows import daily_maintenance, steps
from commitlake.pipelines.workflows.backoff import Backoff
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from commitlake.pipelines.workflows.snapshots.operation import Snapshots
from commitlake.pipelines.workflows.snapshots.step import load_snapshots
from commitlake.pipelines.workflows.sync import operation
from commitlake.pipelines.workflows.sync.lake import Lake
from commitlake.pipelines.workflows.sync.operation import SyncJob
from tests.blocking import press_ctrl_c_in
from tests.databases.servers import wait_until
from tests.workflows.sync.lakes import canal, query
from tests.workflows.sync.test_sync import failed_round, send, spark_jobs


@pytest.fixture
def job(cluster, store, tmp_path, monkeypatch):
    monkeypatch.setattr(operation, "DISPATCH_SECONDS", 3600)
    monkeypatch.setattr(operation, "is_maintenance_due", lambda *_: False)
    with ExitStack() as stack:
        yield SyncJob(Run("sync", store.uri, at_end=stack), cluster.address, str(tmp_path / "lake"))


@pytest.mark.slow
def test_topics_share_a_scan(cluster, spark, store, job, tmp_path, monkeypatch):
    lake, start_feeds, jobs_before = tmp_path / "lake", Lake._start_feeds, []

    def send_all(number, **more):
        for topic in "ABC":
            send(cluster, topic, json.dumps({"id": number}), *more.get(topic, ()))

    def after_the_scan(act):
        monkeypatch.setattr(Lake, "_start_feeds", lambda *arguments: (act(), start_feeds(*arguments)))

    send_all(1)
    job.run_round()
    send_all(2)
    after_the_scan(lambda: jobs_before.append(spark_jobs(spark)))
    assert (job.run_round().written, spark_jobs(spark) - jobs_before[0]) == (3, 3)

    # An erasure after the scan makes it stale.
    send_all(3)
    after_the_scan(lambda: Store(spark, store.uri).erase("id = 3", "ticket 1", topic="A"))
    assert job.run_round().written == 2
    monkeypatch.setattr(Lake, "_start_feeds", start_feeds)

    send_all(4, A=['{"id": 5, "paid": true}'], B=["not JSON"])
    result = job.run_round()
    assert (result.written, result.body_errors) == (5, 1)
    assert query(lake / "A") == [(1, None), (2, None), (4, None), (5, True)]
    assert query(lake / "B") == [(1,), (2,), (3,), (4,), (None,)]

    # Neither a failing scan nor a failing table stops the others.
    monkeypatch.setattr(shared_scan, "_examine", lambda *_: 1 / 0)
    (lake / "B").rename(tmp_path / "moved")
    (lake / "B").mkdir()
    (lake / "B" / "notes.txt").touch()
    send_all(6)
    failure = failed_round(job)
    assert (failure.code, failure.result.failed_steps, failure.result.written) == ("TARGET_NOT_EMPTY", 1, 2)
    assert query(lake / "C") == [(1,), (2,), (3,), (4,), (6,)]


def test_scan_serves_refreshes_that_outlast_their_round(harness):
    log = harness()
    log.append({"topic": "A"}, {"topic": "B"}, {"topic": "A"})
    scan = shared_scan.SharedScan(log.store.snapshot(), {"A": 0, "B": 0}, bool)
    with scan.in_use():
        running = scan.messages("A")
        scan.release()
        assert running.count() == 2
    with scan.in_use():
        assert scan.messages("B").count() == 1


@pytest.mark.slow
def test_slow_feed_and_maintenance_continue_during_later_rounds(cluster, job, tmp_path, monkeypatch):
    lake, write_table, released, written = tmp_path / "lake", rounds.write_table, threading.Event(), []
    maintained = MaintainResult(0, 0, 7, 0)
    due = iter([True])
    monkeypatch.setattr(steps, "PATIENCE_SECONDS", 0.2)
    monkeypatch.setattr(rounds, "write_table", lambda *arguments: released.wait() and write_table(*arguments))
    monkeypatch.setattr(operation, "is_maintenance_due", lambda *_: next(due, False))
    monkeypatch.setattr(daily_maintenance, "maintain_and_record", lambda *_: released.wait() and maintained)
    with job.repeating(1):
        try:
            for number in (1, 2):
                send(cluster, "Orders", json.dumps({"id": number}))
                send(cluster, "Binlog", canal("INSERT", {"id": str(number), "item": "tea"}))
                while sum(written) < number:
                    written.append(job.run_round().written)
            assert (query(lake / "Orders"), job.is_idle()) == ([(1,), (2,)], False)
        finally:
            released.set()
        assert job.await_steps()
        last = job.run_round()
        assert (last.written, last.maintain, job.await_steps()) == (2, maintained, False)
    assert query(lake / "canal/shop/carts", "id, item", "id") == [(1, "tea"), (2, "tea")]


@pytest.mark.slow
def test_busy_feed_has_caught_up_once_a_refresh_ends_between_rounds(cluster, job, monkeypatch, capsys):
    write_table, released, keys = rounds.write_table, threading.Event(), itertools.count()
    monkeypatch.setattr(steps, "PATIENCE_SECONDS", 0)
    monkeypatch.setattr(rounds, "write_table", lambda *arguments: released.wait() and write_table(*arguments))

    def has_caught_up():
        send(cluster, "Binlog", canal("INSERT", {"id": str(next(keys)), "item": "tea"}))
        job.run_round()
        assert not job.is_idle()
        return "caught up" in capsys.readouterr().err

    def finish_refresh():
        released.set()
        assert wait_until(job.is_idle, 120)
        released.clear()

    with job.repeating(1):
        try:
            assert [has_caught_up(), has_caught_up()] == [False, False]
            finish_refresh()  # without the second round's message
            assert not has_caught_up()
            finish_refresh()
            assert has_caught_up()
        finally:
            released.set()


@pytest.mark.slow
def test_messages_that_arrive_during_a_brief_round_are_no_backlog(
    cluster, job, tmp_path, monkeypatch, capsys
):
    """Without a backlog, the snapshots' step also looks for tables of which Canal sends nothing."""
    pull, told = cluster.a._pull, []
    job._snapshots = Snapshots(job._context, str(tmp_path / "lake/canal"), [], 1)

    def load(settings, memory, request):
        told.append(request.has_caught_up)
        return load_snapshots(settings, memory, request)

    monkeypatch.setattr("commitlake.pipelines.workflows.snapshots.operation.load_snapshots", load)
    monkeypatch.setattr(steps, "PATIENCE_SECONDS", 120)
    send(cluster, "Orders", '{"id": 1}')
    monkeypatch.setattr(
        cluster.a, "_pull", lambda *asked: (cluster.a.add("Orders", 0, "{}"), pull(*asked))[1]
    )
    with job.repeating(1):
        for brief_seconds, has_caught_up in ((0, False), (3600, True)):
            monkeypatch.setattr(operation, "BRIEF_ARCHIVE_SECONDS", brief_seconds)
            assert job.run_round().lag > 0
            assert ("caught up" in capsys.readouterr().err, told[-1]) == (has_caught_up, has_caught_up)


def test_outcomes_take_effect_on_the_collecting_thread(spark, store):
    backoff, applied = Backoff(Run("sync", store.uri)), []
    pool, errors_before = steps.Steps(spark, backoff), backoff.errors

    def apply(ran_on):
        applied.append((ran_on is threading.current_thread(), threading.current_thread()))

    with pool.running():
        pool.start("good", threading.current_thread, apply)
        pool.start("bad", lambda: 1 / 0, apply)
        pool.collect()
        assert applied == [(False, threading.current_thread())]
        assert (list(backoff.errors), errors_before) == (["bad"], {})
        assert pool.run({"good": lambda: None, "worse": lambda: 1 / 0}) == {"good": None}
    backoff.record("bad", "a result")
    assert (list(backoff.errors), pool.can_start("bad")) == (["worse"], True)


def test_ctrl_c_between_rounds_interrupts_running_steps():
    def press_soon():
        press_ctrl_c_in("repeat")

    run = Run("sync", "unused", quiet=True)
    Schedule(60).repeat(run, press_soon, is_idle=lambda: True)
    with pytest.raises(KeyboardInterrupt):
        Schedule(60).repeat(run, press_soon, is_idle=lambda: False)
