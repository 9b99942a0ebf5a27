"""The remoting client against a fake cluster. No Spark."""

import json
import pickle
import ssl
import struct
import subprocess
import zlib

import pytest

from commitlake.pipelines.brokers.broker_files.records import bodies
from commitlake.pipelines.brokers.remoting import connection, pulling
from commitlake.pipelines.brokers.remoting.access import Access, Endpoint, Keys, resolve_access
from commitlake.pipelines.brokers.remoting.batches import batch_entry
from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.brokers.remoting.errors import RemotingError
from commitlake.pipelines.brokers.remoting.frames import decode_frame, encode_reply, encode_request
from commitlake.pipelines.brokers.remoting.pulled_records import message_ids, parse_records
from commitlake.pipelines.brokers.remoting.pulling import PullRange, offset_at_time, pull_range
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue, parse_route
from commitlake.pipelines.errors import BadInput, StoreError
from tests.brokers.remoting.fake_cluster import STORED_MS, Stored
from tests.brokers.remoting.real_cluster import make_certificate

QUEUE = RemoteQueue("T", "broker-a", 0)


@pytest.fixture
def client(cluster):
    cluster.create("T")
    with Client(resolve_access(cluster.address)) as opened:
        yield opened


def failure_of(function, *arguments):
    with pytest.raises(StoreError) as raised:
        function(*arguments)
    return raised.value


def pulled(client, cluster, start, end, **options):
    windows = list(pull_range(client, PullRange(QUEUE, cluster.a.address, start, end), **options))
    return [int(body) for each in windows for body in bodies(each.records).to_pylist()], sum(
        w.lost for w in windows
    )


def fill(cluster, count):
    cluster.a.add("T", 0, *map(str, range(count)))


@pytest.mark.parametrize("pull_limit", [1, 8, 32, 1_000])
def test_range_is_read_in_order(client, cluster, pull_limit):
    fill(cluster, 700)
    cluster.a.pull_limit = pull_limit
    assert pulled(client, cluster, 3, 650) == (list(range(3, 650)), 0)


def test_window_ends_early_when_messages_grow(client, cluster, monkeypatch):
    monkeypatch.setattr(pulling, "WINDOW_BYTES", 50_000)
    cluster.a.add("T", 0, *(str(n).rjust(1 if n < 40 else 4_000) for n in range(400)))
    cluster.a.pull_limit = 2
    windows = list(pull_range(client, PullRange(QUEUE, cluster.a.address, 0, 400)))
    assert [offset for each in windows for offset in each.records.queue_offset] == list(range(400))
    assert max(len(each.records.piece) for each in windows) < 200_000


def test_expired_offsets_are_lost(client, cluster):
    fill(cluster, 100)
    cluster.a.min_offsets["T", 0] = 70
    assert pulled(client, cluster, 0, 100) == (list(range(70, 100)), 70)


def test_console_reset_is_not_followed(client, cluster):
    fill(cluster, 5)
    replies = [(21, {"nextBeginOffset": 4, "minOffset": 0, "maxOffset": 5}, b"", "OFFSET_RESET")]
    cluster.a.fault = lambda *_: replies.pop() if replies else False
    assert pulled(client, cluster, 0, 5) == ([0, 1, 2, 3, 4], 0)


def test_pull_without_progress_fails(client, cluster):
    cluster.a.fault = lambda *_: (19, {"nextBeginOffset": 0, "minOffset": 0, "maxOffset": 5})
    assert failure_of(pulled, client, cluster, 0, 5).code == "ROCKETMQ_BUSY"


def test_truncation_during_read_fails(client, cluster):
    fill(cluster, 3)
    assert failure_of(pulled, client, cluster, 0, 5).code == "ROCKETMQ_QUEUE_CHANGED"


