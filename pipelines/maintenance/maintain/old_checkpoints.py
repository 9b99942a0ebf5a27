"""Thin out a table's old Delta checkpoints.

Each checkpoint lists the files that were removed in the last week, and Delta keeps it for 30 days. In a table that changes
every few seconds, they outgrow the data. Every version stays readable, because the commits between the remaining ones stay.
"""

from collections.abc import Collection
from itertools import dropwhile, pairwise

from commitlake.pipelines.engine.spark_internals.delta_commits import checkpoint_file, commit_file
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.storage.store.old_files import delete_files

# One checkpoint is kept per this many commits, and all within this many of the newest version.
COMMITS_PER_OLD_CHECKPOINT = 1_000
# A running job may still read a checkpoint for this long after the next one was written.
IN_USE_MS = 24 * 3_600_000
# Set by Delta's DROP FEATURE. Readers without that feature depend on particular checkpoints.
_PROTECTION = "delta.requireCheckpointProtectionBeforeVersion"


def redundant_checkpoints(names: Collection[str], newest: int) -> dict[int, int]:
    """Choose the single-file checkpoints to delete, given a log's file names. Maps each to the next checkpoint's version."""
    suffix = checkpoint_file(0)[20:]
    versions = sorted(int(name[:20]) for name in names if name[20:] == suffix and name[:20].isdigit())
    # After a lost commit, the next checkpoint is the only way to read its versions.
    if not versions or any(commit_file(each) not in names for each in range(versions[0] + 1, newest + 1)):
        return {}
    step = COMMITS_PER_OLD_CHECKPOINT
    return {
        version: later
        for (earlier, version), later in zip(pairwise(versions), versions[2:], strict=False)
        if earlier // step == version // step and later <= newest - step
    }


def thin_checkpoints(table: TableLog, newest: DeltaSnapshot, now_ms: int) -> None:
    """Delete the redundant checkpoints that no job can still use at the system time `now_ms`."""
    if newest.version <= COMMITS_PER_OLD_CHECKPOINT or newest.table_property(_PROTECTION) is not None:
        return
    redundant = redundant_checkpoints(set(table.file_names()), newest.version)

    def is_in_use(version: int) -> bool:
        return (table.modified_ms(checkpoint_file(redundant[version])) or now_ms) > now_ms - IN_USE_MS

    unused = dropwhile(is_in_use, sorted(redundant, reverse=True))
    delete_files(table.spark, f"{table.path}/_delta_log", map(checkpoint_file, unused))
