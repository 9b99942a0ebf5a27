"""Track and verify how far derived tables and scheduled jobs have processed the log.

A `progress` row is valid only for the tables it was written for. It records the derived table's id and transaction version,
and the log's id, Delta version and txnId. Recreating a table or copying tables at different times invalidates the row. So
does an external change such as a RESTORE, although Delta keeps the id and transaction version. Dispatch then rebuilds the
table, and queries read the log meanwhile. If the log itself has lost rows, no row is valid (see planned.py).

Derived rows beyond the recorded append are ignored until the next dispatch replaces them. They come from an interrupted run
or from appends that the log has lost.

`deliver` and `check_transactions` each store the due time and the last append that they have processed in one row, because
the two are only meaningful together. That row is invalid for a log that lacks the messages the job itself appended.
"""

import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from pyspark.sql import DataFrame, Row
from pyspark.sql import functions as F

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.planned import has_lost_rows
from commitlake.pipelines.storage.store.row_filter import EVERY_ROW, RowFilter, between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, DERIVED, PROGRESS, Table

# Format 1 stored a job's clock in the `append_seq` column of a separate row named `JOB:clock_ms`.
CLOCK_ROW_SUFFIX = ":clock_ms"
LOG_IDENTITY_COLUMNS = ("log_id", "log_version", "log_commit")


@dataclass(frozen=True)
class ClockProgress:
    """A scheduled job's position: it has processed every message due by `clock_ms` in appends up to `append_seq`."""

    append_seq: int
    clock_ms: int


NOTHING_SEEN = ClockProgress(-1, -(2**62))


@dataclass(frozen=True)
class DerivedProgress:
    """The checkpoint of a table that dispatch derives from the commit log, such as the key index.

    Attributes:
        append_seq: The last fully dispatched append, or -1.
        is_exact: The table is known to have no rows of later appends.
        is_invalidated: The table's `progress` row is invalid, so the table must be rebuilt.
    """

    append_seq: int
    is_exact: bool
    is_invalidated: bool = False


def last_derived_append(snapshot: Snapshot, table: Table) -> int:
    """Return the sequence number of the last log append that a derived table fully contains, or -1."""
    return followed_by(snapshot, table).append_seq


def followed_rows(snapshot: Snapshot, table: Table, within: RowFilter = EVERY_ROW) -> DataFrame:
    """Read a derived table, such as the key index, omitting rows written by a dispatch that has not completed."""
    followed, rows = followed_by(snapshot, table), snapshot.read(table, within)
    if followed.append_seq < 0:
        return rows.limit(0)
    return rows if followed.is_exact else rows.where(F.col("append_seq") <= followed.append_seq)


def dispatched(snapshot: Snapshot, table: Table, after_append: int = -1) -> RowFilter:
    """Match the rows of a derived table that `followed_rows` returns, optionally only those of later appends."""
    return between("append_seq", after_append + 1, last_derived_append(snapshot, table))


def undispatched(snapshot: Snapshot, table: Table) -> RowFilter:
    """Match the log rows that dispatch has not yet added to a derived table."""
    return between("append_seq", last_derived_append(snapshot, table) + 1)


def followed_by(snapshot: Snapshot, table: Table) -> DerivedProgress:
    """Return the last commit log append that a derived table contains, and whether the table needs a rebuild."""
    # Pin progress first: it may lag the table, but must not be ahead.
    return snapshot.cached(
        "followed", (PROGRESS, table, COMMITLOG), lambda: _derived_progress(snapshot, table)
    )


def expect_intact(snapshot: Snapshot, table: Table) -> None:
    """Raise StoreError if a derived table needs a rebuild. Consumers must not advance their offsets until then."""
    if followed_by(snapshot, table).is_invalidated:
        raise StoreError(
            f"{table.name} does not have the rows that were dispatched to it, or no longer matches the commit log. To "
            f"rebuild it, run `commitlake dispatch --store {shlex.quote(snapshot.store.uri)}`, then retry. This can "
            "happen when a table is recreated, restored, modified by another tool, or copied at a different time than "
            "the log.",
            code="DERIVED_TABLE_INVALID",
        )