def test_corrupt_body_stops_after_its_predecessors(client, cluster):
    fill(cluster, 5)
    cluster.a.queues["T", 0][2].is_corrupt = True
    windows = pull_range(client, PullRange(QUEUE, cluster.a.address, 0, 5))
    assert next(windows).next_offset == 2
    assert failure_of(next, windows).code == "ROCKETMQ_CORRUPT"
    assert pulled(client, cluster, 0, 5, skip_corrupt=True) == ([0, 1, 3, 4], 1)


@pytest.mark.parametrize("is_compressed", [False, True])
def test_inner_batch_is_unwrapped(client, cluster, is_compressed):
    batch = b"".join(batch_entry(n, b"%d" % n, b"TAGS\x01t\x02") for n in range(3))
    stored = Stored(zlib.compress(batch) if is_compressed else batch, sys_flag=0xC0 | is_compressed)
    cluster.a.fault = lambda *_: (
        0,
        {"nextBeginOffset": 3, "minOffset": 0, "maxOffset": 3},
        stored.record("T", 0, 0),
    )
    assert pulled(client, cluster, 1, 3) == ([1, 2], 0)
    assert parse_records(stored.record("T", 0, 0)).sys_flag.tolist() == [0, 0, 0]


def test_message_ids_of_both_address_families():
    data = Stored(b"a", physical_offset=1).record("T", 0, 0) + Stored(b"b", sys_flag=0x30).record("T", 0, 1)
    assert message_ids(parse_records(data)).to_pylist() == [
        "0A00000100002A9F0000000000000001",
        f"{1:032X}00002A9F{0:016X}",
    ]


@pytest.mark.parametrize(("after_ms", "offset"), [(-1, 2), (30, 3), (31, 4), (90, 9), (91, 10)])
def test_offset_at_time(client, cluster, after_ms, offset):
    for number in range(10):
        cluster.a.add("T", 0, "m", stored_ms=STORED_MS + 10 * number)
    assert offset_at_time(client, PullRange(QUEUE, cluster.a.address, 2, 10), STORED_MS + after_ms) == offset


def test_next_name_server_is_tried(cluster, closed_port):
    cluster.create("T", 2)
    with Client(resolve_access(f"{closed_port};{cluster.address}")) as client:
        assert [(q.broker_name[-1], q.queue_id) for q in client.route("T").write_queues] == [
            ("a", 0), ("b", 0), ("a", 1), ("b", 1),
        ]  # fmt: skip
        assert failure_of(client.route, "Missing").code == "ROCKETMQ_TOPIC_NOT_FOUND"


def test_unreachable_advertised_address_is_named(client, cluster, closed_port):
    failure = failure_of(client.pull_one, QUEUE, closed_port, 0)
    assert failure.code == "ROCKETMQ_UNREACHABLE"
    assert f"broker-a at {closed_port}" in str(failure)
    assert pickle.loads(pickle.dumps(failure)).is_transient


@pytest.mark.parametrize(
    ("reply", "code"),
    [
        (b"\0\0\x12\x04\0\0\0\0\0", "ROCKETMQ_GRPC_PORT"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "ROCKETMQ_INVALID_REPLY"),
        (struct.pack(">II", 2**30, 2), "ROCKETMQ_INVALID_REPLY"),
        (struct.pack(">II", 6, 2) + b"[]", "ROCKETMQ_INVALID_REPLY"),
        ((0, {}, b"{}"), "ROCKETMQ_INVALID_REPLY"),
        (None, "ROCKETMQ_UNREACHABLE"),
        (encode_reply(0, 999), "ROCKETMQ_UNREACHABLE"),  # a reply to another request, then silence
        (encode_request(40, 1, {}), "ROCKETMQ_UNREACHABLE"),  # a notification, then silence
        ((1, {}, b"", "AclException: Check signature failed"), "ROCKETMQ_ACCESS_DENIED"),
        ((3,), "ROCKETMQ_UNSUPPORTED"),
    ],
)
def test_bad_reply(client, cluster, monkeypatch, reply, code):
    monkeypatch.setattr(connection, "REQUEST_SECONDS", 0.3 if code == "ROCKETMQ_UNREACHABLE" else 20)
    cluster.fault = lambda *_: reply
    assert failure_of(client.route, "T").code == code


