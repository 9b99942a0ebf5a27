"""One client's socket, with buffers of a bounded size. No method blocks."""

import re
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from ipaddress import IPv6Address, ip_address

from commitlake.pipelines.brokers.gateway.grpc_refusal import GREETING, NO_GRPC, PREFACE, refusal_of_call
from commitlake.pipelines.brokers.gateway.limits import CONNECTION_BYTES, MAX_HEADER_BYTES, PROGRESS_BYTES
from commitlake.pipelines.brokers.remoting.errors import RemotingError
from commitlake.pipelines.brokers.remoting.frames import PREFIX_BYTES, Frame, decode_frame, frame_lengths

_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_CHUNK_BYTES = 256 * 1024
# The starts of a load balancer's PROXY header, in versions 1 and 2.
_PROXY_HEADERS = (b"PROXY ", b"\r\n\r\n\0\r\nQ")
_SURROGATE = re.compile("[\ud800-\udfff]")


class ProtocolError(Exception):
    """A client has sent something other than a frame, so its connection cannot continue."""


def address_text(address: tuple[str, int]) -> str:
    """Format a socket's address as the store does.

    >>> address_text(("::ffff:10.0.0.1", 1)), address_text(("fe80::1%eth0", 1))
    ('10.0.0.1:1', '[fe80::1]:1')
    """
    host = ip_address(address[0].partition("%")[0])
    if isinstance(host, IPv6Address):
        return f"{host.ipv4_mapped or f'[{host}]'}:{address[1]}"
    return f"{host}:{address[1]}"


class Connection:
    """The state of one connection. Times are on the monotonic clock.

    Attributes:
        peer: The client's address.
        local: The address under which the client has reached the gateway.
        groups: The producer groups that can be asked about transactions here.
        is_trusted: Whether it has sent a request that passed the check of signatures.
        needed_bytes: How much of the next frame must have arrived before parsing can go on.
        reserved_bytes: Its share of the memory for large frames.
        active_at: When it was opened, or last sent a complete frame.
        progressed_at: When it got that share, or last completed PROGRESS_BYTES.
    """

    def __init__(self, opened: socket.socket, peer: str, local: str) -> None:
        self.socket, self.peer, self.local = opened, peer, local
        self.groups: set[bytes] = set()
        self.is_trusted = False
        self.unsent = bytearray()
        self.needed_bytes, self.reserved_bytes = PREFIX_BYTES, 0
        self.active_at = self.reserved_at = self.progressed_at = time.monotonic()
        # A TLS handshake may have to wait until it can write.
        self.wants_write = False
        self._received = bytearray()
        self._skipped_bytes = 0

    @property
    def room_bytes(self) -> int:
        """How much may be received now. It is 0 while a large frame waits for memory."""
        return max(0, max(CONNECTION_BYTES, self.reserved_bytes) - len(self._received))

    @property
    def has_decrypted(self) -> bool:
        """Whether TLS holds data for which the socket will not become readable again."""
        return isinstance(self.socket, ssl.SSLSocket) and self.socket.pending() > 0

    def receive(self) -> bool:
        """Read what has arrived, and return whether there may be more. Raises OSError, or EOFError at the end."""
        wanted = min(self.room_bytes, _CHUNK_BYTES)
        self.wants_write = False
        if not wanted:
            return False
        try:
            data = self.socket.recv(wanted)
        except _WOULD_BLOCK as blocked:
            self.wants_write = isinstance(blocked, ssl.SSLWantWriteError)
            return False
        if not data:
            raise EOFError
        if len(self._received) % PROGRESS_BYTES + len(data) >= PROGRESS_BYTES:
            self.progressed_at = time.monotonic()
        self._received += data
        return len(data) == wanted or isinstance(self.socket, ssl.SSLSocket)

    def frames(self, wants_body: Callable[[Frame, int], bool]) -> Iterator[Frame]:
        """Yield the frames that have arrived completely. Raises ProtocolError.

        Args:
            wants_body: Gets the header and body size of a frame that needs memory. If it declines, the body is skipped.
        """
        received = self._received
        while True:
            if self._skipped_bytes:
                count = min(self._skipped_bytes, len(received))
                self._skipped_bytes -= count
                del received[:count]
            if len(received) < self.needed_bytes:
                return
            prefix = bytes(received[:PREFIX_BYTES])
            if PREFACE.startswith(prefix):
                self._refuse_grpc()
                return
            body_at, end = self._bounds(prefix)
            if len(received) >= end:
                frame = self._decode(prefix, body_at, end)
                del received[:end]
                self.needed_bytes, self.active_at = PREFIX_BYTES, time.monotonic()
                yield frame
            elif len(received) < body_at:
                self.needed_bytes = body_at
            elif end <= CONNECTION_BYTES or wants_body(self._decode(prefix, body_at, body_at), end - body_at):
                self.needed_bytes = end
            else:
                self.needed_bytes, self._skipped_bytes = PREFIX_BYTES, end

    def send(self) -> None:
        """Write as much of `unsent` as the socket takes. Raises OSError."""
        try:
            while self.unsent:
                del self.unsent[: self.socket.send(self.unsent[:_CHUNK_BYTES])]
        except _WOULD_BLOCK:
            pass

    def _refuse_grpc(self) -> None:
        if self.needed_bytes == PREFIX_BYTES:
            self.unsent += GREETING
            self.needed_bytes += 1
            self.send()
        refusal = refusal_of_call(bytes(self._received))
        if refusal is not None or not self.room_bytes:
            self.unsent += refusal or b""
            raise ProtocolError(NO_GRPC)

    def _bounds(self, prefix: bytes) -> tuple[int, int]:
        """Return where a frame's body starts and ends."""
        if prefix.startswith(b"\x16\x03"):
            raise ProtocolError(
                "it uses TLS, but the gateway has no --tls-cert; gRPC clients are not supported at all"
            )
        if prefix.startswith(_PROXY_HEADERS):
            raise ProtocolError("it starts with a PROXY header; turn off the load balancer's PROXY protocol")
        try:
            header_bytes, body_bytes = frame_lengths(prefix)
        except RemotingError:
            raise ProtocolError(f"it sent {prefix!r}; expected a remoting frame of at most 64 MiB") from None
        if header_bytes > MAX_HEADER_BYTES:
            raise ProtocolError(f"its header has {header_bytes} bytes; the limit is {MAX_HEADER_BYTES}")
        return PREFIX_BYTES + header_bytes, PREFIX_BYTES + header_bytes + body_bytes

    def _decode(self, prefix: bytes, body_at: int, end: int) -> Frame:
        try:
            with memoryview(self._received) as received:
                frame = decode_frame(
                    prefix, bytes(received[PREFIX_BYTES:body_at]), bytes(received[body_at:end])
                )
        except RemotingError:
            raise ProtocolError("it sent a malformed header") from None
        if all(type(value) is str and value.isascii() for value in frame.fields.values()):
            return frame
        given: dict[str, object] = dict(frame.fields)
        return frame._replace(
            fields={name: _text(value) for name, value in given.items() if value is not None}
        )


def _text(value: object) -> str:
    """Like a broker, accept JSON's numbers and booleans as text, and replace half of a surrogate pair."""
    return str(value).lower() if isinstance(value, bool) else _SURROGATE.sub("\ufffd", str(value))
