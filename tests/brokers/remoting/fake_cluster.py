"""An in-process name server and brokers on loopback, with the faults that real ones cannot produce on demand."""

import json
import socket
import socketserver
import struct
import threading
import zlib
from collections import defaultdict
from contextlib import contextmanager, suppress
from dataclasses import dataclass

STORED_MS = 1_700_000_000_000


@dataclass
class Stored:
    body: bytes
    properties: str = ""
    flag: int = 0
    sys_flag: int = 0
    stored_ms: int = STORED_MS
    physical_offset: int = 0
    is_corrupt: bool = False

    @property
    def property_map(self):
        return dict(pair.split("\x01") for pair in self.properties.split("\x02") if pair)

    def record(self, topic, queue_id, offset):
        crc = zlib.crc32(self.body) & 0x7FFFFFFF ^ self.is_corrupt
        born_host, store_host = (
            (bytes(15) + b"\1" if self.sys_flag & bit else bytes([10, 0, 0, 1])) + (10911).to_bytes(4)
            for bit in (0x10, 0x20)
        )
        properties = self.properties.encode()
        rest = b"".join(
            (
                struct.pack(">Iiiiqq", 0xDAA320A7, crc, queue_id, self.flag, offset, self.physical_offset),
                struct.pack(">iq", self.sys_flag, self.stored_ms - 5) + born_host,
                struct.pack(">q", self.stored_ms) + store_host,
                struct.pack(">iqi", 0, 0, len(self.body)) + self.body,
                bytes([len(topic)]) + topic.encode() + len(properties).to_bytes(2) + properties,
            )
        )
        return (len(rest) + 4).to_bytes(4) + rest


def frame(code, opaque, fields=None, body=b"", remark=None, flag=1):
    header = {"code": code, "opaque": opaque, "flag": flag, "remark": remark}
    encoded = json.dumps(
        header | {"extFields": {name: str(value) for name, value in (fields or {}).items()}}
    ).encode()
    return struct.pack(">II", 4 + len(encoded) + len(body), len(encoded)) + encoded + body


class FakeServer(socketserver.ThreadingTCPServer):
    """Answers each request with `answer(code, fields, body)`: the arguments of `frame`, raw bytes, or None to hang up.

    `fault`, if set, is asked first and may return False to let a request through.
    """

    daemon_threads, block_on_close, request_queue_size = True, False, 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), None)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.requests, self.fault, self.lock = [], None, threading.Lock()
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def finish_request(self, connection, _):
        with connection.makefile("rb") as incoming, suppress(OSError):
            while len(prefix := incoming.read(8)) == 8 and prefix[0] == 0:
                length, header_bytes = struct.unpack(">II", prefix)
                header, body = (
                    json.loads(incoming.read(header_bytes)),
                    incoming.read(length - 4 - header_bytes),
                )
                request = header["code"], header["extFields"], body
                with self.lock:
                    self.requests.append(request[:2])
                    reply = False if self.fault is None else self.fault(*request)
                    reply = self.answer(*request) if reply is False else reply
                if reply is None:
                    return
                connection.sendall(
                    reply if isinstance(reply, bytes) else frame(reply[0], header["opaque"], *reply[1:])
                )

    def stop(self):
        self.shutdown()
        self.server_close()


class FakeBroker(FakeServer):
    def __init__(self):
        super().__init__()
        self.topics, self.queues, self.min_offsets = {}, defaultdict(list), defaultdict(int)
        self.group_offsets, self.log_end, self.pull_limit, self.max_body_bytes = {}, 0, 32, 4 * 1024**2

    def add(self, topic, queue_id, *bodies, **fields):
        for body in bodies:
            self.log_end += 1_000
            own = {
                "physical_offset": self.log_end,
                "properties": f"UNIQ_KEY\x01U{self.address[10:]}-{self.log_end}\x02",
            }
            self.queues[topic, queue_id].append(
                Stored(body.encode() if isinstance(body, str) else body, **own | fields)
            )

    def bodies(self, topic, queue_id):
        return [each.body.decode() for each in self.queues[topic, queue_id]]

    def answer(self, code, fields, body):
        if code in (310, 320):
            return self._store(fields, body)
        queue = fields["topic"], int(fields["queueId"])
        if code == 15:
            self.group_offsets[fields["consumerGroup"], *queue] = int(fields["commitOffset"])
            return (0,)
        offset, first, end = int(fields["queueOffset"]), self.min_offsets[queue], len(self.queues[queue])
        bounds = {"minOffset": first, "maxOffset": end}
        if not first <= offset < end:
            return 19 if offset == end else 21, bounds | {"nextBeginOffset": min(max(offset, first), end)}
        found = self.queues[queue][offset : offset + min(int(fields["maxMsgNums"]), self.pull_limit)]
        records = b"".join(each.record(*queue, number) for number, each in enumerate(found, offset))
        return 0, bounds | {"nextBeginOffset": offset + len(found)}, records

    def _store(self, fields, body):
        if len(body) > self.max_body_bytes:
            return 13, {}, b"", "the message is illegal"
        messages = [] if fields["m"] == "true" else [(int(fields["h"]), body, fields["i"])]
        while fields["m"] == "true" and body:
            size, _, _, flag, body_bytes = struct.unpack_from(">5i", body)
            messages.append((flag, body[20 : 20 + body_bytes], body[22 + body_bytes : size].decode()))
            body = body[size:]
        for flag, own, properties in messages:
            self.add(
                fields["b"],
                int(fields["e"]),
                own,
                flag=flag,
                properties=properties,
                sys_flag=int(fields["f"]),
            )
        return (0,)


class FakeCluster(FakeServer):
    """The name server. `advertised` overrides a broker's address; None unregisters it."""

    def __init__(self):
        super().__init__()
        self.a, self.b, self.slaves = FakeBroker(), FakeBroker(), set()
        self.brokers, self.advertised = {"broker-a": self.a, "broker-b": self.b}, {}

    def create(self, topic, queues=1, brokers="ab"):
        for name in brokers:
            getattr(self, name).topics[topic] = queues

    def answer(self, code, fields, _):
        addresses = {name: self.advertised.get(name, each.address) for name, each in self.brokers.items()}
        registered = {name: each for name, each in self.brokers.items() if addresses[name]}
        if code == 206:
            topics = {topic for each in registered.values() for topic in each.topics}
            return 0, {}, json.dumps({"topicList": list(topics)}).encode()
        counts = {
            name: count for name, each in registered.items() if (count := each.topics.get(fields["topic"]))
        }
        route = {
            "brokerDatas": [
                {
                    "brokerName": name,
                    "cluster": "DefaultCluster",
                    "brokerAddrs": {int(name in self.slaves): addresses[name]},
                }
                for name in counts
            ],
            "queueDatas": [
                {"brokerName": name, "readQueueNums": count, "writeQueueNums": count, "perm": 6}
                for name, count in counts.items()
            ],
        }
        return (0, {}, json.dumps(route).encode()) if counts else (17,)


@contextmanager
def fake_cluster():
    cluster = FakeCluster()
    try:
        yield cluster
    finally:
        for server in (cluster, cluster.a, cluster.b):
            server.stop()


@contextmanager
def closed_port():
    """Yield a loopback address that refuses connections. It stays bound, so that nothing else can take it."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"
