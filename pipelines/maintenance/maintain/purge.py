"""Delete the files that no current version needs, without the week that VACUUM waits, and even on a full disk.

VACUUM without a retention could delete a file that a concurrent writer goes on to commit. A purge lists a table's files,
fences the table so that the writes in progress are planned again, and only then deletes the listed files that are unused.
No fence stops an OPTIMIZE, so the files that may be its output stay.
"""

import shutil
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from commitlake.pipelines.engine.spark_internals.delta_files import TableFiles
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog, is_delta_table
from commitlake.pipelines.formatting import plural, size
from commitlake.pipelines.lake.targets.cleanup import delete_replaced_files, reported, users_hours
from commitlake.pipelines.lake.targets.feed_directory import open_registered
from commitlake.pipelines.lake.targets.registry import own_registrations
from commitlake.pipelines.maintenance.erase.optimize_output import possible_output, with_sources
from commitlake.pipelines.maintenance.erase.purge import UnusedFiles
from commitlake.pipelines.maintenance.maintain.restores import awaits_restore
from commitlake.pipelines.storage.log.staging_area import delete_abandoned
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.old_files import FENCE_PROPERTY, StoredFile, data_files, delete_files
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.pipelines.uris import local_path
from commitlake.schemas import COMMITLOG, TABLES, Table

# A local disk with less free space may not hold the commits of a purge.
MIN_FREE_BYTES = 1024**2


@dataclass
class Purge:
    """The purges of one maintenance run.

    Attributes:
        dry_run: Only count the bytes.
        freed_bytes: The size of the files that have been deleted so far.
    """

    context: JobContext
    dry_run: bool
    freed_bytes: int = 0

    def make_room(self) -> None:
        """If a local disk is full, delete Hadoop's checksums of the Delta logs, which takes no commit and loses no data."""
        root = local_path(self.context.store.uri)
        if self.dry_run or root is None or shutil.disk_usage(root).free >= MIN_FREE_BYTES:
            return
        for table in TABLES:
            for checksum in Path(root, table.name, "_delta_log").glob(".*.crc"):
                checksum.unlink(missing_ok=True)

    def of_store(self, tables: Sequence[Table] = TABLES) -> None:
        """Purge tables of the store. The log comes first, because it frees the most space."""
        store = self.context.store
        for table in sorted(tables, key=lambda table: table is not COMMITLOG):
            if is_delta_table(store.spark, store.path(table)):
                self._of_table(store, table)

    def of_staging_area(self) -> None:
        """Delete the temporary files of killed jobs."""
        self.freed_bytes += delete_abandoned(self.context.store, self.dry_run)

    def of_targets(self) -> None:
        """Delete the replaced files of the materialized tables, except those with a retention of their own."""
        context = self.context
        self.freed_bytes += delete_replaced_files(context, dry_run=self.dry_run, purge=True)
        for registration in own_registrations(context.store.snapshot()):
            with reported(context, registration.uri):
                target = open_registered(context.spark, registration.uri)
                if (
                    not target.is_keyed
                    and target.belongs_to(context.store.uri)
                    and users_hours(target) is None
                ):
                    listed = data_files(context.spark, target.uri)
                    if self._is_intact(target.uri):
                        self._delete_replaced(target.uri, listed)

    def _of_table(self, store: StoreTables, table: Table) -> None:
        path = store.path(table)
        listed = data_files(store.spark, path)
        unused = _unused(store, table, listed)
        if not unused or not self._is_intact(path):
            return
        if awaits_restore(store.snapshot(), table):
            self._warn_of_damage(path)
            return
        if not self.dry_run:
            store.expect_writable()
            try:
                _fence(store, table)
            except Exception as failure:
                if self.context.is_interruption(failure):
                    raise
                # The disk may be too full for a commit. Files that a commit has removed need no fence.
                unused = self._delete_replaced(path, unused)
                _fence(store, table)
        self._delete_unless_output(path, _unused(store, table, unused), listed)

    def _delete_unless_output(
        self, path: str, unused: Sequence[StoredFile], listed: Sequence[StoredFile]
    ) -> None:
        """Delete the unused files of a fenced table, except the possible output of a running OPTIMIZE."""
        spark = self.context.spark
        # These go first, because judging the others may take a Spark job, which needs disk space.
        candidates = with_sources(TableLog(spark, path).update(), unused, listed)
        self._delete(path, list({*unused} - {*candidates}))
        if not candidates:
            return
        judged = UnusedFiles.among(spark, path, candidates)
        self._delete(path, list({*judged.replaced, *judged.other} - {*judged.uncommitted}))
        spared = possible_output(spark, path, judged.uncommitted, listed).files
        self._delete(path, list({*judged.uncommitted} - spared))
        if spared:
            self.context.warn_once(
                f"{path} keeps {plural(len(spared), 'uncommitted file')} ({size(sum(file.size_bytes for file in spared))}) "
                "that a running OPTIMIZE may still commit. A purge deletes them once `maintain` has compacted the table, "
                "or after seven days"
            )

    def _is_intact(self, path: str) -> bool:
        """Warn and return False if a table is damaged, because its repair may need the files that look unused."""
        files = TableFiles(self.context.spark, path)
        has_lost_commit = any(each.version is not None for each in files.log_damage())
        if not has_lost_commit and files.can_do_without_checkpoint() and not files.damaged_data():
            return True
        self._warn_of_damage(path)
        return False

    def _warn_of_damage(self, path: str) -> None:
        self.context.warn_once(
            f"{path} is damaged and was not purged, because a repair may need its old files. Run `commitlake validate`"
        )

    def _delete_replaced(self, path: str, listed: Sequence[StoredFile]) -> Sequence[StoredFile]:
        """Delete the listed files that a commit has removed, and return the other unused ones."""
        unused = UnusedFiles.among(self.context.spark, path, listed)
        self._delete(path, unused.replaced)
        return unused.other

    def _delete(self, path: str, files: Sequence[StoredFile]) -> None:
        if not self.dry_run:
            delete_files(self.context.spark, path, (file.name for file in files))
        self.freed_bytes += sum(file.size_bytes for file in files)


def _unused(store: StoreTables, table: Table, listed: Sequence[StoredFile]) -> Sequence[StoredFile]:
    """Return the listed files that the table's latest version lacks."""
    used = {file.base_name for file in store.delta(table).update().all_files()} if listed else set()
    return [file for file in listed if file.base_name not in used]


def _fence(store: StoreTables, table: Table) -> None:
    set_properties(store.spark, store.uri, store.path(table), {FENCE_PROPERTY: uuid.uuid4().hex})


def segment_bytes_below(store: StoreTables, log_start: int) -> int:
    """Return the size of the log's data files in the segments below an offset."""
    files = store.delta(COMMITLOG).newest().all_files() if log_start else []
    return sum(file.size for file in files if int(file.fields["partitionValues"]["segment"]) < log_start)
