"""One socket to a name server, broker or proxy.

It carries one request at a time, because the proxy drops replies that do not fit the socket's buffer.
"""

import select
import socket
import ssl
import time
from collections.abc import Mapping

from commitlake.pipelines.brokers.remoting.access import Access, host_and_port, tls_context
from commitlake.pipelines.brokers.remoting.errors import RemotingError, invalid_reply
from commitlake.pipelines.brokers.remoting.frames import (
    PREFIX_BYTES,
    Frame,
    decode_frame,
    encode_request,
    frame_lengths,
)
from commitlake.pipelines.errors import capitalized

CONNECT_SECONDS = 5.0
# The limit for sending a request, and for receiving its whole reply.
REQUEST_SECONDS = 20.0
_RECEIVE_BYTES = 64 * 1024


class Connection:
    """Connects on first use, and again after a failure.

    Args:
        server: How errors refer to the server, such as "name server 10.0.0.1:9876".
        advice: What errors suggest if it cannot be reached.
    """

    def __init__(self, access: Access, address: str, server: str, advice: str) -> None:
        self.server = server
        self._access, self._address, self._advice = access, address, advice
        self._socket: socket.socket | None = None
        self._received = bytearray()
        self._opaque = 0
        self._is_waiting = False

    def request(self, code: int, fields: Mapping[str, str], body: bytes = b"") -> Frame:
        """Send a request and return its reply."""
        self.send(code, fields, body)
        return self.receive()

    def send(self, code: int, fields: Mapping[str, str], body: bytes = b"") -> None:
        """Sign and send a request. If the previous one was abandoned, a new socket is used."""
        if self._is_waiting:
            self.close()
        if self._access.namespace_v2:
            fields = {**fields, "ns": self._access.namespace_v2, "nsd": "true"}
        if self._access.keys is not None:
            fields = self._access.keys.signed(fields, body)
        self._opaque = (self._opaque + 1) % 2**31
        try:
            self._socket = self._socket or self._connect()
            self._socket.settimeout(REQUEST_SECONDS)
            self._is_waiting = True
            self._socket.sendall(encode_request(code, self._opaque, fields, body))
        except (OSError, UnicodeError) as failure:
            raise self._failed(failure) from None

    def receive(self) -> Frame:
        """Return the reply to the last request, ignoring notifications from the server."""
        deadline = time.monotonic() + REQUEST_SECONDS
        try:
            while True:
                prefix = self._read(PREFIX_BYTES, deadline)
                header_bytes, body_bytes = frame_lengths(prefix)
                frame = decode_frame(
                    prefix, self._read(header_bytes, deadline), self._read(body_bytes, deadline)
                )
                if frame.is_reply and frame.opaque == self._opaque:
                    self._is_waiting = False
                    return frame
        except (OSError, RemotingError) as failure:
            raise self._failed(failure) from None

    def is_alive(self) -> bool:
        """Return whether the socket is open and idle. If the server has closed it, the next request uses a new one."""
        if self._socket is not None:
            poller = select.poll()
            poller.register(self._socket, select.POLLIN)
            if self._is_waiting or poller.poll(0):
                self.close()
        return self._socket is not None

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket, self._is_waiting = None, False
        self._received.clear()

    def _connect(self) -> socket.socket:
        target = host_and_port(self._address)
        if target is None:
            raise invalid_reply(f"the route has the address {self._address[:100]!r}")
        plain = socket.create_connection(target, CONNECT_SECONDS)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._access.tls_ca is None:
            return plain
        name = self._access.tls_server_name or target[0]
        return tls_context(self._access.tls_ca).wrap_socket(plain, server_hostname=name)

    def _read(self, count: int, deadline: float) -> bytes:
        assert self._socket is not None, "a request was sent"
        while len(self._received) < count:
            if (seconds := deadline - time.monotonic()) <= 0:
                raise TimeoutError
            self._socket.settimeout(seconds)
            if not (data := self._socket.recv(_RECEIVE_BYTES)):
                hint = ", as it does if it requires TLS" if self._access.tls_ca is None else ""
                raise ConnectionError(f"it closed the connection{hint}")
            self._received += data
        data = bytes(memoryview(self._received)[:count])
        del self._received[:count]
        return data

    def _failed(self, failure: Exception) -> RemotingError:
        """Close the socket and explain the failure."""
        was_connected = self._socket is not None
        self.close()
        if isinstance(failure, RemotingError):
            return RemotingError(f"{capitalized(self.server)}: {failure}", code=failure.code)
        if isinstance(failure, ssl.SSLCertVerificationError):
            return RemotingError(
                f"The certificate of {self.server} is not trusted: {failure.verify_message.rstrip('.')}. Pass its "
                "authority with --tls-ca, or the name that it was issued for with --tls-server-name.",
                code="ROCKETMQ_TLS_FAILED",
            )
        if isinstance(failure, ssl.SSLError) and not was_connected:
            return RemotingError(
                f"The TLS handshake with {self.server} failed: {failure.reason}. Check that the server has TLS enabled.",
                code="ROCKETMQ_TLS_FAILED",
            )
        reason = getattr(failure, "strerror", None) or str(failure)
        if isinstance(failure, TimeoutError):
            reason = f"no answer within {REQUEST_SECONDS if was_connected else CONNECT_SECONDS:g} s"
        return RemotingError(
            f"{capitalized(self.server)} is unreachable: {reason}. {self._advice}.",
            code="ROCKETMQ_UNREACHABLE",
        )
