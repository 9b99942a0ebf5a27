"""Keep user code running if its output has nowhere to go, because a pipe's reader has ended or a log's disk is full."""

import io
import os
import sys
from contextlib import suppress
from select import POLLERR, POLLHUP, POLLOUT, poll
from typing import Any

_DESCRIPTORS = {"stdout": 1, "stderr": 2}


def guard_output() -> None:
    """Replace stdout and stderr with unbuffered streams that drop what cannot be written."""
    for name, descriptor in _DESCRIPTORS.items():
        stream = getattr(sys, name)
        guarded = io.TextIOWrapper(
            _LossyFile(descriptor, "w", closefd=False), stream.encoding, stream.errors, write_through=True
        )
        setattr(sys, name, guarded)
        setattr(sys, f"__{name}__", guarded)


def discard_closed_output() -> None:
    """Redirect output that has lost its reader to the null device, for native code and the programs that calls start."""
    poller = poll()
    for descriptor in _DESCRIPTORS.values():
        poller.register(descriptor, POLLOUT)
    for descriptor, events in poller.poll(0):
        if events & (POLLERR | POLLHUP):
            null = os.open(os.devnull, os.O_WRONLY)
            os.dup2(null, descriptor)
            os.close(null)


def flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()


class _LossyFile(io.FileIO):
    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except TimeoutError, InterruptedError:  # from the user's signal handler
            raise
        except OSError:
            discard_closed_output()
            return memoryview(data).nbytes
