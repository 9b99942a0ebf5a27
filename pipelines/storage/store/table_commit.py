"""Commit a change to one Delta table by compare-and-swap. Every commit that commitlake builds goes through here.

A commit lands directly after the version that was checked, or fails. If the winner is compatible, such as another group's
offsets or a compaction of other files, the same files are committed after it. An exception may follow a successful commit,
so each commit carries a unique token by which it can be found.

An erasure or a short history deletes old commit files. A slow writer can then create a version that was already taken, and
that no reader replays. A commit therefore counts only if the file of the version before it is still there afterwards.

To VACUUM, the files of a slow writer look abandoned. A change conflicts if it has lost one, or may be about to.

On a local disk, a change's files are flushed before its commit, and the commit before it is acknowledged. commitlake's
LogStore also flushes the commit before it becomes visible, without which a power cut can leave it empty.
"""

import os
import uuid
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from urllib.parse import unquote

from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.spark_internals.conflicts import is_conflict
from commitlake.pipelines.engine.spark_internals.delta_commits import (
    DeltaCommit,
    checkpoint_file,
    commit_file,
)
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.delta_log import HISTORY_PROPERTY, TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.delta_transaction import (
    TableChange,
    changed_metadata,
    commit_after,
)
from commitlake.pipelines.engine.spark_internals.files import flush_files, length_of
from commitlake.pipelines.errors import CommitConflictError, DamagedTableError
from commitlake.pipelines.storage.store.commit_guards import expect_can_follow
from commitlake.pipelines.storage.store.deleted_history import state_incompatibility, was_committed
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.old_files import delete_files, history_before
from commitlake.pipelines.storage.store.recent_versions import forget_versions, note_own_commit
from commitlake.pipelines.storage.store.retries import retry_conflicts
from commitlake.pipelines.storage.store.threads import map_files
from commitlake.pipelines.storage.store.written_tables import has_checkpointer
from commitlake.pipelines.times import system_time_ms

# The VACUUM of `maintain` spares younger files. This is Delta's default retention.
VACUUM_RETENTION_HOURS = 168
# An older change is planned again, because that VACUUM may already have chosen its files.
MAX_CHANGE_AGE_MS = (VACUUM_RETENTION_HOURS - 24) * 3_600_000
# Looking for a remote file takes a request, which a younger change saves unless it sees a VACUUM.
UNCHECKED_AGE_MS = 60_000
MAX_COMMITS_WITHOUT_CHECKPOINT = 2_000


class VersionTakenError(Exception):
    """Another writer committed the Delta version first. Its commit may still be compatible."""


