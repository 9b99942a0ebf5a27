"""Watch the inbox from the gateway's side: the rules that the drain publishes there, and the room that is left."""

import os
import shutil
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from commitlake.pipelines.brokers.gateway.admission import Admission
from commitlake.pipelines.brokers.gateway.limits import MIB, GatewayLimits
from commitlake.pipelines.errors import BadInput, describe_failure
from commitlake.pipelines.messaging.inbox.directory import RULES_FILE
from commitlake.pipelines.messaging.inbox.store_rules import StoreRules

# Counting each file as whole blocks also limits the number of tiny files.
BLOCK_BYTES = 4096
# The inbox is measured this often, unless that would take more than this part of a core.
MEASURE_SECONDS, _BUSY_PART = 1.0, 0.05


class PublishedRules:
    """The admission by the latest rules that could be read, or by the defaults."""

    def __init__(self, inbox: Path, patterns: Sequence[str], warn: Callable[[str], None]) -> None:
        self.admission = Admission(StoreRules(), patterns)
        self._path, self._patterns, self._warn = inbox / RULES_FILE, patterns, warn
        self._content: bytes | None = None
        self._warning = ""
        self.refresh()

    def refresh(self) -> None:
        """Read the rules again. Warn once per cause if that fails."""
        warning = ""
        try:
            if (content := self._path.read_bytes()) != self._content:
                self.admission = Admission(StoreRules.decode(content), self._patterns)
                self._content = content
        except FileNotFoundError:
            warning = f"No drain has published its store's topics and limits in {self._path.parent} yet"
        except (OSError, ValueError, LookupError, TypeError, BadInput) as failure:
            warning = f"Cannot read {self._path}: {describe_failure(failure).rstrip('.')}"
        if warning and warning != self._warning:
            assumed = "the defaults" if self._content is None else "the last ones that it read"
            self._warn(
                f"{warning}. The gateway assumes {assumed}, so a message that it accepts may go to rejected_messages. "
                "Run `commitlake run_cycle` with this --inbox."
            )
        self._warning = warning


class InboxSpace:
    """The size of the inbox: its last measurement, plus all that the gateway has written since that began."""

    def __init__(self, inbox: Path, limits: GatewayLimits) -> None:
        self._inbox, self._limits = inbox, limits
        self._written_bytes = 0
        # The measured size, less what had been written by then. Only `measure_until` changes it.
        self._other_bytes = disk_usage(inbox)
        self._free_bytes = 0
        self.refresh()

    @property
    def size_bytes(self) -> int:
        return self._other_bytes + self._written_bytes

    def refresh(self) -> None:
        """Ask the file system for its free space."""
        with suppress(OSError):  # the next write reports the cause
            self._free_bytes = shutil.disk_usage(self._inbox).free

    def note_file(self, size_bytes: int) -> None:
        self._written_bytes += _in_blocks(size_bytes)
        self._free_bytes -= _in_blocks(size_bytes)

    def shortage(self, more_bytes: int) -> str | None:
        """Return why the inbox has no room for this many bytes."""
        if self.size_bytes + more_bytes >= self._limits.inbox_bytes:
            return (
                f"the inbox has reached its limit of {self._limits.inbox_bytes // MIB} MiB (--max-inbox-mib); check that "
                "the service is draining it"
            )
        if self._free_bytes - more_bytes < self._limits.free_bytes:
            return f"the inbox's disk is down to its reserve of {self._limits.free_bytes // MIB} MiB (--min-free-mib)"
        return None

    def measure_until(self, stopped: threading.Event) -> None:
        """Run on another thread, because a large backlog takes seconds to list."""
        busy_seconds = 0.0
        while not stopped.wait(max(MEASURE_SECONDS, busy_seconds / _BUSY_PART)):
            began, written_bytes = time.thread_time(), self._written_bytes
            self._other_bytes = disk_usage(self._inbox) - written_bytes
            busy_seconds = time.thread_time() - began


def disk_usage(directory: str | Path) -> int:
    """Add up the files below a directory, without holding their names in memory. Skips those that vanish meanwhile."""
    total = 0
    with suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            with suppress(OSError):
                if entry.is_dir(follow_symlinks=False):
                    total += disk_usage(entry.path)
                else:
                    total += _in_blocks(entry.stat(follow_symlinks=False).st_size)
    return total


def _in_blocks(size_bytes: int) -> int:
    return -(-size_bytes // BLOCK_BYTES) * BLOCK_BYTES
