"""Sending a task's messages to a fake cluster. No Spark."""

import time
import zlib
from dataclasses import replace

import pytest

from commitlake.pipelines.brokers.publish import sending
from commitlake.pipelines.brokers.publish.sending import OutgoingMessage, SendRules, send_messages
from commitlake.pipelines.brokers.remoting import errors
from commitlake.pipelines.brokers.remoting.access import resolve_access
from commitlake.pipelines.brokers.remoting.batches import batch_entry
from commitlake.pipelines.brokers.remoting.client import Client


@pytest.fixture
def rules(cluster):
    cluster.create("T")
    access = resolve_access(cluster.address)
    with Client(access) as client:
        return SendRules(access, {"T": client.route("T")})


def messages(*bodies, queue_id=0):
    return [
        OutgoingMessage(
            "T", *[queue_id] * 3, "T", 100 * offset, offset, 5, offset, 0, body.encode(), b"KEYS\x01k\x02"
        )
        for offset, body in enumerate(bodies)
    ]


def test_order_is_kept_around_single_sends(cluster, rules):
    rows = messages(*"abcdef")
    rows[2] = rows[2]._replace(sys_flag=0x339)
    rows[5] = rows[5]._replace(
        sys_flag=0x80, body=b"".join(batch_entry(0, each, b"KEYS\x01k\x02") for each in (b"f", b"g"))
    )
    progress = send_messages(rows, rules)["T", 0]
    assert (progress.published, progress.last, progress.stopped_at) == (6, (500, 5), None)
    assert cluster.a.bodies("T", 0) == [*"abcdefg"]
    assert [code for code, _ in cluster.a.requests] == [320, 310, 320, 320]
    assert [(each.flag, each.sys_flag) for each in cluster.a.queues["T", 0][1:3]] == [(1, 0), (2, 0x301)]


@pytest.mark.parametrize("bad", ["x" * 200, ""])
def test_rejected_message_stops_only_its_queue(cluster, rules, bad):
    cluster.a.max_body_bytes = 100
    progress = send_messages(messages("a", "b", bad, "c") + messages("other", queue_id=1), rules)
    stopped = progress["T", 0]
    assert (stopped.stopped_at, stopped.last, stopped.failure.code) == (
        2,
        (100, 5),
        "ROCKETMQ_MESSAGE_REJECTED",
    )
    assert (cluster.a.bodies("T", 0), cluster.b.bodies("T", 0)) == (["a", "b"], ["other"])


def test_skipped_rejection_is_reported(cluster, rules):
    cluster.a.max_body_bytes = 100
    progress = send_messages(messages("a", "x" * 200, "b"), replace(rules, skip_rejected=True))["T", 0]
    assert (progress.published, progress.rejected, progress.failure) == (2, 1, None)
    assert "offset 1 of queue 0" in progress.rejections[0]


def test_denial_is_never_skipped(cluster, rules):
    cluster.a.fault = lambda *_: (16,)
    progress = send_messages(messages("a"), replace(rules, skip_rejected=True))["T", 0]
    assert (progress.stopped_at, progress.failure.code) == (0, "ROCKETMQ_ACCESS_DENIED")


def test_busy_broker_is_retried(cluster, rules):
    replies = [(2,), None]
    cluster.a.fault = lambda *_: replies.pop() if replies else False
    assert send_messages(messages("a"), rules)["T", 0].published == 1
    assert cluster.a.bodies("T", 0) == ["a"]


def test_outage_is_waited_for_once(cluster, rules, monkeypatch):
    monkeypatch.setattr(errors, "PATIENCE_SECONDS", 0)
    cluster.a.fault = lambda *_: None
    progress = send_messages([*messages("a"), *messages("b", queue_id=1), *messages("c", queue_id=2)], rules)
    assert [each.stopped_at for each in progress.values()] == [0, None, 0]
    assert len(cluster.a.requests) == 1


def test_unconfirmed_send_is_counted(cluster, rules):
    cluster.a.fault = lambda *_: (11,)
    progress = send_messages(messages("a", "b"), rules)["T", 0]
    assert (progress.published, progress.unconfirmed) == (2, 2)


def test_task_stops_for_a_commit(rules, monkeypatch):
    monkeypatch.setattr(sending, "COMMIT_SECONDS", 0)
    monkeypatch.setattr(sending, "BATCH_MESSAGES", 2)
    progress = send_messages(messages(*"abc") + messages("d", queue_id=1), rules)
    assert [(each.published, each.stopped_at, each.failure) for each in progress.values()] == [
        (2, 2, None),
        (0, 0, None),
    ]


def test_rate_is_not_exceeded(rules):
    began = time.monotonic()
    assert send_messages(messages(*"m" * 20), replace(rules, rate=100))["T", 0].published == 20
    assert time.monotonic() - began >= 0.2


def test_every_skipped_offset_is_recorded(rules):
    progress = send_messages(messages("", "a", *[""] * 30), replace(rules, skip_rejected=True))["T", 0]
    assert progress.rejected_ranges == {0: [(0, 0), (2, 31)]}


def test_position_has_the_latest_store_time(rules):
    first, second = messages("a", "b")
    assert send_messages([first._replace(store_timestamp=9), second], rules)["T", 0].last == (100, 9)


