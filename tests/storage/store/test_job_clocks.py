"""The clocks that jobs keep in `progress`, including those of earlier versions."""

from pathlib import Path

import pytest
from pyspark.sql import functions as F

from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.progress import (
    NOTHING_SEEN,
    ClockProgress,
    last_derived_append,
    seen_by,
)
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import (
    COMMITLOG,
    CONSUME_QUEUE,
    DERIVED,
    PROGRESS,
)
from tests.storage.dispatch.log_rows import append
from tests.storage.store.earlier_versions import forget_clocks, keep_clocks_as_rows
from tests.storage.store.test_progress import MESSAGE, copied, dispatch, see


@pytest.mark.slow
@pytest.mark.parametrize("is_old", [False, True])
def test_job_progress_applies_only_to_its_log(store: StoreTables, tmp_path: Path, is_old: bool) -> None:
    append(store, MESSAGE)
    see(store, ClockProgress(0, 9_000))
    assert seen_by(store.snapshot(), "deliver") == ClockProgress(0, 9_000)

    def jobs_go_on() -> None:
        append(store, MESSAGE)
        see(store, ClockProgress(1, 9_500))
        if is_old:
            keep_clocks_as_rows(store)

    copy = copied(store, tmp_path / "copy", jobs_go_on, "commitlog")
    assert seen_by(store.snapshot(), "deliver") == ClockProgress(1, 9_500)
    append(copy, MESSAGE)
    assert seen_by(copy.snapshot(), "deliver") == NOTHING_SEEN
    dispatch(copy)  # which keeps the row as it is
    assert seen_by(copy.snapshot(), "deliver") == NOTHING_SEEN


@pytest.mark.slow
@pytest.mark.quick
def test_clock_rows_of_an_earlier_version_are_read_and_upgraded(
    store: StoreTables,
) -> None:
    append(store, MESSAGE)
    see(store, ClockProgress(0, 9_000))
    see(store, ClockProgress(0, 7_000), "check_transactions")
    dispatch(store)
    keep_clocks_as_rows(store)
    old = {row.follower: row.append_seq for row in store.progress.collect()}
    assert (old["deliver"], old["deliver:clock_ms"], "clock_ms" in store.progress.columns) == (
        0,
        9_000,
        False,
    )
    assert seen_of_both(store) == [ClockProgress(0, 9_000), ClockProgress(0, 7_000)]
    assert last_derived_append(store.snapshot(), CONSUME_QUEUE) == 0
    append(store, MESSAGE)
    assert dispatch(store)["progress"] == 6
    assert store.progress.columns == PROGRESS.names
    found = {row.follower: (row.append_seq, row.clock_ms) for row in store.progress.collect()}
    of_tables = {table.name: (1, None) for table in DERIVED}
    assert found == {**of_tables, "deliver": (0, 9_000), "check_transactions": (0, 7_000)}
    # All are proven by the newest log: Delta cleans up the commit that proved them before.
    assert {row.log_version for row in store.progress.collect()} == {store.snapshot().version(COMMITLOG)}
    assert seen_of_both(store) == [ClockProgress(0, 9_000), ClockProgress(0, 7_000)]


def test_clock_dropped_by_an_earlier_version_restarts_the_job(store: StoreTables) -> None:
    append(store, MESSAGE)
    see(store, ClockProgress(0, 9_000))
    forget_clocks(store)
    assert store.progress.columns == PROGRESS.names
    assert seen_by(store.snapshot(), "deliver") == NOTHING_SEEN
    see(store, ClockProgress(0, 9_500))
    assert seen_by(store.snapshot(), "deliver") == ClockProgress(0, 9_500)


def test_clock_without_an_append_id_is_ignored(store: StoreTables) -> None:
    append(store, MESSAGE)
    see(store, ClockProgress(0, 9_000))
    keep_clocks_as_rows(store)
    others = F.when(F.col("follower") == "deliver", F.col("log_commit")).otherwise("another log's")
    rows = store.spark.createDataFrame(
        store.progress.withColumn("log_commit", others).collect(), store.progress.schema
    )
    commit(
        store, lambda at: Plan((at.replace(PROGRESS, rows.withColumn("clock_ms", F.lit(None).cast("long"))),))
    )
    assert seen_by(store.snapshot(), "deliver") == NOTHING_SEEN


def seen_of_both(store: StoreTables) -> list[ClockProgress]:
    at = store.snapshot()
    return [seen_by(at, job) for job in ("deliver", "check_transactions")]
