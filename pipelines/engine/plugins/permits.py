"""Let running Spark tasks ask the driver for how long they may still start calls. It must not import PySpark.

Spark can only cancel a task, which loses its results, and a Python worker cannot read the store. So a task sends a random
token to a UDP port of the driver, which answers with a number of seconds. Without further answers, the task stops when
those have passed. No clocks are compared.
"""

import math
import secrets
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from time import monotonic
from typing import Any

# A task asks this often, and waits this long for an answer.
ASK_SECONDS, ANSWER_SECONDS = 0.25, 0.5
# How long a task makes calls if its first question is not answered.
UNANSWERED_SECONDS = 3.0
_SECONDS = struct.Struct("!d")


@dataclass(frozen=True)
class PermitAddress:
    """Where the tasks of one job ask. The token keeps those of an earlier job from using the same port."""

    host: str
    port: int
    token: bytes


@contextmanager
def granting_permits(host: str, bind_host: str, seconds_left: Callable[[], float]) -> Iterator[PermitAddress]:
    """Answer tasks in a thread until the block ends. `seconds_left` must not block."""
    token, has_ended = secrets.token_bytes(16), threading.Event()

    def answer() -> None:
        while not has_ended.is_set():
            with suppress(OSError):
                question, sender = server.recvfrom(len(token))
                if question == token:
                    server.sendto(_SECONDS.pack(seconds_left()), sender)

    family, address = _resolved(bind_host, 0)
    with socket.socket(family, socket.SOCK_DGRAM) as server:
        server.bind(address)
        server.settimeout(ANSWER_SECONDS)
        thread = threading.Thread(target=answer, name="permits", daemon=True)
        thread.start()
        try:
            yield PermitAddress(host, server.getsockname()[1], token)
        finally:
            has_ended.set()
            with suppress(OSError):
                server.sendto(b"", server.getsockname())  # wakes the thread
            thread.join()


class Permit:
    """A task's permission to start calls. Without an address, it never ends. An end that it has reported is final.

    Attributes:
        was_answered: The driver can be reached.
    """

    def __init__(self, address: PermitAddress | None = None) -> None:
        self._address = address
        self._ask_at = -math.inf
        self.was_answered = False
        self._ends_at = math.inf if address is None else monotonic() + UNANSWERED_SECONDS

    def seconds_left(self) -> float:
        """Return for how long calls may start before this must be called again; zero or less if they may not."""
        if self._address is not None and self._ask_at <= (now := monotonic()):
            with suppress(OSError):
                self._ends_at = now + _ask(self._address)
                self.was_answered = True
            self._ask_at = monotonic() + ASK_SECONDS
        if (seconds := self._ends_at - monotonic()) <= 0:
            self._address = None
        return min(seconds, ASK_SECONDS)


def _ask(driver: PermitAddress) -> float:
    family, address = _resolved(driver.host, driver.port)
    with socket.socket(family, socket.SOCK_DGRAM) as client:
        client.settimeout(ANSWER_SECONDS)
        client.sendto(driver.token, address)
        answer = client.recv(_SECONDS.size)
    return _SECONDS.unpack(answer)[0] if len(answer) == _SECONDS.size else 0.0


def _resolved(host: str, port: int) -> tuple[socket.AddressFamily, Any]:
    """Prefer IPv4, as the JVM does. Spark writes an IPv6 address in brackets."""
    found = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_DGRAM)
    family, *_, address = min(found, key=lambda each: each[0] != socket.AF_INET)
    return family, address
