"""The queue service with its store in MinIO."""

import math
from urllib.parse import unquote

import pytest

from commitlake import Producer, Store
from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.engine.spark_internals.files import read_bytes, write_bytes
from commitlake.pipelines.engine.spark_internals.hadoop_runtime import HadoopRuntime
from commitlake.pipelines.messaging.consume import long_running
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.inbox import marks
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.store import recent_versions
from commitlake.pipelines.storage.store.change_signal import begin_cycle
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.old_files import data_files
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.s3 import enable_s3
from commitlake.pipelines.workflows.cycle.deferral import Undispatched
from commitlake.schemas import CONSUMER_OFFSETS, CUTS
from tests.histories import SHORT, commit_versions, cut_everything
from tests.storage.store.test_snapshot import expect_jobs
from tests.workflows.cycle.queue import Project, running


@pytest.mark.slow
def test_cycles_repeat_few_requests(on_s3, s3, tmp_path, monkeypatch):
    monkeypatch.setattr(recent_versions, "MAX_AGE_SECONDS", math.inf)
    monkeypatch.setattr(recent_versions, "MAX_IDLE_SECONDS", math.inf)
    monkeypatch.setattr(marks, "MARK_INTERVAL_MS", 10**9)
    monkeypatch.setattr(long_running, "IDLE_POLL_SECONDS", math.inf)
    monkeypatch.setattr(pacing, "COMMIT_SECONDS", 1e-9)
    monkeypatch.setattr(Undispatched, "is_due", False)
    store, project = Store(on_s3.store.spark, on_s3.store.uri), Project(tmp_path).with_groups(a={}, b={})
    store.create_topic("T", queues=1)
    with running(store, project, inbox=str(tmp_path / "inbox")) as service:
        service.settle()
        s3.requests.clear()
        for body in "123":
            Producer(tmp_path / "inbox").send("T", body)
            service.settle()
        assert project.calls("a") == project.calls("b") == list("123")
        assert not [path for _, path in s3.requests if "_staging" in path]
        for _ in range(3):
            service.round()
        s3.requests.clear()
        service.round()
        # Leases are renewed on a timer.
        idle = [unquote(path) for _, path in s3.requests if "queue_locks" not in path]
        assert len(idle) == 2, idle

        store.change_settings({"maxMessageSize": 77})
        store.reset_offsets(group="a", topic="T", to_offset=2)
        service.settle()
        assert (project.calls("a"), service.job._own.store.settings["maxMessageSize"]) == (list("1233"), 77)
        service.finish()


@pytest.mark.slow
def test_idle_job_sees_another_process_change_in_its_next_cycle(on_s3, monkeypatch):
    monkeypatch.setattr(recent_versions, "MAX_AGE_SECONDS", math.inf)
    monkeypatch.setattr(recent_versions, "MAX_IDLE_SECONDS", math.inf)
    idle, other = on_s3.store, Store(on_s3.store.spark, on_s3.store.uri)

    def topics_in_next_cycle():
        begin_cycle(idle)
        with idle.reusing_versions():
            return {"T", "U"} & read_topics(idle.snapshot()).keys()

    other.create_topic("T")
    assert [topics_in_next_cycle() for _ in range(3)] == [{"T"}] * 3
    with monkeypatch.context() as patch:  # as if another process had committed
        patch.setattr(recent_versions, "_changes", recent_versions._changes)
        other.create_topic("U")
    assert topics_in_next_cycle() == {"T", "U"}


@pytest.mark.slow
@pytest.mark.parametrize("stream", ["classic", "analytics"])
def test_overwritten_object_is_read_afresh(spark, bucket, stream):
    """A cluster that provides the connector has Hadoop's default stream, which caches objects."""
    HadoopRuntime(spark).configure({f"fs.s3a.bucket.{bucket}.input.stream.type": stream})
    path = f"s3a://{bucket}/signal"
    enable_s3(spark, path)
    for content in (b"old", b"new"):
        write_bytes(spark, path, content)
        assert read_bytes(spark, path, len(content)) == content


@pytest.mark.slow
def test_commit_writes_its_checksum_in_one_request(on_s3, s3):
    store = on_s3.store
    s3.requests.clear()
    commit(store, lambda at: Plan((at.append(CUTS, [(1, 0)]),)))
    writes = [(method, path) for method, path in s3.requests if method in ("PUT", "POST", "DELETE")]
    assert [method for method, path in writes if ".crc" in path] == ["PUT"]
    forget_logs(store.spark)
    with expect_jobs(store.spark, 0):
        assert (store.snapshot().file_count(CUTS), store.snapshot().transaction_version(CUTS)) == (1, 0)


@pytest.mark.slow
def test_history_is_cut(on_s3, s3):
    store = on_s3.store
    Store(store.spark, store.uri).change_settings(SHORT)
    rows = [("%a b", "%RETRY%a", 0, "", 1, 0, 0)]
    for _ in range(3):
        commit(
            store,
            lambda at: Plan(
                (at.replace_partitions(CONSUMER_OFFSETS, rows, {"group": ["%a b"]}, key="%a b"),)
            ),
        )
    cut_everything(store, [CONSUMER_OFFSETS])
    assert commit_versions(store, CONSUMER_OFFSETS)[0] == 3
    assert len(data_files(store.spark, store.path(CONSUMER_OFFSETS))) == 1
    forget_logs(store.spark)
    assert [tuple(row) for row in store.consumer_offsets.collect()] == rows
