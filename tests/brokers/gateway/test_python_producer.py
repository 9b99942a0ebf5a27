"""`Producer("rocketmq://HOST:PORT")` against a real gateway."""

import asyncio
import base64
import itertools
import os
import pickle
import socket
import subprocess
import sys
from datetime import timedelta

import pytest

from commitlake import BadInput, Endpoint, Producer, StoreError
from commitlake.api import gateway_sender
from commitlake.pipelines.brokers.gateway import broker
from commitlake.pipelines.brokers.gateway.protocol import parse_properties
from commitlake.pipelines.brokers.remoting.access import ACCESS_KEY, SECRET_KEY, SECURITY_TOKEN
from commitlake.pipelines.brokers.remoting.connection import Connection
from commitlake.pipelines.messaging.inbox.directory import RULES_FILE, replace_durably
from commitlake.pipelines.messaging.inbox.store_rules import StoreRules, TopicRule
from commitlake.pipelines.messaging.produce.message_row import sharded_queue
from commitlake.pipelines.storage.rocketmq.hashing import java_hash_of
from tests.brokers.gateway.serving import KEYS, GatewayProcess, publish, serving
from tests.brokers.remoting.real_cluster import make_certificate
from tests.harness import START_MS
from tests.install.bare_producer import send_without_dependencies
from tests.messaging.inbox.drains import waiting_rows
from tests.paths import PROJECT
from tests.races import in_threads
from tests.stored import log_records

SHARDING_KEYS = ("", "order-1", "order-22", "polygenelubricants", "订单😀", "z" * 40)
WITHOUT_PACKAGES = """
import sys
sys.path.append(sys.argv[1])
import commitlake
producer = commitlake.Producer(sys.argv[2])
producer.cancel("T", producer.send("T", "timed", delay="1h", sharding_key="k"))
producer.send_batch([{"topic": "T", "body": "a"}, {"topic": "T", "body": "b"}])
try:
    producer.send("%bad topic", "c")
except commitlake.BadInput:
    commitlake.Endpoint, commitlake.StoreError
"""


@pytest.fixture(autouse=True)
def _no_keys(monkeypatch):
    for name in (ACCESS_KEY, SECRET_KEY, SECURITY_TOKEN):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def producer(served):
    return Producer(f"rocketmq://{served.address}")


def bodies(inbox):
    return [base64.b64decode(row["body_base64"]).decode() for row in waiting_rows(inbox)]


def failure_of(send, *arguments, **named):
    with pytest.raises(StoreError) as raised:
        send(*arguments, **named)
    return raised.value


def test_send_is_in_the_inbox_when_it_returns(producer, served, inbox):
    key = producer.send("T", "héllo", tags="paid", keys=["a", "b"], properties={"p": "1"}, queue_id=3)
    (row,) = waiting_rows(inbox)
    assert (bodies(inbox), row["queue_id"], repr(producer)) == (
        ["héllo"],
        3,
        f"Producer('rocketmq://{served.address}')",
    )
    assert parse_properties(row["properties_raw"]) == {
        "TAGS": "paid",
        "KEYS": "a b",
        "p": "1",
        "UNIQ_KEY": key,
    }


@pytest.mark.parametrize("skew_ms", [-5_000, 5_000])
def test_cancellation_precedes_the_next_sends_whatever_the_clocks(clock, producer, inbox, skew_ms):
    now_ms = clock.now_ms + skew_ms
    producer.cancel("T", "k", now_ms=now_ms)
    producer.send("T", "at once", unique_key="k", now_ms=now_ms)
    producer.send("T", "timed", unique_key="k", delay="1h", now_ms=now_ms)
    request, *sends = (row["born_timestamp"] for row in waiting_rows(inbox))
    assert request == min(sends)


def test_messages_without_a_key_take_the_queues_in_turn(producer, inbox):
    for _ in range(4):
        producer.send("T", "")
    assert sorted(row["queue_id"] for row in waiting_rows(inbox)) == [0, 1, 2, 3]


@pytest.mark.parametrize("key", SHARDING_KEYS)
def test_sharding_key_has_javas_hash(key):
    assert [sharded_queue(key, count) for count in (3, 7)] == [
        abs(java_hash_of(key)) % count for count in (3, 7)
    ]


