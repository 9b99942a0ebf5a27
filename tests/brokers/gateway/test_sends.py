"""What the gateway writes for each kind of request, and what it refuses. These tests need no store."""

import base64
import json
import os

import pytest

from commitlake.pipelines.brokers.gateway import admission, inbox_state, protocol
from commitlake.pipelines.brokers.gateway.protocol import (
    DENIED,
    ILLEGAL,
    NO_TOPIC,
    OK,
    SEND_BATCH,
    SEND_V2,
    parse_properties,
    recall_handle,
)
from commitlake.pipelines.brokers.remoting.access import Keys
from commitlake.pipelines.brokers.remoting.batches import batch_entry
from commitlake.pipelines.brokers.remoting.routes import parse_route
from commitlake.pipelines.messaging.inbox.directory import RULES_FILE
from commitlake.pipelines.messaging.inbox.store_rules import TopicRule
from commitlake.pipelines.storage.rocketmq.limits import join_properties
from tests.brokers.gateway.serving import (
    BORN_MS,
    KEYS,
    batch_of,
    json_frame,
    publish,
    send_fields,
    serving,
    wait_until,
)
from tests.messaging.inbox.drains import left_in, waiting_rows


def waiting_bodies(inbox):
    return [base64.b64decode(row["body_base64"]) for row in waiting_rows(inbox)]


def waiting_properties(inbox):
    return [parse_properties(row["properties_raw"]) for row in waiting_rows(inbox)]


def test_send_keeps_the_producers_values(client, inbox):
    properties = {"UNIQ_KEY": "K", "TAGS": "paid", "note": 'a "line"\n\x01订单😀'}
    reply = client.send(b"\xff\x00", queue=3, properties=properties | {"WAIT": "true"}, h=-7, f=0x301)
    assert (reply.code, reply.fields["queueId"], reply.fields["queueOffset"]) == (OK, "3", "-1")
    assert waiting_rows(inbox) == [
        {
            "topic": "T",
            "queue_id": 3,
            "sys_flag": 0x301,
            "born_timestamp": BORN_MS,
            "born_host": "{}:{}".format(*client.socket.getsockname()),
            "flag": -7,
            "properties_raw": join_properties(properties),
            "body_base64": "/wA=",
        }
    ]


def test_long_field_names_and_json_numbers_are_accepted(client, inbox):
    fields = {
        "producerGroup": "g",
        "topic": "T",
        "queueId": 1,
        "sysFlag": 0,
        "bornTimestamp": BORN_MS,
        "flag": 0,
    }
    assert client.request(protocol.SEND, fields | {"batch": False, "properties": None}, b"x").code == OK
    assert [list(each) for each in waiting_properties(inbox)] == [["UNIQ_KEY"]]


def test_negative_queue_leaves_the_choice_to_the_gateway(client, inbox):
    chosen = [int(client.send(queue=-1).fields["queueId"]) for _ in range(8)]
    assert [row["queue_id"] for row in waiting_rows(inbox)] == chosen
    assert set(chosen) <= set(range(4))


def test_pipelined_sends_keep_their_order_and_share_files(client, inbox):
    bodies = [b"%d" % number + b"." * (number % 7 * 9_000) for number in range(200)]
    frames = [
        client.encode(SEND_V2, send_fields(), body, is_one_way=at % 2 == 0) for at, body in enumerate(bodies)
    ]
    client.socket.sendall(b"".join(frames))
    assert [client.reply().opaque for _ in range(100)] == list(range(2, 201, 2))
    assert waiting_bodies(inbox) == bodies
    files = len(left_in(inbox))
    client.socket.sendall(b"".join(client.encode(SEND_V2, send_fields(), b"x") for _ in range(10)))
    assert [client.reply().code for _ in range(10)] == [OK] * 10
    assert len(left_in(inbox)) == files + 1


def test_invalid_send_does_not_fail_those_around_it(client, inbox):
    client.socket.sendall(
        b"".join(client.encode(SEND_V2, send_fields(queue=n), b"%d" % n) for n in (0, 9, 1))
    )
    assert {reply.opaque: reply.code for reply in (client.reply() for _ in range(3))} == {
        1: OK,
        2: ILLEGAL,
        3: OK,
    }
    assert waiting_bodies(inbox) == [b"0", b"1"]


def test_batch_is_one_file_with_an_id_per_message(client, inbox):
    reply = client.request(
        SEND_BATCH, send_fields(queue=2, m="true"), batch_of((b"a", {"UNIQ_KEY": "A"}), (b"b", {}))
    )
    assert len(reply.fields["msgId"].split(",")) == 2
    assert (waiting_bodies(inbox), len(left_in(inbox))) == ([b"a", b"b"], 1)
    assert [len(each["UNIQ_KEY"]) for each in waiting_properties(inbox)] == [1, 32]