def greatest_append(snapshot: Snapshot, table: Table) -> int:
    """Return the highest `append_seq` in a derived table, or -1 if it is empty."""
    return snapshot.cached("greatest", (table,), lambda: _greatest_append(snapshot, table))


def _derived_progress(snapshot: Snapshot, table: Table) -> DerivedProgress:
    row = next((row for row in progress_rows(snapshot) if row.follower == table.name), None)
    last_append = snapshot.transaction_version(COMMITLOG)
    if row is None or row.log_id is None:
        # No progress row, or an unverifiable one from an earlier release: use the table's own rows.
        greatest = greatest_append(snapshot, table)
        is_ahead = greatest > last_append or (row is not None and row.append_seq > last_append)
        return (
            DerivedProgress(-1, snapshot.is_empty(table), is_invalidated=True)
            if is_ahead or snapshot.has_foreign_change(table)
            else DerivedProgress(greatest, True)
        )
    is_proven = (
        row.follower in _valid_checkpoints(snapshot)
        and row.table_id == snapshot.table_id(table)
        and row.table_number <= snapshot.transaction_version(table)
        and not snapshot.has_other_changes(table, _version_of(row, snapshot.version(table)))
    )
    if not is_proven:
        return DerivedProgress(-1, snapshot.is_empty(table), is_invalidated=True)
    # The log may have been pinned before the row was written.
    is_exact = row.append_seq <= last_append and row.table_number == snapshot.transaction_version(table)
    return DerivedProgress(min(row.append_seq, last_append), is_exact)


def _version_of(row: Row, newest: int) -> int:
    """Return a derived table's Delta version at its last checkpoint. Later commits are checked for external changes.

    If the checkpoint `row` is from an early release that recorded no version, returns the version before `newest`.
    """
    return newest - 1 if row.table_version is None else int(row.table_version)


def _greatest_append(snapshot: Snapshot, table: Table) -> int:
    greatest = snapshot.greatest_by_statistics(table, "append_seq")
    if greatest is None:
        found = snapshot.read(table).agg(F.max("append_seq")).first()
        greatest = found[0] if found is not None else None
    return -1 if greatest is None else int(greatest)


def seen_by(snapshot: Snapshot, job: str) -> ClockProgress:
    """Return the last checkpoint of `deliver` or `check_transactions`, or NOTHING_SEEN if the job has no valid one.

    Starting over is safe, because the log itself records which messages were already handled.
    """
    row = _valid_checkpoints(snapshot).get(job)
    return (
        NOTHING_SEEN if row is None or row.clock_ms is None else ClockProgress(row.append_seq, row.clock_ms)
    )


def seen_write(snapshot: Snapshot, job: str, seen: ClockProgress) -> Write:
    """Plan to save the checkpoint of `deliver` or `check_transactions`. The write is skipped on a conflict.

    The snapshot must include the job's own appends.
    """
    return progress_write(snapshot, {job: seen.append_seq}, clock_ms=seen.clock_ms)


def progress_write(
    snapshot: Snapshot, followed: Mapping[str, int], writes: Iterable[Write] = (), clock_ms: int | None = None
) -> Write:
    """Plan to save checkpoints of derived tables or jobs in the `progress` table. The write is skipped on a conflict.

    Args:
        followed: The last processed append, by derived table or job.
        writes: Earlier writes of the same plan.
        clock_ms: The clock of a scheduled job, in epoch milliseconds.
    """
    log = _log_of(snapshot)
    numbers = {write.table.name: write.transaction_version for write in writes}
    kept, proven = {row.follower: row for row in progress_rows(snapshot)}, _valid_checkpoints(snapshot)
    rows: list[tuple[object, ...]] = []
    for follower in sorted({*kept, *followed}):
        if follower in followed:
            table = next((table for table in DERIVED if table.name == follower), None)
            of_table: tuple[str | None, int | None, int | None] = (None, None, None)
            if table is not None:
                # Record the version before the writes, so that concurrent external commits are detected too.
                number = numbers.get(follower, snapshot.transaction_version(table))
                of_table = (snapshot.table_id(table), number, snapshot.version(table))
            rows.append((follower, followed[follower], *of_table, *log, clock_ms))
            continue
        row = kept[follower]
        of_log = tuple(row[name] for name in LOG_IDENTITY_COLUMNS)
        if follower in proven:
            # Refer to the current log, so that verifying all rows reads a single, recent commit file.
            of_log = log if row.log_version < log[1] else of_log
        elif row.log_id == log[0]:
            # Keep the row invalid after Delta deletes the commit file that disproves it.
            of_log = ("", row.log_version, row.log_commit)
        of_its_table = (row.table_id, row.table_number, row.table_version)
        rows.append((follower, row.append_seq, *of_its_table, *of_log, row.clock_ms))
    return snapshot.replace(PROGRESS, rows, may_lose=True)


