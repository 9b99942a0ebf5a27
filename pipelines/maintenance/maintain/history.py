"""Cut a table's history to its length: delete its older versions, and the data files that only they need.

A cut deletes only data files that a commit has removed, so it never touches those of a slow writer, and needs no lock.
It deletes them before that commit, and the commits oldest first. After an interruption, the remaining commits therefore
name all replaced files that may remain.
"""

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

from commitlake.pipelines.engine.spark_internals.delta_checkpoints import (
    DeltaCheckpoint,
    LogFiles,
    checkpoints_among,
)
from commitlake.pipelines.engine.spark_internals.delta_commits import DeltaCommit, commit_file
from commitlake.pipelines.engine.spark_internals.delta_file_lists import EXTERNAL_OR_GLOB, AddAction
from commitlake.pipelines.engine.spark_internals.delta_log import HISTORY_PROPERTY, LogFile, TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.files import length_of
from commitlake.pipelines.maintenance.maintain.old_checkpoints import (
    delete_checksums,
    delete_replaced_checksums,
)
from commitlake.pipelines.maintenance.maintain.restores import awaits_restore
from commitlake.pipelines.storage.store.history import (
    CHECKPOINT_PROTECTION,
    SHORT_HISTORY_SECONDS,
    record_history,
    requested_seconds,
    table_seconds,
)
from commitlake.pipelines.storage.store.old_files import delete_in_bulk, is_before, sidecars_before
from commitlake.pipelines.storage.store.progress import progress_rows
from commitlake.pipelines.storage.store.role import settings_now
from commitlake.pipelines.storage.store.snapshot import Snapshot, app_id
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.threads import map_files
from commitlake.schemas import COMMITLOG, DERIVED, Table

# The commits that the driver holds at once. The first cut of an old store reads a week of them.
COMMITS_PER_BATCH = 500


@dataclass(frozen=True)
class HistoryCut:
    """The outcome of a cut.

    Attributes:
        through: The files that the commits up to this version have removed are gone.
        freed_bytes: The size of the deleted data files.
        next_due_ms: The system time at which the next version expires. None if only the latest one remains.
        warning: Why expired versions have to stay, if they do. Nothing else may delete their files either.
    """

    through: int = -1
    freed_bytes: int = 0
    next_due_ms: int | None = None
    warning: str | None = None


def unbroken_versions(names: Collection[str], newest: int) -> range:
    """Return the versions whose commit files follow each other without a gap, up to the newest.

    >>> unbroken_versions({commit_file(each) for each in (1, 4, 5, 6)}, 5)
    range(4, 6)
    """
    first = newest + 1
    while commit_file(first - 1) in names:
        first -= 1
    return range(first, newest + 1)


def expired_commits(files: Mapping[str, LogFile], versions: range, before_ms: int) -> range:
    """Return the first of the versions, through the one that was the latest at a time."""
    return versions[
        : bisect_right(versions, before_ms, key=lambda each: files[commit_file(each)].modified_ms)
    ]


def first_checkpoint(
    newest_first: Iterable[DeltaCheckpoint], limit: int, is_intact: Callable[[DeltaCheckpoint], bool]
) -> tuple[DeltaCheckpoint, DeltaCheckpoint] | None:
    """Choose the checkpoint at or before version `limit` with which a log can start. Returns it and the last one.

    It is never the last one, so that a table survives the loss of that.
    """
    checkpoints = iter(newest_first)
    if (last := next(filter(is_intact, checkpoints), None)) is None:
        return None
    earlier = (each for each in checkpoints if each.version <= min(limit, last.version - 1))
    first = next(filter(is_intact, earlier), None)
    return None if first is None else (first, last)


