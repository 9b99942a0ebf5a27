"""An in-process name server and brokers on loopback, with the faults that real ones cannot produce on demand."""

import json
import re
import socket
import struct
import threading
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import dataclass, replace

from commitlake.pipelines.brokers.remoting.frames import encode_reply
from commitlake.pipelines.brokers.remoting.server import (
    RemotingServer,
    broker_entry,
    encode_record,
    queues_entry,
)
from commitlake.pipelines.storage.log.priority import PRIORITY
from commitlake.pipelines.storage.rocketmq.hashing import java_hash_of

STORED_MS = 1_700_000_000_000
# The queue entries that one filtered pull examines.
FILTERED_ENTRIES = 800
TOO_LARGE = "the message is illegal, maybe msg body or properties length not matched"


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
        born_host, store_host = (
            (bytes(15) + b"\1" if self.sys_flag & bit else bytes([10, 0, 0, 1])) + (10911).to_bytes(4)
            for bit in (0x10, 0x20)
        )
        record = encode_record(
            topic, queue_id, offset, self.body, physical_offset=self.physical_offset, properties=self.properties,
            born=(self.stored_ms - 5, born_host), stored=(self.stored_ms, store_host), flag=self.flag,
            sys_flag=self.sys_flag,
        )  # fmt: skip
        # Byte 11 is the last of the body's CRC.
        return record[:11] + bytes([record[11] ^ self.is_corrupt]) + record[12:]


def message_type(properties):
    if "__SHARDINGKEY" in properties:
        return "FIFO"
    return "PRIORITY" if PRIORITY in properties else "NORMAL"


class FakeServer(RemotingServer):
    """Answers requests with `answer(code, fields, body)`: the arguments of `encode_reply`, raw bytes, or None to hang up.

    `fault`, if set, is asked first and may return False to let a request through.
    """

    def __init__(self):
        self.requests, self.fault, self.lock = [], None, threading.Lock()
        super().__init__()

    def reply_to(self, request):
        arguments = request.code, request.fields, request.body
        with self.lock:
            self.requests.append(arguments[:2])
            reply = False if self.fault is None else self.fault(*arguments)
            reply = self.answer(*arguments) if reply is False else reply
        if reply is None or isinstance(reply, bytes):
            return reply
        return encode_reply(reply[0], request.opaque, *reply[1:])


class FakeBroker(FakeServer):
    """A broker. Its replies and their remarks are those of RocketMQ 5.3.3.

    Attributes:
        compacted: The topics with cleanup.policy=COMPACTION. None in a queue is a message that compaction removed.
        uploaded: By queue, the offset below which messages are served from tiered storage.
        deleted_below: By queue, the offset below which the log is deleted although `min_offsets` is not yet corrected.
        topic_types: By topic, the message type that a proxy enforces.
        light_queues: The bodies that were dispatched to each light queue.
    """

    def __init__(self):
        super().__init__()
        self.compacted, self.write_only, self.topic_types = set(), set(), {}
        self.uploaded, self.deleted_below = defaultdict(int), defaultdict(int)
        self.light_queues, self.slave_read_enable, self.is_slave = defaultdict(list), False, lambda: False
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

    def compact(self, topic, queue_id, kept):
        """Remove all messages except those at the offsets `kept`."""
        self.compacted.add(topic)
        stored = self.queues[topic, queue_id]
        stored[:] = [each if offset in kept else None for offset, each in enumerate(stored)]

    def bodies(self, topic, queue_id):
        return [each.body.decode() for each in self.queues[topic, queue_id]]

    def answer(self, code, fields, body):
        if code in (310, 320):
            return self._store(fields, body)
        queue = fields["topic"], int(fields["queueId"])
        if code == 15:
            self.group_offsets[fields["consumerGroup"], *queue] = int(fields["commitOffset"])
            return (0,)
        if self.is_slave() and not self.slave_read_enable:
            return 2, {}, b"", "[REJECTREQUEST]system busy, start flow control for a while"
        if queue[0] in self.write_only:
            return 16, {}, b"", f"the topic[{queue[0]}] pulling message is forbidden"
        return self._pull(
            queue, int(fields["queueOffset"]), int(fields["maxMsgNums"]), fields["subscription"]
        )

    def _pull(self, queue, offset, most, subscription):
        stored, is_compacted = self.queues[queue], queue[0] in self.compacted
        is_tiered = offset < self.uploaded[queue]
        first, end = self.min_offsets[queue], self.uploaded[queue] if is_tiered else len(stored)
        if is_compacted:
            first = next((number for number, each in enumerate(stored) if each), end)
        bounds = {"minOffset": first, "maxOffset": end}
        if offset >= end or (offset < first and not is_compacted):
            return 19 if offset == end else 21, bounds | {"nextBeginOffset": min(max(offset, first), end)}
        # A broker compares hashes, and does not filter a compaction topic at all.
        hashes = {java_hash_of(tag.strip()) for tag in subscription.split("||")}
        is_filtered = subscription != "*" and not is_compacted
        records, status, next_offset = [], "NO_MATCHED_MESSAGE", offset
        for number in range(offset, min(end, offset + FILTERED_ENTRIES) if is_filtered else end):
            if len(records) == min(most, self.pull_limit):
                break
            each, next_offset = stored[number], number + 1
            if not each or (is_filtered and java_hash_of(each.property_map.get("TAGS", "")) not in hashes):
                continue
            if number < self.deleted_below[queue]:
                status = "MESSAGE_WAS_REMOVING"
            else:
                records.append(
                    (replace(each, physical_offset=number) if is_tiered else each).record(*queue, number)
                )
        bounds["nextBeginOffset"] = next_offset
        return (0, bounds, b"".join(records), "FOUND") if records else (20, bounds, b"", status)

    def _rejection(self, fields, body):
        """Return the reply to a send that the proxy or the broker does not accept."""
        topic, is_batch, properties = (
            fields["b"],
            fields["m"] == "true",
            Stored(b"", fields["i"]).property_map,
        )
        actual = message_type(properties)
        if (expected := self.topic_types.get(topic, "MIXED")) not in ("MIXED", actual):
            remark = f"TopicMessageType validate failed, the expected type is {expected}, but actual type is {actual}"
            return 13, {}, b"", remark
        if is_batch and topic.startswith("%RETRY%"):
            return 13, {}, b"", f"batch request does not support retry group {topic}"
        if is_batch and len(body) > self.max_body_bytes:
            return 1, {}, b"", "java.lang.RuntimeException: message body size exceeded"
        if len(body) > self.max_body_bytes or len(fields["i"].encode()) > 32_767 - 64:
            return 13, {}, b"", TOO_LARGE
        if not is_batch and topic in self.compacted and not properties.get("KEYS", "").strip():
            return 13, {}, b"", "Required message key is missing"
        return None

    def _store(self, fields, body):
        if rejection := self._rejection(fields, body):
            return rejection
        messages = [] if fields["m"] == "true" else [(int(fields["h"]), body, fields["i"])]
        while fields["m"] == "true" and body:
            size, _, _, flag, body_bytes = struct.unpack_from(">5i", body)
            messages.append((flag, body[20 : 20 + body_bytes], body[22 + body_bytes : size].decode()))
            body = body[size:]
        queue_id, of_request = int(fields["e"]), Stored(b"", fields["i"]).property_map
        if fields["m"] == "false" and message_type(of_request) == "PRIORITY":
            queue_id = min(int(of_request[PRIORITY]), self.topics[fields["b"]] - 1)
        for flag, own, properties in messages:
            # Only a single send is dispatched to light queues.
            names = Stored(own, properties).property_map.get("INNER_MULTI_DISPATCH")
            for name in names.split(",") if names and fields["m"] == "false" else ():
                self.light_queues[name].append(own.decode())
            self.add(
                fields["b"],
                queue_id,
                own,
                flag=flag,
                properties=properties,
                sys_flag=int(fields["f"]),
            )
        return (0,)


