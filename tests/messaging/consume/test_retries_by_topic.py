"""A group with several topics: which run gets a retry, and what resets and `unsubscribe` do with waiting ones."""

import re
import shlex
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from zlib import crc32

import pytest

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.maintenance.retention.losses import group_losses
from commitlake.pipelines.messaging.consume.offsets.absent_clients import AbsentClients
from commitlake.pipelines.messaging.consume.offsets.committed import (
    plan_in_flight,
    plan_retry_positions,
    read_in_flight,
)
from commitlake.pipelines.messaging.consume.operation import consume
from commitlake.pipelines.messaging.consume.options import ClientOptions
from commitlake.pipelines.messaging.consume.retries import waiting
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection, Subscription
from commitlake.pipelines.messaging.retry import send_back_plan
from commitlake.pipelines.reading.query.consumers import consumer_status
from commitlake.pipelines.storage.encodings.retry_positions import RetryPositions
from commitlake.pipelines.storage.encodings.waits import Wait
from commitlake.pipelines.storage.log import backlog
from commitlake.pipelines.storage.metadata.groups import read_groups
from commitlake.pipelines.storage.metadata.topic_warnings import read_backlogs
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.leases import QueueLock
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.schemas import CONSUMER_OFFSETS, QUEUE_LOCKS
from tests.harness import START_MS, raw
from tests.messaging.consume.listeners import Listeners
from tests.messaging.consume.test_group_agrees_with_the_model import FAILURES, overtaken
from tests.storage.log.test_cancelled import cancel_records
from tests.storage.store.test_snapshot import expect_jobs
from tests.stored import table_rows

pytestmark = pytest.mark.slow

LATER_MS = START_MS + 60_000
RETRY = "%RETRY%g"


class Shop:
    """A store with the topics `orders` and `refunds`, which group `g` consumes."""

    def __init__(self, store, listeners):
        self.store, self.listeners = store, listeners

    def append(self, *messages):
        """Append and dispatch (topic, body) as messages, or (topic, body, retry topic) as due retries."""
        stored_ms = max(START_MS, read_log_offsets(self.store.store.snapshot()).last_store_timestamp)
        rows = []
        for topic, text, *retry in messages:
            body = text.encode()
            rows.append(
                {"topic": topic, "body": body, "body_crc": crc32(body) % 2**31, "store_timestamp": stored_ms}
            )
            if retry:
                rows[-1] |= {"topic": retry[0], "properties": raw(RETRY_TOPIC=topic), "reconsume_times": 1}
        self.store.append(*rows)
        self.store.job("dispatch", START_MS)

    def job(self, name, topic, *options, now=LATER_MS, group="g"):
        return self.store.job(name, now, "--group", group, "--topic", topic, *options)

    def consume(self, topic, listener="accept", *options, **where):
        """Return the bodies that a run delivers, all of which must be of its topic."""
        run = self.job("consume", topic, "--listener", self.listeners.name(listener), *options, **where)
        handed = self.listeners.handed()
        assert {entry[0] for entry in handed} <= {topic}
        assert (run.result["filtered"], run.result["queues_left"]) == (0, 0)
        return sorted(entry[3] for entry in handed)

    def lag(self):
        return {
            (row.group, row.topic): row.lag for row in self.store.store.consumer_progress.collect() if row.lag
        }

    def run_advice(self, stderr, name, now=LATER_MS):
        """Run the command that a warning gives."""
        command = shlex.split(re.search(rf"`commitlake ({name} [^`]*)`", stderr)[1])
        run = self.store.commitlake(*command, "--now", now)
        assert run.exit_status == 0, run.stderr
        return run.result


@pytest.fixture
def shop(harness, tmp_path, monkeypatch):
    store = harness()
    for topic in ("orders", "refunds"):
        store.job("topics", START_MS, "create", topic, "--queues", 1)
    return Shop(store, Listeners(tmp_path, monkeypatch))


