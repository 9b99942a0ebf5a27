"""`send` rejects an invalid topic or body without running Spark."""

import pytest

from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.storage.log import append
from commitlake.pipelines.storage.store import direct_reads
from tests.conftest import run_job
from tests.harness import START_MS
from tests.storage.store.test_snapshot import expect_jobs


@pytest.mark.parametrize("topic", ["", "no good", "orders.v1", "x" * 128, "rmq_sys_wheel_timer"])
def test_bad_topic_name_is_rejected_before_spark_starts(topic, monkeypatch, tmp_path):
    monkeypatch.setattr(
        "commitlake.jobs.launch.run.session", lambda *_, **__: pytest.fail("Spark was started")
    )
    run = run_job(["send", "--store", str(tmp_path), "--topic", topic, "body"])
    assert (run.exit_status, run.result["error_code"]) == (2, "INVALID_ROWS")


@pytest.mark.parametrize(
    ("settings", "body", "cause"),
    [
        ({"maxMessageSize": "1024"}, "é" * 513, "maxMessageSize"),
        ({"mappedFileSizeCommitLog": "65536"}, "x" * 65_536, "mappedFileSizeCommitLog"),
        ({"autoCreateTopicEnable": "false"}, "body", "autoCreateTopicEnable"),
    ],
    ids=["body", "segment", "missing topic"],
)
def test_message_is_rejected_without_a_spark_job(spark, harness, settings, body, cause):
    store = harness(**settings)
    with expect_jobs(spark, 0):
        run = store.job("send", START_MS, "--topic", "T", body, exit_status=2)
    assert run.result["error_code"] == "INVALID_ROWS"
    assert cause in run.stderr


def test_body_at_the_limit_is_sent(harness):
    store = harness(maxMessageSize="1024")
    assert store.job("send", START_MS, "--topic", "T", "é" * 512).result["appended"] == 1


@pytest.mark.slow
def test_delayed_message_goes_to_the_queue_of_its_sharding_key(harness):
    """The append has no message in the target topic itself."""
    store = harness()
    sent = store.job("send", START_MS, "--topic", "T", "--sharding-key", "7", "--delay", "1m", "body").result
    assert (sent["physical_offset"], sent["queue_id"]) == (
        0,
        ord("7") % store.store.topics.where("topic = 'T'").first().write_queue_nums,
    )
    store.assert_log_invariants()


@pytest.mark.slow
def test_send_reads_only_the_file_of_its_message(harness, monkeypatch):
    store = harness()
    monkeypatch.setattr(append, "ROWS_BETWEEN_BOUNDS", 1)
    monkeypatch.setattr(direct_reads, "MAX_DIRECT_FILES", 2)
    monkeypatch.setattr(DeltaSnapshot, "read", lambda at, *_: pytest.fail(f"Delta has read {at.path}"))
    arguments = ("--topic", "T", "--sharding-key", "7", "body")
    assert [store.job("send", START_MS, *arguments).result["queue_offset"] for _ in range(3)] == [0, 1, 2]
