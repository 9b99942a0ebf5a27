"""Find the ports on which this process listens."""

import _socket  # gevent replaces the class in `socket`
import os
import stat
import sys
from contextlib import closing, suppress


def listening_ports() -> set[int]:
    """Return the TCP ports. Outside Linux, the set is empty."""
    ports = set[int]()
    if sys.platform == "linux":
        # Without SOCK_NONBLOCK, a default timeout would make Python change the socket's mode.
        kind = _socket.SOCK_STREAM | _socket.SOCK_NONBLOCK
        for descriptor in _descriptors():
            with suppress(OSError):  # another thread may close it
                if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                    with closing(_socket.socket(type=kind, fileno=os.dup(descriptor))) as each:
                        address = each.getsockname()
                        if isinstance(address, tuple) and each.getsockopt(
                            _socket.SOL_SOCKET, _socket.SO_ACCEPTCONN
                        ):
                            ports.add(address[1])
    return ports


def _descriptors() -> list[int]:
    try:
        return [int(name) for name in os.listdir("/proc/self/fd")]
    except OSError:
        return []
