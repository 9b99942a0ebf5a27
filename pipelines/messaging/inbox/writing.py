"""Add a file of messages to an inbox: durably, atomically, and in the order of this process's sends."""

import base64
import binascii
import json
import os
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.flushing import flush_descriptor, flush_path
from commitlake.pipelines.messaging.inbox.access import share_with_drain
from commitlake.pipelines.messaging.inbox.directory import (
    BATCH,
    MAX_FILE_BYTES,
    move,
    reporting_file_errors,
)

_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))
_BODY_FIELD = b',"body_base64":"'


class _FileSequence:
    """Numbers the files of one process. All its producers and threads share the numbers, and therefore one order."""

    def __init__(self) -> None:
        self._producer, self._count = _token(), 0
        self._lock = threading.RLock()  # a signal handler may send too

    def publish(self, temporary: Path) -> None:
        # The drain relies on a file becoming visible only after those with lower numbers.
        with self._lock:
            self._count += 1
            name = f"commitlake-{self._producer}-{self._count:012}-{_token()}.jsonl"
            rename(temporary, name)


# By process id, because a server that forks in C does not run Python's hooks. The hook covers the reuse of an id.
_sequences: dict[int, _FileSequence] = {}
os.register_at_fork(after_in_child=_sequences.clear)


def write_messages(inbox: Path, rows: Iterable[Mapping[str, Any]]) -> None:
    """Write input rows as one file of JSON Lines, and return once it is durable.

    Raises:
        BadInput: If the file would be too large.
        StoreError: If the inbox cannot be written.
    """
    content = content_of(rows)
    with reporting_file_errors(inbox, "Nothing was sent."), temporary_file(inbox, content) as (path, _):
        publish(path)
    with reporting_file_errors(inbox, "The messages were sent, but may not survive a power failure."):
        flush_path(inbox)


def content_of(rows: Iterable[Mapping[str, Any]]) -> bytes:
    """Encode input rows as JSON Lines. Raises BadInput as soon as they exceed the size of an inbox file."""
    lines, size_bytes = [], 0
    for line in map(_line, rows):
        lines.append(line)
        size_bytes += len(line)
        if size_bytes > MAX_FILE_BYTES:
            raise BadInput(
                f"The messages take at least {size_bytes:,} bytes as JSON; the limit of an inbox file is "
                f"{MAX_FILE_BYTES:,}. Nothing was sent. Send smaller batches, or use `put_messages`.",
                code="INPUT_LIMIT_EXCEEDED",
            )
    return b"".join(lines)


def row_of(line: bytes) -> dict[str, Any]:
    """Decode the line of a row with a binary body, without making text of that. Raises ValueError if it is damaged.

    >>> row_of(content_of([{"topic": "T", "body": b"a"}]))
    {'topic': 'T', 'body': b'a'}
    """
    start, end = line.rindex(_BODY_FIELD), line.rindex(b'"}')
    body = binascii.a2b_base64(memoryview(line)[start + len(_BODY_FIELD) : end], strict_mode=True)
    return {**json.loads(line[:start] + b"}"), "body": body}


@contextmanager
def temporary_file(inbox: Path, content: bytes | bytearray) -> Iterator[tuple[Path, int]]:
    """Write and flush a hidden file, and yield its path and descriptor. It is deleted if the block fails."""
    path = inbox / f".commitlake-{_token()}.tmp"
    try:
        with path.open("wb") as file:
            share_with_drain(file.fileno(), inbox)
            file.write(content)
            file.flush()
            # The kernel's own file times are too coarse to order the sends of different processes.
            os.utime(file.fileno(), ns=(time.time_ns(),) * 2)
            flush_descriptor(file.fileno())
            yield path, file.fileno()
    except BaseException:
        with suppress(OSError):
            path.unlink()
        raise


def publish(path: Path) -> None:
    """Make a file of the inbox this process's next send. It is durable once the inbox is flushed."""
    _sequences.setdefault(os.getpid(), _FileSequence()).publish(path)


def rename(source: Path, name: str) -> None:
    """Give a file its name in the inbox. NFS can report ENOENT for a rename that has succeeded."""
    inbox = source.parent
    try:
        move(source, inbox / name)
    except FileNotFoundError:
        if os.path.lexists(source) or not inbox.is_dir():
            raise
        if not os.path.lexists(inbox / BATCH / name):
            raise StoreError(
                f"{source} vanished while it was being renamed, so a drain has either taken it or removed it. The "
                "messages may or may not have been sent. Send them again if their consumers tolerate duplicates.",
                code="INBOX_UNAVAILABLE",
            ) from None


def _line(row: Mapping[str, Any]) -> bytes:
    if not isinstance(row.get("body"), bytes):
        return _ENCODER.encode(dict(row)).encode() + b"\n"
    # The body stays out of the text, in which a single emoji would make each of its characters take four bytes.
    fields = {**row, "body_base64": ""}
    body = base64.b64encode(fields.pop("body"))
    return b"".join((_ENCODER.encode(fields).encode().removesuffix(b'"}'), body, b'"}\n'))


def _token() -> str:
    return os.urandom(8).hex()