def test_a_run_reads_only_the_retries_of_its_topic(shop):
    store, tables = shop.store, shop.store.store
    shop.append(("orders", "order-1"), ("refunds", "refund-9"))
    assert shop.consume("orders", "never", now=START_MS) == ["order-1"]
    store.job("run_cycle", LATER_MS)
    assert shop.consume("refunds") == ["refund-9"]

    shop.append(
        ("refunds", "r1", RETRY), ("orders", "o2", RETRY), ("refunds", "r2", RETRY), ("refunds", "r3", RETRY)
    )
    assert shop.consume("refunds", "accept", "--max-messages", 1) == ["r1"]
    assert (
        shop.job("consume", "refunds", "--listener", shop.listeners.name("as_table")).result["consumed"] == 2
    )
    assert shop.consume("refunds", "accept", "--model", "broadcasting", "--client-id", "c") == ["refund-9"]
    assert shop.lag() == {("g", RETRY): 2}
    status = consumer_status(tables.snapshot(), "g").where(f"topic = '{RETRY}'").collect()
    assert [(row.client_id, row.next_offset, row.lag) for row in status] == [("", 0, 2)]
    assert group_losses(tables.snapshot(), 0) == {"g": {"unread": 0, "retries": 2, "dead_letters": 0}}

    # The unread retries of `orders` cost an idle run for `refunds` no commit and no Spark job.
    def versions():
        return [tables.snapshot().version(table) for table in (CONSUMER_OFFSETS, QUEUE_LOCKS)]

    context, before = Run("consume", tables.uri, LATER_MS, quiet=True), versions()
    idle = partial(consume, context, group="g", topic="refunds", listener=shop.listeners.name("accept"))
    idle()  # fills the caches of a long-running process
    with expect_jobs(tables.spark, 0):
        assert idle().consumed == 0
    assert versions() == before

    assert shop.consume("orders") == ["o2", "order-1"]
    rows = tables.snapshot().rows(CONSUMER_OFFSETS, group="g", topic=RETRY)
    assert [(row.client_id, row.next_offset) for row in rows] == [("", 5)]


def test_a_first_run_from_a_time_skips_only_its_own_retries(shop):
    shop.append(("orders", "o", RETRY), ("refunds", "r", RETRY))
    run = shop.job(
        "consume",
        "orders",
        "--listener",
        shop.listeners.name("accept"),
        "--from",
        "timestamp",
        "--timestamp",
        "now",
    )
    assert run.result["consumed"] == 0
    assert "consume --topic refunds" in run.stderr
    assert shop.consume("refunds") == ["r"]


def test_a_blocked_retry_blocks_only_its_topic_until_the_group_s_limit(shop):
    shop.store.job("topics", START_MS, "create-group", "g", "--orderly", "--retry-max-times", 2)
    shop.append(("orders", "later", RETRY), ("refunds", "ok", RETRY), ("orders", "ok", RETRY))
    assert shop.consume("orders", "by_body") == ["later"]
    assert shop.consume("refunds", "by_body") == ["ok"]
    assert read_in_flight(shop.store.store.snapshot(), "g") == {(RETRY, 0): (Wait(0, 1, LATER_MS + 1_000),)}
    assert shop.consume("orders", "by_body") == []
    assert shop.consume("orders", "by_body", now=LATER_MS + 1_000) == ["later", "ok"]
    assert [row.body_text for row in shop.store.store.dead_letters.collect()] == ["later"]
    assert read_in_flight(shop.store.store.snapshot(), "g") == {}