def test_binary_header():
    fields = b"\0\x06offset\0\0\0\x0242"
    header = struct.pack(">hBhiiI", 19, 0, 479, 7, 1, 2) + b"ok" + len(fields).to_bytes(4) + fields
    assert decode_frame(b"\0\0\0\0\x01\0\0\0", header, b"") == (
        19,
        7,
        True,
        "ok",
        {"offset": "42"},
        b"",
        False,
    )


def test_route_falls_back_to_a_slave():
    route = {
        "brokerDatas": [{"brokerName": "a", "brokerAddrs": {"2": "h:2", "1": "h:1"}}],
        "queueDatas": [{"brokerName": "a", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}],
    }
    parsed = parse_route("T", json.dumps(route).encode())
    assert (parsed.brokers["a"].address, parsed.brokers["a"].is_master, parsed.write_queues) == (
        "h:1",
        False,
        [],
    )
    with pytest.raises(RemotingError) as raised:
        parse_route("T", json.dumps(route | {"topicQueueMappingByBroker": {"a": {}}}).encode())
    assert raised.value.code == "ROCKETMQ_UNSUPPORTED"


@pytest.mark.parametrize(
    ("permission", "masters", "is_master"),
    [(6, None, True), (4, {"a": "h:1"}, True), (4, {}, False), (4, {"a": "returned:1"}, False)],
)
def test_only_the_list_of_brokers_tells_an_acting_slave_from_a_master(permission, masters, is_master):
    route = {
        "brokerDatas": [{"brokerName": "a", "brokerAddrs": {"0": "h:1"}, "enableActingMaster": True}],
        "queueDatas": [{"brokerName": "a", "readQueueNums": 1, "writeQueueNums": 1, "perm": permission}],
    }
    assert parse_route("T", json.dumps(route).encode(), lambda: masters).brokers["a"].is_master is is_master


def test_namespaces(cluster):
    for topic in ("shop%T", "%DLQ%shop%billing", "other%U", "V"):
        cluster.create(topic)
    with Client(resolve_access(Endpoint(cluster.address, "shop", "instance-1")), "g") as client:
        assert client.topics() == ["%DLQ%billing", "T"]
        client.pull_one(QUEUE, client.address_of(QUEUE), 0)
    fields = cluster.a.requests[0][1]
    assert [fields[name] for name in ("topic", "consumerGroup", "ns", "nsd")] == [
        "shop%T",
        "shop%g",
        "instance-1",
        "true",
    ]


def test_keys_stay_out_of_text(cluster):
    access = Access((cluster.address,), keys=Keys("alice-key", "alice-secret", "alice-token"))
    cluster.fault = lambda *_: (16, {}, b"", "User:alice-key is not found")
    with Client(access) as client:
        failure = failure_of(client.route, "T")
    assert failure.code == "ROCKETMQ_ACCESS_DENIED"
    assert "alice" not in f"{failure} {access}"
    assert cluster.requests[0][1]["SecurityToken"] == "alice-token"
    assert "alice-secret" not in str(cluster.requests)


def test_half_a_key_pair_is_rejected():
    assert failure_of(Keys.from_environment, {"ROCKETMQ_ACCESS_KEY": "a"}).code == "ROCKETMQ_KEYS_INCOMPLETE"


@pytest.mark.parametrize(
    "namesrv", ["", "host", "host:0", "host:99999", "http://host:1", "me:hunter2@host:1"]
)
def test_invalid_address(namesrv):
    with pytest.raises(BadInput) as raised:
        resolve_access(namesrv)
    assert "hunter2" not in str(raised.value)


