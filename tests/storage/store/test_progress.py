"""Progress is ignored for tables that were deleted, recreated or copied at another time."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from pyspark.sql import functions as F

from commitlake.pipelines.errors import StoreError, TableMissingError
from commitlake.pipelines.maintenance.maintain.compact_and_vacuum import compact_table
from commitlake.pipelines.storage.dispatch.follow import plan_dispatch
from commitlake.pipelines.storage.dispatch.runs import plan_merge
from commitlake.pipelines.storage.provisioning.create import make_tables
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.progress import (
    NOTHING_SEEN,
    ClockProgress,
    DerivedProgress,
    expect_intact,
    followed_by,
    followed_rows,
    last_derived_append,
    plan_invalidate_progress,
    progress_rows,
    seen_by,
    seen_write,
)
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import (
    CLAIMS,
    COMMITLOG,
    CONSUME_QUEUE,
    DERIVED,
    MESSAGE_INDEX,
    PARKED,
    PROGRESS,
    TABLES,
    Table,
)
from tests.conftest import JobRun
from tests.harness import START_MS, StoreHarness
from tests.messaging.consume.listeners import Listeners
from tests.scenarios.aborts import abort_at
from tests.scenarios.processes import Moment
from tests.storage.dispatch.log_rows import append, properties
from tests.stored import table_rows

MESSAGE = {"properties": properties(UNIQ_KEY="u", KEYS="k")}


def dispatch(store: StoreTables) -> dict[str, int]:
    return commit(store, plan_dispatch).counts


def offsets(store: StoreTables, table: Table) -> list[int]:
    return sorted(row.physical_offset for row in table_rows(store, table.name))


def delete(store: StoreTables, *tables: Table) -> None:
    for table in tables:
        shutil.rmtree(store.path(table))


def copied(store: StoreTables, directory: Path, between: Callable[[], None], last_before: str) -> StoreTables:
    """Copy a store table by table in name order, and call `between` after one of them."""
    directory.mkdir()
    for table in sorted(TABLES, key=lambda table: table.name):
        shutil.copytree(store.path(table), directory / table.name)
        if table.name == last_before:
            between()
    return StoreTables(store.spark, str(directory))


def dispatch_one(one: StoreHarness) -> None:
    append(one.store, MESSAGE)
    dispatch(one.store)


@pytest.fixture
def dispatched(prepared: Callable[..., StoreHarness]) -> StoreTables:
    """A store with one dispatched message."""
    return prepared(dispatch_one).store


@pytest.mark.slow
@pytest.mark.quick
def test_progress_is_valid_while_table_and_log_are_unchanged(dispatched: StoreTables) -> None:
    store = dispatched
    append(store, MESSAGE)
    at = store.snapshot()
    assert [followed_by(at, table) for table in DERIVED] == [DerivedProgress(0, True)] * 4
    assert dispatch(store)["progress"] == 4
    assert dispatch(store) == {}


@pytest.mark.slow
def test_recreated_table_has_no_progress(dispatched: StoreTables) -> None:
    store = dispatched
    delete(store, CONSUME_QUEUE)
    make_tables(store)  # and here a rebuild was killed
    at = store.snapshot()
    assert [last_derived_append(at, table) for table in DERIVED] == [-1, 0, 0, 0]
    with pytest.raises(StoreError, match="consume_queue does not have the rows that were dispatched to it"):
        expect_intact(at, CONSUME_QUEUE)
    assert dispatch(store) == {"consume_queue": 1, "progress": 4}
    expect_intact(store.snapshot(), CONSUME_QUEUE)
    assert offsets(store, CONSUME_QUEUE) == [0]


@pytest.mark.slow
def test_table_replaced_by_an_older_copy_is_rebuilt(dispatched: StoreTables, tmp_path: Path) -> None:
    store = dispatched
    shutil.copytree(store.path(MESSAGE_INDEX), tmp_path / "before")
    append(store, MESSAGE)
    dispatch(store)
    delete(store, MESSAGE_INDEX)
    shutil.copytree(tmp_path / "before", store.path(MESSAGE_INDEX))
    assert followed_by(store.snapshot(), MESSAGE_INDEX).is_invalidated
    # A merge must not make its commits as many as they were.
    assert commit(store, lambda at: plan_merge(at, MESSAGE_INDEX, fan_in=2)).counts == {}
    assert dispatch(store) == {"message_index": 4, "progress": 4}
    assert offsets(store, MESSAGE_INDEX) == [0, 0, 100, 100]


@pytest.mark.slow
@pytest.mark.quick
def test_restored_table_is_rebuilt(dispatched: StoreTables) -> None:
    store = dispatched
    version = store.snapshot().version(CONSUME_QUEUE)
    append(store, MESSAGE)
    dispatch(store)
    beside = plan_dispatch(append_and_snapshot(store))  # another dispatch, which is about to write
    restore(store, CONSUME_QUEUE, version)
    assert store.snapshot().transaction_version(CONSUME_QUEUE) == 1  # the table has its number still
    assert [followed_by(store.snapshot(), table).is_invalidated for table in DERIVED] == [
        True,
        False,
        False,
        False,
    ]
    with pytest.raises(StoreError, match="restored"):
        expect_intact(store.snapshot(), CONSUME_QUEUE)
    commit(store, lambda _: beside, attempts=1)
    assert followed_by(store.snapshot(), CONSUME_QUEUE).is_invalidated
    assert dispatch(store) == {"consume_queue": 3, "progress": 4}
    assert offsets(store, CONSUME_QUEUE) == [0, 100, 200]
    assert dispatch(store) == {}


@pytest.mark.slow
def test_compaction_keeps_progress_and_an_older_store_detects_a_restore(
    store: StoreTables,
) -> None:
    for _ in range(2):
        append(store, MESSAGE)
        dispatch(store)
    assert compact_table(store, CONSUME_QUEUE) == 2
    assert followed_by(store.snapshot(), CONSUME_QUEUE) == DerivedProgress(1, True)
    unversioned = [{**row.asDict(), "table_version": None} for row in store.progress.collect()]
    commit(store, lambda at: Plan((at.replace(PROGRESS, unversioned),)))
    assert [last_derived_append(store.snapshot(), table) for table in DERIVED] == [1] * 4
    restore(store, CONSUME_QUEUE, 1)
    assert followed_by(store.snapshot(), CONSUME_QUEUE).is_invalidated


@pytest.mark.slow
def test_progress_is_valid_again_when_restored_rows_return(
    harness: Callable[..., StoreHarness],
) -> None:
    one = harness()
    one.put(START_MS, {"topic": "A", "queue_id": 0})
    one.put(START_MS, {"topic": "A", "queue_id": 0, "unique_key": "late", "delay_level": 1})
    one.job("dispatch", START_MS)
    before = one.store.snapshot().version(COMMITLOG)
    assert one.deliver(START_MS + 5_000)["delivered"] == 1
    one.put(START_MS + 6_000, {"topic": "A", "queue_id": 0})
    one.job("dispatch", START_MS + 6_000)
    seen, last = seen_by(one.store.snapshot(), "deliver"), one.store.snapshot().version(COMMITLOG)

    restore(one.store, COMMITLOG, before)  # the log's number stays, and so do the commits that prove progress
    at = one.store.snapshot()
    assert seen_by(at, "deliver") == NOTHING_SEEN
    assert [followed_by(at, table).is_invalidated for table in DERIVED] == [True] * 4
    new = ("--input", one.input({"topic": "A", "queue_id": 0, "body": "new"}))
    for job, *arguments in (("deliver",), ("put_messages", *new), ("dispatch",)):
        rejected = one.job(job, START_MS + 7_000, *arguments, exit_status=1)
        assert f"TO VERSION AS OF {last}" in rejected.stderr
    for more in ((), ("--repair",)):
        found = one.job("validate", START_MS + 7_000, "--suite", "log", "--full", *more, exit_status=3)
        assert "the last append matches its plan" in found.stderr

    restore(one.store, COMMITLOG, last)
    assert seen_by(one.store.snapshot(), "deliver") == seen
    assert one.deliver(START_MS + 8_000)["delivered"] == 0
    one.job("put_messages", START_MS + 8_000, *new)
    one.job("dispatch", START_MS + 8_000)
    one.assert_log_invariants()
    one.job("validate", START_MS + 8_000, "--full")
    entries = table_rows(one.store, "consume_queue")
    assert sorted(row.queue_offset for row in entries if row.topic == "A") == [0, 1, 2, 3]


def append_and_snapshot(store: StoreTables) -> Snapshot:
    append(store, MESSAGE)
    return store.snapshot()


def restore(store: StoreTables, table: Table, version: int) -> None:
    store.spark.sql(f"RESTORE TABLE {delta_table(store.path(table))} TO VERSION AS OF {version}")


def test_missing_table_is_reported_and_not_recreated(store: StoreTables) -> None:
    append(store, MESSAGE)
    delete(store, PROGRESS, CLAIMS)
    with pytest.raises(TableMissingError, match="has no table progress: run `commitlake dispatch"):
        store.snapshot().transaction_version(CLAIMS)
    with pytest.raises(TableMissingError):
        dispatch(store)
    assert not Path(store.path(CLAIMS)).exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    "appends", [2, *(pytest.param(count, marks=pytest.mark.nightly) for count in (1, 3))]
)
def test_store_copied_in_name_order_dispatches_new_appends(
    dispatched: StoreTables, tmp_path: Path, appends: int
) -> None:
    store = dispatched

    def jobs_go_on() -> None:
        for _ in range(2):
            append(store, {**MESSAGE, "topic": "lost"})
            dispatch(store)

    copy = copied(store, tmp_path / "copy", jobs_go_on, "commitlog")
    for _ in range(appends):  # as many as were lost: the numbers are the same, the commits are others
        append(copy, MESSAGE)
    assert followed_by(copy.snapshot(), CONSUME_QUEUE).is_invalidated
    dispatch(copy)
    log = [100 * place for place in range(1 + appends)]
    assert offsets(copy, CONSUME_QUEUE) == log
    assert "lost" not in {row.topic for row in table_rows(copy, "consume_queue")}
    assert offsets(copy, MESSAGE_INDEX) == sorted(2 * log)
    assert dispatch(copy) == {}


@pytest.mark.slow
def test_derived_rows_ahead_of_the_log_are_ignored_and_dropped(dispatched: StoreTables) -> None:
    store = dispatched
    surplus = store.consume_queue.withColumn("append_seq", F.lit(1).cast("long"))
    commit(store, lambda at: Plan((at.append(CONSUME_QUEUE, surplus),)))
    at = store.snapshot()
    assert last_derived_append(at, CONSUME_QUEUE) == 0
    assert not followed_by(at, CONSUME_QUEUE).is_exact
    assert dispatch(store) == {"consume_queue": 0, "progress": 4}
    assert [row.append_seq for row in table_rows(store, "consume_queue")] == [0]
    assert dispatch(store) == {}


def see(store: StoreTables, seen: ClockProgress, job: str = "deliver") -> None:
    commit(store, lambda at: Plan((seen_write(at, job, seen),)))


@pytest.mark.slow
def test_older_progress_is_verified_by_rows_and_upgraded(
    store: StoreTables, monkeypatch: pytest.MonkeyPatch
) -> None:
    append(store, MESSAGE)
    earlier = store.snapshot()
    assert earlier.transaction_version(COMMITLOG) == 0
    append(store, MESSAGE)
    dispatch(store)
    delete(store, PROGRESS)
    old = store.spark.createDataFrame(
        [("consume_queue", 1), ("deliver", 1), ("parked", 2)], "follower string, append_seq long"
    )
    old.write.save(store.path(PROGRESS), "delta", txnAppId=PROGRESS.name, txnVersion=0)
    for checksum in Path(store.path(PROGRESS)).rglob("*.crc"):
        checksum.unlink()  # then Delta is asked for the rows
    # Rows, or a row of progress, of appends that the log does not have.
    assert followed_by(earlier, CONSUME_QUEUE) == DerivedProgress(-1, False, is_invalidated=True)
    for is_known in (True, False):  # the greatest append of a table, by the statistics of its files
        at = StoreTables(store.spark, store.uri).snapshot()
        if not is_known:
            monkeypatch.setattr(Snapshot, "greatest_by_statistics", lambda *_: None)
        assert [followed_by(at, table) for table in (CONSUME_QUEUE, MESSAGE_INDEX, PARKED, CLAIMS)] == [
            DerivedProgress(1, True), DerivedProgress(1, True), DerivedProgress(-1, True,
            is_invalidated=True), DerivedProgress(-1, True),
        ]  # fmt: skip
        assert seen_by(at, "deliver") == NOTHING_SEEN
    monkeypatch.undo()
    append(store, MESSAGE)
    assert dispatch(store)["consume_queue"] == 1
    assert offsets(store, CONSUME_QUEUE) == [0, 100, 200]
    assert store.progress.columns == PROGRESS.names
    assert [last_derived_append(store.snapshot(), table) for table in DERIVED] == [2, 2, 2, 2]


def test_progress_newer_than_the_pinned_log_covers_that_log(store: StoreTables) -> None:
    append(store, MESSAGE)
    dispatch(store)
    at = store.snapshot()
    at.transaction_version(COMMITLOG)
    append(store, MESSAGE)
    dispatch(store)
    assert last_derived_append(at, CONSUME_QUEUE) == 0
    assert [row.append_seq for row in followed_rows(at, CONSUME_QUEUE).collect()] == [0]
    assert at.transaction_version(COMMITLOG) == 0


def test_progress_advanced_by_another_writer_is_kept(store: StoreTables) -> None:
    append(store, MESSAGE)
    see(store, ClockProgress(0, 9_000))
    at = store.snapshot()
    late = seen_write(at, "deliver", ClockProgress(0, 8_000))
    dispatch(store)
    commit(store, lambda _: Plan((late,)), attempts=1)
    at = store.snapshot()
    assert (seen_by(at, "deliver"), last_derived_append(at, CLAIMS)) == (ClockProgress(0, 9_000), 0)
    commit(store, lambda at: plan_invalidate_progress(at, [CONSUME_QUEUE]))
    at = store.snapshot()
    assert [followed_by(at, table).is_invalidated for table in DERIVED] == [
        table is CONSUME_QUEUE for table in DERIVED
    ]
    assert last_derived_append(at, CONSUME_QUEUE) == -1
    assert followed_rows(at, CONSUME_QUEUE).isEmpty()
    # The log loses rows then: what a job has done by the clock may be gone with them.
    assert {row.follower for row in progress_rows(at)} == {table.name for table in DERIVED}


# Through the commands.


def send_one_back(store: StoreHarness) -> None:
    store.put(START_MS, *[{"topic": "T", "queue_id": 0} for _ in range(3)])
    store.job("dispatch", START_MS)
    store.job("send_back", START_MS, "--group", "g", "--input", store.input({"physical_offset": 0}))
    store.job("dispatch", START_MS)


@pytest.fixture
def filled(prepared: Callable[..., StoreHarness]) -> StoreHarness:
    """Three messages dispatched, of which one was sent back."""
    return prepared(send_one_back)


Consume = Callable[..., JobRun]


@pytest.fixture
def consume(filled: StoreHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Consume:
    listener = Listeners(tmp_path, monkeypatch).name("accept")
    arguments = ("--group", "h", "--topic", "T", "--listener", listener)
    return lambda exit_status=0: filled.job("consume", START_MS, *arguments, exit_status=exit_status)


@pytest.mark.nightly
def test_killed_rebuild_neither_skips_nor_repeats(filled: StoreHarness, consume: Consume) -> None:
    delete(filled.store, *DERIVED)
    make_tables(filled.store)
    said = consume(exit_status=1).stderr
    assert "consume_queue does not have the rows that were dispatched to it" in said
    assert "h" not in {row.group for row in table_rows(filled.store, "consumer_offsets")}
    again = filled.job(
        "send_back", START_MS, "--group", "g", "--input", filled.input({"physical_offset": 0})
    ).result
    assert (again["sent_back"], again["already"]) == (0, 1)
    filled.job("dispatch", START_MS, "--rebuild")
    assert consume().result["consumed"] == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "moment",
    [Moment.DURING, *(pytest.param(m, marks=pytest.mark.nightly) for m in (Moment.BEFORE, Moment.AFTER))],
)
def test_group_reads_each_message_once_after_a_killed_rebuild(
    filled: StoreHarness, consume: Consume, moment: Moment
) -> None:
    uri = filled.store.uri
    abort_at(moment, Path(uri) / "consume_queue", "dispatch", "--store", uri, "--rebuild")
    assert consume().result["consumed"] == 3
    assert consume().result["consumed"] == 0
    filled.job("dispatch", START_MS, "--rebuild")
    again = filled.job(
        "send_back", START_MS, "--group", "g", "--input", filled.input({"physical_offset": 0})
    ).result
    assert (again["sent_back"], again["already"]) == (0, 1)
    assert consume().result["consumed"] == 0
    filled.assert_log_invariants()


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("job", ["dispatch", "create_store"])
def test_dispatch_refills_deleted_tables(filled: StoreHarness, consume: Consume, job: str) -> None:
    delete(filled.store, *DERIVED, PROGRESS)
    filled.job(job, START_MS)
    filled.put(START_MS, {"topic": "T", "queue_id": 0})
    filled.job("dispatch", START_MS)
    assert len(offsets(filled.store, CONSUME_QUEUE)) == len(filled.rows()) == 5
    assert len(offsets(filled.store, CLAIMS)) == 1
    assert consume().result["consumed"] == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    "job", [("dispatch", "--rebuild"), pytest.param(("create_store",), marks=pytest.mark.nightly)]
)
def test_interrupted_table_creation_is_completed(filled: StoreHarness, job: tuple[str, ...]) -> None:
    delete(filled.store, CLAIMS)
    log = Path(filled.store.path(CLAIMS), "_delta_log")
    log.mkdir(parents=True)
    (log / ".00000000000000000000.json.5f3c.tmp").write_text('{"commitInfo":')
    filled.job(job[0], START_MS, *job[1:])
    filled.job("dispatch", START_MS)
    assert len(offsets(filled.store, CLAIMS)) == 1


@pytest.mark.slow
def test_readers_during_a_rebuild_see_everything_or_wait(filled: StoreHarness, consume: Consume) -> None:
    delete(filled.store, *DERIVED)
    make_tables(filled.store)

    def looked_at_while_planned(at: Snapshot) -> Plan:
        plan = plan_dispatch(at, rebuild=True)
        consume(exit_status=1)
        found = filled.job("query", START_MS, "by-key", "--topic", "%RETRY%g", "--key", "none").result
        assert found["complete"] is True
        return plan

    commit(filled.store, looked_at_while_planned)
    assert consume().result["consumed"] == 3
