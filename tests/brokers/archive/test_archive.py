"""`archive` into a store, against a fake cluster."""

from contextlib import contextmanager
from dataclasses import replace

import pytest

from commitlake import PartialFailureError, Store, StoreError
from commitlake.pipelines.brokers.archive import appending, checkpoints, operation
from commitlake.pipelines.brokers.remoting import errors
from commitlake.pipelines.monitoring.ui.request import SearchRequest
from commitlake.pipelines.monitoring.ui.results import find_messages
from commitlake.schemas import ARCHIVE_POSITIONS, COMMITLOG
from tests.brokers.remoting.fake_cluster import STORED_MS
from tests.harness import START_MS, raw
from tests.replication.replicate.failures import fail_over_store

pytestmark = pytest.mark.slow
DAY_MS = 86_400_000


@pytest.fixture
def open_store(spark, new_store):
    return lambda **settings: Store(spark, new_store(**settings).uri)


def bodies(store):
    """Return each upstream queue's bodies, in the order of the store's queues."""
    found = {}
    for row in store.archived_messages.orderBy("queue_id", "queue_offset").collect():
        found.setdefault(f"{row.upstream.broker_name[-1]}{row.upstream.queue_id}", []).append(row.body_text)
    return found


def numbers(start, end):
    return [str(number) for number in range(start, end)]


def test_archived_messages_work_like_any_others(cluster, open_store, commitlake):
    store = open_store(mappedFileSizeCommitLog="4096")
    cluster.create("T", 2)
    cluster.a.add("T", 0, *numbers(0, 70))
    delivered = raw(DELAY=3, REAL_TOPIC="T", REAL_QID=1, TRAN_MSG="true", TAGS="paid", KEYS="k", UNIQ_KEY="U")
    cluster.b.add("T", 1, "delivered", properties=delivered, sys_flag=8, flag=7, physical_offset=0xABC)
    arguments = ("--store", store.uri, "--namesrv", cluster.address, "--topic", "T", "--group", "g")
    first = commitlake("archive", *arguments, "--max-messages", 41)
    assert (first.exit_status, first.result["archived"], first.result["lag"]) == (0, 41, 30), first.stderr
    assert 'commitlake_archive_lag_messages{broker_name="broker-a",topic="T"} 30.0' in "\n".join(
        commitlake("metrics", "--store", store.uri).lines
    )
    assert commitlake("archive", *arguments).result["archived"] == 30
    assert not store.archive(cluster.address, "T").archived
    assert bodies(store) == {"a0": numbers(0, 70), "b1": ["delivered"]}
    assert (cluster.a.group_offsets["g", "T", 0], cluster.b.group_offsets["g", "T", 1]) == (70, 1)
    assert store.commitlog.columns == COMMITLOG.names
    assert store.archived_messages.columns == [*store.messages.columns, "upstream"]

    (row,) = store.commitlog.where("flag = 7").collect()
    assert (row.properties, row.topic, row.due_ms, row.born_timestamp) == (
        delivered,
        "T",
        None,
        STORED_MS - 5,
    )
    upstream_id = f"0A00000100002A9F{0xABC:016X}"
    for _ in ("before dispatch", "after dispatch"):
        found = commitlake("query", "--store", store.uri, "by-id", upstream_id)
        assert "delivered" in found.stderr
        (hit,) = find_messages(store.snapshot(), SearchRequest(id=upstream_id)).messages
        assert hit.physical_offset == row.physical_offset
        store.dispatch()
    consumed = store.consume(group="readers", topic="T", listener="tests.monitoring.report.accepting:accept")
    assert consumed.consumed == 71
    cluster.create("Typed")
    cluster.a.add("Typed", 0, '{"amount": 5}')
    store.set_body_schema("Typed", "amount INT")
    assert store.archive(cluster.address, all_topics=True).archived == 1
    assert [row.amount for row in store.topic("Typed").collect()] == [5]
    assert commitlake("validate", "--store", store.uri).exit_status == 0


