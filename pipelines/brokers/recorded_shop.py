"""The demo's source: a read-only name server and broker on one loopback port, which serve the shop's recording.

The shop's topics are a real broker's records, byte for byte (scripts/record_shop.py). The topic Binlog has the bodies that
Canal produced from a real MySQL (scripts/record_binlog.py), in records that are encoded here.
"""

import gzip
import json
import os
import socket
import tarfile
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import numpy as np

from commitlake.pipelines.brokers.broker_files.records import read_fields, walk
from commitlake.pipelines.brokers.remoting import client
from commitlake.pipelines.brokers.remoting.frames import Frame, encode_reply
from commitlake.pipelines.brokers.remoting.server import (
    LOOPBACK,
    RemotingServer,
    broker_entry,
    encode_record,
    queues_entry,
)
from commitlake.pipelines.engine.runtime.resources import SAMPLE
from commitlake.pipelines.errors import BadInput

BROKER, BINLOG = "broker-a", "Binlog"
_READ_ONLY = 4
# A broker's default limit for one pull.
_PULL_MESSAGES = 32
_HOST = socket.inet_aton(LOOPBACK) + (10911).to_bytes(4)

# The encoded records of each topic and queue id, by queue offset.
Queues = Mapping[tuple[str, int], list[bytes]]


@contextmanager
def serve_shop(port: int = 0) -> Iterator[str]:
    """Serve the recording, and yield its address. Port 0 picks a free port.

    Raises:
        BadInput: If the port cannot be bound.
    """
    queues = shop_queues() | {(BINLOG, 0): _binlog_records()}
    try:
        server = RecordedBroker(queues, port)
    except OSError as failure:
        raise BadInput(
            f"Cannot listen on {LOOPBACK}:{port} ({os.strerror(failure.errno or 0)}); stop the program that uses the "
            "port, or choose another --port.",
            code="PORT_UNAVAILABLE",
        ) from failure
    try:
        yield server.address
    finally:
        server.stop()


def shop_queues() -> dict[tuple[str, int], list[bytes]]:
    """Split the recorded broker's commit log, which is one segment, into its queues."""
    with tarfile.open(SAMPLE / "broker.tar.gz") as archive:
        segment = archive.extractfile(f"store/commitlog/{0:020}")
        assert segment is not None, "the segment is a regular file"
        log = segment.read()
    piece = memoryview(log)
    records = read_fields(piece, np.array(walk(piece, 0, len(log)).starts, np.int64))
    queues = defaultdict(list)
    for index, start in enumerate(records.starts):
        topic = log[records.topic_at[index] : records.topic_end[index]].decode()
        queues[topic, int(records.queue_id[index])].append(log[start : records.properties_end[index]])
    return dict(queues)


def _binlog_records() -> list[bytes]:
    """Encode Canal's messages as if the broker had stored them in its second segment, when Canal sent them."""
    records, physical_offset = [], 1024**2
    for offset, body in enumerate(gzip.decompress((SAMPLE / "binlog.jsonl.gz").read_bytes()).splitlines()):
        sent = json.loads(body)["ts"], _HOST
        records.append(
            encode_record(BINLOG, 0, offset, body, physical_offset=physical_offset, born=sent, stored=sent)
        )
        physical_offset += len(records[-1])
    return records


class RecordedBroker(RemotingServer):
    """Answers the requests that read a cluster, and refuses all others."""

    def __init__(self, queues: Queues, port: int) -> None:
        self._queues = queues
        self._queue_counts = {topic: queue_id + 1 for topic, queue_id in sorted(queues)}
        super().__init__(port)

    def reply_to(self, request: Frame) -> bytes:
        broker = broker_entry(BROKER, self.address)
        count = self._queue_counts.get(request.fields.get("topic", ""))
        answer: object
        match request.code:
            case client.LIST_TOPICS:
                answer = {"topicList": list(self._queue_counts)}
            case client.LIST_BROKERS:
                answer = {"brokerAddrTable": {BROKER: broker}}
            case client.ROUTE | client.PULL if count is None:
                return encode_reply(client.NO_TOPIC, request.opaque, remark="the recording lacks this topic")
            case client.ROUTE if count:
                answer = {"brokerDatas": [broker], "queueDatas": [queues_entry(BROKER, count, _READ_ONLY)]}
            case client.PULL:
                return self._pull(request)
            case _:
                remark = "this is the demo's recording, which is read-only"
                return encode_reply(client.NO_PERMISSION, request.opaque, remark=remark)
        return encode_reply(client.SUCCESS, request.opaque, body=json.dumps(answer).encode())

    def _pull(self, request: Frame) -> bytes:
        """Ignore the tag filter. Clients apply it again, because a broker compares only hashes."""
        try:
            queue_id, offset, most = (
                int(request.fields[name]) for name in ("queueId", "queueOffset", "maxMsgNums")
            )
        except KeyError, TypeError, ValueError:
            return encode_reply(client.SYSTEM_ERROR, request.opaque, remark="the pull is malformed")
        queue = self._queues.get((request.fields["topic"], queue_id), [])
        if 0 <= offset < len(queue):
            code, records = client.SUCCESS, queue[offset : offset + min(max(most, 1), _PULL_MESSAGES)]
        else:
            code, records = client.AT_END if offset == len(queue) else client.OFFSET_MOVED, []
        next_offset = min(max(offset + len(records), 0), len(queue))
        bounds = {"minOffset": 0, "maxOffset": len(queue), "nextBeginOffset": next_offset}
        return encode_reply(code, request.opaque, bounds, b"".join(records))
