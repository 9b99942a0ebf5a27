"""`commitlake topics`."""

import json
from collections.abc import Callable

import pytest

from tests.harness import START_MS, StoreHarness


@pytest.fixture
def topics(commitlake, store):
    return lambda *arguments: commitlake("topics", "--store", store.uri, *arguments)


def test_create_update_and_delete_a_topic(topics, store):
    made = topics(
        "create",
        "orders",
        "--queues",
        8,
        "--write-queues",
        4,
        "--perm",
        "RW",
        "--attributes",
        "+message.type=FIFO",
    )
    assert (made.exit_status, made.result["topics"]) == (0, 1)
    assert made.stderr.strip() == "stored but ignored: message.type (orders)"
    row = store.topics.where("topic = 'orders'").first()
    assert (row.read_queue_nums, row.write_queue_nums, row.perm) == (8, 4, 6)
    assert row.attributes == {"message.type": "FIFO"}
    again = topics(
        "create", "orders", "--queues", 8, "--write-queues", 4, "--attributes", "+message.type=FIFO"
    )
    assert (again.exit_status, again.result["topics"]) == (0, 0)
    assert again.stderr.strip() == "topic orders already has this configuration"
    changed = topics("update", "orders", "--perm", 4, "--attributes", "-message.type", "--order")
    assert changed.result["topics"] == 1
    assert changed.stderr.strip() == "stored but ignored: order (orders)"
    assert topics("list").stderr.strip().endswith("stored but ignored: order (orders)")
    row = store.topics.where("topic = 'orders'").first()
    assert (row.read_queue_nums, row.perm, row.order, row.attributes) == (8, 4, True, {})
    assert topics("delete", "orders").result["topics"] == 1
    assert topics("delete", "orders").stderr.strip() == "topic 'orders' does not exist"
    assert store.topics.where("topic = 'orders'").count() == 0


@pytest.mark.slow
def test_priorities_make_a_queue_per_level(topics, store):
    made = [topics("create", "mail", "--priorities", 4) for _ in range(2)]
    assert [each.result["topics"] for each in made] == [1, 0]
    row = store.topics.where("topic = 'mail'").first()
    assert (row.read_queue_nums, row.write_queue_nums, row.attributes) == (4, 4, {"message.type": "PRIORITY"})
    assert "ignored" not in made[0].stderr + topics("list").stderr
    refused = [
        topics("create", *arguments).result["error_code"]
        for arguments in (
            ("other", "--priorities", 0),
            ("other", "--priorities", 4, "--read-queues", 4),
            ("other", "--priorities", 4, "--attributes", "+message.type=FIFO"),
            ("%DLQ%g", "--priorities", 4),
        )
    ]
    assert refused == ["INVALID_OPTION", "CONFLICTING_OPTIONS", "CONFLICTING_OPTIONS", "INVALID_TOPIC"]


def test_stranded_queues_are_reported(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    store.put(START_MS, *({"topic": "T", "queue_id": queue_id} for queue_id in range(4)))
    update = ("topics", START_MS, "update", "T")
    assert "unread messages in queues 2, 3 " in store.job(*update, "--queues", 2).stderr
    assert "unread" not in store.job(*update, "--read-queues", 4).stderr


def test_create_update_and_delete_a_group(topics, store):
    made = topics(
        "create-group", "pay", "--retry-max-times", 3, "--no-broadcast-enable", "--consume-timeout", 5
    )
    assert (made.exit_status, made.result["topics"]) == (0, 1)
    assert made.stderr == ""  # all of it acts
    policy = '{"type":"EXPONENTIAL"}'
    updated = topics("update-group", "pay", "--retry-queues", 2, "--retry-policy", policy)
    assert updated.result["topics"] == 1
    told = "stored but ignored: group_retry_policy (pay)"
    assert updated.stderr.strip() == told
    assert topics("list-groups").stderr.strip().endswith(told)
    row = store.subscription_groups.where("`group` = 'pay'").first()
    assert (row.retry_max_times, row.retry_queue_nums, row.consume_broadcast_enable) == (3, 2, False)
    assert row.consume_timeout_minute == 5
    listed = topics("list-groups", "--output", "json")
    assert listed.result["topics"] == 9
    assert [json.loads(line)["group"] for line in listed.lines][-1] == "pay"
    assert topics("delete-group", "pay").result["topics"] == 1


def test_lists_as_json_and_as_a_table(topics):
    topics("create", "orders", "--queues", 2)
    listed = topics("list", "--output", "json")
    rows = [json.loads(line) for line in listed.lines]
    assert rows[0]["topic"] == "orders"  # the user's own first
    assert (rows[0]["read_queue_nums"], listed.result["topics"]) == (2, len(rows))
    shown = topics("list")
    assert shown.lines == []
    assert "orders" in shown.stderr
    assert "RW-" in shown.stderr


@pytest.mark.parametrize(
    ("arguments", "code", "named"),
    [
        (["create"], "MISSING_OPTION", "name of a topic"),
        (["create-group"], "MISSING_OPTION", "name of a group"),
        (["list", "orders"], "CONFLICTING_OPTIONS", "orders"),
        (["create", "TBW102"], "INVALID_TOPIC", "TBW102"),
        (["create", "orders", "--perm", "9"], "INVALID_TOPIC", '"9"'),
        (["update", "orders", "--perm", "6"], "TOPIC_NOT_FOUND", "orders"),
        (["update", "orders"], "MISSING_OPTION", "orders"),
        (["delete", "orders", "--queues", "8"], "CONFLICTING_OPTIONS", "--queues"),
        (["create", "orders", "--retry-max-times", "3"], "CONFLICTING_OPTIONS", "--retry-max-times"),
    ],
)
def test_invalid_request_is_rejected(topics, arguments, code, named):
    run = topics(*arguments)
    assert (run.exit_status, run.result["status"], run.result["error_code"]) == (2, "failed", code)
    assert named in run.stderr


@pytest.mark.slow
def test_shrink_and_delete_refuse_to_strand_pending_messages(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    store.job("topics", START_MS, "create", "T", "--queues", 8)
    store.put(
        START_MS,
        {"topic": "T", "queue_id": 0, "delay_level": 3},
        {"topic": "T", "queue_id": 3, "delay_ms": 60_000},
        {"topic": "T", "queue_id": 2, "transaction": True, "producer_group": "p"},
        {"topic": "other", "queue_id": 3, "delay_level": 3},
    )
    assert store.job("topics", START_MS, "update", "T", "--queues", 4).stderr == ""
    shrunk = store.job("topics", START_MS, "update", "T", "--queues", 2, exit_status=2)
    assert shrunk.result["error_code"] == "TOPIC_HAS_UNREAD_MESSAGES"
    assert all(text in shrunk.stderr for text in ("1 scheduled message ", "1 half message "))
    assert "2 scheduled messages" in store.job("topics", START_MS, "delete", "T", exit_status=2).stderr
    assert store.job("topics", START_MS, "delete", "T", "--force").result["topics"] == 1


def test_unknown_action_is_rejected(topics):
    run = topics("creat", "orders")
    assert run.exit_status == 2
    assert "'create'" in run.stderr


def test_missing_store_is_rejected(commitlake, tmp_path):
    run = commitlake("topics", "--store", tmp_path / "none", "list")
    assert run.exit_status == 2
    assert run.result["error_code"] == "STORE_NOT_FOUND"
    assert "create_store" in run.stderr