def test_tls_verifies_certificates(cluster, tmp_path):
    cluster.create("T")

    def route(**options):
        with Client(resolve_access(Endpoint(cluster.address, **options))) as client:
            return client.route("T")

    assert failure_of(lambda: route(tls=True)).code in ("ROCKETMQ_TLS_FAILED", "ROCKETMQ_UNREACHABLE")
    certificate, key = make_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    accept = cluster.get_request
    cluster.get_request = lambda: (context.wrap_socket(accept()[0], server_side=True), None)
    assert (
        route(tls_ca=certificate).topic
        == route(tls_ca=certificate, tls_server_name="rocketmq.test").topic
        == "T"
    )
    assert failure_of(lambda: route(tls=True)).code == "ROCKETMQ_TLS_FAILED"
    assert (
        failure_of(lambda: route(tls_ca=certificate, tls_server_name="other.test")).code
        == "ROCKETMQ_TLS_FAILED"
    )
    assert failure_of(lambda: route(tls_ca=key)).code == "INVALID_OPTION"


def test_tls_trusts_an_authority_without_key_usage(cluster, tmp_path):
    cluster.create("T")
    (tmp_path / "names").write_text("subjectAltName=DNS:rocketmq.test")
    for command in (
        "req -x509 -newkey rsa:2048 -nodes -subj /CN=authority -keyout ca.key -out ca.pem",
        "req -newkey rsa:2048 -nodes -subj /CN=rocketmq.test -keyout server.key -out server.csr",
        "x509 -req -in server.csr -CA ca.pem -CAkey ca.key -set_serial 1 -extfile names -out server.pem",
    ):
        subprocess.run(["openssl", *command.split()], cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem", tmp_path / "server.key")
    accept = cluster.get_request
    cluster.get_request = lambda: (context.wrap_socket(accept()[0], server_side=True), None)
    endpoint = Endpoint(cluster.address, tls_ca=tmp_path / "ca.pem", tls_server_name="rocketmq.test")
    with Client(resolve_access(endpoint)) as client:
        assert client.route("T").topic == "T"


def test_route_of_a_name_server_before_494(client, cluster):
    cluster.is_before_494 = True
    assert client.route("T").brokers["broker-a"].address == cluster.a.address
    body = (
        b'{"brokerDatas":[{"brokerAddrs":{1:"h:1",0:"h:0"},"brokerName":"a,1:"}],'
        b'"queueDatas":[{"brokerName":"a,1:","perm":6,"readQueueNums":1,"writeQueueNums":1}]}'
    )
    assert parse_route("T", body).brokers["a,1:"].address == "h:0"


def test_default_slave_is_unreachable(client, cluster):
    cluster.slaves.add("broker-a")
    failure = pickle.loads(pickle.dumps(failure_of(client.pull_one, QUEUE, cluster.a.address, 0)))
    assert failure.code == "ROCKETMQ_UNREACHABLE"
    assert "slaveReadEnable" in str(failure)


@pytest.mark.parametrize("kept", [[0, 7, 50, 51, 99], [60, 99], [99]])
def test_gaps_of_compaction_are_not_lost(client, cluster, kept):
    fill(cluster, 100)
    cluster.a.compact("T", 0, kept)
    assert pulled(client, cluster, 0, 100) == (kept, 0)


def test_long_gap_is_crossed_at_once(client, cluster):
    cluster.a.compacted.add("T")
    cluster.a.queues["T", 0] = [Stored(b"0"), *[None] * 100_000, Stored(b"1")]
    assert pulled(client, cluster, 0, 100_002) == ([0, 1], 0)
    assert len(cluster.a.requests) < 10


def test_deleted_log_is_lost_before_min_offset_shows_it(client, cluster):
    fill(cluster, 100)
    cluster.a.deleted_below["T", 0] = 70
    assert pulled(client, cluster, 10, 100) == (list(range(70, 100)), 60)
