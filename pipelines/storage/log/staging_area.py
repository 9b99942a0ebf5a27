"""The store's `_staging` directory, in which a job keeps temporary files in a folder of its own.

A job deletes its folder when it ends. A killed job cannot, so `maintain` and `erase` delete the abandoned ones.
"""

import hashlib
from collections.abc import Iterator, Set
from dataclasses import dataclass

from commitlake.pipelines.engine.spark_internals.files import hadoop_path, is_not_found
from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError
from commitlake.pipelines.storage.log.ingestions import read_journal
from commitlake.pipelines.storage.store import backup_switch
from commitlake.pipelines.storage.store.old_files import delete_files, list_files
from commitlake.pipelines.storage.store.scratch import COPIES_PREFIX, STAGING_AREA
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.times import system_time_ms

# The names of the folders with the rows of a DataFrame put that has a batch id.
BATCH_PREFIX = "batch-"
# A folder that has not changed for this long belongs to no running job.
ABANDONED_MS = 24 * 3_600_000


@dataclass(frozen=True)
class StagedFolder:
    """A folder in the staging area.

    Attributes:
        first_ms: The system time of its oldest file. None if it has no files.
        last_ms: The system time of its last change.
        is_resumable: Whether an unfinished put resumes from it, however old it is.
    """

    name: str
    size_bytes: int
    first_ms: int | None
    last_ms: int
    is_resumable: bool

    @property
    def is_abandoned(self) -> bool:
        return not self.is_resumable and system_time_ms() - self.last_ms >= ABANDONED_MS

    def may_have_data_from(self, system_ms: int) -> bool:
        """Return whether it may hold data that existed at a system time. Copies can be of an older version of the log."""
        return self.name.startswith(COPIES_PREFIX) or (
            self.first_ms is not None and self.first_ms <= system_ms
        )


def batch_folder(batch_id: str) -> str:
    """Name the folder from which an interrupted DataFrame put resumes."""
    return BATCH_PREFIX + hashlib.sha256(batch_id.encode()).hexdigest()[:32]


def folder_times(store: StoreTables) -> dict[str, int]:
    """Return the modification time of each folder itself, by name."""
    area, files = hadoop_path(store.spark, store.path_of(STAGING_AREA))
    listed = files.listStatus(area) if files.exists(area) else ()
    return {str(each.getPath().getName()): int(each.getModificationTime()) for each in listed}


def staged_folders(store: StoreTables) -> Iterator[StagedFolder]:
    """Yield the folders. Each is listed only when it is reached, because a repeated put may start to use an old one."""
    times = folder_times(store)
    resumable = _unfinished_batches(store) if any(name.startswith(BATCH_PREFIX) for name in times) else set()
    for name in sorted(times):
        try:
            files = list(list_files(store.spark, store.path_of(f"{STAGING_AREA}/{name}")))
        except Py4JJavaError as failure:
            if not is_not_found(failure):
                raise
            # Its job has just moved or deleted a directory, so it is in use and its files can have any age.
            yield StagedFolder(name, 0, 0, system_time_ms(), name in resumable)
            continue
        changes = [file.modified_ms for file in files]
        # An object store has no times for directories, so the folder's own counts only if it is empty.
        first_ms, last_ms = min(changes, default=None), max(changes, default=times[name])
        yield StagedFolder(name, sum(file.size_bytes for file in files), first_ms, last_ms, name in resumable)


def delete_folder(store: StoreTables, folder: StagedFolder) -> None:
    delete_files(store.spark, store.path_of(STAGING_AREA), [folder.name])


def delete_abandoned(store: StoreTables, dry_run: bool) -> int:
    """Delete the abandoned folders, and return the size of their files. The next backup deals with a backup's folder."""
    freed_bytes = 0
    for folder in staged_folders(store):
        if folder.is_abandoned and f"{STAGING_AREA}/{folder.name}" != backup_switch.STAGING_DIRECTORY:
            freed_bytes += folder.size_bytes
            if not dry_run:
                delete_folder(store, folder)
    return freed_bytes


def _unfinished_batches(store: StoreTables) -> Set[str]:
    batches = read_journal(store.snapshot()).batches.values()
    return {batch_folder(batch.batch_id) for batch in batches if not batch.is_complete}
