"""The gateway's limits, its failures to write, TLS, and input that is not a valid request."""

import errno
import json
import os
import socket
import ssl
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random

import pytest

from commitlake.pipelines.brokers.gateway import broker, inbox_state, protocol, server
from commitlake.pipelines.brokers.gateway.connection import Connection, ProtocolError
from commitlake.pipelines.brokers.gateway.limits import CONNECTION_BYTES, MAX_HEADER_BYTES, MIB, GatewayLimits
from commitlake.pipelines.brokers.gateway.protocol import ILLEGAL, OK, SEND_V2, UNAVAILABLE
from commitlake.pipelines.brokers.remoting.frames import encode_request
from commitlake.pipelines.messaging.inbox import writing
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED
from tests.brokers.gateway.serving import KEYS, batch_of, end_fields, send_fields, serving, wait_until
from tests.brokers.gateway.test_sends import waiting_bodies
from tests.brokers.remoting.real_cluster import make_certificate
from tests.messaging.inbox.drains import left_in, waiting_rows


def test_oversized_message_is_refused_before_its_body_arrives(served, client, inbox):
    frame = client.encode(SEND_V2, send_fields(), bytes(4 * MIB + 1))
    client.socket.sendall(frame[:1_000])
    assert (client.reply().code, served.server._reserved_bytes) == (ILLEGAL, 0)
    client.socket.sendall(frame[1_000:])
    assert client.send(bytes(4 * MIB)).code == OK
    assert client.request(protocol.HEARTBEAT, {}, b"{}".ljust(MAX_HEADER_BYTES + 1)).code == ILLEGAL
    assert waiting_bodies(inbox) == [bytes(4 * MIB)]


@pytest.mark.parametrize(
    "start",
    [
        struct.pack(">II", 2**31, 10),
        struct.pack(">II", MIB, MAX_HEADER_BYTES + 1),
        struct.pack(">II", 6, 2) + b"[]",
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01",
    ],
    ids=["frame", "header", "malformed", "HTTP", "TLS"],
)
def test_invalid_frame_closes_only_its_connection_after_the_earlier_replies(served, client, start):
    other = served.connect()
    client.socket.sendall(client.encode(SEND_V2, send_fields(), b"x") + start)
    assert (client.reply().code, client.reply()) == (OK, None)
    assert (other.send().code, served.readings.dropped_connections) == (OK, 1)


def test_grpc_client_learns_why_it_is_refused(served):
    import grpc

    with (
        grpc.insecure_channel(served.address, [("grpc.enable_http_proxy", 0)]) as channel,
        pytest.raises(grpc.RpcError, match="does not speak gRPC"),
    ):
        channel.unary_unary("/apache.rocketmq.v2.MessagingService/QueryRoute")(b"")
    assert "does not speak gRPC" in wait_until(lambda: served.warnings)[-1]


def test_large_frames_wait_for_memory_while_small_ones_pass(served, inbox, monkeypatch):
    served.server._limits = GatewayLimits(stall_seconds=600)
    monkeypatch.setattr(server, "RECEIVING_BYTES", 100_000)
    slow, waiting, small = (served.connect() for _ in range(3))
    frame = slow.encode(SEND_V2, send_fields(), b"a" * 60_000)
    slow.socket.sendall(frame[:-1])
    wait_until(lambda: served.server._reserved_bytes)
    waiting.write(SEND_V2, send_fields(), b"b" * 60_000)
    wait_until(lambda: served.server._waiting)
    assert small.send(b"c").code == OK
    slow.socket.sendall(frame[-1:])
    assert (slow.reply().code, waiting.reply().code) == (OK, OK)
    assert ([body[:1] for body in waiting_bodies(inbox)], served.server._reserved_bytes) == (
        [b"c", b"a", b"b"],
        0,
    )


