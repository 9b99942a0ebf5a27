"""Changes of topics warn of their effect on consumers, and lag counts exactly the unread messages of existing groups."""

import json
from dataclasses import replace

import pytest

from commitlake import Store
from commitlake.pipelines.storage.metadata.groups import plan_delete_group
from commitlake.pipelines.storage.metadata.topic_warnings import TopicBacklog, topic_warnings
from commitlake.pipelines.storage.metadata.topics import TopicConfig, read_topics, with_topic_created
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import bounds_write, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from tests.brokers.import_store.test_import_store import SEGMENT_BYTES, small_log, write_broker
from tests.harness import START_MS
from tests.monitoring.metrics.test_metrics import samples

ACCEPT = ("--listener", "tests.monitoring.report.accepting:accept")
KINDS = {
    "hidden": "will not be consumed",
    "write_only": "groups read only the first",
    "order": "before its older ones",
    "permission": "permission R",
    "ranked": "has the priority of its queue",
    "unranked": "no longer go first",
}


def kinds(text):
    return {kind for kind, phrase in KINDS.items() if phrase in text}


def config(read, write, perm=6):
    return TopicConfig("T", read, write, perm)


def levels(count):
    return TopicConfig("T", count, count, attributes={"message.type": "PRIORITY"})


@pytest.mark.parametrize(
    ("old", "new", "unread", "expected"),
    [
        (config(2, 2), config(4, 4), [], set()),
        (config(2, 2), config(4, 4), [0], {"order"}),
        (config(2, 2), config(2, 4), [], {"write_only"}),
        (config(2, 2), config(2, 4), [0, 1], {"write_only"}),
        (config(2, 2), config(2, 3), [0], {"write_only", "order"}),
        (config(2, 4), config(4, 4), [2, 3], set()),
        (config(2, 4), config(4, 4), [1, 2], {"order"}),
        (config(2, 2), config(4, 2), [0, 1], set()),
        (config(4, 2), config(4, 4), [0], {"order"}),
        (config(4, 4), config(4, 2), [0, 1], set()),
        (config(4, 4), config(4, 2), [3], {"order"}),
        (config(4, 4), config(4, 3), [0], {"order"}),
        (config(4, 2), config(2, 2), [0], set()),
        (config(4, 2), config(2, 2), [3], {"hidden"}),
        (config(4, 4), config(2, 4), [], {"write_only"}),
        (config(4, 4), config(2, 2), [3], {"hidden", "order"}),
        (config(2, 2), config(4, 2), [3], {"order"}),
        (config(4, 4), config(4, 0), [0], set()),
        (config(2, 2), config(2, 2, perm=2), [], {"permission"}),
        (config(2, 2), config(2, 2, perm=0), [0], {"permission"}),
        (config(2, 2), config(2, 2, perm=4), [0], set()),
        (config(2, 4, perm=4), config(2, 4), [], {"write_only"}),
        (config(2, 4), replace(config(2, 4), order=True), [3], set()),
        (config(4, 4), levels(4), [], set()),
        (config(2, 2), levels(4), [1], {"ranked"}),
        (levels(4), config(8, 8), [1], {"unranked"}),
        (levels(2), levels(3), [0, 1], set()),
        (levels(4), levels(2), [3], {"hidden"}),
        (None, config(2, 2), [], set()),
        (None, config(2, 4), [], {"write_only"}),
        (None, config(2, 2).with_queue_changes([100]), [3], {"hidden", "order"}),
        (TopicConfig("%RETRY%g", 4, 4), TopicConfig("%RETRY%g", 1, 2), [3], set()),
    ],
)
def test_change_warns_of_its_effects(old, new, unread, expected):
    backlog = TopicBacklog(dict.fromkeys(unread, frozenset({"g"})))
    assert kinds(" ".join(topic_warnings(old, new, backlog))) == expected


def test_creating_a_resized_topic_again_changes_nothing():
    topics = {"T": config(4, 4).with_queue_changes([300, 100])}
    assert with_topic_created(topics, config(4, 4), Settings.of({})) == topics
    assert (topics["T"].queue_changes, topics["T"].without_effect) == ([100, 300], [])


def fall_behind(store):
    """Give topic T four queues, and an unread message of the orderly group g in the last."""
    store.job("topics", START_MS, "create", "T", "--queues", 4)
    store.job("topics", START_MS, "create-group", "g", "--orderly")
    store.job("subscribe", START_MS, "--group", "g", "--topic", "T")
    store.put(START_MS, {"topic": "T", "queue_id": 3})


@pytest.fixture
def behind(prepared):
    return prepared(fall_behind)


@pytest.mark.slow
@pytest.mark.parametrize(
    "change", [("update", "T", "--read-queues", 3), ("update", "T", "--queues", 8), ("delete", "T")]
)
def test_change_that_strands_or_reorders_needs_force(behind, change):
    before = read_topics(behind.store.snapshot())
    refused = behind.job("topics", START_MS, *change, exit_status=2)
    assert refused.result["error_code"] == "TOPIC_HAS_UNREAD_MESSAGES"
    assert read_topics(behind.store.snapshot()) == before
    assert behind.job("topics", START_MS, *change, "--force").result["topics"] == 1


@pytest.mark.slow
def test_priorities_that_stop_an_orderly_group_are_refused(behind):
    update = ("topics", START_MS, "update", "T", "--priorities")
    assert behind.job(*update, 4, exit_status=2).result["error_code"] == "INVALID_TOPIC"
    behind.job("topics", START_MS, "update-group", "g", "--no-orderly")
    assert kinds(behind.job(*update, 4).stderr) == {"ranked"}
    assert behind.job(*update, 3, exit_status=2).result["error_code"] == "TOPIC_HAS_UNREAD_MESSAGES"
    assert behind.job(*update, 6).stderr == ""
    assert read_topics(behind.store.snapshot())["T"].with_queue_changes(()) == levels(6)