def test_topic_with_priorities_takes_only_a_priority(producer, served, inbox):
    rules = StoreRules(topics={"T": TopicRule(4, 4)}, lowest_priorities={"T": 0})
    replace_durably(inbox / RULES_FILE, rules.encode())
    served.await_tick()
    with pytest.raises(BadInput, match="omit sharding_key"):
        producer.send("T", "", sharding_key="a")
    with pytest.raises(BadInput, match="omit queue_id"):
        producer.send_batch([{"topic": "T", "body": ""}, {"topic": "T", "body": "", "queue_id": 1}])
    producer.send_batch([{"topic": "T", "body": "", "priority": level} for level in (3, 1)])
    assert [row["queue_id"] for row in waiting_rows(inbox)] == [3, 1]


def test_new_number_of_queues_is_noticed(producer, served, inbox, monkeypatch):
    monkeypatch.setattr(gateway_sender, "ROUTE_SECONDS", 0)
    producer.send("T", "a", sharding_key="order-1")
    publish(inbox, {"T": TopicRule(7, 7)})
    served.await_tick()
    producer.send("T", "b", sharding_key="order-1")
    assert [row["queue_id"] for row in waiting_rows(inbox)] == [sharded_queue("order-1", n) for n in (4, 7)]


def test_batch_is_one_file_in_one_queue(producer, inbox):
    keys = producer.send_batch(
        [{"topic": "T", "body": "a"}, {"topic": "T", "body": "b", "sharding_key": "order-1", "tags": "t"}]
    )
    rows = waiting_rows(inbox)
    assert [parse_properties(row["properties_raw"])["UNIQ_KEY"] for row in rows] == keys
    assert ({row["queue_id"] for row in rows}, len([*inbox.glob("*.jsonl")])) == (
        {sharded_queue("order-1", 4)},
        1,
    )


@pytest.mark.parametrize(
    ("first", "second", "named"),
    [
        ({}, {"topic": "U"}, "`topic`"),
        ({}, {"delay": "1s"}, "`delay`"),
        ({}, {"deliver_at": START_MS}, "`deliver_at`"),
        ({"sharding_key": "Aa"}, {"sharding_key": "BB"}, "`sharding_key`"),
        ({"sharding_key": ""}, {"queue_id": 0}, "`queue_id`"),
        ({"body": "x" * 3_000_000}, {"body": "x" * 3_000_000}, "max_message_bytes"),
    ],
)
def test_batch_that_cannot_be_atomic_is_refused_by_name(producer, inbox, first, second, named):
    failure = failure_of(
        producer.send_batch, [{"topic": "T", "body": "b", **each} for each in (first, second)]
    )
    assert (type(failure), named in str(failure), waiting_rows(inbox)) == (BadInput, True, [])


def test_huge_batch_is_read_only_up_to_the_limit(producer, inbox):
    messages = itertools.repeat({"topic": "T", "body": "x" * 2**20}, 400)
    with pytest.raises(BadInput) as raised:
        producer.send_batch(messages)
    assert (raised.value.code, waiting_rows(inbox)) == ("INPUT_LIMIT_EXCEEDED", [])
    assert len(list(messages)) == 400 - 4


def test_transactions_are_refused_before_they_run(producer):
    arguments = {"local_transaction": lambda _: pytest.fail("called"), "producer_group": "g"}
    failures = (
        failure_of(producer.send_in_transaction, "T", "b", **arguments),
        failure_of(asyncio.run, producer.send_in_transaction_async("T", "b", **arguments)),
    )
    assert [each.code for each in failures] == ["ROCKETMQ_UNSUPPORTED"] * 2


