"""The connection between a supervisor and the child process that calls user code.

`multiprocessing.Pipe` would copy each batch of messages several times, which costs more than a fast listener. Here, Arrow's
buffers go straight from the sender's memory into the socket, and from there into Arrow's memory pool.
"""

import math
import os
import pickle
import select
import socket
import struct
import threading
from typing import Any

import pyarrow as pa

_SIZE = struct.Struct("Q")
_SOCKET_BUFFER_BYTES = 4 * 1024**2
# A longer limit counts as none, because macOS would refuse it.
_MAX_LIMIT_SECONDS = 2**15 - 1


class Channel:
    """One end of a connection that carries Python objects."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(True)  # whatever `socket.setdefaulttimeout` says
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BUFFER_BYTES)
        self._socket, self._poller = connection, select.poll()
        self._poller.register(connection, select.POLLIN)
        self._sending = threading.Lock()

    @classmethod
    def pair(cls) -> tuple[Channel, Channel]:
        first, second = socket.socketpair()
        return cls(first), cls(second)

    def send(self, value: Any) -> None:
        """Send an object. Safe to use from several threads."""
        buffers: list[pickle.PickleBuffer] = []
        pickled = pickle.dumps(value, protocol=5, buffer_callback=buffers.append)
        header = pickle.dumps((pickled, [each.raw().nbytes for each in buffers]))
        with self._sending:
            self._socket.sendall(_SIZE.pack(len(header)) + header)
            for each in buffers:
                self._socket.sendall(each.raw())

    def recv(self) -> Any:
        """Wait for the next object. Raises EOFError if the other end is closed."""
        (size,) = _SIZE.unpack(self._fill(bytearray(_SIZE.size)))
        pickled, sizes = pickle.loads(self._fill(bytearray(size)))
        return pickle.loads(pickled, buffers=[self._fill(pa.allocate_buffer(size)) for size in sizes])

    def send_file(self, descriptor: int) -> None:
        socket.send_fds(self._socket, [b"\0"], [descriptor])

    def recv_file(self) -> int:
        """Wait for the descriptor of an open file. Raises EOFError if the other end is closed."""
        _, descriptors, _, _ = socket.recv_fds(self._socket, 1, 1)
        if not descriptors:
            raise EOFError
        os.set_inheritable(descriptors[0], False)
        return descriptors[0]

    def limit_sends(self, seconds: float) -> None:
        """Make a send raise BlockingIOError if the other end reads nothing for this long."""
        whole = 0 if seconds > _MAX_LIMIT_SECONDS else math.ceil(seconds)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", whole, 0))

    def fileno(self) -> int:
        return self._socket.fileno()

    def poll(self, seconds: float = 0) -> bool:
        """Return whether an object or the end of the connection arrives within some time."""
        return bool(self._poller.poll(seconds * 1_000))

    def close(self) -> None:
        self._socket.close()

    def _fill(self, buffer: Any) -> Any:
        rest = memoryview(buffer)
        while rest:
            count = self._socket.recv_into(rest, 0, socket.MSG_WAITALL)
            if not count:
                raise EOFError
            rest = rest[count:]
        return buffer
