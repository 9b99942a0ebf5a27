"""Messages keep their priority levels in exports, imports, archives, replays, relays and redrives."""

import json

import pytest

from commitlake import Store
from commitlake.pipelines.storage.log.priority import PRIORITY
from commitlake.pipelines.storage.metadata.topics import read_topics
from tests.brokers.export_store.test_restore import restored
from tests.harness import START_MS, raw
from tests.messaging.retry.test_redrive_order import TO_ALL, dead_letter, queues

pytestmark = pytest.mark.slow
# With priorityOrderAsc=false, a message without a priority is in the last queue.
LEVELS = {0: ["first", "second"], 1: ["middle"], 3: ["default"]}


def store_levels(store):
    store.job("settings", START_MS, "set", "priorityOrderAsc=false")
    store.store.read_settings_again()
    store.job("topics", START_MS, "create", "mail", "--priorities", 4)
    store.put(
        START_MS,
        {"topic": "mail", "body": "default", "keys": "a"},
        {"topic": "mail", "body": "first", "keys": "b", "priority": 0},
        {"topic": "mail", "body": "second", "keys": "b", "priority": 0},
        {"topic": "mail", "body": "middle", "keys": "c", "priority": 1},
    )


@pytest.fixture
def mail(prepared):
    return prepared(store_levels)


def test_broker_export_restores_the_levels_and_their_order(mail, tmp_path):
    back = restored(mail, tmp_path, START_MS)
    topic = read_topics(back.store.snapshot())["mail"]
    assert [topic.urgency_of(queue_id, back.store.settings) for queue_id in range(4)] == [0, -1, -2, -3]
    assert queues(back.rows(), "mail", None) == LEVELS


def test_import_without_broker_conf_warns_of_the_assumed_order_once(commitlake, tmp_path):
    (config := tmp_path / "broker" / "config").mkdir(parents=True)
    (config.parent / "commitlog").mkdir()
    topic = {"readQueueNums": 4, "writeQueueNums": 4, "attributes": {"message.type": "PRIORITY"}}
    (config / "topics.json").write_text(json.dumps({"topicConfigTable": {"mail": topic}}))
    runs = [
        commitlake("import_store", "--store", tmp_path / "new", "--from", config.parent) for _ in range(2)
    ]
    assert [(run.exit_status, "priorityOrderAsc" in run.stderr) for run in runs] == [(0, True), (0, False)]
    assert "ignored" not in runs[0].stderr


def test_exported_rows_can_be_put_again(mail, tmp_path):
    mail.job("export_store", START_MS, "--to", tmp_path / "rows", "--format", "jsonl")
    mail.job("put_messages", START_MS, "--input", tmp_path / "rows")
    assert queues(mail.rows(), "mail", None) == {level: 2 * bodies for level, bodies in LEVELS.items()}


def test_redrive_goes_to_the_queue_of_the_priority(mail):
    mail.job("topics", START_MS, "update", "mail", "--priorities", 6)
    dead_letter(mail, mail.rows())
    mail.job("redrive", START_MS, *TO_ALL)
    assert queues(mail.rows(), "mail") == {0: ["first", "second"], 1: ["middle"], 5: ["default"]}


@pytest.mark.parametrize(
    "form",
    [{"where": "topic = 'mail'", "spread": "keys"}, {"group": "relay", "topic": "mail"}],
    ids=["replay", "relay"],
)
def test_published_messages_keep_their_levels(mail, cluster, spark, form):
    cluster.create("mail", 4)
    cluster.a.topic_types["mail"] = cluster.b.topic_types["mail"] = "PRIORITY"
    Store(spark, mail.store.uri).publish(cluster.address, **form)
    found = {level: cluster.a.bodies("mail", level) + cluster.b.bodies("mail", level) for level in range(4)}
    assert found == LEVELS | {2: []}


def test_archive_puts_missing_levels_in_the_last_queue(mail, cluster, spark):
    cluster.create("mail", 6)
    for level in (1, 4):
        cluster.b.add("mail", level, f"archived {level}", properties=raw(**{PRIORITY: level}))
    Store(spark, mail.store.uri).archive(cluster.address, "mail")
    assert queues(mail.rows(), "mail", None) == LEVELS | {
        1: ["middle", "archived 1"],
        3: ["default", "archived 4"],
    }


def test_replayed_dead_letters_keep_their_levels(mail, cluster, spark):
    cluster.create("mail", 4, brokers="a")
    dead_letter(mail, mail.rows())
    Store(spark, mail.store.uri).publish(cluster.address, where="topic = '%DLQ%g'")
    assert {level: sorted(cluster.a.bodies("mail", level)) for level in range(4)} == LEVELS | {2: []}
