"""`publish` from a store, against a fake cluster."""

import pytest

from commitlake import PartialFailureError, Store, StoreError
from commitlake.pipelines.brokers.publish import relay, replay
from commitlake.pipelines.storage.rocketmq.published import PUBLISHED_BY
from tests.harness import START_MS, raw

pytestmark = pytest.mark.slow


def test_relay_schedules_without_a_loop(cluster, harness, spark):
    scenario = harness()
    store = Store(spark, scenario.store.uri)
    cluster.create("T", brokers="a")
    cluster.a.add("T", 0, "upstream")
    store.archive(cluster.address, "T", now_ms=START_MS)
    scenario.put(START_MS, {"topic": "T", "body": "now"}, {"topic": "T", "body": "later", "delay_level": 1})

    def run_relay(**more):
        return store.publish(cluster.address, group="relay", topic="T", **more)

    first = run_relay()
    assert (first.published, first.skipped) == (1, 1)
    scenario.deliver(START_MS + 60_000)
    cluster.a.fault = lambda *_: (16,)
    with pytest.raises(PartialFailureError):
        run_relay()
    cluster.a.fault = None
    assert run_relay().published == 1
    assert not {"DELAY", "REAL_TOPIC", "REAL_QID"} & cluster.a.queues["T", 0][-1].property_map.keys()
    assert store.archive(cluster.address, "T").archived == 2
    assert run_relay().published == 0
    assert cluster.a.bodies("T", 0) == ["upstream", "now", "later"]
    assert store.consumer_progress.where("`group` = 'relay' AND lag > 0").isEmpty()


def test_erased_messages_are_not_sent(cluster, harness, spark):
    scenario = harness()
    store = Store(spark, scenario.store.uri)
    cluster.create("U", brokers="a")
    scenario.put(START_MS, {"topic": "T", "body": "kept"})
    scenario.append({"body": b"\0", "sys_flag": 0x4552_0000})
    assert store.publish(cluster.address, where="true", to_topic="U").published == 1
    assert store.publish(cluster.address, group="relay", topic="T", to_topic="U").published == 1
    assert cluster.a.bodies("U", 0) == ["kept", "kept"]


def test_bad_input_sends_nothing(cluster, harness):
    scenario = harness()
    scenario.append({})
    for more, code in (
        (("--where", "true"), "ROCKETMQ_TOPIC_NOT_FOUND"),
        (("--where", "nothing = 1"), "INVALID_PREDICATE"),
        (("--group", "g"), "CONFLICTING_OPTIONS"),
        (("--group", "g", "--topic", "T", "--dry-run"), "CONFLICTING_OPTIONS"),
        (("--where", "true", "--rate", "0"), "INVALID_OPTION"),
    ):
        run = scenario.job("publish", START_MS, "--namesrv", cluster.address, *more, exit_status=2)
        assert run.result["error_code"] == code
    assert cluster.a.requests == []


def test_replay_finds_original_topics(cluster, harness, spark):
    scenario = harness()
    cluster.create("T", brokers="a")
    scenario.append(
        {"body": b"grpc", "topic": "%DLQ%g", "properties": raw(DLQ_ORIGIN_TOPIC="T")},
        {"body": b"pop", "topic": "%DLQ%g", "properties": raw(RETRY_TOPIC="%RETRY%g_T")},
        {"body": b"retry", "topic": "%RETRY%g+T"},
    )
    assert Store(spark, scenario.store.uri).publish(cluster.address, where="true").published == 3
    assert sorted(cluster.a.bodies("T", 0)) == ["grpc", "pop", "retry"]


def test_relay_stops_if_queues_become_invalid(cluster, harness, spark, monkeypatch):
    scenario = harness()
    store = Store(spark, scenario.store.uri)
    cluster.create("T", brokers="a")
    scenario.put(START_MS, {"topic": "T"})
    next_ranges = relay.next_ranges

    def after_external_delete(*given):
        spark.sql(f"DELETE FROM delta.`{store.uri}/consume_queue`")
        return next_ranges(*given)

    monkeypatch.setattr(relay, "next_ranges", after_external_delete)
    with pytest.raises(StoreError) as raised:
        store.publish(cluster.address, group="relay", topic="T")
    assert raised.value.code == "DERIVED_TABLE_INVALID"
    assert store.consumer_offsets.where("next_offset > 0").isEmpty()


