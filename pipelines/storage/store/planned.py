"""Verify that commits hold the expected rows, and detect commit log rows that other tools have removed.

Offsets are assigned before the rows are written, and the expected row count and offsets are stored in the commit's user
metadata. The writer compares them with the commit's statistics. So does the next writer, in case the first one crashed. A
mismatch blocks further appends, which could otherwise reuse offsets.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.delta_commits import AddedRows, CommitInfo
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.lost_rows import LostRows
from commitlake.pipelines.errors import StoreError, capitalized
from commitlake.pipelines.storage.store.connect import TIME_TRAVEL_LIMIT
from commitlake.pipelines.storage.store.plan import PlannedContents, Write
from commitlake.pipelines.storage.store.snapshot import Snapshot, app_id
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, DERIVED


@dataclass(frozen=True)
class AppendMismatch:
    """A commit log append whose row count or offsets differ from those that its writer expected."""

    append_seq: int
    planned: PlannedContents
    found: AddedRows

    def __str__(self) -> str:
        found = f"{self.found.rows} rows"
        if self.found.rows:
            found += f", the first at byte {self.found.least} and the last at byte {self.found.greatest}"
        return f"append {self.append_seq} of the log holds {found}; expected {_describe_plan(self.planned)}"


def with_plan(token: str, planned: PlannedContents | None) -> str:
    """Build a Delta commit's userMetadata: the writer's unique token, then the expected row count and offsets."""
    return token if planned is None else f"{token} {json.dumps(asdict(planned))}"


def plan_of(metadata: str) -> PlannedContents | None:
    """Parse the expected row count and offsets from a Delta commit's userMetadata. None if it has none.

    >>> plan_of(with_plan("token", PlannedContents(3, 0, 200, 300))), plan_of("token")
    (PlannedContents(rows=3, first_offset=0, last_offset=200, next_offset=300), None)
    """
    _, _, planned = metadata.partition(" ")
    return PlannedContents(**json.loads(planned)) if planned.startswith("{") else None


def is_as_planned(planned: PlannedContents, found: AddedRows) -> bool:
    """Return whether a commit has the expected row count and first and last offsets, and no row beyond the expected end.

    >>> planned = PlannedContents(3, 0, 200, 300)
    >>> is_as_planned(planned, AddedRows(3, 0, 200)), is_as_planned(planned, AddedRows(4, 0, 200))
    (True, False)
    >>> is_as_planned(PlannedContents(3, 0, None, 300), AddedRows(3, 0, 300))
    False
    >>> is_as_planned(PlannedContents(3), AddedRows(3, None, None))
    True
    """
    end = planned.next_offset
    return (
        planned.rows in (None, found.rows)
        and planned.first_offset in (None, found.least)
        and planned.last_offset in (None, found.greatest)
        and (end is None or (found.greatest is not None and found.greatest < end))
    )


def expect_as_planned(store: StoreTables, write: Write, ours: CommitInfo) -> None:
    """Raise StoreError if the commit just written has a different row count or offsets than expected."""
    if write.planned is None or write.transaction_version is None:
        return
    name = write.table.name
    is_log = write.table is COMMITLOG
    found = store.delta(write.table).added_rows(ours.version, "physical_offset" if is_log else None)
    if found is None and is_log:
        found = _scan_append(store.snapshot(), write.transaction_version)
    if found is None or is_as_planned(write.planned, found):
        return
    if is_log:
        raise _mismatch_error(AppendMismatch(write.transaction_version, write.planned, found))
    remedy = "run `commitlake dispatch --rebuild`" if write.table in DERIVED else "run this again"
    raise StoreError(
        f"Commit {write.transaction_version} of {name} holds {found.rows} rows; expected {write.planned.rows}. "
        f"The commit log is unaffected: {remedy}.",
        code="COMMIT_MISMATCH",
    )


def has_lost_rows(snapshot: Snapshot) -> bool:
    """Return whether an external commit, such as a RESTORE, has removed log rows since the last job's commit."""
    return describe_lost_rows(snapshot) is not None