def test_kills_and_races_append_once(cluster, open_store, monkeypatch):
    store = open_store()
    cluster.create("T")
    cluster.a.add("T", 0, *numbers(0, 3))
    with monkeypatch.context() as patch:  # killed between the append and the checkpoint
        plan_append = appending.plan_append
        patch.setattr(
            operation, "plan_append", lambda *given: replace(p := plan_append(*given), writes=p.writes[:-1])
        )
        assert store.archive(cluster.address, "T").archived == 3
    assert store.archive_positions.where("next_offset > 0").isEmpty()

    cluster.a.add("T", 0, *numbers(3, 6))
    cluster.b.add("T", 0, "b")
    staged_ranges, rivals = operation.staged_ranges, []

    @contextmanager
    def overtaken(*given):
        with staged_ranges(*given) as staged:
            monkeypatch.setattr(operation, "staged_ranges", staged_ranges)
            rivals.append(
                Store(store.spark, store.uri).archive(cluster.address, "T", max_messages=1).archived
            )
            yield staged

    monkeypatch.setattr(operation, "staged_ranges", overtaken)
    assert (store.archive(cluster.address, "T").archived, rivals) == (3, [1])
    assert bodies(store) == {"a0": numbers(0, 6), "b0": ["b"]}


def test_lost_staging_writes_nothing(cluster, open_store, monkeypatch):
    store, staged_ranges = open_store(), operation.staged_ranges
    cluster.create("T")
    cluster.a.add("T", 0, "m")

    @contextmanager
    def evicted(*given):
        with staged_ranges(*given) as staged:
            staged.cached.unpersist(blocking=True)
            yield staged

    monkeypatch.setattr(operation, "staged_ranges", evicted)
    with pytest.raises(StoreError) as raised:
        store.archive(cluster.address, "T")
    assert (raised.value.code, store.commitlog.count()) == ("ARCHIVE_STAGING_LOST", 0)


def test_upstream_faults(cluster, open_store, commitlake, closed_port, monkeypatch):
    store = open_store()
    cluster.create("T")
    cluster.a.add("T", 0, "before")

    def archive(*more):
        return commitlake(
            "archive", "--store", store.uri, "--namesrv", cluster.address, "--topic", "T", *more
        )

    assert archive("--from", "last").result["archived"] == 0
    cluster.a.add("T", 0, "expired", "kept")
    cluster.a.min_offsets["T", 0] = 2
    cluster.b.add("T", 0, *numbers(0, 50))
    cluster.advertised["broker-b"] = closed_port
    run = archive()
    assert (run.exit_status, run.result["archived"], run.result["lost"]) == (1, 1, 1)
    assert (run.result["error_code"], run.result["failed_queues"]) == ("ROCKETMQ_UNREACHABLE", 1)
    assert closed_port in run.stderr
    assert "lost 1 message" in run.stderr

    cluster.advertised.clear()
    monkeypatch.setattr(errors, "PATIENCE_SECONDS", 600)
    drops = [None]
    cluster.b.fault = lambda _, fields, __: drops.pop() if drops and fields["queueOffset"] == "32" else False
    cluster.a.queues.clear()
    cluster.a.min_offsets.clear()
    cluster.a.add("T", 0, "recreated")
    with pytest.raises(PartialFailureError) as raised:
        store.archive(cluster.address, "T")
    assert (raised.value.code, raised.value.result.archived, drops) == ("ROCKETMQ_QUEUE_CHANGED", 50, [])
    assert archive("--recover").exit_status == 0
    assert archive("--every", 0.1, "--for", 0).result["archived"] == 0
    assert bodies(store) == {"a0": ["kept", "recreated"], "b0": numbers(0, 50)}


