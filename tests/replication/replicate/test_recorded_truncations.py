"""A recorded truncation applies only to the log that it was recorded for."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.maintenance.retention.policy import HOUR_MS
from commitlake.pipelines.messaging.produce import put
from commitlake.pipelines.replication.replicate import follow, truncate
from commitlake.pipelines.storage.store import commit as committing
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CUT_ROWS, CUTS
from tests.conftest import run_job
from tests.harness import START_MS, StoreHarness
from tests.replication.replicate.conftest import Split
from tests.replication.replicate.failures import fail_over
from tests.replication.replicate.test_lost_parts import give_up
from tests.replication.replicate.test_replicate import log_of, replicate, slave_of
from tests.replication.replicate.test_truncate import expect_one_log
from tests.storage.store.test_planned import has_every_row_twice, written
from tests.stored import table_rows

pytestmark = pytest.mark.slow


def test_truncation_recorded_by_another_run_uses_its_offset(split: Split) -> None:
    """Its bounds have already moved back, so a run that finds another offset truncates there too."""
    old, new = split
    ends = [row.physical_offset + row.size_bytes for row in old.rows()]
    recorded, further = ends[2], ends[1]
    commit(old.store, lambda at: truncate._plan_record(at, recorded))
    commit(old.store, lambda at: truncate._plan_bounds(at, recorded))
    follow.join_master(old.store, follow.ReplicationOptions(new.store.uri), START_MS)
    assert truncate.truncate(old.store, lambda _: further, new.store.uri) == further
    assert read_log_offsets(old.store.snapshot()).next_offset == further
    replicate(old.store.uri, new.store.uri)
    expect_one_log(old, new)


def test_future_dated_truncation_does_not_hide_a_current_one(split: Split) -> None:
    """The log was restored to before the truncation that was recorded for append 9."""
    old, new = split
    truncation = old.store.spark.createDataFrame([(9, 0)], CUTS.columns)
    commit(old.store, lambda at: Plan((at.replace(CUTS, truncation),)))
    replicate(old.store.uri, new.store.uri)
    expect_one_log(old, new)


def test_late_step_does_not_affect_another_truncation(split: Split) -> None:
    old, new = split
    first, second = (old.rows()[number].physical_offset for number in (1, 3))
    commit(old.store, lambda at: truncate._plan_record(at, first))
    for late in (
        truncate._plan_bounds,
        truncate._plan_record_again,
        truncate._plan_epochs,
        truncate._plan_truncation,
    ):
        assert not commit(old.store, lambda at, late=late: late(at, second)).wrote
    replicate(old.store.uri, new.store.uri)
    assert log_of(old.store) == log_of(new.store)


def test_run_promoted_while_recording_a_truncation_truncates_nothing(
    pair: Split, monkeypatch: pytest.MonkeyPatch
) -> None:
    master, slave = pair
    write = committing._write

    def after_a_promotion(*arguments: Any) -> None:
        monkeypatch.setattr(committing, "_write", write)
        fail_over(slave, START_MS)
        write(*arguments)

    monkeypatch.setattr(committing, "_write", after_a_promotion)
    with pytest.raises(BadInput, match="does not follow"):
        truncate.truncate(slave.store, lambda _: 0, master.store.uri)
    slave.put(START_MS, {"topic": "T"})
    assert len(slave.rows()) == 2


def test_concurrently_recorded_truncation_is_finished_first(
    split: Split, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = split
    own = old.rows()[2].physical_offset
    follow.join_master(old.store, follow.ReplicationOptions(new.store.uri), START_MS)
    join_master = follow.join_master

    def then_recorded(*arguments: Any) -> Any:
        joined = join_master(*arguments)
        commit(old.store, lambda at: truncate._plan_record(at, own))
        commit(old.store, lambda at: truncate._plan_bounds(at, own))
        return joined

    monkeypatch.setattr("commitlake.pipelines.replication.replicate.operation.join_master", then_recorded)
    assert replicate(old.store.uri, new.store.uri).result["copied"] == 3
    expect_one_log(old, new)


@pytest.mark.parametrize("number", [1, 2])
def test_future_dated_truncation_spares_a_restored_log(split: Split, number: int) -> None:
    """The log has grown again to about the truncation's transaction version, with messages that were never truncated."""
    store = split[0].store
    offset = split[0].rows()[2 * number - 2].physical_offset
    rows = store.commitlog.where((F.col("physical_offset") >= offset) & (F.col("append_seq") < number))

    def pending_after(copies: DataFrame) -> int | None:
        truncations = store.spark.createDataFrame([(number, offset)], CUTS.columns)
        copied = copies.withColumn("cut_seq", F.lit(number).cast("long"))
        commit(store, lambda at: Plan((at.replace(CUT_ROWS, copied), at.replace(CUTS, truncations))))
        return truncate.pending_truncation(store.snapshot())

    assert pending_after(rows.withColumn("append_id", F.lit("an earlier time"))) is None
    assert pending_after(rows) == offset