def test_resets_report_waiting_retries_and_give_working_commands(shop):
    store = shop.store
    shop.append(("orders", "delayed"), ("refunds", "other"))
    for topic in ("orders", "refunds"):
        shop.consume(topic, "never", now=START_MS)
    shop.append(
        ("orders", "due", RETRY), ("refunds", "other due", RETRY), ("orders", "pop", f"{RETRY}_orders")
    )

    cloned = store.job("reset_offsets", START_MS, "--group", "h", "--clone-from", "g")
    assert (cloned.result["queues"], cloned.result["retries"]) == (2, 0)
    for position in (("--to-offset", 0), ("--to-timestamp", "now"), ("--skip-accumulation",)):
        reset = shop.job("reset_offsets", "orders", *position, now=START_MS)
        assert (reset.result["retries"], reset.result["dead_lettered"]) == (3, 0)

    copy = Shop(store.copied("copy"), shop.listeners)
    copy.store.job("run_cycle", LATER_MS)
    assert (
        copy.run_advice(cloned.stderr.replace(store.store.uri, copy.store.store.uri), "redrive")["redriven"]
        == 3
    )
    copy.store.job("dispatch", LATER_MS)
    assert copy.consume("orders", group="h") == ["delayed", "due", "pop"]

    assert (
        shop.job("reset_offsets", "orders", "--dead-letter-retries", "--dry-run").result["dead_lettered"] == 3
    )
    assert [shop.run_advice(reset.stderr, "reset_offsets", START_MS)["dead_lettered"] for _ in range(2)] == [
        3,
        0,
    ]
    store.job("run_cycle", LATER_MS)
    assert shop.lag() == {("g", RETRY): 2}
    assert shop.consume("orders") == []
    dead = [
        (row.original_topic, row.body_text, row.reconsume_times) for row in store.store.dead_letters.collect()
    ]
    assert sorted(dead) == [("orders", "delayed", 1), ("orders", "due", 1), ("orders", "pop", 1)]
    assert store.job("validate", LATER_MS, "--suite", "lineage").result["broken"] == 0

    store.job("redrive", LATER_MS, "--where", "topic = '%DLQ%g'", "--group-only")
    store.job("dispatch", LATER_MS)
    assert shop.consume("refunds") == ["other", "other due"]
    assert shop.consume("orders") == ["delayed", "due", "pop"]


def test_reset_announces_no_cancelled_retry(shop):
    shop.append(*[("orders", body, RETRY) for body in ("cancelled", "cancelled elsewhere", "due")])
    first, second, _ = (row.physical_offset for row in shop.store.rows())
    cancel_records(shop.store.store, START_MS, (first, "g"), (second, "h"))
    assert shop.job("reset_offsets", "orders", "--to-offset", 0).result["retries"] == 2


def test_unsubscribing_ends_a_topic_s_lag_and_retries_on_master_and_slave(shop, tmp_path: Path):
    store = shop.store
    shop.append(("orders", "delayed"))
    shop.consume("orders", "never")
    shop.append(("orders", "unread"), ("orders", "due", RETRY), ("refunds", "read", RETRY))
    assert shop.consume("refunds") == ["read"]
    exported = store.job("export_store", LATER_MS, "--to", tmp_path / "broker")
    assert f"{RETRY} has unread retries" in exported.stderr

    def replicate():
        run = store.commitlake("replicate", "--store", tmp_path / "slave", "--master", store.store.uri)
        assert run.exit_status == 0, run.stderr
        rows = store.store.spark.read.format("delta").load(str(tmp_path / "slave" / CONSUMER_OFFSETS.name))
        assert sorted(rows.select(*CONSUMER_OFFSETS.names).collect()) == sorted(
            table_rows(store.store, "consumer_offsets")
        )

    replicate()
    for options, expected in ((("--dry-run",), [1, 1, 2]), ((), [1, 1, 2]), ((), [1, 0, 0])):
        result = shop.job("unsubscribe", "orders", *options).result
        assert [result[key] for key in ("subscriptions", "queues", "dead_lettered")] == expected
    replicate()
    store.job("run_cycle", LATER_MS + 60_000)
    assert shop.lag() == {}
    assert sorted(row.body_text for row in store.store.dead_letters.collect()) == ["delayed", "due"]

    for group, topic, code in (
        ("h", "orders", "GROUP_NOT_FOUND"),
        ("g", "order", "TOPIC_NOT_FOUND"),
        ("g", RETRY, "INVALID_OPTION"),
    ):
        assert (
            store.run("unsubscribe", LATER_MS, "--group", group, "--topic", topic).result["error_code"]
            == code
        )


def test_a_new_subscription_also_gets_the_messages_that_failed_in_an_earlier_one(shop):
    shop.append(("orders", "fails"))
    for options in ((), (), ("--from", "timestamp", "--timestamp", START_MS)):
        assert shop.consume("orders", "never", *options) == ["fails"]
        assert shop.job("unsubscribe", "orders").result["dead_lettered"] == 1
    group = read_groups(shop.store.store.snapshot())["g"]
    assert (group.first_generation("orders"), group.broker_attributes) == (3, {})