def test_new_frame_waits_for_few_of_the_stalled_ones(served, monkeypatch):
    monkeypatch.setattr(server, "RECEIVING_BYTES", 100_000)
    stalled = [served.connect() for _ in range(12)]
    served.server._limits = GatewayLimits(stall_seconds=600, frame_seconds=600)
    for count, client in enumerate(stalled):
        client.socket.sendall(client.encode(SEND_V2, send_fields(), bytes(60_000))[:-1])
        wait_until(lambda: served.server._reserved_bytes and len(served.server._waiting) == count)  # noqa: B023
    (client := served.connect()).write(SEND_V2, send_fields(), bytes(60_000))
    wait_until(lambda: len(served.server._waiting) == 12)
    for _ in range(2):
        if not served.readings.messages:
            (holder,) = (each for each in served.server._events if each.reserved_bytes)
            wait_until(lambda: len(holder._received) == holder.reserved_bytes - 1)  # noqa: B023
            holder.progressed_at -= 601
            wait_until(lambda: holder not in served.server._events)  # noqa: B023
            served.await_tick()
    assert client.reply().code == OK
    assert served.readings.dropped_connections <= 2


def test_stalled_frame_keeps_its_memory_while_no_other_needs_it(inbox):
    with serving(inbox, {"stall_seconds": 0}) as served:
        frame = (client := served.connect()).encode(SEND_V2, send_fields(), bytes(MIB))
        client.socket.sendall(frame[:-1])
        served.await_tick()
        client.socket.sendall(frame[-1:])
        assert client.reply().code == OK