@pytest.mark.slow
def test_queues_are_added_in_two_steps_without_force(behind):
    for option in ("--write-queues", "--read-queues"):
        assert behind.job("topics", START_MS, "update", "T", option, 8).result["topics"] == 1


@pytest.mark.slow
def test_unread_write_queues_count_as_lag(harness, tmp_path):
    store = harness()

    def update(*options):
        return kinds(store.job("topics", START_MS, "update", "T", *options).stderr)

    store.job("topics", START_MS, "create", "T", "--queues", 2)
    assert update("--write-queues", 4) == {"write_only"}
    store.put(START_MS, *[{"topic": "T"}] * 8)
    store.job("dispatch", START_MS)
    assert store.job("consume", START_MS, "--group", "g", "--topic", "T", *ACCEPT).result["consumed"] == 4
    api = Store(store.store.spark, store.store.uri)
    assert samples(api.metrics().text)["consumer_lag_messages", "broker-a", "g", "T"] == 4

    def expire_queue(snapshot):
        log = read_log_offsets(snapshot)
        starts = {**log.min_queue_offsets, ("T", 3): 2}
        return Plan((bounds_write(snapshot, replace(log, min_queue_offsets=starts)),))

    expired = store.copied("expired")
    commit(expired.store, expire_queue)
    progress = expired.store.consumer_progress
    assert progress.columns == ["group", "topic", "queue_id", "max_offset", "next_offset", "lag"]
    # Of the two queues that no group reads, only the one that has not expired has lag.
    assert sorted(map(tuple, progress.collect())) == [
        ("g", "T", 0, 2, 2, 0),
        ("g", "T", 1, 2, 2, 0),
        ("g", "T", 2, 2, 0, 2),
    ]

    assert update("--read-queues", 4) == set()
    assert update("--queues", 8) == {"order"}
    assert read_topics(store.store.snapshot())["T"].queue_changes == [
        read_log_offsets(store.store.snapshot()).next_offset
    ]
    assert "group g is behind" in store.job("topics", START_MS, "delete", "T", exit_status=2).stderr
    store.job("topics", START_MS, "delete", "T", "--force")
    again = store.job("put_messages", START_MS, "--input", store.input({"topic": "T", "body": "b"}))
    assert kinds(again.stderr) == {"order"}


@pytest.mark.slow
def test_deleted_group_has_no_lag_and_resumes_if_recreated(harness):
    store = harness()
    store.put(START_MS, {"topic": "T"})
    store.job("dispatch", START_MS)
    for group in ("retired", "recreated", "earlier"):
        store.job("consume", START_MS, "--group", group, "--topic", "T", *ACCEPT)
    for group in ("preset", "unwanted"):
        store.job("reset_offsets", START_MS, "--group", group, "--topic", "T", "--skip-accumulation")
    for group in ("retired", "recreated", "unwanted"):
        assert store.job("topics", START_MS, "delete-group", group).result["topics"] == 1
    assert store.job("topics", START_MS, "delete-group", "unwanted").result["topics"] == 0
    commit(store.store, lambda at: plan_delete_group(at, "earlier"))  # all that release 0.6.0 did
    store.put(START_MS, {"topic": "T"}, {"topic": "T"})
    store.job("dispatch", START_MS)
    store.job("topics", START_MS, "create-group", "recreated")
    lags = store.store.consumer_progress.groupBy("group").sum("lag").collect()
    assert dict(lags) == {"preset": 2, "recreated": 2}
    metrics = samples(Store(store.store.spark, store.store.uri).metrics().text)
    assert sorted(key[2] for key in metrics if key[0] == "consumer_lag_messages") == ["preset", "recreated"]
    assert store.job("consume", START_MS, "--group", "recreated", *ACCEPT).result["consumed"] == 2


@pytest.mark.slow
def test_import_reports_changed_topics_and_keeps_the_lag_of_unlisted_groups(harness, tmp_path):
    store, root = harness(), tmp_path / "broker"
    write_broker(root, small_log(4))
    (root / "config").mkdir()
    (root / "config" / "consumerOffset.json").write_text('{"offsetTable":{"orders@g":{0:1,1:0}}}')
    fresh = ("--store", tmp_path / "imported", "--from", root, "--quiet")

    def import_with(read, write):
        topic = {"perm": 6, "readQueueNums": read, "writeQueueNums": write}
        table = {"orders": topic, "%RETRY%g": {"perm": 6, "readQueueNums": 1, "writeQueueNums": 1}}
        (root / "config" / "topics.json").write_text(json.dumps({"topicConfigTable": table}))
        run = store.commitlake("import_store", *fresh, "--set", f"mappedFileSizeCommitLog={SEGMENT_BYTES}")
        assert run.exit_status == 0, run.stderr
        return kinds(run.stderr)

    assert [import_with(2, 2), import_with(1, 3), import_with(1, 3)] == [
        set(),
        {"hidden", "write_only", "order"},
        set(),
    ]
    imported = Store(store.store.spark, tmp_path / "imported")
    imported.dispatch()
    assert imported.consumer_progress.where("`group` = 'g'").groupBy().sum("lag").first()[0] == 3
    (orders,) = (each for each in imported.list_topics().configs if each.topic == "orders")
    assert len(orders.queue_changes) == 1
