"""Report missing or corrupt files, rebuild them (`--repair`), or discard their rows (`--cut-damaged`).

The commit log is handled first, because the other tables are rebuilt from it. A repair writes only content that it can
verify, and moves the files that it replaces to `_damaged`. It gives up an empty commit that it cannot reconstruct, because
nothing is left to discard.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.delta_files import DataFile, TableFiles
from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.files import remove_checksum
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.formatting import moment, plural
from commitlake.pipelines.maintenance.recovery.compactions import undo_compactions
from commitlake.pipelines.maintenance.recovery.damaged import (
    NEEDED,
    QUARANTINE_DIRECTORY,
    REBUILT,
    DamagedTable,
    damaged_tables,
    last_intact_version,
)
from commitlake.pipelines.maintenance.recovery.discard import (
    LostFiles,
    discard_last_append,
    discard_log_files,
)
from commitlake.pipelines.maintenance.recovery.empty_commits import can_give_up, placeholder
from commitlake.pipelines.maintenance.recovery.foreign_changes import (
    accept_foreign_change,
    undo_foreign_change,
)
from commitlake.pipelines.maintenance.recovery.rewind import REWOUND_TABLES
from commitlake.pipelines.maintenance.validate.damaged_bounds import begin_bounds, repair_bounds
from commitlake.pipelines.maintenance.validate.expectations import VIOLATIONS_KEPT, Finding
from commitlake.pipelines.maintenance.validate.invariant import Invariant
from commitlake.pipelines.maintenance.validate.repair import rewind_to_log
from commitlake.pipelines.storage.provisioning.create import make_tables, recreate_tables
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.holes import holes_of_log
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import RowFilter, equal_to
from commitlake.pipelines.storage.store.snapshot import ALL_GROUPS, Snapshot, app_id, with_missing_columns
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import remove_files
from commitlake.schemas import (
    COMMITLOG,
    CONSUME_QUEUE,
    CONSUMER_OFFSETS,
    CUT_ROWS,
    DERIVED,
    KEY_POSITIONS,
    PROGRESS,
    QUEUE_BOUNDS,
    REJECTED_MESSAGES,
    RUN_RECORDS,
    SKIPS,
    TABLES,
    Table,
)

SUITE = "files"
FILES = Invariant("files", "every file in a Delta log exists with its recorded size", "critical")
WOULD_LOSE = Invariant("would_lose", "--cut-damaged would discard nothing", "info")
LOST = Invariant("lost", "no part of the log is lost", "info")

# Append-only tables with independent rows, from which a damaged file can simply be dropped.
INDEPENDENT_ROW_TABLES = (CUT_ROWS, REJECTED_MESSAGES, SKIPS)
# Maximum number of affected queues listed in a report.
QUEUES_NAMED = 20


def findings_of(damaged: Sequence[DamagedTable]) -> list[Finding]:
    """Return a finding that lists the damaged files, or an empty list if there are none."""
    violations = [violation for each in damaged for violation in each.violations()]
    if not violations:
        return []
    return [Finding(SUITE, FILES, len(violations), len(violations), tuple(violations[:VIOLATIONS_KEPT]))]


def holes_found(snapshot: Snapshot) -> list[Finding]:
    """Report the log ranges that are known to be lost as a validation finding. The list is empty if there are none."""
    holes = holes_of_log(snapshot)
    if not holes:
        return []
    violations = [
        f"bytes {row.from_offset} to {row.to_offset} of the log: {row.reason}; recorded on {moment(row.cut_ms)} UTC"
        for row in holes[:VIOLATIONS_KEPT]
    ]
    return [Finding(SUITE, LOST, len(holes), len(holes), tuple(violations))]


def repair_files(
    context: JobContext, store: StoreTables, damaged: Sequence[DamagedTable], dispatch: Callable[..., Any]
) -> None:
    """Rebuild damaged Delta log files, derived tables and caches. Undoes damaged compactions, and leaves other damage.

    Args:
        store: Used instead of `context.store`, which cannot be opened while `store_settings` is damaged.
    """
    store.expect_writable()
    for each in damaged:
        if each.log:
            fix = _quarantine_table if each.table in (*DERIVED, PROGRESS) else _repair_log
            under_lock(store.spark, store.uri, partial(fix, context, store, each))
    forget_logs(store.spark)
    gone = [each for each in damaged if each.table in (*DERIVED, PROGRESS) and (each.log or each.is_gone)]
    damaged = damaged_tables(store)  # the repaired Delta logs may reveal damaged data files
    if changed := [each for each in damaged if each.foreign is not None]:
        undone = [_undo_foreign_change(context, store, each) for each in changed]
        if not all(undone):
            return
        damaged = damaged_tables(store)
    if sum(_repair_data(context, store, each) for each in damaged):
        damaged = damaged_tables(store)
    bounds = _bounds_of(damaged)
    others = [each for each in damaged if each.table not in (*DERIVED, PROGRESS, QUEUE_BOUNDS)]
    if any(each.log or each.is_gone for each in others) or (bounds is not None and bounds.log):
        return
    if bounds is not None and _log_of(damaged) is not None and last_intact_version(store, bounds) is None:
        # Rebuilding the bounds needs a readable log, so it has to wait for --cut-damaged.
        recreate_tables(store, [table for table in TABLES if table != QUEUE_BOUNDS])
    else:
        if bounds is not None:
            repair_bounds(
                context, bounds, all(each.table not in (CONSUMER_OFFSETS, KEY_POSITIONS) for each in damaged)
            )
        make_tables(store)
    if any(each.table == PROGRESS and each.data for each in damaged):
        context.commit(lambda snapshot: Plan((snapshot.replace(PROGRESS, []),)))
        context.info("progress: reset; jobs recover their position from the log")
    is_derived = any(each.table in (*DERIVED, PROGRESS) for each in (*gone, *damaged))
    if all(each.table not in (COMMITLOG, *REWOUND_TABLES) for each in damaged):
        is_derived |= rewind_to_log(context)
    if is_derived and _log_of(damaged) is None:
        dispatch(rebuild=True)
        context.info("consume_queue, message_index, parked, claims: rebuilt from the log")


def discard_damaged_data(
    context: JobContext, damaged: Sequence[DamagedTable], dispatch: Callable[..., Any], now_ms: int
) -> None:
    """Discard unrecoverable data: log records in damaged files, and the latest changes of other damaged tables."""
    if changed := [each for each in damaged if each.foreign is not None]:
        for each in changed:  # no other repair can read the store before this
            accept_foreign_change(StoreTables(context.spark, context.store_uri), each.table)
            context.info(f"{each.name}: {each.foreign}; its rows were kept as they are")
        context.wrote = True
        return
    store, log = context.store, _log_of(damaged)
    for each in _tables_with_losses(damaged):
        context.info(_discard_damaged(store, each, is_dry_run=False))
        context.wrote = True
    if log is not None and log.data:
        damage = discard_last_append(store, log)
        if damage is not None:
            context.info(f"{damage}. Its rows were moved to cut_rows; rerun the job that wrote them")
        for line in _loss(store, log, damaged):
            context.info(line)
        if _bounds_of(damaged) is not None:
            begin_bounds(context, _lost_files(store, log, damaged))
        discard_log_files(store, log, _queues_are_whole(damaged), now_ms)
        context.wrote = True
        dispatch(rebuild=True)
        context.info("the rest of the log is unchanged, and the derived tables were rebuilt")


def losses_found(store: StoreTables, damaged: Sequence[DamagedTable]) -> list[Finding]:
    """Return a finding that lists the data `--cut-damaged` would discard, without writing."""
    losses = _losses(store, damaged)
    return [Finding(SUITE, WOULD_LOSE, len(losses), len(losses), tuple(losses))] if losses else []


def _losses(store: StoreTables, damaged: Sequence[DamagedTable]) -> list[str]:
    if changed := [each for each in damaged if each.foreign is not None]:
        return [
            f"{each.name}: the other tool's change will be undone if possible, and else kept"
            for each in changed
        ]
    log = _log_of(damaged)
    losses = _loss(store, log, damaged) if log is not None and log.data else []
    return losses + [_discard_damaged(store, each, is_dry_run=True) for each in _tables_with_losses(damaged)]


def _tables_with_losses(damaged: Sequence[DamagedTable]) -> list[DamagedTable]:
    """Return the tables other than the commit log in which `--cut-damaged` discards data."""
    of_state = [each for each in damaged if each.table not in (*REBUILT, COMMITLOG)]
    return [each for each in of_state if each.data or (each.is_gone and each.table not in NEEDED)]


def _log_of(damaged: Sequence[DamagedTable]) -> DamagedTable | None:
    return next((each for each in damaged if each.table == COMMITLOG), None)


def _bounds_of(damaged: Sequence[DamagedTable]) -> DamagedTable | None:
    return next((each for each in damaged if each.table == QUEUE_BOUNDS), None)


def _lost_files(store: StoreTables, log: DamagedTable, damaged: Sequence[DamagedTable]) -> LostFiles:
    return LostFiles(store.snapshot(), log.data, _queues_are_whole(damaged), _bounds_of(damaged) is None)


def _queues_are_whole(damaged: Sequence[DamagedTable]) -> bool:
    return not any(each.table in (CONSUME_QUEUE, PROGRESS) for each in damaged)


def _loss(store: StoreTables, log: DamagedTable, damaged: Sequence[DamagedTable]) -> list[str]:
    lost = _lost_files(store, log, damaged)
    rows = "an unknown number of" if lost.rows is None else f"{lost.rows}"
    losses = [f"commitlog: {rows} messages are lost: {lost.reason}"]
    losses += [f"commitlog: bytes {begin} to {end} will have no record" for begin, end in lost.ranges]
    queues = lost.holes(0).where(F.col("topic") != "").orderBy("topic", "queue_id", "from_queue_offset")
    named = queues.limit(QUEUES_NAMED + 1).collect()
    losses += [
        f"queue {row.topic}:{row.queue_id}: offsets {row.from_queue_offset} to {row.to_queue_offset - 1} will have "
        "no message"
        for row in named[:QUEUES_NAMED]
    ]
    return losses + ["… and further queues"] * (len(named) > QUEUES_NAMED)


def _repair_log(context: JobContext, store: StoreTables, damaged: DamagedTable) -> None:
    """Reconstruct damaged Delta commit files and quarantine damaged checkpoints. Reports any that cannot be fixed."""
    name = damaged.name
    files = TableFiles(store.spark, store.path(damaged.table))
    aside, repaired = store.path_of(f"{QUARANTINE_DIRECTORY}/{name}"), 0
    if files.commits and all(map(files.is_empty_commit, range(files.newest + 1))) and not files.checksum(0):
        _quarantine_table(context, store, damaged)  # not even its creation is left
        return
    for each in damaged.log:
        if each.version is None:
            if not files.can_do_without_checkpoint():
                context.info(
                    f"{name}: the commits before {each.name} are missing too; restore the table from a backup"
                )
                continue
            files.set_aside(each.name, aside)
            files.advance_hint(files.latest_checkpoint)
            context.info(f"{name}: quarantined {each.name}; the table is read from the earlier commits")
            context.wrote = True
            repaired += 1
            continue
        actions = files.commit_from_checksums(each.version)
        if actions is None and damaged.table in (COMMITLOG, *RUN_RECORDS):  # their appends only add files
            actions = files.append_from_data_files(each.version, damaged.table.statistics)
        is_lost = actions is None and can_give_up(store, damaged.table, files, each.version)
        if is_lost:
            actions = placeholder(each.version)
            files.set_aside_checksums(each.version, aside)  # they may include its changes
        if actions is None:
            context.info(
                f"{name}: {each.name} {each.wrong} and cannot be reconstructed; restore it from a backup"
            )
            continue
        files.set_aside(each.name, aside)
        # On a local disk, a leftover Hadoop checksum of the lost file would make the new file's rename fail.
        store.remove(f"{files.path}/_delta_log/.{each.name}.crc")
        files.write_commit(each.version, actions)
        if is_lost:
            lost = (
                "any messages that it appended are lost; put them again"
                if damaged.table == COMMITLOG
                else "its changes are lost"
            )
            context.warn(f"{name}: {each.name} {each.wrong} and cannot be reconstructed, so {lost}.")
        else:
            context.info(f"{name}: {each.name} was reconstructed from the table's other files")
        context.wrote = True
        repaired += 1
    # Only the first damaged files are listed.
    more = TableFiles(store.spark, files.path).log_damage() if repaired == len(damaged.log) else []
    if more and not set(more) & set(damaged.log):
        _repair_log(context, store, replace(damaged, log=more))


def _undo_foreign_change(context: JobContext, store: StoreTables, damaged: DamagedTable) -> bool:
    is_undone = undo_foreign_change(store, damaged.table)
    outcome = "that change was undone" if is_undone else "the earlier data files are gone"
    context.info(f"{damaged.name}: {damaged.foreign}; {outcome}")
    context.wrote = context.wrote or is_undone
    return is_undone


def _repair_data(context: JobContext, store: StoreTables, damaged: DamagedTable) -> bool:
    """Delete truncated checksums, and undo the compactions whose output is damaged. Returns whether there were any."""
    for name in damaged.checksums:
        remove_checksum(store.spark, f"{store.path(damaged.table)}/{name}")
        context.info(f"{damaged.name}: deleted the truncated checksum of {name}")
    undone = 0
    if damaged.data and damaged.table not in REBUILT:
        undone = under_lock(store.spark, store.uri, partial(undo_compactions, store, damaged))
    if undone:
        context.info(
            f"{damaged.name}: returned to the files that were compacted into {plural(undone, 'damaged file')}"
        )
    is_repaired = bool(damaged.checksums or undone)
    context.wrote = context.wrote or is_repaired
    return is_repaired


def _quarantine_table(context: JobContext, store: StoreTables, damaged: DamagedTable) -> None:
    """Quarantine a derived or empty table with an unreadable Delta log, so that it can be recreated."""
    store.move(damaged.name, f"{QUARANTINE_DIRECTORY}/{damaged.name}")
    context.info(
        f"{damaged.name}: its Delta log cannot be read; the table was moved to {QUARANTINE_DIRECTORY} and can be recreated"
    )
    context.wrote = True


def _discard_damaged(store: StoreTables, damaged: DamagedTable, is_dry_run: bool) -> str:
    """Make a table readable by dropping damaged files, reverting it or recreating it. Returns a description of the loss."""
    table, names = damaged.table, [file.name for file in damaged.data]
    will = "will be" if is_dry_run else "were" if len(names) > 1 else "was"
    if damaged.is_gone:
        if not is_dry_run:
            recreate_tables(store, [table])
        return f"{table.name}: the table {will} recreated empty, and its contents are lost: {table.comment}"
    if table.numbered_by == "nothing" or table in INDEPENDENT_ROW_TABLES:
        if not is_dry_run:
            application = None if table.numbered_by == "nothing" else app_id(table)
            _remove_files(store, table, names, application)
        return f"{table.name}: {', '.join(names)} {will} removed; the table's other rows are kept"
    before = last_intact_version(store, damaged)
    if before is None and table.numbered_by == "group":
        groups = sorted({_group_of(file) for file in damaged.data})
        if not is_dry_run:
            for group in groups:
                own = [file.name for file in damaged.data if _group_of(file) == group]
                _remove_files(store, table, own, app_id(table, group))
        return (
            f"{table.name}: {', '.join(names)} {will} removed; the rows of {', '.join(groups)} in it are lost"
        )
    if before is None:
        raise StoreError(
            f"{table.name}: {', '.join(names)} cannot be discarded, because no earlier version of the table is intact. "
            "Restore it from a backup.",
            code="BACKUP_REQUIRED",
        )
    if not is_dry_run:
        _restore(store, damaged, before)
    restored = "will be restored" if is_dry_run else "was restored"
    return (
        f"{table.name}: the version of {moment(before.last_commit_written_ms)} UTC {restored} because of damage to "
        f"{', '.join(names)}; later changes are lost"
    )


def _group_of(file: DataFile) -> str:
    """Return the consumer group whose rows a data file holds, or ALL_GROUPS if the file is in no group's partition."""
    return file.partition.get("group") or ALL_GROUPS


