"""The layout of an inbox, and the file operations that its writers and its drain share. It must not import Spark."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.flushing import flush_descriptor, flush_path
from commitlake.pipelines.uris import local_path, redact_uri

# The files that a drain is putting, those that it has put and is deleting, and those that it could not put.
BATCH, DONE, QUARANTINE = "_batch", "_done", "_quarantine"
# The batches that are in the log, but not yet on enough replicas.
KEPT = "_kept"
LOCK_FILE, OWNER_FILE = ".drain.lock", ".drain.owner"
# The store's topics and limits, which a drain publishes for the gateway, and the file that a running gateway locks.
RULES_FILE, GATEWAY_LOCK_FILE = ".drain.rules", ".gateway.lock"
# The gateway's records of transactions that are not open. They hold no messages.
GATEWAY_RECORDS = (".gateway.numbers", ".gateway.outcomes", ".gateway.moved")
GATEWAY_NUMBERS_FILE, GATEWAY_OUTCOMES_FILE, GATEWAY_MOVED = GATEWAY_RECORDS
# A drain holds a file in memory, and puts it in one append.
MAX_FILE_BYTES = 32 * 1024**2

# The names that `Producer` writes. The last part keeps the clones of a virtual machine from replacing each other's files.
OWN_NAME = re.compile(r"(?P<producer>commitlake-[0-9a-f]{16}-)(?P<sequence>[0-9]{12})-[0-9a-f]{16}\.jsonl")
OWN_TEMPORARY_NAME = re.compile(r"\.commitlake-[0-9a-f]{16}\.tmp")
# An open transaction of the gateway. A drain leaves it alone. Release 0.9.0 wrote no `answered_ms`.
GATEWAY_HALF_NAME = re.compile(
    r"_gateway-(?P<id>[0-9a-f]{1,32})-(?P<received_ms>[0-9]+)-(?P<unknowns>[0-9]+)(-(?P<answered_ms>[0-9]+))?\.half"
)
# The property with the number of a transaction that the gateway has moved to the store, and its producer's end request.
GATEWAY_NUMBER = "COMMITLAKE_GATEWAY"
LATE_END_NAME = re.compile(r"_gateway-(?P<number>[0-9]+)\.(?P<state>commit|rollback)")


def late_end_name(number: int, commits: bool) -> str:
    return f"_gateway-{number}.{'commit' if commits else 'rollback'}"


def inbox_path(inbox: str | os.PathLike[str]) -> Path:
    """Return the absolute path of an inbox. Raises BadInput if it is not on a mounted file system."""
    given = os.fspath(inbox)
    if not (path := local_path(given)):
        raise BadInput(
            f"The inbox is {redact_uri(given)!r}; expected a directory on a local or mounted file system.",
            code="INVALID_PATH",
        )
    return Path(os.path.abspath(os.path.expanduser(path)))


def is_drained(inbox: Path) -> bool:
    """Return whether a drain has ever used the directory."""
    return os.path.lexists(inbox / LOCK_FILE)


def create_inbox(path: Path) -> None:
    """Create an inbox that is closed to other users, whatever the umask allows them. An existing one keeps its mode."""
    create_directory(path, 0o770)


def create_directory(path: Path, mode: int = 0o777) -> None:
    """Create a directory and its missing parents durably. The umask applies, and `mode` only to the directory itself."""
    if not path.is_dir():
        create_directory(path.parent)
        path.mkdir(mode, exist_ok=True)
        flush_path(path.parent)


def write_durably(path: Path, content: bytes) -> None:
    """Write a file and flush it to the disk. Its name is durable only once the directory is flushed too."""
    with path.open("wb") as file:
        file.write(content)
        file.flush()
        flush_descriptor(file.fileno())


def replace_durably(path: Path, content: bytes) -> None:
    """Create or replace a file atomically, and flush it with its name. Only one process may write it at a time."""
    temporary = path.with_name(f"{path.name}.tmp")
    write_durably(temporary, content)
    move(temporary, path)
    flush_path(path.parent)


def move(source: Path, target: Path) -> None:
    """Rename a file or directory whose name no other process creates.

    If an NFS server's reply is lost, the client repeats the request and reports ENOENT, although the file has moved.
    """
    try:
        source.rename(target)
    except FileNotFoundError:
        if os.path.lexists(source) or not os.path.lexists(target):
            raise


@contextmanager
def reporting_file_errors(inbox: Path, consequence: str) -> Iterator[None]:
    """Raise StoreError instead of the operating system's error. `consequence` says what became of the messages."""
    try:
        yield
    except ConnectionError:  # to a JVM that has died
        raise
    except OSError as failure:
        raise StoreError(
            f"Cannot use the inbox {inbox}: {failure}. {consequence} Check that it is a writable directory with free space.",
            code="INBOX_UNAVAILABLE",
        ) from failure