def cut_history(
    store: StoreTables,
    table: Table,
    now_ms: int,
    *,
    fitted_seconds: int | None = None,
    after: int = -1,
    dry_run: bool = False,
    is_stopped: Callable[[], bool] = lambda: False,
) -> HistoryCut:
    """Delete the versions that were replaced longer before the system time `now_ms` than the history reaches back.

    Idempotent, and safe to run concurrently with other jobs. A damaged table is left alone.

    Args:
        fitted_seconds: The result of `fit_history`. The setting `historyReservedTime` takes precedence.
        after: The `through` of this table's last cut, which saves reading its commits again.
        is_stopped: Returns True if a long cut should end early.
    """
    log = store.delta(table)
    newest = log.newest()
    if not newest.exists:
        return HistoryCut()
    wanted = requested_seconds(settings_now(store.snapshot())) or fitted_seconds
    seconds = table_seconds(wanted, newest.properties)
    # The length may have changed. One that is longer than the default must be recorded before VACUUM applies that.
    is_longer = seconds is not None and seconds * 1_000 > newest.removed_file_retention_ms
    if (HISTORY_PROPERTY in newest.properties or is_longer) and not dry_run:
        record_history(store, table, wanted)
    if seconds is None:
        is_needed = awaits_restore(store.snapshot(), table)
        return HistoryCut(after, warning=_damage_warning(log) if is_needed else None)
    files = log.list_files()
    versions = unbroken_versions(files, newest.version)
    expired = expired_commits(files, versions, now_ms - seconds * 1_000)
    following = files.get(commit_file(expired.stop))
    due_ms = None if following is None else following.modified_ms + seconds * 1_000
    if _is_damaged(store.snapshot(), table, newest, files):
        return HistoryCut(after, warning=_damage_warning(log))
    cut = _Cut(store, table, newest, files, seconds, dry_run)
    # A table that was restored from a backup can have fewer versions than at the last cut.
    unread = range(max(expired.start, after + 1 if after <= newest.version else 0), expired.stop)
    through = cut.delete_replaced_files(unread, is_stopped)
    if not dry_run and not is_stopped() and CHECKPOINT_PROTECTION not in newest.properties:
        is_short = seconds <= SHORT_HISTORY_SECONDS
        cut.delete_commits(min(through, expired.stop - 1), thins=is_short)
        if is_short:
            delete_replaced_checksums(log, newest, now_ms)
    return HistoryCut(through, cut.freed_bytes, due_ms, cut.warning)


def _is_damaged(
    snapshot: Snapshot, table: Table, newest: DeltaSnapshot, files: Mapping[str, LogFile]
) -> bool:
    """Return whether a repair, or the RESTORE that undoes another tool's change, may need the table's old files."""
    following = newest.version + 1
    has_lost_commit = f"{following:020d}.crc" in files and commit_file(following) not in files
    if (
        has_lost_commit and snapshot.store.delta(table).has_lost_commit(newest.version)
    ) or newest.empty_commit:
        return True
    return awaits_restore(snapshot, table)


def _damage_warning(log: TableLog) -> str:
    return f"{log.path} is damaged, so it keeps all its history, which a repair may need. Run `commitlake validate`"