@pytest.mark.parametrize(
    "body",
    [
        b"",
        batch_of((b"a", {}))[:-1],
        batch_of((b"a", {}), (b"b", {"DELAY": "1"})),
        batch_of((b"a", {}), (b"b", {"TIMER_DELAY_MS": "1"})),
        batch_of((b"a", {}), (b"b", {"TRAN_MSG": "true"})),
    ],
    ids=["empty", "truncated", "delayed", "timed", "transactional"],
)
def test_invalid_batch_is_refused_as_a_whole(client, inbox, body):
    assert client.request(SEND_BATCH, send_fields(), body).code == ILLEGAL
    assert left_in(inbox) == []


@pytest.mark.parametrize("is_batch", ["true", "True", "1"])
def test_each_spelling_of_the_batch_field_is_understood(client, inbox, is_batch):
    assert client.request(SEND_V2, send_fields(m=is_batch), batch_of((b"a", {}), (b"b", {}))).code == OK
    assert waiting_bodies(inbox) == [b"a", b"b"]


def test_incomplete_character_is_replaced(client, inbox):
    cut = "KEYS\x01订单".encode()[:-1]
    assert client.request(SEND_BATCH, send_fields(), batch_entry(0, b"a", cut)).code == OK
    header = json.dumps({"code": SEND_V2, "extFields": send_fields() | {"i": "?"}}).encode()
    client.socket.sendall(json_frame(header.replace(b"?", cut)))
    assert client.reply().code == client.send(properties={"KEYS": "订\ud83d"}).code == OK
    assert [each["KEYS"] for each in waiting_properties(inbox)] == ["订\ufffd"] * 3


@pytest.mark.parametrize(
    "timer", [{"TIMER_DELAY_MS": "0"}, {"TIMER_DELAY_SEC": "-5"}, {"TIMER_DELIVER_MS": "-1"}]
)
def test_timer_that_is_due_already_is_ignored(client, inbox, timer):
    assert client.request(SEND_BATCH, send_fields(), batch_of((b"a", timer))).code == OK
    client.end(client.begin(properties=timer), 8)
    assert [timer.keys() & each.keys() for each in waiting_properties(inbox)] == [set(), set()]
    assert client.send(properties=timer).code == OK


def test_request_for_a_reply_is_refused_by_name(client, inbox):
    reply = client.send(properties={"CORRELATION_ID": "1", "REPLY_TO_CLIENT": "host@1", "TTL": "3000"})
    assert (reply.code, "request()" in reply.remark, left_in(inbox)) == (protocol.UNSUPPORTED, True, [])
    assert client.send(properties={"CORRELATION_ID": "1"}).code == OK


def test_batch_that_would_overflow_an_inbox_file_is_refused(client, monkeypatch):
    monkeypatch.setattr(admission, "MAX_LINES_BYTES", 1_000)
    assert client.request(SEND_BATCH, send_fields(), batch_of(*[(b"a", {})] * 10)).code == ILLEGAL


@pytest.mark.parametrize("name", ["DELAY", "TIMER_DELAY_SEC", "TIMER_DELAY_MS"])
def test_delay_counts_from_the_receipt(clock, client, inbox, name):
    client.send(properties={name: "3"})
    assert waiting_rows(inbox)[0]["born_timestamp"] == clock.now_ms


def test_delay_level_zero_keeps_the_born_time(client, inbox):
    client.send(properties={"DELAY": "0"})
    assert waiting_rows(inbox)[0]["born_timestamp"] == BORN_MS


def test_timed_message_can_be_recalled_until_it_is_due(clock, client, inbox):
    assert "recallHandle" not in client.send(properties={"DELAY": "3", "TIMER_DELAY_SEC": "9"}).fields
    handle = client.send(properties={"TIMER_DELAY_SEC": "9", "UNIQ_KEY": "order 1"}).fields["recallHandle"]
    clock.now_ms += 8_999
    assert client.recall(handle).fields == {"msgId": "order 1"}
    assert waiting_rows(inbox)[-1] == {
        "topic": "T",
        "cancel_unique_key": "order 1",
        "born_timestamp": clock.now_ms,
        "properties": {"COMMITLAKE_RECALLED_DUE_MS": str(clock.now_ms + 1)},
    }
    clock.now_ms += 1
    assert client.recall(handle).code == protocol.TOO_LATE
    assert client.recall(recall_handle("T", "order 1")).code == OK
    assert "properties" not in waiting_rows(inbox)[-1]


