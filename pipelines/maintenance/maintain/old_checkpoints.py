"""Delete the files that a busy table's history does not need, which would otherwise outgrow its data.

Each checkpoint lists the files that were removed in the last week, and each version's checksum file repeats the table's
metadata. Delta keeps both, and the commits, for 30 days, although VACUUM makes the versions unreadable after seven. On a
local disk, Hadoop adds a checksum file to every file. Every version that can still be read stays readable.
"""

import os
from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import dropwhile, pairwise
from pathlib import Path

from commitlake.pipelines.engine.spark_internals.delta_checkpoints import LogFiles, checkpoints_among
from commitlake.pipelines.engine.spark_internals.delta_commits import checkpoint_file, commit_file
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.files import length_of
from commitlake.pipelines.lake.targets.deletion_vectors import vector_files
from commitlake.pipelines.storage.store.history import CHECKPOINT_PROTECTION, has_users_log_retention
from commitlake.pipelines.storage.store.old_files import delete_in_bulk, is_before
from commitlake.pipelines.storage.store.table_commit import VACUUM_RETENTION_HOURS

# One checkpoint is kept per this many commits, and all within this many of the newest version.
COMMITS_PER_OLD_CHECKPOINT = 1_000
# A running job may still read a checkpoint for this long after the next one was written.
IN_USE_MS = 24 * 3_600_000
# A data file that is not yet committed keeps Hadoop's checksum for this long.
UNCOMMITTED_MS = 3_600_000
# How many checkpoints, and how many files of each, are examined for a sign that a version is unreadable.
_EXAMINED_CHECKPOINTS, _EXAMINED_FILES = 3, 20


def _checkpoint_versions(names: Collection[str]) -> list[int]:
    suffix = checkpoint_file(0)[20:]
    return sorted(int(name[:20]) for name in names if name[20:] == suffix and name[:20].isdigit())


def redundant_checkpoints(names: Collection[str], newest: int) -> dict[int, int]:
    """Choose the single-file checkpoints to delete, given a log's file names. Maps each to the next checkpoint's version."""
    versions = _checkpoint_versions(names)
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


def is_thinning_due(table: TableLog, newest: DeltaSnapshot) -> bool:
    """Return whether `thin_log` would delete enough to be worth its listing."""
    version = newest.version - 2 * COMMITS_PER_OLD_CHECKPOINT
    return version >= 0 and table.modified_ms(f"{version:020d}.crc") is not None


def delete_checksums(table: TableLog, names: Collection[str], before: int) -> None:
    """On a local disk, delete Delta's and Hadoop's checksums of the commits before a version. Each fills a block."""
    if table.local_log is not None:
        for name in names:
            if name.endswith(".crc") and ".checkpoint." not in name and is_before(name, before):
                Path(table.local_log, name).unlink(missing_ok=True)


def thin_log(table: TableLog, newest: DeltaSnapshot, now_ms: int) -> None:
    """Delete the redundant checkpoints and old checksum files that no job needs at the system time `now_ms`."""
    if not _is_busy(newest):
        return
    names = set(table.file_names())
    redundant = redundant_checkpoints(names, newest.version)

    def is_in_use(version: int) -> bool:
        return (table.modified_ms(checkpoint_file(redundant[version])) or now_ms) > now_ms - IN_USE_MS

    unused = dropwhile(is_in_use, sorted(redundant, reverse=True))
    _delete(table, [*map(checkpoint_file, unused), *old_checksums(names, newest.version)])
    delete_replaced_checksums(table, newest, now_ms)


def delete_replaced_checksums(table: TableLog, newest: DeltaSnapshot, now_ms: int) -> None:
    """On a local disk, delete Hadoop's checksums of old commits and of replaced data files. Each fills a block."""
    if table.local_log is not None:
        for checksum in _hadoop_checksums(Path(table.local_log), newest, now_ms):
            checksum.unlink(missing_ok=True)


def expire_commits(table: TableLog, newest: DeltaSnapshot, now_ms: int) -> None:
    """Delete the commits before an old checkpoint whose data files are gone, unless the user has set a log retention."""
    if not _is_busy(newest) or has_users_log_retention(newest.properties):
        return
    names = sorted(name for name in table.file_names() if name[:20].isdigit())
    kept_from_ms = now_ms - max(VACUUM_RETENTION_HOURS * 3_600_000, newest.removed_file_retention_ms)

    def is_recent(version: int) -> bool:
        return (table.modified_ms(checkpoint_file(version)) or now_ms) >= kept_from_ms

    last = newest.version - COMMITS_PER_OLD_CHECKPOINT
    versions = [each for each in _checkpoint_versions(names) if int(names[0][:20]) < each <= last]
    old = versions[: bisect_left(versions, True, key=is_recent)]
    for version in reversed(old[-_EXAMINED_CHECKPOINTS:]):
        if _can_start_at(table, version):
            _delete(table, names[: bisect_left(names, f"{version:020d}")])
            return


def _is_busy(newest: DeltaSnapshot) -> bool:
    return (
        newest.version > COMMITS_PER_OLD_CHECKPOINT and newest.table_property(CHECKPOINT_PROTECTION) is None
    )


def _can_start_at(table: TableLog, version: int) -> bool:
    """Return whether a version has an intact checkpoint, and no rows that time travel could read."""
    name = checkpoint_file(version)
    (checkpoint,) = checkpoints_among({name: length_of(table.spark, f"{table.path}/_delta_log/{name}") or 0})
    if (
        not LogFiles(table.spark, table.path).is_intact(checkpoint)
        or (past := table.at_version(version)) is None
    ):
        return False
    smallest = sorted(past.all_files(), key=lambda file: file.size)[:_EXAMINED_FILES]
    return not smallest or any(
        length_of(table.spark, f"{table.path}/{file.name}") is None for file in smallest
    )


def _delete(table: TableLog, names: Sequence[str]) -> None:
    delete_in_bulk(table.spark, f"{table.path}/_delta_log", names)


def _hadoop_checksums(log: Path, newest: DeltaSnapshot, now_ms: int) -> Iterator[Path]:
    """Yield Hadoop's checksums of old commits and replaced files. Those of current files still detect a failing disk."""
    files, table = newest.all_files(), log.parent
    current = {name.rpartition("/")[2] for name in (*(file.name for file in files), *vector_files(files))}
    recent = commit_file(newest.version - COMMITS_PER_OLD_CHECKPOINT)
    for parent, folders, names in os.walk(table):
        folders[:] = [
            each for each in folders if not each.startswith(".")
        ]  # tombstones and copies of vectors
        for name in (each[1:-4] for each in names if each.startswith(".") and each.endswith(".crc")):
            checksum = Path(parent, f".{name}.crc")
            if name[:20].isdigit() and name[20:] == ".json" and name < recent:
                yield checksum
            elif name.startswith(("part-", "deletion_vector_")) and name not in current:
                with suppress(FileNotFoundError):
                    if checksum.stat().st_mtime * 1000 < now_ms - UNCOMMITTED_MS:
                        yield checksum