def test_repeated_replay_reads_only_newer_messages(cluster, harness, spark, monkeypatch):
    scenario = harness()
    store = Store(spark, scenario.store.uri)
    cluster.create("T", brokers="a")
    scenario.append({"body": b"old"}, {"body": b"other"})
    messages_of, read = replay.messages_of, []

    def counting(snapshot, rows, name):
        read.append(rows.count())
        return messages_of(snapshot, rows, name)

    def run(where="body_text <> 'other'"):
        read.clear()
        result = store.publish(cluster.address, where=where, publish_id="id")
        return result.published, result.already, max(read)

    monkeypatch.setattr(replay, "messages_of", counting)
    assert run() == (1, 0, 2)
    scenario.append({"body": b"new"})
    assert (run(), run()) == ((1, 1, 1), (0, 2, 0))
    changing = "body_text <> 'other' AND born_time < now()"
    assert (run(changing), run(changing)) == ((0, 2, 3), (0, 2, 3))


def test_replay_knows_its_copies_after_a_failover(cluster, harness, spark, tmp_path):
    scenario = harness()
    store, slave = Store(spark, scenario.store.uri), Store(spark, tmp_path / "slave")
    cluster.create("T", brokers="a")
    scenario.put(START_MS, {"topic": "T", "body": "once"})
    store.publish(cluster.address, where="true")
    store.archive(cluster.address, "T")
    slave.replicate(master=store.uri)
    slave.promote()
    result = slave.publish(cluster.address, where="true")
    assert (result.already, result.skipped, cluster.a.bodies("T", 0)) == (1, 1, ["once"])


def test_misspelt_topic_is_reported_once(cluster, harness, monkeypatch):
    monkeypatch.setattr(
        "commitlake.pipelines.workflows.repeating.schedule.Schedule.repeat",
        lambda _, _run, step, _is_idle: [step(), step()],
    )
    scenario = harness()
    scenario.append({"topic": "Orders", "body": b"first"})
    selection = ("publish", START_MS, "--namesrv", cluster.address, "--where", "topic = 'Order'")
    assert scenario.job(*selection, "--every", 0.1).stderr.count("did you mean Orders?") == 1
    as_group = ("publish", START_MS, "--namesrv", cluster.address, "--group", "g", "--topic", "Order")
    assert scenario.run(*as_group).result["error_code"] == "TOPIC_NOT_FOUND"


def test_replay_resumes_and_sends_once(cluster, harness, spark):
    scenario = harness()
    cluster.create("T", brokers="a")
    failed = raw(
        UNIQ_KEY="U", RETRY_TOPIC="T", RECONSUME_TIME=2, DELAY=3, TRAN_MSG="true", TAGS="t", KEYS="k", own="é"
    )
    scenario.append(
        {"body": b"first"},
        {"body": b"x" * 500},
        {"body": b"last"},
        {"body": b"dead", "topic": "%DLQ%g", "properties": failed},
        {"body": b"waiting", "topic": "SCHEDULE_TOPIC_XXXX"},
    )
    arguments = ("--namesrv", cluster.address, "--where", "true")
    dry = scenario.job("publish", START_MS, *arguments, "--dry-run").result
    assert (dry["matched"], dry["skipped"], dry["published"], cluster.a.requests) == (5, 1, 0, [])

    cluster.a.max_body_bytes = 400
    stopped = scenario.job("publish", START_MS, *arguments, exit_status=1).result
    assert (stopped["published"], stopped["error_code"]) == (2, "ROCKETMQ_MESSAGE_REJECTED")
    resumed = scenario.job("publish", START_MS, *arguments, "--skip-rejected")
    assert (resumed.result["published"], resumed.result["rejected"], resumed.result["already"]) == (1, 1, 2)
    assert "offset 1 of queue 0 of T" in resumed.stderr
    assert sorted(cluster.a.bodies("T", 0)) == ["dead", "first", "last"]
    (dead,) = (each.property_map for each in cluster.a.queues["T", 0] if each.body == b"dead")
    assert dead == {
        "UNIQ_KEY": "U",
        "TAGS": "t",
        "KEYS": "k",
        "own": "é",
        "WAIT": "true",
        PUBLISHED_BY: dead[PUBLISHED_BY],
    }
    assert all("UNIQ_KEY" in each.property_map for each in cluster.a.queues["T", 0])

    store = Store(spark, scenario.store.uri)
    assert store.archive(cluster.address, "T").archived == 3
    repeated = store.publish(cluster.address, where="true")
    assert (repeated.published, repeated.already, repeated.skipped) == (0, 4, 4)