def plan_invalidate_progress(snapshot: Snapshot, tables: Collection[Table]) -> Plan:
    """Plan to mark derived tables as invalid, so that the next dispatch rebuilds them. Call before truncating the log.

    The removed rows may include messages re-appended by deliver or check_transactions, so those jobs' positions are reset
    too. They then examine every pending message again, and skip those that the log records as handled.
    """
    names = {table.name for table in tables}
    kept = [
        tuple(row) for row in progress_rows(snapshot) if row.follower not in names and row.clock_ms is None
    ]
    log = _log_of(snapshot)
    of_no_table = ("", -1, -1)
    invalidated = [(name, -1, *of_no_table, *log, None) for name in sorted(names)]
    return Plan((snapshot.replace(PROGRESS, [*kept, *invalidated]),))


def _log_of(snapshot: Snapshot) -> tuple[str, int, str | None]:
    """Identify the current state of the commit log by its Delta table id, version and commit id."""
    version = snapshot.version(COMMITLOG)
    return snapshot.table_id(COMMITLOG), version, snapshot.commit_id(COMMITLOG, version)


def progress_rows(snapshot: Snapshot) -> Sequence[Row]:
    """Read the `progress` table as one row per derived table or job, converting rows written by early releases.

    If another tool has changed it, it has no rows, and jobs recover their positions from the log.
    """
    if snapshot.has_foreign_change(PROGRESS):
        return ()
    return snapshot.cached("progress", (PROGRESS,), lambda: _with_clocks(snapshot.rows(PROGRESS)))


def _with_clocks(stored: Sequence[Row]) -> Sequence[Row]:
    row_of = Row(*PROGRESS.names)
    clocks = {row.follower: row for row in stored if (row.follower or "").endswith(CLOCK_ROW_SUFFIX)}
    rows = []
    for row in stored:
        if row.follower in clocks:
            continue
        values = row.asDict()
        clock = clocks.get(f"{row.follower}{CLOCK_ROW_SUFFIX}")
        # If the two rows refer to different log versions, the clock is stale or belongs to another log.
        if clock is not None and all(row[name] == clock[name] for name in LOG_IDENTITY_COLUMNS):
            values["clock_ms"] = clock.append_seq
        rows.append(row_of(*(values[name] for name in PROGRESS.names)))
    return tuple(rows)


def _valid_checkpoints(snapshot: Snapshot) -> Mapping[str, Row]:
    """Return the progress checkpoints that are still valid because the commit log has not been replaced or rewound."""
    return snapshot.cached("proven", (PROGRESS, COMMITLOG), lambda: _verify_checkpoints(snapshot))


def _verify_checkpoints(snapshot: Snapshot) -> Mapping[str, Row]:
    # A RESTORE keeps the commits that progress refers to, but removes the rows.
    if has_lost_rows(snapshot):
        return {}
    log_id, found = snapshot.table_id(COMMITLOG), dict[int, str | None]()
    proven = {}
    for row in progress_rows(snapshot):
        if row.log_id != log_id:
            continue
        if row.log_version not in found:
            found[row.log_version] = snapshot.commit_id(COMMITLOG, row.log_version)
        # Delta deletes old commit files once a checkpoint covers them. The table id and the version must then suffice.
        is_cleaned_up = found[row.log_version] is None and row.log_version <= snapshot.checkpoint_version(
            COMMITLOG
        )
        if found[row.log_version] == row.log_commit or is_cleaned_up:
            proven[row.follower] = row
    return proven
