"""Watch the inbox from the gateway's side: the rules that the drain publishes there, and the backlog."""

import os
import shutil
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from commitlake.pipelines.brokers.gateway.admission import Admission
from commitlake.pipelines.brokers.gateway.limits import MAX_ROUTED_TOPICS, MIB, GatewayLimits
from commitlake.pipelines.brokers.gateway.protocol import Refusal
from commitlake.pipelines.errors import BadInput, describe_failure
from commitlake.pipelines.formatting import listed
from commitlake.pipelines.messaging.inbox.directory import BATCH, GATEWAY_RECORDS, OWN_NAME, RULES_FILE
from commitlake.pipelines.messaging.inbox.store_rules import StoreRules

# Counting each file as whole blocks also limits the number of tiny files.
BLOCK_BYTES = 4096
# The inbox is measured this often, unless that would take more than this part of a core.
MEASURE_SECONDS, _BUSY_PART = 1.0, 0.05
_BOOKKEEPING = frozenset((RULES_FILE, *GATEWAY_RECORDS))


class PublishedRules:
    """The admission by the latest rules that could be read."""

    def __init__(self, inbox: Path, patterns: Sequence[str], warn: Callable[[str], None]) -> None:
        self.admission = Admission(StoreRules(), patterns)
        self._path, self._patterns, self._warn = inbox / RULES_FILE, patterns, warn
        self._content: bytes | None = None
        self._warning = ""
        # The number of queues in each topic's last route, with the most recent route last.
        self._routed: dict[str, int] = {}
        self.refresh()

    @property
    def problem(self) -> str | None:
        """Why no send is accepted yet. With guessed rules, the store could reject or reorder an acknowledged message."""
        if self._content is not None:
            return None
        return (
            "the store's topics and limits are unknown; run `commitlake run_cycle` with the gateway's --inbox"
        )

    def route(self, topic: str) -> int:
        """Return and remember the number of queues for a topic's route. Raises Refusal if it has none."""
        queues = self._queues(topic)
        self._routed.pop(topic, None)
        self._routed[topic] = queues
        if len(self._routed) > MAX_ROUTED_TOPICS:
            del self._routed[next(iter(self._routed))]
        return queues

    def refresh(self) -> None:
        """Read the rules again. Warn once per cause if that fails."""
        warning = ""
        try:
            if (content := self._path.read_bytes()) != self._content:
                self.admission = Admission(StoreRules.decode(content), self._patterns)
                self._content = content
                self._warn_of_changed_routes()
        except FileNotFoundError:
            warning = f"No service has used the inbox {self._path.parent} yet, so the store's topics and limits are unknown"
        except (OSError, ValueError, LookupError, TypeError, BadInput) as failure:
            warning = f"Cannot read {self._path}: {describe_failure(failure).rstrip('.')}"
        if warning and warning != self._warning:
            effect = (
                "refuses sends"
                if self._content is None
                else "assumes the last ones that it read, so a message that it accepts may go to rejected_messages"
            )
            self._warn(f"{warning}. The gateway {effect}. Run `commitlake run_cycle` with this --inbox.")
        self._warning = warning

    def _queues(self, topic: str) -> int:
        return max(1, self.admission.topic_rule(topic).write_queues)

    def _warn_of_changed_routes(self) -> None:
        changes = []
        for topic, routed in list(self._routed.items()):
            with suppress(Refusal):
                if (queues := self._queues(topic)) != routed:
                    changes.append(f"{topic} from {routed} to {queues}")
                    del self._routed[topic]
        if changes:
            self._warn(
                f"The number of queues that producers are told has changed: topic {listed(changes)}. Messages with the "
                "same sharding key may now be in two queues, so an orderly consumer can get them out of order. Create "
                "or resize a topic while the service runs, and before its producers start."
            )


class InboxSpace:
    """The size of the inbox: its last measurement, plus all that the gateway has written since that began.

    Attributes:
        oldest_send_age_seconds: How long the oldest send had waited at the last measurement.
    """

    def __init__(self, inbox: Path, limits: GatewayLimits) -> None:
        self._inbox, self._limits = inbox, limits
        self._written_bytes = 0
        # The measured size, less what had been written by then. Only `measure_until` changes it.
        self._other_bytes, self.oldest_send_age_seconds = measure(inbox)
        self._free_bytes = 0
        self._was_full = False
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
            self._was_full = True
            return (
                f"the inbox has reached its limit of {self._limits.inbox_bytes // MIB} MiB (--max-inbox-mib); check that "
                "the service is draining it"
            )
        if self._free_bytes - more_bytes < self._limits.free_bytes:
            return f"the inbox's disk is down to its reserve of {self._limits.free_bytes // MIB} MiB (--min-free-mib)"
        return None

    def measure_until(self, stopped: threading.Event) -> None:
        """Run on another thread, because a large backlog takes seconds to list.

        A full inbox is measured again as soon as its files have changed, because sends are refused until then.
        """
        due_at, measured_change_ns = 0.0, None
        while not stopped.wait(MEASURE_SECONDS):
            change_ns = self._last_change_ns()
            if time.monotonic() < due_at and not (self._was_full and change_ns != measured_change_ns):
                continue
            began, written_bytes, self._was_full = time.thread_time(), self._written_bytes, False
            size_bytes, self.oldest_send_age_seconds = measure(self._inbox)
            self._other_bytes, measured_change_ns = size_bytes - written_bytes, change_ns
            due_at = time.monotonic() + (time.thread_time() - began) / _BUSY_PART

    def _last_change_ns(self) -> int | None:
        with suppress(OSError):
            return self._inbox.stat().st_mtime_ns
        return None


class Measurement(NamedTuple):
    size_bytes: int
    oldest_send_age_seconds: float


def measure(directory: str | Path, *, has_waiting_sends: bool = True) -> Measurement:
    """Add up the files below a directory, without holding their names in memory. Skips those that vanish meanwhile."""
    total, age_seconds, now = 0, 0.0, time.time()
    with suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            if entry.name in _BOOKKEEPING:
                continue
            with suppress(OSError):
                if entry.is_dir(follow_symlinks=False):
                    # The sends in other directories are stored or quarantined.
                    inner = measure(entry.path, has_waiting_sends=has_waiting_sends and entry.name == BATCH)
                    total += inner.size_bytes
                    age_seconds = max(age_seconds, inner.oldest_send_age_seconds)
                else:
                    status = entry.stat(follow_symlinks=False)
                    total += _in_blocks(status.st_size)
                    if (
                        has_waiting_sends
                        and now - status.st_mtime > age_seconds
                        and OWN_NAME.fullmatch(entry.name)
                    ):
                        age_seconds = now - status.st_mtime
    return Measurement(total, age_seconds)


def _in_blocks(size_bytes: int) -> int:
    return -(-size_bytes // BLOCK_BYTES) * BLOCK_BYTES
