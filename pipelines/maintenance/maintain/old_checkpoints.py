"""Thin out a table's old Delta checkpoints, and delete its old checksum files.

Each checkpoint lists the files that were removed in the last week, each version's checksum file repeats the table's
metadata, and Delta keeps both for 30 days. In a table that changes every few seconds, they outgrow the data. Every version
stays readable, because the commits stay.
"""

from bisect import bisect_left
from collections.abc import Collection
from functools import partial
from itertools import dropwhile, pairwise

from commitlake.pipelines.engine.spark_internals.delta_commits import checkpoint_file, commit_file
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.storage.store.old_files import delete_files
from commitlake.pipelines.storage.store.threads import map_files

# One checkpoint is kept per this many commits, and all within this many of the newest version.
COMMITS_PER_OLD_CHECKPOINT = 1_000
# A running job may still read a checkpoint for this long after the next one was written.
IN_USE_MS = 24 * 3_600_000
_FILES_PER_BATCH = 200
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


def old_checksums(names: Collection[str], newest: int) -> list[str]:
    """List the checksum files of old versions in order. The two that can restore a lost commit stay."""
    return sorted(
        name
        for name in names
        if name[20:] == ".crc"
        and name[:20].isdigit()
        and int(name[:20]) < newest - COMMITS_PER_OLD_CHECKPOINT
        and all(commit_file(int(name[:20]) + later) in names for later in (0, 1))
    )


def thin_log(table: TableLog, newest: DeltaSnapshot, now_ms: int) -> None:
    """Delete the redundant checkpoints and old checksum files that no job can still use at the system time `now_ms`."""
    if newest.version <= COMMITS_PER_OLD_CHECKPOINT or newest.table_property(_PROTECTION) is not None:
        return
    names = set(table.file_names())
    redundant, checksums = redundant_checkpoints(names, newest.version), old_checksums(names, newest.version)

    def is_recent(name: str) -> bool:
        return (table.modified_ms(name) or now_ms) > now_ms - IN_USE_MS

    unused = dropwhile(
        lambda each: is_recent(checkpoint_file(redundant[each])), sorted(redundant, reverse=True)
    )
    files = [*map(checkpoint_file, unused), *checksums[: bisect_left(checksums, True, key=is_recent)]]
    batches = [files[start : start + _FILES_PER_BATCH] for start in range(0, len(files), _FILES_PER_BATCH)]
    map_files(table.spark, partial(delete_files, table.spark, f"{table.path}/_delta_log"), batches)