@pytest.mark.parametrize(
    "header",
    [b"PROXY TCP4 127.0.0.1 127.0.0.1 1 2\r\n", b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"],
    ids=["version 1", "version 2"],
)
def test_proxy_header_is_named(served, client, header):
    client.socket.sendall(header)
    assert client.reply() is None
    assert "PROXY protocol" in served.warnings[-1]


def test_own_bug_is_no_malformed_request(served, client, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(broker.Broker, "_accept", lambda *_: None + 1)
        assert client.send().code == protocol.OUTCOME_UNKNOWN
    assert ("Traceback" in served.warnings[-2], "TypeError" in served.warnings[-2]) == (True, True)
    assert client.send().code == OK


def test_full_inbox_is_measured_again_once_its_files_change(inbox, monkeypatch):
    """Otherwise, the pause after a measurement is many times its duration."""
    monkeypatch.setattr(inbox_state, "MEASURE_SECONDS", 0.005)
    monkeypatch.setattr(inbox_state, "_BUSY_PART", 1e-12)
    (backlog := inbox / "a.jsonl").write_bytes(bytes(MIB))
    os.utime(inbox, (0, 0))
    space, measured = inbox_state.InboxSpace(inbox, GatewayLimits(MIB, 0)), threading.Event()
    measure, stopped = inbox_state.measure, threading.Event()
    monkeypatch.setattr(inbox_state, "measure", lambda path: (measure(path), measured.set())[0])
    (thread := threading.Thread(target=space.measure_until, args=(stopped,), daemon=True)).start()
    measured.wait()
    assert space.shortage(0)
    backlog.unlink()
    wait_until(lambda: space.shortage(0) is None)
    stopped.set()
    thread.join()


@pytest.mark.parametrize(("limit", "sent_bytes"), [("idle_seconds", 3), ("frame_seconds", 1_000)])
def test_silent_connection_is_closed(inbox, limit, sent_bytes):
    with serving(inbox, {limit: 0.05}) as served:
        client = served.connect()
        client.socket.sendall(client.encode(SEND_V2, send_fields(), bytes(MIB))[:sent_bytes])
        assert client.reply() is None
        wait_until(lambda: served.server._reserved_bytes == 0)


def test_strangers_cannot_use_up_the_connections(inbox):
    with serving(inbox, {"connections": 2}, keys=KEYS) as served:
        first, stranger = served.connect(), served.connect(keys=None)
        assert (first.send().code, stranger.route("T").code) == (OK, OK)
        second = served.connect()
        assert (second.send().code, stranger.reply()) == (OK, None)
        assert served.connect().reply() is None
        assert (first.send().code, second.send().code) == (OK, OK)


def test_client_that_reads_no_replies_is_dropped_at_the_limit(served, client, monkeypatch):
    monkeypatch.setattr(server, "UNSENT_BYTES", 0)
    requests = client.encode(protocol.ROUTE, {"topic": "T"}) * 1_000
    with pytest.raises(ConnectionError):  # noqa: PT012
        while True:
            client.socket.sendall(requests)
    assert served.connect().send().code == OK


def test_client_that_reads_late_gets_every_reply(served, client):
    count, has_blocked = 0, False
    with ThreadPoolExecutor(1) as pool:

        def send():
            nonlocal count
            while not has_blocked:
                client.socket.sendall(client.encode(protocol.ROUTE, {"topic": "T"}) * 1_000)
                count += 1_000
            client.write(SEND_V2, send_fields())

        pool.submit(send)
        has_blocked = wait_until(lambda: bool(served.server._blocked))
        routes = sum(1 for _ in iter(lambda: bool(client.reply().body), False))
    assert routes == count


def test_full_inbox_refuses_sends_but_ends_transactions(inbox, monkeypatch):
    monkeypatch.setattr(inbox_state, "MEASURE_SECONDS", 0.005)
    (inbox / "_kept").mkdir()
    (kept := inbox / "_kept" / "a.jsonl").write_bytes(bytes(MIB - 5_000))
    with serving(inbox, {"inbox_bytes": MIB}) as served:
        client = served.connect()
        transaction = client.begin()
        assert (client.send().code, client.end(transaction, COMMITTED).code) == (UNAVAILABLE, OK)
        wait_until(served.readings.health_problem)
        kept.unlink()
        wait_until(lambda: served.readings.health_problem() is None)
        assert client.send().code == OK


def test_reserve_of_disk_space_is_kept(inbox):
    with serving(inbox, {"free_bytes": 2**60}) as served:
        assert (served.connect().send().code, left_in(inbox)) == (UNAVAILABLE, [])


def no_space(*_):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.parametrize("step", ["flush_descriptor", "move"])
def test_failed_write_is_refused_and_leaves_nothing(served, client, inbox, step):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(writing, step, no_space)
        replies = [client.send(), client.send(properties={"TRAN_MSG": "true"})]
    assert [(reply.code, str(inbox) in reply.remark) for reply in replies] == [(UNAVAILABLE, False)] * 2
    served.await_tick()
    assert (left_in(inbox), served.readings.health_problem()) == ([], None)
    assert client.send().code == OK


def test_commit_that_fails_stays_open(client, inbox):
    transaction = client.begin()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(writing, "move", no_space)
        assert client.end(transaction, COMMITTED).code == UNAVAILABLE
    assert (client.end(transaction, COMMITTED).code, waiting_bodies(inbox)) == (OK, [b"x"])


def test_failed_flush_of_the_name_has_an_unknown_outcome(client, monkeypatch):
    monkeypatch.setattr(broker, "flush_path", no_space)
    assert client.send().code == protocol.OUTCOME_UNKNOWN


def test_tls_carries_pipelined_and_large_sends_and_refuses_plain_text(inbox, tmp_path):
    certificate, key = make_certificate(tmp_path)
    bodies = [bytes([number]) * size for number, size in enumerate([10, 20_000, 3 * MIB, 40_000, 10] * 3)]
    with serving(inbox, tls_cert=certificate, tls_key=key) as served:
        silent, client = served.connect(), served.connect(tls=ssl.create_default_context(cafile=certificate))
        client.socket.sendall(b"".join(client.encode(SEND_V2, send_fields(), body) for body in bodies))
        assert [client.reply().code for _ in bodies] == [OK] * len(bodies)
        silent.write(SEND_V2, send_fields(), b"plain")
        wait_until(lambda: served.readings.dropped_connections)
    assert waiting_bodies(inbox) == bodies


def valid_requests():
    half = end_fields(7, COMMITTED)
    return [
        (SEND_V2, send_fields(properties={"TAGS": "a", "TIMER_DELAY_SEC": "5"}), b"body"),
        (SEND_V2, send_fields(properties={"TRAN_MSG": "true"}), b"body"),
        (protocol.SEND_BATCH, send_fields(), batch_of((b"a", {"KEYS": "k"}), (b"b", {}))),
        (protocol.RECALL, {"topic": "T", "recallHandle": protocol.recall_handle("T", "K")}, b""),
        (protocol.END_TRANSACTION, half, b""),
        (protocol.HEARTBEAT, {}, b'{"producerDataSet":[{"groupName":"g"}]}'),
        (protocol.UNREGISTER, {"producerGroup": "g"}, b""),
        (protocol.ROUTE, {"topic": "T"}, b""),
    ]


def binary_frame(code, fields, body):
    pairs = b"".join(
        len(k).to_bytes(2) + k.encode() + len(v).to_bytes(4) + v.encode() for k, v in fields.items()
    )
    header = struct.pack(">hBhiiII", code, 0, 1, 7, 0, 0, len(pairs)) + pairs
    return struct.pack(">II", 4 + len(header) + len(body), 1 << 24 | len(header)) + header + body


def mutated(chance, data):
    data = bytearray(data)
    for _ in range(chance.randint(1, 3)):
        at = chance.randrange(len(data) + 1)
        data[at : at + chance.choice([0, 1, 1, 1, 4])] = chance.choice(
            [b"", b"\0", b"\xff", b"9", chance.randbytes(1)]
        )
    return bytes(data)


class Chunks:
    """A socket that delivers its data in pieces of random sizes."""

    def __init__(self, chance, data):
        self.chance, self.data = chance, data

    def recv(self, most):
        size = min(most, self.chance.choice([1, 7, 100, 50_000]))
        piece, self.data = self.data[:size], self.data[size:]
        return piece


def decoded(chance, data):
    """Return the bodies of the frames, while checking that the buffer stays within its reservation."""
    connection, bodies = Connection(Chunks(chance, data), "", ""), []
    with suppress(EOFError, ProtocolError):
        while True:
            connection.receive()
            assert len(connection._received) <= max(CONNECTION_BYTES, connection.reserved_bytes)
            for frame in connection.frames(lambda _, size: size < 50_000):
                bodies.append(frame.body)
            connection.reserved_bytes = connection.needed_bytes
            assert connection.needed_bytes <= MAX_HEADER_BYTES + 50_008
    return bodies


@pytest.mark.parametrize("seed", range(3))
def test_decoder_finds_the_same_frames_in_any_pieces_and_survives_damage(seed):
    chance = Random(seed)
    bodies = [chance.randbytes(chance.choice([0, 9, 33_000, 60_000])) for _ in range(20)]
    fields = [{"i": "." * chance.choice([1, 40_000])} for _ in bodies]
    stream = b"".join(
        chance.choice([binary_frame(1, own, body), encode_request(1, 1, own, body)])
        for own, body in zip(fields, bodies, strict=True)
    )
    assert decoded(chance, stream) == [body for body in bodies if len(body) < 50_000]
    for _ in range(1_000):
        code, own, body = chance.choice(valid_requests())
        frame = chance.choice([binary_frame(code, own, body), encode_request(code, 1, own, body)])
        assert decoded(chance, frame + mutated(chance, frame))[0] == body


@pytest.mark.parametrize("keys", [None, KEYS])
def test_every_damaged_request_gets_a_reply(clock, inbox, keys):
    chance = Random(1)
    odd = [
        None,
        True,
        -1,
        2**70,
        1.5,
        float("nan"),
        [],
        {"a": 1},
        "",
        "\ud800",
        "\0\n",
        "9" * 5_000,
        "%RETRY%",
        "-0",
    ]
    with serving(inbox, keys=keys) as served:
        client, codes = served.connect(keys=None), set()
        for _ in range(600):
            code, fields, body = chance.choice(valid_requests())
            if fields and chance.random() < 0.7:
                name = chance.choice(sorted(fields))
                damaged = mutated(chance, fields[name].encode()).decode("latin-1")
                fields[name] = chance.choice([chance.choice(odd), damaged])
            elif code == protocol.HEARTBEAT:
                value = chance.choice(odd)
                shapes = [value, {"producerDataSet": value}, {"producerDataSet": [{"groupName": value}]}]
                body = chance.choice([*map(json.dumps, shapes), "[" * 100_000]).encode()
            else:
                body = mutated(chance, body)
            with suppress(TypeError, UnicodeEncodeError):
                fields = keys.signed(fields, body) if keys else fields
            codes.add(client.request(code, fields, body).code)
        clock.now_ms += 60_000
        served.await_tick()
        assert client.route("T").code == OK
    assert {OK, ILLEGAL} <= codes <= {OK, ILLEGAL, protocol.DENIED, protocol.NO_TOPIC, protocol.TOO_LATE}
    assert all("topic" in row for row in waiting_rows(inbox))
    assert len(served.warnings) < 20


def test_one_way_sends_before_a_close_are_kept(served, client, inbox):
    client.socket.sendall(client.encode(SEND_V2, send_fields(), b"x", is_one_way=True) * 3)
    client.socket.shutdown(socket.SHUT_WR)
    assert (client.reply(), waiting_bodies(inbox)) == (None, [b"x"] * 3)
