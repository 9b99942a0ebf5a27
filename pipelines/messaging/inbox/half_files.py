"""The half message of a `Producer`'s transaction, which waits in the inbox until its sender has answered or died.

The sender locks the file while its local transaction runs. No drain takes such a file, so no job can check the message.

- A commit turns the file into an ordinary send, at the current place in the process's order.
- A rollback deletes the file.
- Otherwise the file is put as a half message, and a checker decides. The kernel releases a dead sender's lock.

It must not import Spark.
"""

import fcntl
import os
import re
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from commitlake.pipelines.flushing import flush_descriptor, flush_path
from commitlake.pipelines.messaging.inbox.directory import GATEWAY_HALF_NAME, reporting_file_errors
from commitlake.pipelines.messaging.inbox.listing import Warn
from commitlake.pipelines.messaging.inbox.writing import content_of, publish, rename, temporary_file
from commitlake.pipelines.messaging.transaction.state import TransactionState

HALF_NAME = re.compile(r"_transaction-(?P<id>[0-9a-f]{32})\.half")
# The drain names a transaction that has been running this long.
SLOW_SECONDS = 60

# A commit overwrites the start of the file. That lies within one disk sector, and needs no free space.
TRANSACTION_START = b'{"transaction":'
_UNDECIDED, _COMMITTED = TRANSACTION_START + b"true ,", TRANSACTION_START + b"false,"


class HalfFile:
    """A durable half message, which is locked until `end` is called or the process dies.

    Raises:
        BadInput: If the file would be too large.
        StoreError: If the inbox cannot be written.
    """

    def __init__(self, inbox: Path, row: Mapping[str, Any]) -> None:
        self._inbox, self._path = inbox, inbox / f"_transaction-{os.urandom(16).hex()}.half"
        content = _UNDECIDED + content_of([row]).removeprefix(b"{")
        consequence = "Nothing was sent, and the local transaction did not run."
        with reporting_file_errors(inbox, consequence), temporary_file(inbox, content) as (path, descriptor):
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            try:
                rename(path, self._path.name)
                flush_path(inbox)
                self._descriptor = os.dup(descriptor)
            except BaseException:
                with suppress(OSError):
                    self._path.unlink()
                raise

    def end(self, state: TransactionState) -> None:
        """Record the local transaction's outcome durably, and release the file. Raises StoreError if that fails."""
        try:
            with reporting_file_errors(self._inbox, "The checker may have to decide."):
                if state is TransactionState.COMMIT:
                    os.pwrite(self._descriptor, _COMMITTED, 0)
                    # File times order the sends of different processes.
                    os.utime(self._descriptor, ns=(time.time_ns(),) * 2)
                    flush_descriptor(self._descriptor)
                if state is TransactionState.ROLLBACK:
                    self._path.unlink(missing_ok=True)
                else:
                    publish(self._path)
                flush_path(self._inbox)
        finally:
            os.close(self._descriptor)


def release_abandoned(inbox: Path, names: Iterable[str], warn: Warn) -> bool:
    """Turn the half messages of dead senders into files that a drain puts. Return whether there were any."""
    has_released = False
    for found in filter(None, map(HALF_NAME.fullmatch, names)):
        path, name = inbox / found[0], f"commitlake-{found['id'][:16]}-{1:012}-{found['id'][16:]}.jsonl"
        # A sender releases its lock only after it has renamed or deleted the file, so a missing file has ended.
        with suppress(FileNotFoundError):
            if _is_abandoned(path, warn):
                has_released = True
                path.rename(inbox / name)
    return has_released


def start_times_ms(inbox: Path) -> list[int]:
    """Return when each transaction began whose half message is held in the inbox."""
    times = []
    with suppress(FileNotFoundError):
        for name in os.listdir(inbox):
            if found := GATEWAY_HALF_NAME.fullmatch(name):
                times.append(int(found["received_ms"]))
            elif HALF_NAME.fullmatch(name):
                with suppress(FileNotFoundError):
                    times.append(os.lstat(inbox / name).st_mtime_ns // 1_000_000)
    return times


def _is_abandoned(path: Path, warn: Warn) -> bool:
    try:
        with path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            return True
    except BlockingIOError:
        if time.time() - path.stat().st_mtime > SLOW_SECONDS:
            warn(
                f"The local transaction of {path} has been running for over {SLOW_SECONDS} s. Its message waits until the "
                "sender answers, or until the sender and the processes that it has forked meanwhile have ended.",
                f"slow {path}",
            )
    except PermissionError:
        warn(
            f"{path} is not readable by the user who drains the inbox, so its transaction cannot be checked if the "
            "sender dies. Give that user permission to read it.",
            f"unreadable transaction in {path.parent}",
        )
    return False
