"""End the programs that user code has started, together with its process.

Each child process leads its own process group, which its programs inherit.
"""

import os
import signal
import subprocess
from contextlib import suppress

# Reads whether the child is busy, until its supervisor ends. An idle child then exits by itself, and cleans up.
_WATCH = 'while read -r line; do busy=$line; done; [ "$busy" = 1 ] && kill -s KILL -- "-$0"'


def has_programs() -> bool:
    """Return whether the calling process's group has other members. It leaves the group for a moment to find out."""
    group = os.getpgrp()
    try:
        os.setpgid(0, os.getpgid(os.getppid()))
        try:
            os.killpg(group, 0)
        finally:
            os.setpgid(0, group)
    except OSError:
        return False
    return True


class ProcessGroup:
    """A child's process group. If the supervisor dies during a call, even by SIGKILL, a small shell kills the group."""

    def __init__(self, leader: int) -> None:
        self._leader = leader
        self._is_busy = self._is_released = False
        self._watcher = subprocess.Popen(
            ["/bin/sh", "-c", _WATCH, str(leader)],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            process_group=0,
        )

    def set_busy(self, is_busy: bool) -> None:
        assert self._watcher.stdin is not None
        if is_busy != self._is_busy:
            self._is_busy = is_busy
            with suppress(BrokenPipeError):
                self._watcher.stdin.write(b"%d\n" % is_busy)

    def kill(self) -> None:
        """Kill every member, unless the group was released. Afterwards, its number may be reused."""
        if not self._is_released:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._leader, signal.SIGKILL)
        self.release()

    def release(self) -> None:
        """Let the members continue unwatched."""
        assert self._watcher.stdin is not None
        self._is_released = True
        self._watcher.kill()
        self._watcher.wait()
        self._watcher.stdin.close()
