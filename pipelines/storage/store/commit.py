"""Commit plans with optimistic concurrency control. No other module writes table rows.

If another writer has taken a transaction version, Delta either raises or silently skips the write. A normal return
therefore proves nothing: a write has succeeded only if a version after the plan's snapshot carries its unique token.
"""

import logging
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Generic, NoReturn

from pyspark.sql import DataFrame
from tenacity import (
    RetryCallState,
    Retrying,
    retry_if_exception_type,
    stop_after_attempt,
    wait_random_exponential,
)

from commitlake.pipelines.engine.spark_internals.conflicts import is_conflict
from commitlake.pipelines.engine.spark_internals.delta_commits import CommitInfo
from commitlake.pipelines.engine.spark_internals.delta_log import commit_file
from commitlake.pipelines.engine.spark_internals.sessions import cloned, moved
from commitlake.pipelines.errors import CommitConflictError, StoreError
from commitlake.pipelines.storage.store.floors import LOG_END_WATERMARK, read_floors
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, ResultT, Write
from commitlake.pipelines.storage.store.planned import expect_as_planned, expect_no_rows_lost_by, with_plan
from commitlake.pipelines.storage.store.role import expect_role, is_local_append, is_promoted_mirror
from commitlake.pipelines.storage.store.snapshot import ALL_GROUPS, Snapshot, app_id
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.tables import create_missing
from commitlake.pipelines.storage.store.threads import spark_thread_pool
from commitlake.pipelines.storage.store.transaction_versions import expect_no_retention
from commitlake.schemas import COMMITLOG

log = logging.getLogger(__name__)

# A long put can conflict several times with jobs that commit every few seconds. Forty attempts with pauses of up to five
# seconds last minutes; contention beyond that needs an operator.
ATTEMPTS = 40
LONGEST_PAUSE_SECONDS = 5
# Target size of an appended row group before compression. Parquet's own limit counts compressed bytes.
ROW_GROUP_BYTES = 128 * 1024**2


@dataclass
class CommitResult(Generic[ResultT]):
    """The outcome of `commit`: the plan that succeeded, the rows written per table, and the number of conflicts."""

    plan: Plan[ResultT] = field(default_factory=Plan)
    counts: dict[str, int] = field(default_factory=dict)
    lost_races: int = 0

    @property
    def result(self) -> ResultT:
        return self.plan.result

    @property
    def wrote(self) -> bool:
        return bool(self.counts)


def commit(
    store: StoreTables, planner: Callable[[Snapshot], Plan[ResultT]], attempts: int = ATTEMPTS
) -> CommitResult[ResultT]:
    """Call `planner` on a snapshot and commit the writes it returns. After a conflict, repeat with a new snapshot.

    The planner may be called several times and must have no side effects. Each write is atomic, but a plan is not: if one
    write conflicts, earlier and concurrent writes remain, and the next plan sees them.

    Raises:
        CommitConflictError: If every attempt conflicted.
        BadInput: If the store's role does not allow the plan.
    """
    store.expect_now()
    committed: CommitResult[ResultT] = CommitResult()

    def record_conflict(state: RetryCallState) -> None:
        committed.lost_races += 1
        log.info("commit attempt %d conflicted with another writer; retrying", state.attempt_number)

    for attempt in Retrying(
        retry=retry_if_exception_type(CommitConflictError),
        stop=stop_after_attempt(attempts),
        wait=wait_random_exponential(multiplier=0.1, max=LONGEST_PAUSE_SECONDS),
        before_sleep=record_conflict,
        retry_error_callback=_raise_retries_exhausted,
    ):
        with attempt:
            snapshot = store.snapshot()
            committed.plan = planner(snapshot)
            # Check the role after the plan has pinned the log. A later demotion fences the log, so the plan conflicts.
            expect_role(store.snapshot(), committed.plan)
            snapshot.preload(
                *(write.table for write in committed.plan.writes if write.transaction_version is not None)
            )
            ends_import = is_local_append(committed.plan) and _is_unmodified_import(snapshot)
            for writes in committed.plan.stages:
                _write(store, writes, committed)
            if ends_import and not is_promoted_mirror(snapshot):
                log.warning(
                    "This is the first local append to an imported store, so import_store can no longer add the broker's "
                    "newer messages. To keep following a live broker, import into a new store with --follow."
                )
            if committed.plan.afterwards is not None:
                _write(store, (committed.plan.afterwards(store.snapshot()),), committed)
    return committed


def _is_unmodified_import(snapshot: Snapshot) -> bool:
    imported_to = read_floors(snapshot).get(LOG_END_WATERMARK)
    return imported_to is not None and imported_to == read_unverified_log_offsets(snapshot).next_offset


def _raise_retries_exhausted(state: RetryCallState) -> NoReturn:
    assert state.outcome is not None, "called after an attempt"
    last = state.outcome.exception()
    cause = str(last).removesuffix(".")
    raise CommitConflictError(
        f"All {state.attempt_number} attempts to commit conflicted with another writer (last conflict: {cause}). It is safe "
        "to retry. If this recurs, run fewer concurrent jobs on this store."
    ) from last


def _write(store: StoreTables, writes: Sequence[Write], committed: CommitResult) -> None:
    """Perform the writes concurrently. A failure is raised after all of them have finished."""
    store.expect_writable()
    outcomes = under_lock(store.spark, store.uri, lambda: _outcomes(store, writes))
    failures = []
    for write, outcome in zip(writes, outcomes, strict=True):
        name = write.table.name
        if isinstance(outcome, CommitInfo):
            expect_as_planned(store, write, outcome)
            committed.counts[name] = committed.counts.get(name, 0) + outcome.rows
        elif isinstance(outcome, CommitConflictError) and write.may_lose:
            log.debug("another writer has advanced %s", name)
        else:
            failures.append(outcome)
    # Raise other failures before conflicts, because the retry after a conflict would hide them.
    for failure in sorted(failures, key=lambda failure: isinstance(failure, CommitConflictError)):
        raise failure