def test_old_truncation_does_not_apply_to_a_slave_that_has_expired_it(split: Split) -> None:
    old, new = split
    replicate(old.store.uri, new.store.uri)
    old.job("promote", START_MS, "--old-master", new.store.uri)
    old.put(START_MS, *[{"topic": "T", "queue_id": 0, "body": "b" * 300}] * 7)
    replicate(new.store.uri, old.store.uri)
    new.job("dispatch", START_MS)
    new.job("maintain", START_MS + 5 * HOUR_MS, "--retention-hours", 1)
    (truncation,) = old.store.cuts.collect()
    assert truncation.physical_offset < read_log_offsets(new.store.snapshot()).min_offset
    old.put(START_MS + 6 * HOUR_MS, {"topic": "T", "queue_id": 0, "body": "later"})
    ended = replicate(new.store.uri, old.store.uri).result
    assert (ended["copied"], ended["truncated_from"], new.bodies()[-1]) == (1, None, "later")


def test_truncation_planned_before_a_promotion_is_not_recorded_after_it(
    split: Split, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    old, new = split
    follow.join_master(old.store, follow.ReplicationOptions(new.store.uri), START_MS)
    write = committing._write

    def after_a_promotion(store: StoreTables, writes: Any, committed: Any) -> None:
        if store.uri == old.store.uri and writes[0].table is CUT_ROWS:
            monkeypatch.setattr(committing, "_write", write)
            fail_over(old, START_MS)
        write(store, writes, committed)

    monkeypatch.setattr(committing, "_write", after_a_promotion)
    rejected = run_job(
        ["replicate", "--store", old.store.uri, "--master", new.store.uri, "--now", str(START_MS)]
    )
    assert rejected.exit_status == 2, rejected.stderr
    assert old.store.cuts.count() == 0
    third = slave_of(old, tmp_path / "third")
    old.put(START_MS, {"topic": "T", "queue_id": 0, "body": "acknowledged"})
    third.job("promote", START_MS, "--old-master", old.store.uri)
    fail_over(old, START_MS)  # the third one is lost
    assert [row.body for row in old.rows()] == [b"both-0", b"both-1", b"old-0", b"old-1", b"acknowledged"]


def truncate_a_damaged_append(master: StoreHarness) -> None:
    master.put(START_MS, {"topic": "T", "queue_id": 0, "body": "a"})
    damaged = master.input({"topic": "T", "queue_id": 0, "body": "x"})
    with pytest.MonkeyPatch.context() as patched:
        written(patched, put.Put, "log_rows", has_every_row_twice)
        master.job("put_messages", START_MS, "--input", damaged, exit_status=1)
    master.job("validate", START_MS, "--suite", "caches", "--repair")


# The next row begins at the truncation offset, or, as it does not fit there, with the next segment.
@pytest.mark.parametrize("body", ["b0", "b0" * 400], ids=["at the cut", "in the next segment"])
def test_truncation_within_master_holes_spares_the_slave(
    prepared: Callable[..., StoreHarness], tmp_path: Path, body: str
) -> None:
    master = prepared(truncate_a_damaged_append, mappedFileSizeCommitLog="1024")
    master.put(START_MS + 1, {"topic": "T", "queue_id": 0, "body": body})
    master.put(START_MS + 1, *({"topic": "T", "queue_id": 0, "body": each} for each in ("b1", "b2")))
    (truncation,) = table_rows(master.store, "cuts")
    (_, follows) = sorted(row.physical_offset for row in master.rows())[:2]
    assert follows == (truncation.physical_offset if body == "b0" else 1024)
    slave = slave_of(master, tmp_path / "slave")
    give_up(master, body)
    assert replicate(slave.store.uri, master.store.uri).result["copied"] == 0
    assert slave.bodies() == ["a", body, "b1", "b2"]