class _Cut:
    """The deletions of one cut, which is planned from the version `newest` and a later listing of the log's `files`."""

    def __init__(
        self,
        store: StoreTables,
        table: Table,
        newest: DeltaSnapshot,
        files: Mapping[str, LogFile],
        seconds: int,
        dry_run: bool,
    ) -> None:
        self._store = store
        self._table = table
        self._log = store.delta(table)
        self._newest = newest
        self._files = files
        self._seconds = seconds
        self._dry_run = dry_run
        self.freed_bytes = 0
        self.warning: str | None = None

    def delete_replaced_files(self, versions: range, is_stopped: Callable[[], bool]) -> int:
        """Delete the files that these commits have removed. Returns the last version for which that is done."""
        through = versions.start - 1
        # RESTORE, and the repair of a compaction, bring removed files back.
        current = {file.base_name for file in self._newest.all_files()} if versions else set()
        for commits in self._batches(versions):
            if is_stopped():
                break
            if not all(self._has_whole_output(commit, current) for commit in commits):
                self.warning = _damage_warning(self._log)
                break
            removed = (
                AddAction(action["remove"])
                for each in commits
                for action in each.actions
                if "remove" in action
            )
            sizes = {
                file.name: file.fields.get("size") or 0
                for file in removed
                if file.base_name not in current and _is_inside_table(file.name)
            }
            self.freed_bytes += self._delete_data(sizes)
            through = commits[-1].version
        return through

    def delete_commits(self, through: int, thins: bool) -> None:
        """Make a checkpoint at or before a version the log's first one, if there is a suitable one.

        Args:
            thins: Also delete the checksum files of later commits. `thin_log` does that for a long history.
        """
        log, spark = self._log, self._log.spark
        files = LogFiles(spark, log.path, {name: file.size_bytes for name, file in self._files.items()})
        checkpoints = checkpoints_among(files.log)
        if thins and len(checkpoints) > 1:
            delete_checksums(log, self._files, checkpoints[1].version)
        candidate = first_checkpoint(checkpoints, through, lambda _: True)
        if candidate is None or not any(is_before(name, candidate[0].version) for name in self._files):
            return
        chosen = first_checkpoint(checkpoints, min(through, self._oldest_needed()), files.is_intact)
        if chosen is None:
            return
        first, last = chosen
        self._record()
        files.flush(first)
        files.flush(last)
        files.advance_hint(last)
        earlier = sorted((name for name in self._files if is_before(name, first.version)), key=_by_version)
        delete_in_bulk(
            spark, f"{log.path}/_delta_log", [*sidecars_before(spark, files, first.version), *earlier]
        )

    def _oldest_needed(self) -> int:
        """Return the oldest version whose commit shows whether another tool has changed the table's rows."""
        table = self._table
        if table is COMMITLOG:  # its last append also records the rows that it should have
            commits = self._newest.commits_after(-1)
            own = (each.version for each in commits if each.transaction_version(app_id(table)) is not None)
            return next(own, 0)
        if table in DERIVED:
            rows = progress_rows(self._store.snapshot())
            versions = [row.table_version for row in rows if row.follower == table.name]
            return min((each for each in versions if each is not None), default=0)
        return self._newest.version

    def _batches(self, versions: range) -> Iterator[Sequence[DeltaCommit]]:
        def read(version: int) -> DeltaCommit:
            # A concurrent cut may have deleted it, after the files that it removed.
            size_bytes = self._files[commit_file(version)].size_bytes
            return self._log.listed_commit(version, size_bytes) or DeltaCommit(version, ())

        remaining = iter(versions)
        while batch := list(islice(remaining, COMMITS_PER_BATCH)):
            is_local = self._log.local_log is not None
            yield list(map(read, batch)) if is_local else map_files(self._log.spark, read, batch)

    def _has_whole_output(self, commit: DeltaCommit, current: Collection[str]) -> bool:
        """Return False for a compaction with a damaged output, which a repair can rebuild from the removed files."""
        if commit.changes_rows:
            return True
        added = (AddAction(action["add"]) for action in commit.actions if "add" in action)
        return all(
            length_of(self._log.spark, f"{self._log.path}/{file.name}") == file.size
            for file in added
            if file.base_name in current and _is_inside_table(file.name)
        )

    def _delete_data(self, sizes: Mapping[str, int]) -> int:
        spark, path = self._log.spark, self._log.path
        if self._dry_run:
            return sum(size for name, size in sizes.items() if length_of(spark, f"{path}/{name}") is not None)
        if sizes:
            self._record()
        return sum(sizes[name] for name in delete_in_bulk(spark, path, list(sizes)))

    def _record(self) -> None:
        """Record the history in the table before anything is deleted. Time travel and slow writers look for it."""
        self._store.expect_writable()
        requested = requested_seconds(settings_now(self._store.snapshot()))
        record_history(self._store, self._table, requested or self._seconds)


def _is_inside_table(name: str) -> bool:
    return not EXTERNAL_OR_GLOB.search(name) and ".." not in name.split("/")


def _by_version(name: str) -> str:
    return name.lstrip(".")