def test_unknown_topic_type_is_retried(cluster, rules):
    types = ["NORMAL", "UNSPECIFIED", "UNSPECIFIED"]

    def learn_type(*_):
        cluster.a.topic_types["T"] = types.pop()
        return False

    cluster.a.fault = learn_type
    progress = send_messages(messages("a", "b"), replace(rules, skip_rejected=True))["T", 0]
    assert (progress.published, progress.rejected, cluster.a.bodies("T", 0)) == (2, 0, ["a", "b"])


@pytest.mark.parametrize(
    ("topic_type", "code"),
    [
        ("UNSPECIFIED", "ROCKETMQ_BUSY"),
        *((each, "ROCKETMQ_TOPIC_TYPE_MISMATCH") for each in ("DELAY", "TRANSACTION", "FIFO")),
    ],
)
def test_topic_type_is_never_skipped(cluster, rules, monkeypatch, topic_type, code):
    monkeypatch.setattr(errors, "PATIENCE_SECONDS", 0)
    cluster.a.topic_types["T"] = topic_type
    progress = send_messages(messages(*"abc"), replace(rules, skip_rejected=True))["T", 0]
    assert (progress.rejected, progress.stopped_at, progress.failure.code) == (0, 0, code)
    assert len(cluster.a.requests) == 1


def test_unexplained_rejection_is_never_skipped(cluster, rules):
    cluster.a.fault = lambda *_: (13, {}, b"", "message topic length too long 130")
    progress = send_messages(messages("a"), replace(rules, skip_rejected=True))["T", 0]
    assert (progress.rejected, progress.failure.code) == (0, "ROCKETMQ_REFUSED")


@pytest.mark.parametrize("keys", [b"", b"KEYS\x01 \x02", b"OTHER_KEYS\x01k\x02"])
def test_compaction_topic_gets_no_keyless_message(cluster, rules, keys):
    cluster.a.compacted.add("T")
    rows = [each._replace(properties=keys) if each.body in b"bde" else each for each in messages(*"abcdef")]
    progress = send_messages(rows, replace(rules, skip_rejected=True))["T", 0]
    assert (progress.rejected, cluster.a.bodies("T", 0)) == (3, [*"acf"])


def test_keyless_messages_are_batched_once_one_is_accepted(cluster, rules):
    rows = [each._replace(properties=b"") for each in messages(*"abcdef")]
    assert send_messages(rows, rules)["T", 0].published == 6
    assert [code for code, _ in cluster.a.requests] == [310, 320]


def test_light_queues_get_their_messages(cluster, rules):
    properties = b"KEYS\x01k\x02INNER_MULTI_DISPATCH\x01%LMQ%door\x02"
    send_messages([each._replace(properties=properties) for each in messages("a", "b")], rules)
    assert cluster.a.light_queues == {"%LMQ%door": ["a", "b"]}


def test_properties_near_the_limit_are_checked_by_the_broker(cluster, rules):
    rows = messages(*"abc")
    rows[1] = rows[1]._replace(properties=b"KEYS\x01" + b"k" * 32_740 + b"\x02")
    progress = send_messages(rows, replace(rules, skip_rejected=True))["T", 0]
    assert (progress.rejected, cluster.a.bodies("T", 0)) == (1, ["a", "c"])


def test_inner_batch_follows_the_same_rules(cluster, rules):
    cluster.a.compacted.add("T")
    entries = batch_entry(0, b"a", b"KEYS\x01k\x02DELAY\x013\x02") + batch_entry(0, b"b", b"")
    (row,) = messages("")
    progress = send_messages([row._replace(sys_flag=0x80, body=entries)], rules)["T", 0]
    assert (progress.failure.code, progress.stopped_at) == ("ROCKETMQ_MESSAGE_REJECTED", 0)
    assert [each.property_map for each in cluster.a.queues["T", 0]] == [{"KEYS": "k", "WAIT": "true"}]


def test_skipping_a_rejected_member_sends_the_rest_of_an_inner_batch(cluster, rules):
    cluster.a.compacted.add("T")
    entries = batch_entry(0, b"no key", b"") + batch_entry(0, b"b", b"KEYS\x01k\x02")
    (row,) = messages("")
    batch = row._replace(sys_flag=0x80, body=entries)
    progress = send_messages([batch], replace(rules, skip_rejected=True))["T", 0]
    assert (progress.rejected, progress.failure, cluster.a.bodies("T", 0)) == (1, None, ["b"])


def test_queue_of_several_lanes_stops_at_one_offset(cluster, rules):
    cluster.b.max_body_bytes = 1
    bodies, lanes = ("a", "b", "c", "too long", "d"), (0, 1, 2, 3, 0)
    rows = [each._replace(lane=lane) for each, lane in zip(messages(*bodies), lanes, strict=True)]
    assert send_messages(rows, rules)["T", 0].stopped_at == 3
    assert (cluster.a.bodies("T", 0), cluster.b.bodies("T", 0)) == (["a", "c"], ["b"])


def test_members_of_an_inner_batch_name_its_record(cluster, rules):
    (row,) = messages("")
    own = b"COMMITLAKE_PUBLISHED_BY\x01mark #A.B.0\x02"
    send_messages(
        [row._replace(sys_flag=0x80, body=batch_entry(0, b"a", b"UNIQ_KEY\x01U\x02"), properties=own)], rules
    )
    assert (
        cluster.a.queues["T", 0][0].property_map["COMMITLAKE_PUBLISHED_BY"]
        == f"mark #A.B.{zlib.crc32(b'U'):X}"
    )
