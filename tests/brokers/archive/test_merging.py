"""Merging a topic's queues by upstream store time."""

import pickle
import random

import pyarrow as pa
import pytest

from commitlake import PartialFailureError, Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.brokers.archive import operation, staging
from commitlake.pipelines.brokers.archive.cutoffs import QueueProbe, oldest_ranges, with_common_end
from commitlake.pipelines.brokers.archive.merging import merge_topic, place_chunks
from commitlake.pipelines.brokers.archive.staging import PullRules, _pull_tasks
from commitlake.pipelines.brokers.remoting import errors
from commitlake.pipelines.brokers.remoting.access import resolve_access
from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.brokers.remoting.pulling import PullRange
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue
from commitlake.pipelines.storage.store.log_offsets import LogOffsets
from tests.brokers.remoting.fake_cluster import STORED_MS


def add(cluster, *messages):
    """Store messages such as "b0 7": in queue 0 of broker-b at time 7. The text is also the body."""
    for text in messages:
        queue, time = text.split()
        getattr(cluster, queue[0]).add("T", int(queue[1]), text, stored_ms=STORED_MS + int(time))


def backlogs(cluster):
    return [
        PullRange(RemoteQueue(topic, name, queue_id), broker.address, 0, len(stored))
        for name, broker in cluster.brokers.items()
        for (topic, queue_id), stored in sorted(broker.queues.items())
    ]


def pull(cluster, ranges, skip_corrupt=False):
    rules = PullRules(resolve_access(cluster.address), None, skip_corrupt, 2**30, False, 2**20)
    rows = pa.Table.from_batches(_pull_tasks([pa.record_batch({"id": [0]})], [ranges], rules))
    return [pickle.loads(each) for each in rows["summary"].drop_null().to_pylist()]


def merge(cluster, ranges=None, most=1_000_000, **options):
    whole = backlogs(cluster)
    return merge_topic(
        pull(cluster, ranges or whole, **options), {each.queue: each.end for each in whole}, most
    )


def bodies(cluster, merged):
    found = [
        cluster.brokers[each.queue.broker_name].queues["T", each.queue.queue_id][offset].body.decode()
        for each in merged.ranges
        for offset in each.messages["queue_offset"]
    ]
    return [found[index] for index in merged.order]


@pytest.fixture
def probe(cluster):
    with Client(resolve_access(cluster.address)) as client:
        yield QueueProbe(client)


def test_queues_merge_by_time_and_then_by_commit_log(cluster):
    sent = ["a0 1", "b0 2", "a1 3", "a0 3", "a1 3", "b0 4", "a0 5"]
    add(cluster, *sent)
    assert bodies(cluster, merge(cluster)) == sent


def test_queue_keeps_its_order_if_the_clock_goes_back(cluster):
    add(cluster, "a0 5", "a0 1", "a0 7", "b0 3", "b0 6")
    assert bodies(cluster, merge(cluster)) == ["b0 3", "a0 5", "a0 1", "b0 6", "a0 7"]


def test_append_ends_where_a_queue_was_not_pulled(cluster):
    add(cluster, "b0 1", "a0 2", "b0 3", "a0 4", "b0 5")
    a, b = backlogs(cluster)
    merged = merge(cluster, [a._replace(end=1), b])
    assert bodies(cluster, merged) == ["b0 1", "a0 2"]
    shortened, (whole,) = merged.ranges[1], pull(cluster, [b._replace(end=1)])
    assert (shortened.next_offset, shortened.last, list(shortened.chunks.values())) == (1, whole.last, [1])
    assert shortened.append_id == f"archive 0A00000100002A9F{1_000:016X} {STORED_MS + 1} 0 0 broker-b"


def test_failure_and_loss_count_only_before_the_cut(cluster):
    add(cluster, "a0 1", "b0 2", "a0 3", "a0 4", "a0 5")
    cluster.a.queues["T", 0][2].is_corrupt = True
    assert merge(cluster, most=2).ranges[0].failure is None
    assert merge(cluster, most=3).ranges[0].failure.code == "ROCKETMQ_CORRUPT"
    assert [merge(cluster, most=most, skip_corrupt=True).ranges[0].lost for most in (3, 4)] == [0, 1]