def commit_change(
    table: TableLog,
    change: TableChange,
    token: str | None = None,
    check: Callable[[DeltaSnapshot], object] = lambda newest: None,
    numbered_by: str | None = None,
    keeps_versions: bool = False,
    is_repair: bool = False,
) -> int:
    """Commit a change atomically and durably, and return its Delta version. On a local disk, the caller holds the lock.

    Args:
        token: Unique text that becomes the commit's user metadata. Default: a random one.
        check: Called with the latest version if that is not the change's base. It raises to prevent the commit.
        numbered_by: An application whose next transaction version the commit takes, whichever that is by then.
        keeps_versions: The commit meets the conditions of `note_own_commit`.
        is_repair: The commit repairs the damage at which commit_guards.py stops all others.

    Raises:
        CommitConflictError: If an incompatible commit came first, or a VACUUM has deleted a new file. The added files have
            then been deleted.
        DamagedTableError: If a guard refuses the commit. The added files have been deleted too.
    """
    token, base = token or str(uuid.uuid4()), change.base
    # The version after which the last attempt tried to commit, and the system time before the first one.
    tried: DeltaSnapshot | None = None
    began_ms = system_time_ms()

    def own_version() -> int | None:
        return next((info.version for info in table.commits_since(base.version) if info.token == token), None)

    def attempt() -> int:
        nonlocal tried
        newest, winners = table.newest(), []
        if newest.identity != base.identity:
            winners = list(newest.commits_after(base.version))
            if ours := [each.version for each in winners if each.info.token == token]:
                # An earlier attempt's request was delayed.
                return _confirmed(table, change, base, ours[0], began_ms)
            is_unseen = tried is not None and len(winners) < newest.version - tried.version
            if tried is not None and is_unseen and was_committed(table, change, began_ms):
                return tried.version + 1
            if (reason := _conflict_reason(table, change, newest, winners)) is not None:
                raise CommitConflictError(f"Another writer {reason} {table.path}.")
            check(newest)
        _expect_new_files(table, change, newest, winners)
        number = {} if numbered_by is None else {numbered_by: newest.transaction_version(numbered_by) + 1}
        versions = {**change.versions, **number}
        if not is_repair:
            expect_can_follow(table, newest, versions)
        tried = newest
        # If the other thread has fallen far behind, readers must not have to replay ever more commits.
        skips = (
            has_checkpointer(table.path) and newest.commits_since_checkpoint < MAX_COMMITS_WITHOUT_CHECKPOINT
        )
        try:
            commit_after(
                table.spark, newest, replace(change, versions=versions, skips_checkpoint=skips), token
            )
        except Exception as failure:
            if (version := own_version()) is not None:
                return _confirmed(table, change, base, version, began_ms)
            if not is_conflict(failure):
                raise
            raise VersionTakenError(f"Version {newest.version + 1} of {table.path} exists") from failure
        return _confirmed(table, change, newest, newest.version + 1, began_ms)

    flush_files(table.spark, table.path, change.new_files)
    version = None
    try:
        version = retry_conflicts(attempt, conflict=VersionTakenError)
    except CommitConflictError, DamagedTableError:
        # VACUUM would keep the files for a week, and they may hold messages that the winner has erased.
        with suppress(Exception):
            _delete_uncommitted(table, [*change.added, *change.change_data])
        raise
    finally:
        if keeps_versions and version == base.version + 1:
            note_own_commit(table.path, version)
        else:
            forget_versions()
    flush_commit(table, version)
    return version


def flush_commit(table: TableLog, version: int) -> None:
    """Flush a commit and its checkpoint, if it has one, whichever LogStore wrote them."""
    names = (commit_file(version), checkpoint_file(version))
    flush_files(table.spark, f"{table.path}/_delta_log", names, is_new=version == 0)


def commit_by_sql(table: TableLog, session: SparkSession, statement: str) -> DataFrame:
    """Run a statement with which Delta commits to the table, and flush its commits with the files that they add."""
    expect_can_follow(table, before := table.newest())
    result = session.sql(statement)
    if table.local_log is None:
        return result
    for commit in table.newest().commits_after(before.version):
        added = (unquote(action["add"]["path"]) for action in commit.actions if "add" in action)
        flush_files(table.spark, table.path, added)
        flush_commit(table, commit.version)
    return result


def _expect_new_files(
    table: TableLog, change: TableChange, newest: DeltaSnapshot, winners: Sequence[DeltaCommit]
) -> None:
    """Raise CommitConflictError if a file of the change is gone, or old enough for a VACUUM that may be running."""
    if not (names := change.new_files):
        return
    age_ms = None if change.begun_ms is None else system_time_ms() - change.begun_ms
    # Delta logs these on some file systems only, and Trino never does.
    vacuum = next((each.info.operation for each in winners if each.info.operation.startswith("VACUUM")), None)
    if age_ms is not None and (
        age_ms > MAX_CHANGE_AGE_MS or (vacuum == "VACUUM START" and age_ms > newest.removed_file_retention_ms)
    ):
        raise CommitConflictError(
            f"A VACUUM of {table.path} may delete the files of a write that took too long."
        )
    if table.local_log is not None:
        found = [os.path.isfile(f"{os.path.dirname(table.local_log)}/{name}") for name in names]
    elif vacuum is None and age_ms is not None and age_ms < UNCHECKED_AGE_MS:
        return
    else:
        found = map_files(
            table.spark, lambda name: length_of(table.spark, f"{table.path}/{name}") is not None, names
        )
    if not all(found):
        raise CommitConflictError(
            f"{table.path}/{names[found.index(False)]} was deleted before its commit, probably by a VACUUM."
        )


