"""The server side of the remoting protocol: routes, records, and a loopback server for the demo and the tests.

The gateway uses it too, so it must not import Spark.
"""

import socketserver
import struct
import threading
import zlib
from contextlib import suppress
from typing import Any

from commitlake.pipelines.brokers.remoting.errors import RemotingError
from commitlake.pipelines.brokers.remoting.frames import PREFIX_BYTES, Frame, decode_frame, frame_lengths
from commitlake.pipelines.storage.rocketmq.flags import CRC_BITS, MESSAGE_V1

LOOPBACK = "127.0.0.1"


class RemotingServer(socketserver.ThreadingTCPServer):
    """Answers requests on background threads, from its creation until `stop`. Port 0 picks a free port."""

    allow_reuse_address, daemon_threads, block_on_close, request_queue_size = True, True, False, 64

    def __init__(self, port: int = 0) -> None:
        super().__init__((LOOPBACK, port), socketserver.BaseRequestHandler)
        self.address = f"{LOOPBACK}:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def reply_to(self, request: Frame) -> bytes | None:
        """Return the encoded reply, or None to close the connection."""
        raise NotImplementedError

    def finish_request(self, connection: Any, _: object) -> None:
        """Serve one connection until it closes or sends something other than a frame."""
        with connection.makefile("rb") as incoming, suppress(OSError, RemotingError):
            while len(prefix := incoming.read(PREFIX_BYTES)) == PREFIX_BYTES:
                header, body = map(incoming.read, frame_lengths(prefix))
                if (reply := self.reply_to(decode_frame(prefix, header, body))) is None:
                    return
                connection.sendall(reply)

    def stop(self) -> None:
        self.shutdown()
        self.server_close()


def broker_entry(name: str, address: str, broker_id: int = 0) -> dict[str, Any]:
    """Describe a broker as a name server does in a route and in its list of brokers."""
    return {"brokerName": name, "cluster": "DefaultCluster", "brokerAddrs": {broker_id: address}}


def queues_entry(broker_name: str, count: int, permission: int) -> dict[str, Any]:
    """Describe a topic's queues on one broker, as a name server does in a route."""
    return {"brokerName": broker_name, "readQueueNums": count, "writeQueueNums": count, "perm": permission}


def encode_record(
    topic: str,
    queue_id: int,
    queue_offset: int,
    body: bytes,
    *,
    physical_offset: int,
    born: tuple[int, bytes],
    stored: tuple[int, bytes],
    properties: str = "",
    flag: int = 0,
    sys_flag: int = 0,
) -> bytes:
    """Encode one stored message. `born` and `stored` are a time in milliseconds and a packed address and port."""
    crc, encoded = zlib.crc32(body) & CRC_BITS, properties.encode()
    rest = b"".join(
        (
            struct.pack(">Iiiiqqi", MESSAGE_V1, crc, queue_id, flag, queue_offset, physical_offset, sys_flag),
            *(struct.pack(">q", time_ms) + host for time_ms, host in (born, stored)),
            struct.pack(">iqi", 0, 0, len(body)) + body,
            bytes([len(topic)]) + topic.encode() + len(encoded).to_bytes(2) + encoded,
        )
    )
    return (len(rest) + 4).to_bytes(4) + rest
