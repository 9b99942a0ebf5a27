"""The gateway's event loop. One thread reads what has arrived, flushes it as one file, and answers.

Nothing is read during a flush. The kernel holds the requests meanwhile, and they share the next file. A slow disk
therefore slows the producers down, and the gateway's memory does not grow.
"""

import selectors
import socket
import ssl
import time
from contextlib import suppress
from functools import partial

from commitlake.pipelines.brokers.gateway.broker import Broker
from commitlake.pipelines.brokers.gateway.connection import Connection, ProtocolError, address_text
from commitlake.pipelines.brokers.gateway.limits import (
    CONNECTION_BYTES,
    RECEIVING_BYTES,
    UNSENT_BYTES,
    GatewayLimits,
)

# How often timeouts, the store's rules and open transactions are looked at.
TICK_SECONDS = 0.25
# A stopping gateway waits this long for its clients to read their replies.
STOP_SECONDS = 2.0
# The most reads from one connection before the others get theirs.
_READS = 32


class Server:
    """Serves the clients of a listening socket until `stop` is called."""

    def __init__(
        self, listener: socket.socket, tls: ssl.SSLContext | None, broker: Broker, limits: GatewayLimits
    ) -> None:
        self._listener, self._tls, self._broker, self._limits = listener, tls, broker, limits
        self._readings, self._warn = broker.readings, broker.warn
        self._selector = selectors.DefaultSelector()
        # The events for which each connection is registered, which are none while it waits for memory.
        self._events: dict[Connection, int] = {}
        self._waiting: dict[Connection, None] = {}
        self._reserved_bytes, self._prefers_newest = 0, False
        self._decrypted: set[Connection] = set()
        self._blocked: set[Connection] = set()
        self._is_stopping, self._tick_at = False, 0.0
        listener.setblocking(False)
        self._selector.register(listener, selectors.EVENT_READ)

    def stop(self) -> None:
        """Make `run` return after it has answered what it has read. Signal handlers and other threads may call it."""
        self._is_stopping = True

    def run(self) -> None:
        try:
            while not self._is_stopping:
                self._poll(TICK_SECONDS)
            self._poll(0)  # for the one-way requests that have arrived
            self._listener.close()  # or a client that reconnects would send into a socket that nobody reads
            self._finish_replies()
        finally:
            for connection in list(self._events):
                self._close(connection)
            self._selector.close()

    def _poll(self, seconds: float) -> None:
        decrypted, self._decrypted = self._decrypted, set()
        ready = [key.data for key, _ in self._selector.select(0 if decrypted else seconds)]
        self._readings.polled_at = now = time.monotonic()
        for connection in dict.fromkeys((*ready, *decrypted)):
            if connection is None:
                self._accept()
            elif connection in self._events:
                self._serve(connection)
                if self._broker.has_large_replies:
                    self._send_replies()
        if now >= self._tick_at and not self._is_stopping:  # the answer to a check would come too late
            self._tick_at = now + TICK_SECONDS
            self._expire(now)
            self._broker.tick()
        self._broker.flush()
        self._send_replies()
        self._grant_memory()

    def _accept(self) -> None:
        try:
            opened, address = self._listener.accept()
        except BlockingIOError, ConnectionError:
            return
        except OSError as failure:
            self._warn("accept", f"Cannot accept a connection: {failure}.")
            time.sleep(0.01)  # the listener stays readable
            return
        try:
            opened.setblocking(False)
            opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._tls is not None:
                opened = self._tls.wrap_socket(opened, server_side=True, do_handshake_on_connect=False)
            connection = Connection(opened, address_text(address), address_text(opened.getsockname()))
        except OSError:
            opened.close()
            return
        self._events[connection] = 0
        self._register(connection)
        if len(self._events) > self._limits.connections:
            # The oldest that has proved nothing, so that strangers cannot lock producers out. It may be the new one.
            stranger = next(each for each in self._events if not each.is_trusted)
            self._close(
                stranger, f"the gateway has reached its limit of {self._limits.connections} connections"
            )
        self._readings.connections = len(self._events)

    def _serve(self, connection: Connection) -> None:
        if connection in self._blocked:
            self._send(connection)
            return
        wants_body = partial(self._broker.wants_body, connection)
        try:
            for _ in range(_READS):
                may_have_more = connection.receive()
                for frame in connection.frames(wants_body):
                    self._release(connection)
                    self._broker.handle(connection, frame)
                self._reserve(connection)
                if not may_have_more or len(connection.unsent) > CONNECTION_BYTES:
                    break
        except ProtocolError as failure:
            self._finish(connection, str(failure))
        except ssl.SSLError as failure:
            self._close(
                connection,
                f"TLS failed ({failure.reason}); this gateway accepts only TLS, without a PROXY header",
            )
        except OSError, EOFError:
            self._finish(connection)
        else:
            self._register(connection)

    def _reserve(self, connection: Connection) -> None:
        """Get memory for a large frame, or stop reading until the frames before it are done."""
        if connection.needed_bytes <= CONNECTION_BYTES:
            self._release(connection)
        elif connection.needed_bytes > connection.reserved_bytes:
            self._waiting[connection] = None
            self._grant_memory()

    def _grant_memory(self) -> None:
        """Serve both ends of the queue in turn, so that no frame starves, and a new one waits for few stalled ones."""
        while self._waiting:
            connection = next(reversed(self._waiting) if self._prefers_newest else iter(self._waiting))
            more_bytes = connection.needed_bytes - connection.reserved_bytes
            if self._reserved_bytes + more_bytes > RECEIVING_BYTES:
                return
            del self._waiting[connection]
            self._prefers_newest = not self._prefers_newest
            self._reserved_bytes += more_bytes
            connection.reserved_bytes = connection.needed_bytes
            connection.reserved_at = connection.progressed_at = time.monotonic()
            self._register(connection)

    def _release(self, connection: Connection) -> None:
        self._reserved_bytes -= connection.reserved_bytes
        connection.reserved_bytes = 0
        self._waiting.pop(connection, None)

    def _send_replies(self) -> None:
        for connection in self._broker.take_answered():
            if connection in self._events:
                self._send(connection)
        while sum(len(each.unsent) for each in self._blocked) > UNSENT_BYTES:
            self._close(max(self._blocked, key=lambda each: len(each.unsent)), "it does not read its replies")

    def _send(self, connection: Connection) -> None:
        try:
            connection.send()
        except OSError:
            # Its one-way requests may not have been read yet, so only reading ends the connection.
            connection.unsent.clear()
        (self._blocked.add if connection.unsent else self._blocked.discard)(connection)
        self._register(connection)

    def _register(self, connection: Connection) -> None:
        """Choose what to wait for. A client that does not read its replies is not read either."""
        events = 0 if connection in self._waiting else selectors.EVENT_READ
        if connection in self._blocked or connection.wants_write:
            events = selectors.EVENT_WRITE
        if events != self._events[connection]:
            if self._events[connection]:
                self._selector.unregister(connection.socket)
            if events:
                self._selector.register(connection.socket, events, connection)
            self._events[connection] = events
        if events == selectors.EVENT_READ and connection.has_decrypted:
            self._decrypted.add(connection)

    def _expire(self, now: float) -> None:
        for connection in list(self._events):
            if connection.reserved_bytes and now - connection.reserved_at > self._limits.frame_seconds:
                self._close(connection, f"a frame has taken over {self._limits.frame_seconds:g} s to arrive")
            elif self._waiting and self._is_stalled(connection, now):
                self._close(
                    connection, "it has stalled within a large frame, while others wait for its memory"
                )
                self._grant_memory()
            elif now - connection.active_at > self._limits.idle_seconds:
                self._close(connection)

    def _is_stalled(self, connection: Connection, now: float) -> bool:
        is_receiving = connection.reserved_bytes > 0 and connection not in self._waiting
        return is_receiving and now - connection.progressed_at > self._limits.stall_seconds

    def _finish(self, connection: Connection, problem: str | None = None) -> None:
        """Close a connection that sends no more requests, after answering its earlier ones."""
        self._broker.flush()
        with suppress(OSError):
            connection.send()
        self._close(connection, problem)

    def _close(self, connection: Connection, problem: str | None = None) -> None:
        if problem is not None:
            self._readings.dropped_connections += 1
            self._warn("connection", f"Closed the connection of {connection.peer}: {problem}.")
        if self._events.pop(connection):
            self._selector.unregister(connection.socket)
        self._release(connection)
        self._blocked.discard(connection)
        self._broker.forget(connection)
        connection.socket.close()
        self._readings.connections = len(self._events)

    def _finish_replies(self) -> None:
        """Send the last replies. Closing a socket with unread requests would reset it, and could destroy them."""
        deadline = time.monotonic() + STOP_SECONDS
        for connection in self._events:
            with suppress(OSError):
                connection.socket.settimeout(max(0, deadline - time.monotonic()))
                connection.socket.sendall(connection.unsent)
                connection.socket.shutdown(socket.SHUT_WR)
        for connection in self._events:
            with suppress(OSError):
                while (seconds := deadline - time.monotonic()) > 0:
                    connection.socket.settimeout(seconds)
                    if not connection.socket.recv(CONNECTION_BYTES):
                        break
