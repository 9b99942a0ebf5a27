"""The batch that a drain is putting: a directory of claimed files, and a manifest that names their append.

The inbox itself is the journal. A drain moves files into `_batch`, records a batch id there, appends them under that id,
and deletes the directory or keeps it for the replicas. After a kill, the next drain finds the directory and looks for the
id in the log.
"""

import json
import os
import uuid
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from itertools import count
from pathlib import Path

from commitlake.pipelines.flushing import flush_path
from commitlake.pipelines.messaging.inbox.directory import (
    BATCH,
    DONE,
    QUARANTINE,
    create_directory,
    move,
    replace_durably,
    write_durably,
)
from commitlake.pipelines.messaging.inbox.listing import InboxFile, in_order, is_message_file
from commitlake.pipelines.storage.log.append_ids import INBOX_PREFIX

MANIFEST, REASON = "_manifest", "_reason.txt"
# Deleting a flushed file can wait a millisecond for the disk or the file server.
_DELETING_THREADS = 8


@dataclass(frozen=True)
class RecordIdentity:
    """Identifies a record on any replica. Logs that have diverged can have different records at one offset."""

    offset: int
    append_id: str


@dataclass(frozen=True)
class Manifest:
    """The files of a batch in their order, and the id under which they are appended.

    Attributes:
        verified_offset: An offset before which the log is known not to have the append.
        earlier_ids: The ids under which former masters have appended these files. Any replica may have one of them.
        replayed_in: The term in which a kept batch was given `batch_id`, to be put again.
        last_original: For a kept batch that has only repeats, and so no append, the newest record with one of its keys. A
            log that has this record has all the messages that the batch repeated.
    """

    batch_id: str
    verified_offset: int
    files: tuple[InboxFile, ...]
    earlier_ids: tuple[str, ...] = ()
    replayed_in: str | None = None
    last_original: RecordIdentity | None = None

    @property
    def ids(self) -> tuple[str, ...]:
        return (*self.earlier_ids, self.batch_id)


def new_batch_id(log_end: int) -> str:
    """Create an id that sorts after the earlier ones, so that file statistics show that the log does not have it."""
    return f"{INBOX_PREFIX}{log_end:016x}{uuid.uuid4().hex[-16:]}"


class ClaimedBatch:
    """A directory of claimed files, by default the inbox's `_batch`. The caller must hold the inbox's lock."""

    def __init__(self, inbox: Path, directory: Path | None = None) -> None:
        self.inbox, self.directory = inbox, directory or inbox / BATCH

    def exists(self) -> bool:
        """Return whether the batch exists. Unlike `Path.exists`, it raises OSError if the file system cannot tell."""
        try:
            self.directory.stat()
        except FileNotFoundError:
            return False
        return True

    def claim(self, files: Iterable[InboxFile]) -> list[InboxFile]:
        """Move files out of their writers' reach, so that a writer can use a name again. Return those that were moved."""
        self.directory.mkdir()
        claimed = []
        for file in files:
            # On NFS, a file may have moved despite this error, so only the target shows whether it has.
            with suppress(FileNotFoundError):
                (self.inbox / file.name).rename(self.directory / file.name)
            with suppress(FileNotFoundError):
                # Its writer may have replaced or extended it since it was listed.
                status = os.lstat(self.directory / file.name)
                claimed.append(InboxFile(file.name, status.st_size, status.st_mtime_ns))
        return claimed

    def files(self) -> list[InboxFile]:
        """List the claimed files in order."""
        names = filter(is_message_file, os.listdir(self.directory))
        return list(in_order(self.directory, names, lambda _: False))

    def manifest(self) -> Manifest | None:
        """Return the manifest, or None if there is none, in which case nothing was appended."""
        try:
            stored = json.loads((self.directory / MANIFEST).read_bytes())
        except FileNotFoundError:
            return None
        files = tuple(InboxFile(**file) for file in stored["files"])
        earlier_ids = tuple(stored.get("earlier_ids", ()))
        original = stored.get("last_original")
        return Manifest(
            stored["batch_id"],
            stored["verified_offset"],
            files,
            earlier_ids,
            stored.get("replayed_in"),
            None if original is None else RecordIdentity(**original),
        )

    def present(self, manifest: Manifest) -> list[InboxFile]:
        """Return the manifest's files, except those that were quarantined or removed by hand."""
        return [file for file in manifest.files if os.path.lexists(self.directory / file.name)]

    def record(self, manifest: Manifest) -> None:
        """Make the claims and the manifest durable. Only then may the batch be appended."""
        replace_durably(self.directory / MANIFEST, json.dumps(asdict(manifest)).encode())
        flush_path(self.inbox)

    def quarantine(self, name: str, reason: str) -> Path:
        """Move a claimed file into a new directory under `_quarantine`, next to the reason. Return its path."""
        parent = self.inbox / QUARANTINE
        stem = name.rpartition(".")[0][:60]  # even in UTF-8, this leaves room for a suffix
        directories = (parent / (f"{stem}.{number}" if number else stem) for number in count())
        directory = next(each for each in directories if not os.path.lexists(each / name))
        create_directory(directory)
        write_durably(directory / REASON, f"{reason}\n".encode(errors="replace"))
        move(self.directory / name, directory / name)
        flush_path(directory)
        return directory / name

    def delete(self) -> None:
        """Delete the batch. It is renamed first, so that an interruption cannot leave files without their manifest."""
        move(self.directory, self.inbox / DONE)
        flush_path(self.inbox)
        self.finish_deletion()

    def finish_deletion(self) -> None:
        """Delete what is left of a stored batch."""
        if (done := self.inbox / DONE).exists():
            with ThreadPoolExecutor(_DELETING_THREADS) as threads:
                list(threads.map(partial(Path.unlink, missing_ok=True), done.iterdir()))
            with suppress(FileNotFoundError):
                done.rmdir()
