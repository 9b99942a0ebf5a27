"""Undo the last write to the commit log if its row count or offsets differ from what the writer declared.

The rows are saved in `cut_rows`, then deleted in a commit with the next Delta txnVersion, so versions are never reused.
`delta.appendOnly` is turned off only for such commits and for retention. An interrupted truncation can be repeated.
"""

from collections.abc import Callable, Mapping
from typing import Any

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.store.commit import CommitResult, commit
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.plan import Plan, PlannedContents
from commitlake.pipelines.storage.store.planned import AppendMismatch, damage_of
from commitlake.pipelines.storage.store.row_filter import equal_to, one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.schemas import COMMITLOG, CUT_ROWS, CUTS

APPEND_ONLY = "delta.appendOnly"


def truncate_damaged_append(store: StoreTables) -> AppendMismatch | None:
    """Undo the log's last append if its rows differ from what its writer intended. Return the mismatch, if any."""
    damage = damage_of(store.snapshot())
    if damage is None:
        return None
    commit(store, plan_save_cut_rows)
    commit_log_deletion(store, plan_truncation)
    return damage


def commit_log_deletion[ResultT: Mapping[str, Any]](
    store: StoreTables, planner: Callable[[Snapshot], Plan[ResultT]]
) -> CommitResult[ResultT]:
    """Commit a plan that removes rows from the otherwise append-only log."""
    return with_deletes_allowed(store, lambda: commit(store, planner))


def with_deletes_allowed[T](store: StoreTables, delete: Callable[[], T]) -> T:
    """Run `delete`, which deletes commit log rows, with the store locked and `delta.appendOnly` temporarily off."""

    def opened() -> T:
        set_append_only(store, False)
        try:
            return delete()
        finally:
            set_append_only(store, True)

    return under_lock(store.spark, store.uri, opened)


def plan_save_cut_rows(snapshot: Snapshot) -> Plan:
    """Compute the writes that save the rows of a faulty last append in `cut_rows` before they are deleted. Idempotent."""
    damage = damage_of(snapshot)
    if damage is None:
        return Plan()
    rows = snapshot.read(COMMITLOG).where(F.col("append_seq") == damage.append_seq)
    offset = damage.planned.first_offset if damage.found.least is None else damage.found.least
    return plan_record_truncation(snapshot, rows, offset, PlannedContents(damage.found.rows))


def plan_record_truncation(
    snapshot: Snapshot, rows: DataFrame, offset: int | None, planned: PlannedContents | None = None
) -> Plan:
    """Plan the preparation of a log truncation: save the affected rows in `cut_rows`, then record `offset` in `cuts`.

    If `planned` is given, the commit verifies the number of saved rows against it.
    """
    cut_seq = snapshot.transaction_version(COMMITLOG) + 1
    numbers = [cut_seq, *_earlier_tries(snapshot, rows)]
    copied = rows.withColumn("cut_seq", F.lit(cut_seq).cast("long"))
    return Plan(
        (
            snapshot.replace(CUT_ROWS, copied, one_of("cut_seq", numbers), planned=planned),
            snapshot.replace(CUTS, [(cut_seq, offset)], one_of("append_seq", numbers)),
        )
    )


def _earlier_tries(snapshot: Snapshot, rows: DataFrame) -> list[int]:
    """Return the `cut_seq` ids under which interrupted truncations already saved some of `rows` in `cut_rows`.

    A retried truncation gets a new id if another commit has reached the log since the previous attempt.
    """
    if snapshot.is_empty(CUT_ROWS):
        return []
    copies = snapshot.read(CUT_ROWS)
    same = copies.join(rows, ["physical_offset", "append_seq"], "left_semi")
    return [row.cut_seq for row in same.select("cut_seq").distinct().collect()]  # one row per attempt


def plan_truncation(snapshot: Snapshot) -> Plan:
    """Compute the write that deletes the commit log's last append, if its rows are not those its writer declared."""
    damage = damage_of(snapshot)
    if damage is None:
        return Plan()
    return Plan((snapshot.replace(COMMITLOG, [], equal_to(append_seq=damage.append_seq)),))


def is_append_only(snapshot: Snapshot) -> bool:
    """Return whether `delta.appendOnly` is set on the log."""
    return snapshot.table_property(COMMITLOG, APPEND_ONLY) == "true"


def set_append_only(store: StoreTables, on: bool) -> None:
    """Turn `delta.appendOnly` on or off for the commit log. Idempotent."""
    if (store.delta(COMMITLOG).newest().table_property(APPEND_ONLY) == "true") != on:
        store.expect_writable()
        set_properties(store.spark, store.uri, store.path(COMMITLOG), {APPEND_ONLY: str(on).lower()})