@pytest.mark.parametrize(
    ("handle", "topic", "code"),
    [
        ("?", "T", ILLEGAL),
        (recall_handle("Other", "K"), "T", ILLEGAL),
        (recall_handle("T", "K\x02"), "T", ILLEGAL),
        (recall_handle("%DLQ%g", "K"), "%DLQ%g", DENIED),
    ],
)
def test_invalid_recall_is_refused(client, inbox, handle, topic, code):
    assert (client.recall(handle, topic).code, left_in(inbox)) == (code, [])


@pytest.mark.parametrize(
    "topic",
    [
        "TBW102",
        "SCHEDULE_TOPIC_XXXX",
        "rmq_sys_wheel_timer",
        "RMQ_SYS_TRACE_TOPIC",
        "%RETRY%g",
        "%DLQ%g",
        "broker-a",
    ],
)
def test_system_topics_are_denied(client, inbox, topic):
    assert (client.send(topic=topic).code, left_in(inbox)) == (DENIED, [])


def test_store_properties_are_removed_with_a_warning(served, client, inbox):
    forged = dict.fromkeys(admission.STORE_PROPERTIES, "1")
    assert {"REAL_TOPIC", "RETRY_TOPIC", "ORIGIN_MESSAGE_ID", "TIMER_OUT_MS", "__CRC32#"} <= forged.keys()
    client.send(properties={"UNIQ_KEY": "K", "TIMER_DELAY_SEC": "60", **forged, "own": "1"})
    assert waiting_properties(inbox) == [{"UNIQ_KEY": "K", "own": "1"}]
    assert "REAL_TOPIC" in served.warnings[-1]
    assert client.send(properties={"TIMER_DEL_UNIQKEY": "T+K", "TIMER_DELAY_SEC": "60"}).code == ILLEGAL


def test_topic_patterns_limit_routes_and_sends(inbox):
    with serving(inbox, topics=["cdc_*", "!cdc_audit"]) as served:
        client = served.connect()
        topics = ("cdc_orders", "cdc_audit", "T")
        assert [client.send(topic=topic).code for topic in topics] == [OK, DENIED, DENIED]
        assert [client.route(topic).code for topic in (*topics, "TBW102")] == [OK, NO_TOPIC, NO_TOPIC, OK]
        assert client.recall(recall_handle("T", "K")).code == DENIED


def test_route_has_the_reached_or_the_advertised_address(inbox):
    for advertise in (None, "mq.example:19876"):
        with serving(inbox, advertise=advertise) as served:
            body = served.connect().route("T").body
        assert b" " not in body
        assert json.loads(body)["brokerDatas"][0]["brokerAddrs"] == {"0": advertise or served.address}


def test_nothing_is_accepted_until_the_stores_rules_are_known(inbox):
    with serving(inbox, has_rules=False) as served:
        client = served.connect()
        replies = [client.route("T"), client.send(queue=3), client.recall(recall_handle("T", "K"))]
        assert {(reply.code, "run_cycle" in reply.remark) for reply in replies} == {
            (protocol.UNAVAILABLE, True)
        }
        wait_until(served.readings.health_problem)
        publish(inbox, {"T": TopicRule(2, 2)})
        wait_until(lambda: served.readings.health_problem() is None)
        assert [client.send(queue=queue).code for queue in (3, 1)] == [ILLEGAL, OK]
    assert len(waiting_rows(inbox)) == 1


def test_rules_apply_once_they_are_published(served, client, inbox):
    topics = {"T": TopicRule(2, 3), "Closed": TopicRule(1, 1, "it is read-only")}
    publish(inbox, topics, autoCreateTopicEnable="false", maxMessageSize=10)
    served.await_tick()
    assert json.loads(client.route("T").body)["queueDatas"][0]["writeQueueNums"] == 2
    assert [client.send(queue=queue).code for queue in (2, 3)] == [OK, ILLEGAL]
    assert [client.send(b"." * size).code for size in (10, 11)] == [OK, ILLEGAL]
    assert [client.send(topic=topic).code for topic in ("Closed", "New")] == [DENIED, NO_TOPIC]


def test_case_variant_of_a_topic_is_refused_until_it_exists(served, client, inbox):
    publish(inbox, {"orders": TopicRule(2, 2)})
    served.await_tick()
    replies = [client.route("Orders"), client.send(topic="Orders")]
    assert [(each.code, "'orders'" in each.remark) for each in replies] == [(NO_TOPIC, True)] * 2
    publish(inbox, {"orders": TopicRule(2, 2), "Orders": TopicRule(2, 2)})
    served.await_tick()
    assert [client.send(topic=topic).code for topic in ("orders", "Orders", "New")] == [OK] * 3