class FakeCluster(FakeServer):
    """The name server. `advertised` overrides a broker's address; None unregisters it.

    `slaves` names the brokers whose master is down. With `is_before_494`, numeric keys in replies are not quoted.
    `has_acting_masters` is RocketMQ 5's `enableSlaveActingMaster`, and `read_only` names brokers without write permission.
    """

    def __init__(self):
        super().__init__()
        self.a, self.b, self.slaves = FakeBroker(), FakeBroker(), set()
        self.brokers, self.advertised = {"broker-a": self.a, "broker-b": self.b}, {}
        self.is_before_494, self.order_topics = False, {}
        self.has_acting_masters, self.read_only = False, set()
        for name, broker in self.brokers.items():
            broker.is_slave = lambda name=name: name in self.slaves

    def create(self, topic, queues=1, brokers="ab"):
        for name in brokers:
            getattr(self, name).topics[topic] = queues

    def answer(self, code, fields, _):
        addresses = {name: self.advertised.get(name, each.address) for name, each in self.brokers.items()}
        registered = {name: each for name, each in self.brokers.items() if addresses[name]}
        if code == 206:
            topics = {topic for each in registered.values() for topic in each.topics}
            return 0, {}, json.dumps({"topicList": list(topics)}).encode()
        groups = {name: broker_entry(name, addresses[name], int(name in self.slaves)) for name in registered}
        if self.has_acting_masters:
            groups = {name: each | {"enableActingMaster": True} for name, each in groups.items()}
        if code == 106:
            return 0, {}, self._json({"brokerAddrTable": groups})
        topic = fields["topic"]
        counts = {name: count for name, each in registered.items() if (count := each.topics.get(topic))}
        acting = self.slaves & groups.keys() if self.has_acting_masters else set()
        for name in acting:
            groups[name]["brokerAddrs"] = {0: addresses[name]}

        def permission(name):
            return 4 * (topic not in self.brokers[name].write_only) + 2 * (
                name not in acting | self.read_only
            )

        route = {
            "brokerDatas": [groups[name] for name in counts],
            "queueDatas": [queues_entry(name, count, permission(name)) for name, count in counts.items()],
            "orderTopicConf": self.order_topics.get(topic),
        }
        return (0, {}, self._json(route)) if counts else (17,)

    def _json(self, value):
        text = json.dumps(value, separators=(",", ":"))
        return (re.sub(r'"(\d+)":', r"\1:", text) if self.is_before_494 else text).encode()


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