def _outcomes(store: StoreTables, writes: Sequence[Write]) -> list[CommitInfo | Exception]:
    if len(writes) == 1:
        return [_outcome(store, writes[0])]
    with spark_thread_pool(store.spark, len(writes)) as threads:
        return list(threads.map(partial(_outcome, store), writes))


def _outcome(store: StoreTables, write: Write) -> CommitInfo | Exception:
    try:
        return _write_once(store, write)
    except Exception as failure:
        return failure


def _write_once(store: StoreTables, write: Write) -> CommitInfo:
    if write.base_version < 0:
        create_missing(store, (write.table,))
    expect_no_conflict(store, write)
    token = with_plan(str(uuid.uuid4()), write.planned)
    try:
        save(store, write, token)
    except Exception as failure:
        # The JVM may have committed before the failure, so check the Delta log.
        ours = find_commit(store, write, token)
        if ours is not None:
            return ours
        if is_conflict(failure):
            raise _conflict(write) from failure
        if "[DELTA_REPLACE_WHERE_MISMATCH" in str(failure):
            raise StoreError(
                f"An overwrite of {write.table.name} limited to {write.replace_where} contained rows outside that limit. "
                "Nothing was committed. Please report this bug with the output of --debug.",
                code="INTERNAL_ERROR",
            ) from failure
        raise
    ours = find_commit(store, write, token)
    if ours is None:
        raise _conflict(write)
    return ours


def save(store: StoreTables, write: Write, token: str) -> None:
    """Write the rows to Delta, with the unique `token` as the commit's userMetadata.

    Delta silently skips the write if another writer has used its `txnVersion`, so callers must confirm it with
    `find_commit`.
    """
    rows = _with_row_group_limit(write).select(*write.table.names)
    mode = "append" if write.replace_where is None else "overwrite"
    writer = rows.write.format("delta").mode(mode).option("userMetadata", token)
    if write.transaction_version is not None:
        writer = writer.options(txnAppId=app_id(write.table, write.key), txnVersion=write.transaction_version)
    if write.repartition_by is not None:
        writer = writer.partitionBy(list(write.repartition_by))
        writer = writer.options(overwriteSchema="true", partitionOverwriteMode="static")
    elif write.replace_where == "true":
        # Add the columns introduced after the table was created.
        writer = writer.option("mergeSchema", "true")
    elif write.replace_where is not None:
        writer = writer.option("replaceWhere", write.replace_where)
    writer.save(store.path(write.table))


def _with_row_group_limit(write: Write) -> DataFrame:
    """Return the rows to write, configured so that a large log append gets Parquet row groups of about ROW_GROUP_BYTES.

    The limit is set as a row count, estimated from the average record size. Spark 4.0's Parquet library ignores it.
    """
    planned = write.planned
    if planned is None or not planned.rows or planned.first_offset is None or planned.next_offset is None:
        return write.rows
    size_bytes = planned.next_offset - planned.first_offset
    if size_bytes <= ROW_GROUP_BYTES:
        return write.rows
    session = cloned(write.rows.sparkSession)
    row_limit = max(1, planned.rows * ROW_GROUP_BYTES // size_bytes)
    session.conf.set("parquet.block.row.count.limit", str(row_limit))
    return moved(write.rows, session)


def expect_no_conflict(store: StoreTables, write: Write) -> None:
    """Check for conflicts just before a write. A blind append has none.

    Raises:
        CommitConflictError: If another writer has committed since the plan's snapshot.
    """
    if write.after is None:
        return
    table = store.delta(write.table)
    newest = table.newest()
    expect_no_retention(table.path, newest)
    if table.has_lost_commit(newest.version):
        name, lost = write.table.name, commit_file(newest.version + 1)
        what = "the log's last append" if write.table is COMMITLOG else "the table's last commit"
        raise StoreError(
            f"{name}: _delta_log/{lost} is missing, so {what} cannot be read. "
            f"Nothing was written, to avoid duplicates. Run `commitlake validate --store {store.uri} --repair`, then "
            "retry.",
            code="DELTA_COMMIT_MISSING",
        )
    if write.table is COMMITLOG:
        expect_no_rows_lost_by(store.path(COMMITLOG), newest)
    found = newest.transaction_version(app_id(write.table, write.key))
    if found != write.after:
        raise CommitConflictError(
            f"Another writer committed first: this write planned transaction version {write.transaction_version} of "
            f"{write.table.name}, but the table is at {found}."
        )
    if write.key == ALL_GROUPS and newest.version != write.base_version:
        raise CommitConflictError(f"A consumer group committed to {write.table.name} concurrently.")
    if write.key and newest.transaction_version(app_id(write.table, ALL_GROUPS)) != write.all_groups_after:
        raise CommitConflictError(f"An import committed to {write.table.name} concurrently.")


def find_commit(store: StoreTables, write: Write, token: str) -> CommitInfo | None:
    """Check whether our write succeeded, by searching recent Delta commits for its unique token."""
    commits = store.delta(write.table).commits_since(write.base_version)
    return next((info for info in commits if info.token == token), None)


def _conflict(write: Write) -> CommitConflictError:
    return CommitConflictError(
        f"Another writer committed transaction version {write.transaction_version} of {write.table.name}."
    )
