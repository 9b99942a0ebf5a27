"""Find what has happened to a target since its last refresh that its position does not account for.

Other tools may compact a target, set its properties and delete rows. After anything else, it needs a rebuild.
"""

from collections.abc import Iterator, Sequence
from itertools import takewhile

from pyspark.sql import DataFrame

from commitlake.pipelines.engine.spark_internals.delta_checkpoints import LogFiles
from commitlake.pipelines.engine.spark_internals.delta_commits import DeltaCommit, commit_file
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog, forget_logs
from commitlake.pipelines.engine.spark_internals.delta_schemas import physical_name, stored_fields
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.delta_transaction import DataFiles, TableChange
from commitlake.pipelines.engine.spark_internals.files import length_of
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.lake.targets.change_data import row_hash
from commitlake.pipelines.lake.targets.columns import OFFSET
from commitlake.pipelines.lake.targets.foreign_damage import APP_PREFIX, INEXACT_REPAIR, SEQUENCE, find_repair
from commitlake.pipelines.storage.store.old_files import delete_files
from commitlake.pipelines.storage.store.table_commit import commit_change

# Set by the commit that records the loss of a commit file, to the lost version.
_LOST_VERSION = f"{APP_PREFIX}lost_version"
LOST_COMMIT, LOST_COLUMNS = "a commit file was lost", "column mapping has hidden rows"
DAMAGED = "its maintenance lost or duplicated rows"

# By table path, the last version that was examined, its changes, and the first of its checksum files that is stale.
_examined: dict[str, tuple[tuple[str, int, int], list[str], int | None]] = {}


def changes_since_refresh(log: TableLog, version: DeltaSnapshot) -> list[str]:
    """Name the changes that make a rebuild necessary, newest first. Damage counts until the next change repairs it."""
    is_lost = first_lost_version(log, version) is not None
    is_damaged = find_repair(log, version) is not None
    return [*[DAMAGED] * is_damaged, *_examine(log, version)[0], *[LOST_COMMIT] * is_lost]


def first_lost_version(log: TableLog, version: DeltaSnapshot) -> int | None:
    """Return a version whose checksum file has outlived its commit file, which another commit may have replaced."""
    if version.exists and (stale := _examine(log, version)[1]) is not None:
        return stale
    return version.version + 1 if log.has_lost_commit(version.version) else None


def record_lost_commit(log: TableLog, base: DeltaSnapshot, lost: int) -> None:
    """Commit that a version was lost, and delete the checksum files from it on. The caller holds the lock.

    Delta derives each checksum file from the one before, so all later ones would list the lost commit's data files.
    """
    directory, next_file = f"{log.path}/_delta_log", commit_file(base.version + 1)
    # On a local disk, a leftover Hadoop checksum of the lost file would make the new file's rename fail.
    delete_files(log.spark, directory, [f".{next_file}.crc"])
    if base.exists:
        versions = {SEQUENCE: base.transaction_version(SEQUENCE) + 1, _LOST_VERSION: lost}
        commit_change(log, TableChange(base, "rewrite", versions=versions), is_repair=True)
    names = (
        name for name in LogFiles(log.spark, log.path).log if name[:20].isdigit() and name[20:] == ".crc"
    )
    # Newest first, so that an interruption leaves the one that shows the loss.
    delete_files(
        log.spark, directory, sorted((name for name in names if int(name[:20]) >= lost), reverse=True)
    )
    _examined.pop(log.path, None)
    forget_logs(log.spark)


def has_hidden_rows(version: DeltaSnapshot) -> bool:
    """Return whether rows read as NULL, because a new schema has replaced the physical names of column mapping."""
    if not (version.exists and version.has_column_mapping and OFFSET in version.schema.names):
        return False
    offset, names = physical_name(version.schema[OFFSET]), set(map(physical_name, version.schema))
    if offset == OFFSET:
        return False
    nulls = (file.stats.get("nullCount", {}) for file in version.all_files())
    return any(each[offset] > 0 if offset in each else not names.issuperset(each) for each in nulls)


def _examine(log: TableLog, version: DeltaSnapshot) -> tuple[list[str], int | None]:
    known = _examined.get(log.path)
    if known is None or known[0] != version.identity:
        commits = list(
            takewhile(
                lambda commit: commit.transaction_version(f"{APP_PREFIX}offset") is None,
                version.commits_after(-1),
            )
        )
        changes = [*_row_changes(log, commits), *_schema_changes(log, version, commits)]
        changes += [LOST_COLUMNS] * has_hidden_rows(version)
        known = _examined[log.path] = (
            version.identity,
            changes,
            min(_with_stale_checksums(log, commits), default=None),
        )
    return known[1:]


def _with_stale_checksums(log: TableLog, commits: Sequence[DeltaCommit]) -> Iterator[int]:
    files = LogFiles(log.spark, log.path)
    for commit in commits:
        is_checked = (
            commit.transaction_version(SEQUENCE) is not None
            and commit.transaction_version(_LOST_VERSION) is None
        )
        if not is_checked and files.checksum(commit.version).get("txnId") not in (None, commit.id):
            yield commit.version


def _row_changes(log: TableLog, commits: Sequence[DeltaCommit]) -> Iterator[str]:
    for commit in commits:
        operation = commit.info.operation or "a commit"
        if commit.transaction_version(_LOST_VERSION) is not None:
            yield LOST_COMMIT
        if commit.transaction_version(INEXACT_REPAIR) is not None:
            yield DAMAGED
        if (
            not commit.changes_rows
            or commit.transaction_version(SEQUENCE) is not None
            or operation == "DELETE"
        ):
            continue
        if operation != "MERGE" or not _only_deletes(
            log, commit
        ):  # Trino logs a DELETE as MERGE, like an UPDATE
            yield operation


def _only_deletes(log: TableLog, commit: DeltaCommit) -> bool:
    """Return whether each row that a commit added is one that it removed. False if a VACUUM has deleted the evidence."""
    added = [AddAction(action["add"]) for action in commit.actions if "add" in action]
    if not added:
        return True
    before, after = (log.at_version(commit.version + step) for step in (-1, 0))
    if before is None or after is None:
        return False
    # Trino's `remove` actions lack the fields that are needed to read a file.
    names = {AddAction(action["remove"]).name for action in commit.actions if "remove" in action}
    removed = [file for file in before.all_files() if file.name in names]
    if not removed or any(
        length_of(log.spark, f"{log.path}/{file.name}") is None for file in (*added, *removed)
    ):
        return False
    return _row_hashes(log, after, added).exceptAll(_row_hashes(log, before, removed)).isEmpty()


def _row_hashes(log: TableLog, version: DeltaSnapshot, files: Sequence[AddAction]) -> DataFrame:
    make_active(log.spark)
    rows = DataFiles(log.spark, version).read(log.spark, files)
    return rows.select(row_hash())


def _schema_changes(log: TableLog, version: DeltaSnapshot, commits: Sequence[DeltaCommit]) -> Iterator[str]:
    """Name the first change of the schema, if a field has been dropped, renamed or retyped since."""
    changes = [
        commit
        for commit in commits
        if commit.info.operation != "SET TBLPROPERTIES"
        and commit.transaction_version(SEQUENCE) is None
        and any("metaData" in action for action in commit.actions)
    ]
    before = log.at_version(changes[-1].version - 1) if changes and changes[-1].version > 0 else None
    if before is not None and {*stored_fields(before.schema)} - {*stored_fields(version.schema)}:
        yield changes[-1].info.operation or "a commit"
