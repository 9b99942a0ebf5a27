"""Find and undo the damage that another engine's commit, checkpoint or vacuum has done to a target.

Trino identifies a data file by its path, but Delta by its path and deletion vector. Trino's checkpoints can therefore lose
a marked file, and its OPTIMIZE can leave one next to its compacted copy. Its checkpoints also keep each application's
highest transaction version instead of the latest, and some of ours are hashes.

So the commits of other engines since our last one are applied again, by path, to the version before them. A commit of
ours then corrects whatever differs. If those commits do not add up, it restores that version instead, and the target needs
a rebuild.
"""

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import dropwhile, takewhile

from commitlake.pipelines.engine.spark_internals.delta_commits import DeltaCommit
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction, TableState, row_count
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.delta_transaction import TableChange, changed_metadata
from commitlake.pipelines.engine.spark_internals.files import length_of
from commitlake.pipelines.errors import CommitConflictError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.targets.deletion_vectors import (
    ENDING_PROPERTY,
    VECTORS_PROPERTY,
    marked_rows,
    restore_vector_files,
    vector_file,
    vector_files,
    with_wide_bounds,
)
from commitlake.pipelines.lake.targets.replaced import file_actions
from commitlake.pipelines.storage.store.table_commit import commit_change

logger = logging.getLogger(__name__)

# Delta application ids. Each field of Position has one, such as `commitlake.offset`.
APP_PREFIX = "commitlake."
SEQUENCE = f"{APP_PREFIX}sequence"
# Set by a repair after which the target needs a rebuild, to the damaged version.
INEXACT_REPAIR = f"{APP_PREFIX}damaged_version"

# By table path, the last version and checkpoint that were found intact.
_intact: dict[str, tuple[tuple[str, int, int], int]] = {}


@dataclass(frozen=True)
class Repair:
    """The contents of a commit that undoes damage.

    Attributes:
        is_exact: Whether the table then has the rows that the other engine meant to leave.
        lacks_vectors: Whether a vector file in use is missing.
    """

    added: Sequence[AddAction] = ()
    removed: Sequence[AddAction] = ()
    versions: Mapping[str, int] = field(default_factory=dict)
    is_exact: bool = True
    lacks_vectors: bool = False

    @property
    def is_needed(self) -> bool:
        return bool(self.added or self.removed or self.versions or self.lacks_vectors or not self.is_exact)


def live_rows(files: Sequence[AddAction]) -> int | None:
    """Count the rows that are not marked, or return None if a file has no statistics."""
    rows = row_count(files)
    return None if rows is None else rows - sum(map(marked_rows, files))


def intended_state(state: TableState, commits: Iterable[DeltaCommit]) -> TableState | None:
    """Apply commits, oldest first. Return None if one has read a damaged table, or has miscounted in a compaction."""
    for commit in commits:
        added, removed = (file_actions(commit, kind) for kind in ("add", "remove"))
        if any(file.name not in state.files for file in removed):
            return None
        replaced = [state.files[name] for name in {file.name for file in (*added, *removed)} & {*state.files}]
        counts = {live_rows(added), live_rows(replaced)} - {None}
        if len(counts) > 1 and not commit.changes_rows:
            return None
        state = state.after([commit.actions])
    return state


def plan_repair(
    ours: TableState,
    commits: Sequence[DeltaCommit],
    files: Sequence[AddAction],
    transactions: Mapping[str, int],
) -> Repair:
    """Compare a table's files and transaction versions with what `commits`, oldest first, should have made of `ours`."""
    intended = intended_state(ours, commits)
    wanted, found = (_by_identity(each) for each in ((intended or ours).files.values(), files))
    versions = ours.after(commit.actions for commit in commits).transactions
    return Repair(
        [file for key, file in wanted.items() if key not in found],
        [file for key, file in found.items() if key not in wanted],
        {app: number for app, number in versions.items() if transactions.get(app) != number},
        intended is not None,
    )


def _by_identity(files: Iterable[AddAction]) -> dict[object, AddAction]:
    return {(file.name, vector_file(file), marked_rows(file)): file for file in files}


def find_repair(log: TableLog, version: DeltaSnapshot) -> Repair | None:
    """Return the repair that a target needs, if any. Only engines other than Spark are checked, so this is usually free."""
    if version.last_commit is None or not _is_foreign(version.last_commit):
        return None
    examined = (version.identity, version.checkpoint()[0])  # a checkpoint follows its commit
    if _intact.get(log.path) == examined:
        return None
    later = list(takewhile(_is_foreign, version.commits_after(-1)))
    commits = list(dropwhile(lambda commit: commit.is_by_spark, reversed(later)))
    if commits and (repair := _compare(log, version, commits)).is_needed:
        return repair
    _intact[log.path] = examined
    return None


def _is_foreign(commit: DeltaCommit) -> bool:
    return commit.transaction_version(SEQUENCE) is None


def _compare(log: TableLog, version: DeltaSnapshot, commits: Sequence[DeltaCommit]) -> Repair:
    files, repair = version.all_files(), Repair()
    if commits[0].version > 0 and (ours := log.at_version(commits[0].version - 1)) is not None:
        state = TableState({file.name: file for file in ours.all_files()}, ours.transaction_versions())
        repair = plan_repair(state, commits, files, version.transaction_versions())
    lacks_vectors = any(not length_of(log.spark, f"{log.path}/{name}") for name in vector_files(files))
    return replace(repair, lacks_vectors=lacks_vectors)


def commit_repair(log: TableLog, base: DeltaSnapshot, repair: Repair) -> list[str]:
    """Restore the missing vector files, and commit a repair. The caller holds the lock.

    Returns:
        The files that the repair needs but that no longer exist. If there are any, nothing is committed.
    """
    spark, leaving = log.spark, _by_identity(repair.removed)
    staying = [file for key, file in _by_identity(base.all_files()).items() if key not in leaving]
    restored = restore_vector_files(spark, log.path, vector_files([*staying, *repair.added]))
    lost = [name for name, has_copy in restored.items() if not has_copy]
    lost += [file.name for file in repair.added if length_of(spark, f"{log.path}/{file.name}") is None]
    if lost:
        return lost

    def expect_no_winner(newest: DeltaSnapshot) -> None:
        raise CommitConflictError(f"Another writer changed {log.path} during its repair.")

    added, removed, is_exact = list(map(with_wide_bounds, repair.added)), repair.removed, repair.is_exact
    versions = {**repair.versions, SEQUENCE: base.transaction_version(SEQUENCE) + 1}
    metadata = None
    if any(map(marked_rows, added)) and base.table_property(VECTORS_PROPERTY) != "true":
        metadata = changed_metadata(base, {VECTORS_PROPERTY: "true", ENDING_PROPERTY: "true"})
    change = TableChange(
        base,
        "compact" if is_exact else "overwrite",  # to a stream, an exact repair changes no row
        removed=[file.updated(stats=None, tags=None) for file in removed],
        versions=versions if is_exact else versions | {INEXACT_REPAIR: base.version},
        metadata=metadata,
        marked=added,
    )
    commit_change(log, change, check=expect_no_winner)
    if added or removed or restored:
        logger.warning(
            "warning: another engine had damaged %s: restored %s and %s, and removed %s",
            log.path,
            plural(len(added), "data file"),
            plural(len(restored), "deletion vector file"),
            plural(len(removed), "data file"),
        )
    return []