def describe_lost_rows(snapshot: Snapshot) -> str | None:
    """Describe the external commit that removed log rows and how to undo it, or return None if no rows are missing.

    Such a commit keeps the transaction version but moves the log end back, so consumed offsets could be reused.
    """
    return _describe_loss(snapshot.store.path(COMMITLOG), snapshot.lost_rows(COMMITLOG, "physical_offset"))


def expect_no_rows_lost(snapshot: Snapshot) -> None:
    """Raise StoreError if an external commit has removed log rows."""
    _raise_if_lost(describe_lost_rows(snapshot))


def expect_no_rows_lost_by(path: str, newest: DeltaSnapshot) -> None:
    """Raise StoreError if another tool has removed rows from the log's latest version. Called just before a commit."""
    _raise_if_lost(_describe_loss(path, newest.lost_rows(app_id(COMMITLOG), "physical_offset")))


def _raise_if_lost(lost: str | None) -> None:
    if lost is not None:
        raise StoreError(f"{capitalized(lost)}. Nothing was written.", code="LOG_ROWS_REMOVED")


def _describe_loss(path: str, lost: LostRows | None) -> str | None:
    if lost is None:
        return None
    return (
        f"the log has lost rows: version {lost.version} of commitlog, a {lost.operation}, removed them, and their "
        f"offsets would be reused; undo it in Spark SQL with {restore_statements(path, lost.version - 1)}. If the data "
        "files no longer exist, restore the whole store from a backup"
    )


def restore_statements(path: str, version: int | str) -> str:
    """Return the SQL statements that restore a table, for a message.

    Delta otherwise refuses a version that is older than the table's history, although the store has kept its files.
    """
    return f"`SET {TIME_TRAVEL_LIMIT} = false` and then `RESTORE TABLE {delta_table(path)} TO VERSION AS OF {version}`"


def expect_last_append_intact(snapshot: Snapshot) -> None:
    """Raise StoreError if the log's last append has a different row count or offsets than its writer intended.

    Earlier appends need no check, because each writer verifies its predecessor.
    """
    damage = damage_of(snapshot)
    if damage is not None:
        raise _mismatch_error(damage)


def damage_of(snapshot: Snapshot) -> AppendMismatch | None:
    """Return how the log's last append differs from the row count and offsets its writer recorded, if it does."""
    return snapshot.cached("last append", (COMMITLOG,), lambda: _damage_of(snapshot))


def _damage_of(snapshot: Snapshot) -> AppendMismatch | None:
    append_seq = snapshot.transaction_version(COMMITLOG)
    if append_seq < 0:
        return None
    commit = snapshot.commit_numbered(COMMITLOG, append_seq)
    planned = None if commit is None else plan_of(commit.info.token)
    if commit is None or planned is None:
        return None
    found = commit.added_rows("physical_offset") or _scan_append(snapshot, append_seq)
    return None if is_as_planned(planned, found) else AppendMismatch(append_seq, planned, found)


def _scan_append(snapshot: Snapshot, append_seq: int) -> AddedRows:
    """Scan an append for its row count and offset range. Needed if its files were written without statistics."""
    offset = F.col("physical_offset")
    mine = snapshot.read(COMMITLOG).where(F.col("append_seq") == append_seq)
    found = mine.agg(F.count("*"), F.min(offset), F.max(offset)).first()
    assert found is not None
    return AddedRows(*found)


def _mismatch_error(damage: AppendMismatch) -> StoreError:
    return StoreError(
        f"{capitalized(str(damage))}. Dispatch and further appends are blocked. Run `commitlake validate --repair` "
        "to quarantine its rows, then rerun the job that wrote them.",
        code="APPEND_MISMATCH",
    )


def _describe_plan(planned: PlannedContents) -> str:
    offsets: Mapping[str, Any] = {
        "the first at byte": planned.first_offset,
        "the last at byte": planned.last_offset,
        "the log's end at byte": planned.next_offset,
    }
    rows = [] if planned.rows is None else [f"{planned.rows} rows"]
    return ", ".join([*rows, *(f"{name} {n}" for name, n in offsets.items() if n is not None)])