def _confirmed(
    table: TableLog, change: TableChange, earlier: DeltaSnapshot, version: int, began_ms: int
) -> int:
    """Return the version that a change has written, or raise CommitConflictError if a checkpoint has passed over it."""
    if not earlier.exists or table.has_commit_of(earlier):
        return version
    if table.update().checkpoint_version <= version or was_committed(table, change, began_ms):
        return version  # the history was deleted after this commit
    written = (
        name for name in history_before(table.spark, table.path, version + 1) if f"{version:020}" in name
    )
    delete_files(table.spark, f"{table.path}/_delta_log", written)
    raise CommitConflictError(f"Another writer deleted the recent history of {table.path}.")


def _delete_uncommitted(table: TableLog, files: Sequence[AddAction]) -> None:
    # The token cannot show that a commit failed if the recent history has been deleted.
    committed = {file.name for file in table.newest().all_files()} if files else set()
    delete_files(table.spark, table.path, (file.name for file in files if file.name not in committed))


def _conflict_reason(
    table: TableLog, change: TableChange, newest: DeltaSnapshot, winners: list[DeltaCommit]
) -> str | None:
    base = change.base
    if base.exists and (newest.table_id != base.table_id or newest.version <= base.version):
        return "replaced"
    if len(winners) < newest.version - base.version or (base.exists and not table.has_commit_of(base)):
        # With a short history, that is the normal fate of a long write.
        is_short = HISTORY_PROPERTY in newest.properties
        return state_incompatibility(change, newest) if is_short else "deleted the recent history of"
    return incompatibility(change.versions, (file.name for file in change.removed), winners)


def incompatibility(
    app_ids: Iterable[str], removed: Iterable[str], winners: Iterable[DeltaCommit]
) -> str | None:
    """Say what concurrent commits did that rules out a change, or return None if it can follow them.

    Args:
        app_ids: The applications whose transaction versions the change sets.
        removed: The names of the files that it removes.
    """
    app_ids, removed = set(app_ids), set(removed)
    for action in (action for commit in winners for action in commit.actions):
        if "metaData" in action or "protocol" in action:
            return "changed the schema or properties of"
        if "txn" in action and action["txn"]["appId"] in app_ids:
            return f"committed transaction version {action['txn']['version']} of {action['txn']['appId']} in"
        if "remove" in action and unquote(action["remove"]["path"]) in removed:
            return "removed the same data files from"
    return None


def remove_files(table: TableLog, names: Collection[str], app_id: str | None) -> None:
    """Remove data files without reading them, with the next transaction version of `app_id`. The caller holds the lock."""

    def attempt() -> None:
        base = table.update()
        removed = [file for file in base.all_files() if file.name in names]
        versions = {} if app_id is None else {app_id: base.transaction_version(app_id) + 1}
        commit_change(table, TableChange(base, "rewrite", removed=removed, versions=versions))

    retry_conflicts(attempt)


def set_properties(
    spark: SparkSession,
    lock_uri: str,
    path: str,
    properties: Mapping[str, str | None],
    is_needed: Callable[[DeltaSnapshot], bool] = lambda newest: True,
) -> None:
    """Set properties of a table if `is_needed` for its latest version. Changes that began earlier then conflict."""
    table = TableLog(spark, path)

    def attempt() -> None:
        if is_needed(base := table.newest()):
            commit_change(table, TableChange(base, "configure", metadata=changed_metadata(base, properties)))

    retry_conflicts(lambda: under_lock(spark, lock_uri, attempt))
