"""Detect missing or damaged files from Delta logs and file sizes, without reading rows."""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field

from commitlake.pipelines.engine.spark_internals.delta_files import DataFile, LogDamage, TableFiles
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.storage.provisioning.create import deleted_tables, recorded_generation
from commitlake.pipelines.storage.store.foreign_changes import ForeignChange, blocking_change
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.threads import spark_thread_pool
from commitlake.schemas import COMMITLOG, DERIVED, PROGRESS, QUEUE_BOUNDS, STORE_SETTINGS, TABLES, Table

# A store cannot work without these tables, and only a backup can restore them.
NEEDED = (COMMITLOG, STORE_SETTINGS)
# `--repair` rebuilds these tables from the log or from their previous version.
REBUILT = (*DERIVED, PROGRESS, QUEUE_BOUNDS)
# Quarantine directory for damaged files.
QUARANTINE_DIRECTORY = "_damaged"
_UNDOES = "unless --repair can undo a compaction that wrote it, "
_UNDOES_FOREIGN = (
    "--repair undoes that change. If the earlier data files are gone, restore a backup, or use --cut-damaged to keep the "
    "change"
)


@dataclass(frozen=True)
class DamagedTable:
    """A table with missing or damaged files, or with rows that another tool has changed.

    Attributes:
        is_gone: The table has no Delta log.
        log: Damaged Delta log files. If there are any, data files were not checked.
        data: Damaged data files of the latest version.
        checksums: The other data files whose hidden Hadoop checksum is truncated.
        foreign: Another tool's change of the rows, at which jobs stop.
    """

    table: Table
    is_gone: bool = False
    log: Sequence[LogDamage] = ()
    data: Sequence[DataFile] = field(default=())
    checksums: Sequence[str] = ()
    foreign: ForeignChange | None = None

    @property
    def name(self) -> str:
        return self.table.name

    def violations(self) -> list[str]:
        """Describe each damaged file, with the remedy."""
        if self.is_gone:
            return [f"{self.name}: the table's directory is gone; {self.remedy()}"]
        if self.foreign is not None:
            return [f"{self.name}: {self.foreign}; {_UNDOES_FOREIGN}"]
        found = [f"{self.name}: _delta_log/{each.name} {each.wrong}" for each in self.log]
        found += [f"{self.name}: {describe_data_file(each, self.table)}" for each in self.data]
        return [f"{each}; {self.remedy()}" for each in found] + [
            f"{self.name}: the hidden checksum of the file {name} is truncated; --repair deletes the checksum"
            for name in self.checksums
        ]

    def remedy(self) -> str:
        """Return the recovery advice for this table."""
        if self.table in DERIVED:
            return "--repair rebuilds the table from the log"
        if self.table == PROGRESS:
            return "--repair resets the table, and jobs recompute their progress from the log"
        if self.is_gone and self.table in NEEDED:
            return "it can only be restored from a backup"
        if self.is_gone and self.table == QUEUE_BOUNDS:
            return "restore it from a backup, or use --repair to rebuild it from the log"
        if self.is_gone:
            return "restore it from a backup, or use --cut-damaged to recreate it empty"
        if self.log:
            return "--repair reconstructs the file if the checksum files allow it, or else gives up an empty commit"
        if self.table == QUEUE_BOUNDS:
            return "--repair restores the previous version and updates it from the log"
        if self.table == COMMITLOG:
            return f"{_UNDOES}restore the file from a backup, or use --cut-damaged to discard its rows and keep the rest"
        return f"{_UNDOES}restore the file from a backup, or use --cut-damaged to revert the table to an earlier version"


def describe_data_file(file: DataFile, table: Table) -> str:
    """Describe a damaged data file and the rows it held.

    >>> describe_data_file(DataFile("segment=0/a.parquet", 500, 120, {}, {}), COMMITLOG)
    'the file segment=0/a.parquet has 120 bytes and must have 500'
    """
    found = "is missing" if file.found is None else f"has {file.found} bytes and must have {file.size}"
    text = f"the file {file.name} {found}"
    if file.rows is not None:
        text += f": {file.rows} row" + ("" if file.rows == 1 else "s")
    first, last = file.least("physical_offset"), file.greatest("physical_offset")
    if table == COMMITLOG and first is not None:
        text += f" from byte {first} to the record at byte {last}"
        topics = {file.least("topic"), file.greatest("topic")}
        text += f" (appends {file.least('append_seq')} to {file.greatest('append_seq')}, "
        text += f"topic {topics.pop()})" if len(topics) == 1 else f"topics {min(topics)} to {max(topics)})"
    return text


def describe_damage(damaged: Sequence[DamagedTable], uri: str) -> str:
    """Summarize the damage for the error message of a job that it caused to fail."""
    problems = [problem for each in damaged for problem in each.violations()]
    first, more = problems[0].rpartition("; ")[0], len(problems) - 1
    others = f", and {more} more" if more else ""
    return (
        f"{first}{others}. This run did not cause the damage; run `commitlake validate --store {shlex.quote(uri)}` for "
        "the full list and recovery steps"
    )


def damaged_tables(store: StoreTables) -> list[DamagedTable]:
    """Find the tables with missing or damaged files. Tables that the store never had are not reported."""
    with spark_thread_pool(store.spark, 4) as pool:
        found = [
            each for each in pool.map(lambda table: _damage_of(store, table), TABLES) if each is not None
        ]
    # The recorded generation is unreadable until the Delta log of store_settings is repaired.
    is_readable = all(
        each.table != STORE_SETTINGS for each in found if each.is_gone or each.log or each.foreign
    )
    recorded = recorded_generation(store) if is_readable else 0
    lost = deleted_tables([each.table for each in found if each.is_gone], recorded)
    return [each for each in found if not each.is_gone or each.table in lost or _is_needed(store, each.table)]


def _is_needed(store: StoreTables, table: Table) -> bool:
    return table in NEEDED or (table in (*DERIVED, PROGRESS) and _has_messages(store))


def is_a_store(store: StoreTables) -> bool:
    """Return whether the directory has any Delta log file of commitlog or store_settings."""
    return any(TableFiles(store.spark, store.path(table)).newest >= 0 for table in NEEDED)


def _has_messages(store: StoreTables) -> bool:
    """Return whether the log has a commit after version 0, which creates the table."""
    return TableFiles(store.spark, store.path(COMMITLOG)).newest > 0


def _damage_of(store: StoreTables, table: Table) -> DamagedTable | None:
    files = TableFiles(store.spark, store.path(table))
    if files.newest < 0:
        return DamagedTable(table, is_gone=True)
    log = files.log_damage()
    if log:
        return DamagedTable(table, log=log)
    if (foreign := blocking_change(table, store.delta(table).newest())) is not None:
        return DamagedTable(table, foreign=foreign)
    data = files.damaged_data()
    checksums = sorted({*files.short_checksums()} - {file.name for file in data})
    return DamagedTable(table, data=data, checksums=checksums) if data or checksums else None


def last_intact_version(store: StoreTables, damaged: DamagedTable) -> DeltaSnapshot | None:
    """Return the latest earlier version in which the damaged partitions are intact, or None."""
    table = damaged.table
    files = TableFiles(store.spark, store.path(table))
    partitions = [file.partition for file in damaged.data]
    for version in reversed(range(max(files.newest, 0))):
        found = store.delta(table).at_version(version)
        if found is None:
            return None
        exists = any(file.partition in partitions for file in found.all_files())
        if exists and not any(file.partition in partitions for file in files.damaged_data(found)):
            return found
    return None