def test_client_can_learn_no_other_number_of_queues_than_the_topics(served, client, inbox):
    publish(inbox, {"Closed": TopicRule(8, 8, "it is read-only")}, autoCreateTopicEnable="false")
    served.await_tick()
    routes = {topic: parse_route(topic, client.route(topic).body) for topic in ("Closed", "TBW102")}
    assert {topic: len(route.write_queues) for topic, route in routes.items()} == {"Closed": 8, "TBW102": 0}
    assert (client.route("New").code, client.recall(recall_handle("Closed", "K"), "Closed").code) == (
        NO_TOPIC,
        DENIED,
    )
    assert "topic New does not exist" in served.warnings[-2]


def test_route_with_an_outdated_number_of_queues_warns_once(served, client, inbox):
    for topic in ("Pay", "Same", "TBW102"):
        client.route(topic)
    topics = {"Pay": TopicRule(16, 16), "Same": TopicRule(4, 8), "Unused": TopicRule(2, 2)}
    for size_bytes in (10, 11):
        publish(inbox, topics, maxMessageSize=size_bytes)
        served.await_tick()
    (warning,) = served.warnings
    assert ": topic Pay from 4 to 16. " in warning
    assert "out of order" in warning


def test_only_the_latest_routes_are_remembered(served, client, inbox, monkeypatch):
    monkeypatch.setattr(inbox_state, "MAX_ROUTED_TOPICS", 2)
    for topic in "ABAC":
        client.route(topic)
    publish(inbox, dict.fromkeys("ABC", TopicRule(1, 1)))
    served.await_tick()
    assert ": topic A from 4 to 1, C from 4 to 1. " in served.warnings[-1]


@pytest.mark.parametrize("content", [b"", b"[]", b'{"format": 2}', b'{"format": 1, "settings": {}}'])
def test_damaged_rules_leave_the_last_ones_in_force(inbox, content):
    publish(inbox, maxMessageSize=10)
    with serving(inbox) as served:
        (inbox / "_new").write_bytes(content)
        os.replace(inbox / "_new", inbox / RULES_FILE)
        served.await_tick()
        assert len(served.warnings) == 1
        assert served.connect().send(b"." * 11).code == ILLEGAL


def test_consumers_are_refused(client):
    assert client.request(11, {"topic": "T"}).code == protocol.UNSUPPORTED
    assert client.heartbeat("g", consumerDataSet=[{"groupName": "c"}]).code == protocol.UNSUPPORTED
    assert client.heartbeat("g").code == OK


def test_route_of_a_push_consumer_logs_the_consumer_refusal(served, client):
    assert client.route("%RETRY%c").code == NO_TOPIC
    assert "serves only producers" in served.warnings[-1]


def test_creating_a_topic_names_the_command(client):
    reply = client.request(17, {"topic": "T"})
    assert (reply.code, "`commitlake topics create`" in reply.remark) == (protocol.UNSUPPORTED, True)


@pytest.mark.parametrize("keys", [None, Keys(KEYS.access_key, "wrong"), Keys("other", KEYS.secret_key)])
def test_only_routes_need_no_signature(inbox, keys):
    with serving(inbox, keys=KEYS) as served:
        stranger = served.connect(keys=keys)
        assert stranger.route("T").code == OK
        replies = [
            stranger.send(),
            stranger.send(b"." * 100_000),
            stranger.heartbeat("g"),
            stranger.end("0", 8),
            stranger.recall(recall_handle("T", "K")),
            stranger.request(protocol.UNREGISTER),
            stranger.request(11),
        ]
        assert {reply.code for reply in replies} == {DENIED}
        assert left_in(inbox) == []
        assert served.connect().send(b"." * 100_000).code == OK
    assert KEYS.secret_key not in str(served.warnings)


def test_signature_covers_the_fields_and_the_body(inbox):
    with serving(inbox, keys=KEYS) as served:
        client, signed = served.connect(keys=None), KEYS.signed(send_fields(), b"x")
        requests = [
            (signed, b"x"),
            (signed, b"y"),
            (signed | {"b": "U"}, b"x"),
            (signed | {"m": "true"}, b"x"),
        ]
        assert [client.request(SEND_V2, *request).code for request in requests] == [
            OK,
            DENIED,
            DENIED,
            DENIED,
        ]