def test_a_retry_that_is_delivered_during_the_unsubscription_leaves_no_lag(shop, monkeypatch):
    shop.append(("orders", "fails"))
    shop.consume("orders", "never")
    send_back = waiting.commit_send_backs

    def deliver_first(*arguments):
        assert shop.store.job("deliver", LATER_MS + 60_000).result["delivered"] == 1
        return send_back(*arguments)

    monkeypatch.setattr(waiting, "commit_send_backs", deliver_first)
    assert shop.job("unsubscribe", "orders", now=LATER_MS + 60_000).result["dead_lettered"] == 1
    shop.store.job("dispatch", LATER_MS + 60_000)
    assert shop.lag() == {}


def test_progress_in_another_topic_keeps_the_staged_dead_letters(shop, monkeypatch):
    shop.append(("orders", "fails"), ("refunds", "first"))
    shop.consume("orders", "never")
    shop.consume("refunds")
    shop.append(("refunds", "second"))
    stage_copies, consumed = backlog.stage_copies, []

    def consume_first(*arguments):
        consumed.append(shop.consume("refunds"))
        return stage_copies(*arguments)

    monkeypatch.setattr(send_back_plan, "FEW_COPIES", 0)
    monkeypatch.setattr(backlog, "stage_copies", consume_first)
    assert shop.job("unsubscribe", "orders").result["dead_lettered"] == 1
    assert consumed == [["second"]]


def test_a_running_consumer_cannot_undo_unsubscribing(shop):
    shop.append(("orders", "fails"))
    with overtaken(lambda moment: moment == FAILURES and shop.job("unsubscribe", "orders")):
        run = shop.job("consume", "orders", "--listener", shop.listeners.name("never"))
    assert (run.result["failed"], run.result["sent_back"]) == (1, 0)
    assert not shop.store.store.snapshot().rows(CONSUMER_OFFSETS, group="g", topic="orders")


def test_an_orderly_group_without_a_known_limit_warns_and_can_be_given_the_default(shop):
    shop.store.job("topics", START_MS, "create-group", "g", "--orderly")
    shop.append(("orders", "later"), ("orders", "ok"))
    commit(
        shop.store.store, lambda at: plan_in_flight(at, "g", {("orders", 0): (Wait(0, 16, START_MS),)}, ())
    )
    blocked = shop.job("consume", "orders", "--listener", shop.listeners.name("by_body"))
    assert (blocked.result["dead_lettered"], len(shop.listeners.handed())) == (0, 1)
    assert "update-group g --retry-max-times 16" in blocked.stderr
    shop.store.job("topics", START_MS, "create-group", "g", "--orderly", "--retry-max-times", 16)
    assert shop.consume("orders", "by_body", now=LATER_MS + 1_000) == ["later", "ok"]


def test_retry_positions_do_not_count_as_clients_in_a_topic_s_backlog(shop):
    retry = {"topic": RETRY, "body": b"", "store_timestamp": START_MS}
    shop.store.append(retry | {"queue_id": 0}, retry | {"queue_id": 1})
    positions = {(RETRY, 0): RetryPositions(1, {"orders": 0}), (RETRY, 1): RetryPositions(1)}
    commit(shop.store.store, lambda at: plan_retry_positions(at, "g", positions, START_MS))
    assert read_backlogs(shop.store.store.snapshot(), {RETRY})[RETRY].groups == {0: {"g"}}


def test_leased_retry_queue_of_an_absent_client_is_not_reported(shop):
    shop.append(("orders", "again", RETRY))
    snapshot, selection = (
        shop.store.store.snapshot(),
        Selection(Subscription("g", "orders"), (RETRY,), "orders"),
    )

    def warnings(others):
        found = []
        absent = AbsentClients(SimpleNamespace(warn=found.append), ClientOptions(False, "b", ["a", "b"]))
        for _ in range(2):
            absent.check(snapshot, [selection], others)
        return len(found)

    assert (warnings({}), warnings({(f"{RETRY}/orders", 0): QueueLock("run", None, 0)})) == (1, 0)