@pytest.mark.parametrize("most", [1, 50, 400])
def test_ranges_hold_the_oldest_messages_and_few_others(cluster, probe, most):
    choose = random.Random(most).choices
    queues = [*choose(["a0", "a1"], [9, 1], k=300), *choose(["a0", "b0", "b1"], k=600)]
    sent = [f"{queue} {time}" for time, queue in enumerate(queues)]
    add(cluster, *sent)
    ranges = oldest_ranges(backlogs(cluster), most, probe.key_at)
    assert bodies(cluster, merge(cluster, ranges, most)) == sent[:most]
    assert sum(each.end for each in ranges) <= most * 1.1 + 4


def test_run_includes_older_messages_that_arrived_during_the_survey(cluster, probe):
    add(cluster, "a0 1", "a0 2", "a0 3", "b0 4", "a0 5", "b0 6")
    a, b = backlogs(cluster)
    assert [each.end for each in with_common_end([a._replace(end=1), b._replace(end=1)], probe)] == [3, 1]


def test_offsets_continue_queues_across_a_segment_end(cluster):
    add(cluster, "a0 1", "b2 2", "a0 3")
    merged = merge(cluster)
    for each in merged.ranges:
        each.messages["size_bytes"] = 400
    placed = place_chunks([merged], LogOffsets(0, 0, 100, 7, {("T", 0): 5}), {"T": 2}, 1_000, now_ms=3)
    assert [(each.queue_id, *map(list, each[2:])) for each in placed.places.values()] == [
        (0, [100, 1_000], [5, 7]),
        (0, [500], [6]),
    ]
    assert (placed.planned.rows, placed.planned.first_offset, placed.planned.last_offset) == (3, 100, 1_000)
    assert (placed.log_offsets.next_offset, placed.log_offsets.last_store_timestamp) == (1_400, 7)


def log(store):
    return [row.body_text for row in store.messages.orderBy("physical_offset").collect()]


@pytest.mark.slow
def test_log_is_in_upstream_order_across_appends_and_runs(cluster, spark, store, monkeypatch):
    opened = Store(spark, store.uri)
    cluster.create("T", 2)
    sent = [
        f"{queue} {time}" for time, queue in enumerate(random.Random(0).choices(["a0", "a1", "b0"], k=300))
    ]
    add(cluster, *sent)
    monkeypatch.setattr(operation, "APPEND_MESSAGES", 120)
    monkeypatch.setattr(staging, "MESSAGES_PER_TASK", 50)
    monkeypatch.setattr(staging, "PART_BYTES", 3_000)
    assert opened.archive(cluster.address, "T", max_messages=170).archived == 170
    assert opened.archive(cluster.address, "T").archived == 130
    assert log(opened) == sent
    files = opened.commitlog.groupBy("_metadata.file_name").agg({"physical_offset": "collect_list"})
    offsets = [offset for own in sorted(row[1] for row in files.collect()) for offset in own]
    assert offsets == sorted(offsets)
    assert opened.validate(suite=["log"]).broken == 0


@pytest.mark.slow
def test_topic_waits_for_a_restart_but_not_for_an_outage(
    cluster, spark, store, monkeypatch, caplog, tmp_path
):
    opened = Store(spark, store.uri)
    cluster.create("T")
    sent = [f"{'ab'[time % 2]}0 {time}" for time in range(80)]
    add(cluster, *sent)
    monkeypatch.setattr(errors, "PATIENCE_SECONDS", 600)
    drops = [None, None]  # during the pull, and during the next survey
    cluster.b.fault = lambda _, fields, __: drops.pop() if drops and fields["queueOffset"] == "32" else False
    assert opened.archive(cluster.address, "T").archived == 80
    assert (log(opened), drops) == (sent, [])

    add(cluster, "b0 80", "a0 81")
    cluster.advertised["broker-b"] = None
    with pytest.raises(PartialFailureError):
        opened.archive(cluster.address, "T")
    assert (log(opened)[80:], "--order-by" in caplog.text) == (["a0 81"], False)

    # Only a target in which the last message wins is at risk, and a repeating run says so once.
    opened.materialize("T", to=tmp_path / "last", upsert_key="body_text")
    opened.materialize("T", to=tmp_path / "ordered", upsert_key="body_text", order_by="body")
    run, warnings = Run("archive", store.uri), []
    monkeypatch.setattr(run, "warn", warnings.append)
    for message in ("a0 82", "a0 83"):
        add(cluster, message)
        with pytest.raises(PartialFailureError):
            operation.archive(run, cluster.address, "T")
    assert [f"{tmp_path}/last needs --order-by" in each for each in warnings] == [True]