def _remove_files(store: StoreTables, table: Table, names: Sequence[str], application: str | None) -> None:
    store.expect_writable()
    under_lock(store.spark, store.uri, lambda: remove_files(store.delta(table), set(names), application))


def _restore(store: StoreTables, damaged: DamagedTable, before: DeltaSnapshot) -> None:
    table = damaged.table
    rows = with_missing_columns(before.read(store.spark), table, table.added_columns).select(*table.names)
    if not table.partition_by:
        commit(store, lambda snapshot: Plan((snapshot.replace(table, rows),)))
        return
    for file in damaged.data:  # a few at most, one per partition
        matches = equal_to(**file.partition)
        key = _group_of(file) if table.numbered_by == "group" else ""
        write = partial(_replaced, table=table, rows=rows.where(matches.condition()), where=matches, key=key)
        commit(store, write)


def _replaced(snapshot: Snapshot, table: Table, rows: DataFrame, where: RowFilter, key: str) -> Plan:
    return Plan((snapshot.replace(table, rows.coalesce(1), where, key=key),))


def damage_summary(damaged: Sequence[DamagedTable]) -> str:
    """Return the failure summary for a store that still has damaged files."""
    names = ", ".join(each.name for each in damaged)
    if all(each.foreign is not None for each in damaged):
        return f"another tool has changed the rows of {names}, so no other invariant was checked. See the suggested fix"
    return f"files of {names} are missing or damaged, so no other invariant was checked. See each file's suggested fix"