@pytest.mark.nightly
def test_positions_survive_retention_and_failover(cluster, open_store, spark, tmp_path, monkeypatch):
    store = open_store(mappedFileSizeCommitLog="4096")
    cluster.create("T")
    cluster.a.add("T", 0, "expires")
    with monkeypatch.context() as patch:  # killed before the checkpoint, so retention must write it
        plan_append = appending.plan_append
        patch.setattr(
            operation, "plan_append", lambda *given: replace(p := plan_append(*given), writes=p.writes[:-1])
        )
        store.archive(cluster.address, "T", now_ms=START_MS)
    store.send("Other", "x" * 3_900, force_clock=True, now_ms=START_MS + 9 * DAY_MS)
    store.dispatch()
    store.maintain(retention_hours=72, force=True, now_ms=START_MS + 9 * DAY_MS)
    assert bodies(store) == {}
    assert store.archive_positions.where("first_offset = 1").count() == 1
    cluster.b.add("T", 0, "replicated")
    assert store.archive(cluster.address, "T").archived == 1

    slave = Store(spark, tmp_path / "slave")
    slave.replicate(master=store.uri)
    cluster.b.add("T", 0, "only on the old master")
    store.archive(cluster.address, "T")
    fail_over_store(slave)
    assert slave.archive(cluster.address, "T").archived == 1
    slave.backup(to=tmp_path / "backup")
    backup = Store(spark, tmp_path / "backup")
    assert backup.archive(cluster.address, "T").archived == 0
    assert bodies(backup) == {"b0": ["replicated", "only on the old master"]}


def test_repeating_run_defers_its_checkpoints(cluster, open_store, commitlake, monkeypatch):
    store = open_store()
    cluster.create("T", brokers="a")
    saved = []

    def rounds(_, _run, one_round, _is_idle):
        def run_round(*added):
            cluster.a.add("T", 0, *added)
            one_round()
            saved.append(store.snapshot().rows(ARCHIVE_POSITIONS)[0].next_offset)

        monkeypatch.setattr(checkpoints, "CHECKPOINT_SECONDS", 10**9)
        run_round("0")
        run_round("1")
        cluster.a.min_offsets["T", 0] = 3
        run_round("lost", "3")
        run_round("4")
        monkeypatch.setattr(checkpoints, "CHECKPOINT_SECONDS", 0)
        run_round()

    monkeypatch.setattr("commitlake.pipelines.workflows.repeating.schedule.Schedule.repeat", rounds)
    run = commitlake(
        "archive", "--store", store.uri, "--namesrv", cluster.address, "--topic", "T", "--every", 1
    )
    assert (run.result["archived"], run.result["lost"]) == (4, 1), run.stderr
    assert saved == [1, 1, 3, 3, 5]
    assert bodies(store) == {"a0": ["0", "1", "3", "4"]}


def test_bad_input_writes_nothing(cluster, store, commitlake):
    cluster.create("T")
    for more, code in (
        (("--topic", "Missing"), "ROCKETMQ_TOPIC_NOT_FOUND"),
        ((), "CONFLICTING_OPTIONS"),
        (("--topic", "T", "--all-topics"), "CONFLICTING_OPTIONS"),
        (("--topic", "SCHEDULE_TOPIC_XXXX"), "INVALID_TOPIC"),
        (("--topic", "T", "--from", "soon"), "INVALID_TIME"),
    ):
        run = commitlake("archive", "--store", store.uri, "--namesrv", cluster.address, *more)
        assert (run.exit_status, run.result["error_code"]) == (2, code)
    assert store.archive_positions.count() == 0


def test_outage_is_recorded_although_nothing_was_written(cluster, open_store, commitlake, monkeypatch):
    store = open_store()
    cluster.create("T")
    arguments = ("archive", "--store", store.uri, "--namesrv", cluster.address, "--topic", "T")
    assert commitlake(*arguments).exit_status == 0
    cluster.advertised["broker-b"] = None
    assert commitlake(*arguments).exit_status == 1

    def fail_twice_then_succeed_twice(_, _run, one_round, _is_idle):
        for number in range(4):
            if number == 2:
                cluster.advertised.clear()
            one_round()

    monkeypatch.setattr(
        "commitlake.pipelines.workflows.repeating.schedule.Schedule.repeat", fail_twice_then_succeed_twice
    )
    assert commitlake(*arguments, "--every", 1).exit_status == 0
    runs = store.job_runs.where("job = 'archive'").orderBy("started_ms").collect()
    assert [run.status for run in runs] == ["ok", "failed", "failed", "ok"]
    assert len({run.run_id for run in runs}) == 4