def test_refusals_have_the_gateways_reason(producer, served, inbox):
    publish(
        inbox,
        {"T": TopicRule(2, 2), "R": TopicRule(2, 2, "it is read-only")},
        autoCreateTopicEnable="false",
        maxMessageSize=1024,
    )
    served.await_tick()
    for arguments, code, reason in (
        ({"topic": "T", "body": "b", "queue_id": 2}, "INVALID_ROWS", "queues 0 to 1"),
        ({"topic": "T", "body": "x" * 2_000_000}, "INVALID_ROWS", "maxMessageSize"),
        ({"topic": "U", "body": "b"}, "ROCKETMQ_TOPIC_NOT_FOUND", "autoCreateTopicEnable"),
        ({"topic": "R", "body": "b"}, "ROCKETMQ_ACCESS_DENIED", "read-only"),
    ):
        failure = failure_of(producer.send, **arguments)
        assert (failure.code, reason in str(failure), "Nothing was sent" in str(failure)) == (
            code,
            True,
            True,
        )
    producer.send("T", "valid")
    assert bodies(inbox) == ["valid"]


def test_full_inbox_can_be_retried(inbox):
    with serving(inbox, {"inbox_bytes": 1}) as full:
        failure = failure_of(Producer(f"rocketmq://{full.address}").send, "T", "b")
    assert (failure.code, waiting_rows(inbox)) == ("ROCKETMQ_BUSY", [])


def test_keys_come_from_the_environment_and_tls_from_an_endpoint(inbox, tmp_path, monkeypatch):
    certificate, key = make_certificate(tmp_path)
    with serving(inbox, keys=KEYS, tls_cert=certificate, tls_key=key) as guarded:
        endpoint = Endpoint(guarded.address, tls_ca=certificate)
        assert failure_of(Producer(endpoint).send, "T", "unsigned").code == "ROCKETMQ_ACCESS_DENIED"
        monkeypatch.setenv(ACCESS_KEY, KEYS.access_key)
        monkeypatch.setenv(SECRET_KEY, KEYS.secret_key)
        assert "TLS" in str(failure_of(Producer(f"rocketmq://{guarded.address}").send, "T", "plain"))
        signing = Producer(endpoint)
        for body in "ab":
            signing.send("T", body)
    assert bodies(inbox) == ["a", "b"]


def test_untrusted_certificate_names_the_python_argument(inbox, tmp_path):
    certificate, key = make_certificate(tmp_path)
    with serving(inbox, tls_cert=certificate, tls_key=key) as guarded:
        failure = failure_of(Producer(Endpoint(guarded.address, tls=True)).send, "T", "a")
    assert (failure.code, "`tls_ca`" in str(failure), "--" in str(failure)) == (
        "ROCKETMQ_TLS_FAILED",
        True,
        False,
    )


@pytest.mark.parametrize(
    "address", ["localhost:9876", "127.0.0.1:9876", "[::1]:9876", "127.0.0.1:9876;127.0.0.2:9876"]
)
def test_address_without_a_scheme_is_refused(tmp_path, monkeypatch, address):
    monkeypatch.chdir(tmp_path)
    for _ in range(2):  # the second time, a directory has that name
        with pytest.raises(BadInput) as raised:
            Producer(address)
        assert (raised.value.code, f"rocketmq://{address}" in str(raised.value)) == ("INVALID_PATH", True)
        Producer(f"./{address}")
    assert [path.name for path in tmp_path.iterdir()] == [address]


def test_lost_reply_is_an_unknown_outcome_and_is_not_repeated(producer, inbox, monkeypatch):
    reply = broker.Broker._reply

    def lose_acknowledgement(self, connection, opaque, code, fields=None, **others):
        if fields:
            connection.socket.shutdown(socket.SHUT_RDWR)
        else:
            reply(self, connection, opaque, code, fields, **others)

    with monkeypatch.context() as patch:
        patch.setattr(broker.Broker, "_reply", lose_acknowledgement)
        failure = failure_of(producer.send, "T", "a", unique_key="key-1")
    producer.send("T", "b")
    assert (failure.code, "key-1" in str(failure), bodies(inbox)) == (
        "SEND_OUTCOME_UNKNOWN",
        True,
        ["a", "b"],
    )


