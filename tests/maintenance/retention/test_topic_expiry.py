"""A topic's messages expire before their segments if topicExpiryEnable is set."""

import pytest

from commitlake.pipelines.maintenance.retention import topics
from commitlake.pipelines.storage.log.redactions import expiring_topic_hours, may_have_redactions
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.store import StoreTables
from tests.harness import HALF, SCHEDULE, START_MS, StoreHarness
from tests.maintenance.erase.scan import ACCEPT, REJECT, files_with
from tests.races import killed_at

HOUR_MS = 3_600_000
NOW_MS = START_MS + 3 * HOUR_MS
# Applies topicReservedTime at any hour, and deletes no segment.
MAINTAIN = ("maintain", NOW_MS, "--retention-hours", 1_000)


def test_expiry_is_opt_in_and_spares_system_topics() -> None:
    given = {"topicReservedTime": f"T:1;{SCHEDULE}:1;{HALF}:1"}
    assert expiring_topic_hours(Settings.of(given)) == {}
    assert expiring_topic_hours(Settings.of({**given, "topicExpiryEnable": "true"})) == {"T": 1}


@pytest.mark.slow
def test_old_messages_expire_and_pending_ones_stay(harness, monkeypatch, tmp_path) -> None:
    one = harness(topicReservedTime="T:2", topicExpiryEnable="true")
    slave = StoreHarness(one.commitlake, StoreTables(one.store.spark, str(tmp_path / "slave")), tmp_path)
    old = {"topic": "T", "queue_id": 0, "body": "old", "keys": "old", "tags": "a"}
    pending = ({"delay_ms": 10 * HOUR_MS}, {"transaction": True, "producer_group": "p"})
    one.put(
        START_MS,
        *(old, old, {**old, "queue_id": 1}, {**old, "delay_level": 1}),
        *({**old, "body": "pending", **each} for each in pending),
        {**old, "topic": "U", "body": "other topic"},
    )
    one.job("run_cycle", START_MS + 5_000)
    one.job("consume", START_MS, "--group", "g", "--topic", "T", "--listener", ACCEPT, "--max-messages", 1)
    one.put(NOW_MS, {**old, "body": "new"})
    one.job("dispatch", NOW_MS)
    slave.job("replicate", NOW_MS, "--master", one.store.uri)

    planned = one.job(*MAINTAIN, "--dry-run").result
    assert (planned["messages_expired"], planned["group_losses"]["g"]["unread"]) == (4, 3)
    assert not may_have_redactions(one.store.snapshot())
    with killed_at(monkeypatch, topics, "_plan_starts"):
        assert "3 unread messages of group g" in one.job(*MAINTAIN, exit_status=9).stderr
    assert "group_losses" not in one.job(*MAINTAIN).result

    def state(store: StoreTables) -> tuple:
        queues = store.topic_status.where("topic = 'T' AND max_offset > 0").orderBy("queue_id").collect()
        bodies = sorted(row.body_text for row in store.messages.collect())
        return [(row.min_offset, row.max_offset) for row in queues], bodies

    expected = [(3, 4), (1, 1)], ["new", "other topic", "pending", "pending"]
    assert state(one.store) == expected
    assert (
        one.job("validate", NOW_MS, "--full", "--fail-on", "warning").result["broken"] == 1
    )  # g's offsets: info
    consumed = one.job("consume", NOW_MS, "--group", "g", "--topic", "T", "--listener", ACCEPT)
    assert consumed.result["consumed"] == 1
    assert "expired unread" in consumed.stderr
    assert "expired" in one.job("query", NOW_MS, "by-offset", "--offset", 0).result["remark"]

    slave.job("replicate", NOW_MS)
    assert state(slave.store)[1].count("old") == 5
    # An erasure also searches what only the slave still has.
    selected = one.job("erase", NOW_MS, "--where", "body_text = 'old'", "--reason", "r", "--dry-run").result
    assert selected["by_topic"] == {SCHEDULE: 1, "T": 4}
    slave.job("dispatch", NOW_MS)
    slave.job(*MAINTAIN)
    slave.job("replicate", NOW_MS)
    assert state(slave.store) == expected


@pytest.mark.slow
def test_erasure_covers_expired_messages(harness) -> None:
    one = harness(topicReservedTime="T:2", topicExpiryEnable="true")
    named = (("T", "zqalice"), ("U", "zqbob"), ("T", "zqcarol"))
    rows = ({"topic": topic, "queue_id": 0, "body": name, "keys": name} for topic, name in named)
    one.job("put_messages", START_MS, "--input", one.input(*rows), "--trace")
    one.job("dispatch", START_MS)
    failing = ("--topic", "T", "--listener", REJECT, "--max-reconsume-times", 0)
    one.job("consume", START_MS, "--group", "g", *failing)
    # Leave the failure text without a record that holds its message.
    one.job("settings", START_MS, "set", "topicReservedTime=T:2;%DLQ%g:2")
    one.job("dispatch", START_MS)
    assert one.job(*MAINTAIN).result["messages_expired"] == 4
    assert "failures" in {name.partition("/")[0] for name in files_with("zqalice", one.store.uri)}

    # A trace has its message's keys, but not its body.
    by_key = ("--where", "topic = 'T' AND array_contains(keys, 'zqcarol')", "--reason", "r", "--dry-run")
    assert one.job("erase", NOW_MS, *by_key).result["by_topic"] == {"RMQ_SYS_TRACE_TOPIC": 1}
    by_body = ("--where", "body_text = 'zqalice'", "--reason", "r", "--purge")
    rejected = one.job("erase", NOW_MS, *by_body, exit_status=1)
    assert rejected.result["error_code"] == "EXPIRED_DATA_NOT_SEARCHED"
    assert "the traces of 2 messages" in rejected.stderr
    in_traces = ("--expired-where", "message_traces: array_contains(keys, 'zqalice')")
    erased = one.job("erase", NOW_MS, *by_body, *in_traces).result
    assert (erased["matched"], erased["erased"], erased["state"]) == (0, 1, "complete")
    assert files_with("zqalice", one.store.uri) == []
    assert sorted(row["keys"] for row in one.store.message_traces.collect()) == [["zqbob"], ["zqcarol"]]
    assert [row.body_text for row in one.store.messages.where("topic = 'U'").collect()] == ["zqbob"]


@pytest.mark.slow
def test_force_previews_topic_expiry_and_keeps_segments(harness) -> None:
    one = harness(
        topicReservedTime="T:2;Typo:2",
        topicExpiryEnable="true",
        deleteWhen="13",
        mappedFileSizeCommitLog="4096",
    )
    one.put(START_MS, {"topic": "T", "body": "old"}, *[{"topic": "U", "body": "x" * 3_000}] * 3)
    one.job("dispatch", START_MS)
    later_ms = START_MS + 96 * HOUR_MS

    skipped = one.commitlake("maintain", "--store", one.store.uri, "--now", later_ms, "--dry-run")
    assert "messages_expired" not in skipped.result
    assert "topic expiry skipped" in skipped.stderr
    assert "topicReservedTime names Typo," in skipped.stderr
    forced = one.job("maintain", later_ms, "--dry-run", "--force").result
    assert (forced["messages_expired"], forced["segments_expired"]) == (1, 0)