def test_restart_of_the_gateway_fails_only_the_sends_in_between(inbox, monkeypatch):
    monkeypatch.setattr(gateway_sender, "ROUTE_SECONDS", 600)
    with GatewayProcess(inbox) as gateway:
        idle, busy = (Producer(f"rocketmq://{gateway.address}") for _ in range(2))
        idle.send("T", "a")
        busy.send("T", "b")
        gateway.kill()
        failure = failure_of(busy.send, "T", "lost")
        gateway.start()
        idle.send("T", "c")
        busy.send("T", "d")
    assert (failure.code, "Nothing was sent" in str(failure)) == ("ROCKETMQ_UNREACHABLE", True)
    assert sorted(bodies(inbox)) == list("abcd")


def test_connection_that_has_gone_silent_is_replaced_before_a_send(producer, inbox, monkeypatch):
    producer.send("T", "a")
    silent, receive = [], Connection.receive

    def time_out_once(connection):
        if silent:
            return receive(connection)
        silent.append(connection)
        raise connection._failed(TimeoutError())

    monkeypatch.setattr(Connection, "receive", time_out_once)
    producer.send("U", "b")
    assert (len(silent), bodies(inbox)) == (1, ["a", "b"])


def test_name_server_of_a_cluster_is_refused(cluster):
    cluster.create("T")
    assert failure_of(Producer(f"rocketmq://{cluster.address}").send, "T", "b").code == "ROCKETMQ_UNSUPPORTED"


def test_threads_forks_and_pickles_share_a_producer(producer, inbox):
    producer.send("T", "first")
    if (pid := os.fork()) == 0:
        try:
            producer.send("T", "forked")
        finally:
            os._exit(0)
    in_threads(*(lambda name=name: [producer.send("T", f"{name}{n}") for n in range(10)] for name in "ABCD"))
    os.waitpid(pid, 0)
    pickle.loads(pickle.dumps(producer)).send("T", "pickled")
    sent = bodies(inbox)
    assert (len(sent), sent.count("forked"), sent[-1]) == (43, 1, "pickled")
    assert all(
        [each for each in sent if each[0] == name] == [f"{name}{n}" for n in range(10)] for name in "ABCD"
    )


@pytest.mark.parametrize(
    "address", ["rocketmq://", "rocketmq://host", "rocketmq://a:1;b:2", "rocketmq://k:secret@a:1"]
)
def test_invalid_address_is_refused(address):
    failure = failure_of(Producer, address)
    assert (failure.code, "secret" in str(failure)) == ("INVALID_OPTION", False)


@pytest.mark.parametrize("is_remote", [True, False])
def test_producer_needs_no_other_package(served, inbox, is_remote):
    target = f"rocketmq://{served.address}" if is_remote else inbox
    subprocess.run([sys.executable, "-I", "-S", "-c", WITHOUT_PACKAGES, PROJECT / "src", target], check=True)
    assert len(waiting_rows(inbox)) == 4


@pytest.mark.slow
def test_wheel_sends_without_its_dependencies(installed, tmp_path):
    send_without_dependencies(installed.wheel, installed.command, tmp_path)


@pytest.mark.slow
def test_store_gets_the_same_messages_as_from_a_directory(producer, served, inbox, opened, tmp_path):
    stored = []
    for sender, directory in ((producer, inbox), (Producer(tmp_path / "local"), tmp_path / "local")):
        store, shared = opened(), {"now_ms": START_MS}
        for key in SHARDING_KEYS:
            named = {"tags": "t", "keys": "k", "properties": {"p": "1"}, "unique_key": f"u{key}"}
            sender.send("T", key or b"\xff", sharding_key=key, **named, **shared)
        reminder = {"unique_key": "meeting", "queue_id": 1, "delay": timedelta(days=1), **shared}
        sender.send("T", "cancelled", **reminder)
        sender.cancel("T", "meeting", **shared)
        sender.send("T", "kept", **reminder)
        store.drain(directory, now_ms=START_MS)
        store.dispatch(now_ms=START_MS)
        store.deliver(now_ms=START_MS + 86_400_000)
        stored.append(
            [
                (bytes(row.body), row.queue_id, row.properties)
                for row in log_records(store)
                if row.topic == "T"
            ]
        )
    remote, local = stored
    assert remote[:-1] == local[:-1]
    assert [each[-1][:2] for each in stored] == [(b"kept", 1)] * 2
    assert len(remote) == len(SHARDING_KEYS) + 1
