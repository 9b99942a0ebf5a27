"""A slave copies no invalid row of its master, and skips none that the master has lost."""

from collections.abc import Callable
from pathlib import Path

import pytest
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.produce import put
from commitlake.pipelines.storage.store import commit as committing
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import bounds_write, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import equal_to
from commitlake.schemas import COMMITLOG, HOLES
from tests.harness import START_MS, StoreHarness
from tests.replication.replicate.conftest import Split
from tests.replication.replicate.test_replicate import log_of, replicate, slave_of
from tests.storage.store.test_planned import has_every_row_twice, written
from tests.stored import table_rows


@pytest.mark.slow
def test_append_awaiting_repair_is_not_copied(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    master = harness()
    master.put(START_MS, {"topic": "T"})
    slave = slave_of(master, tmp_path / "slave")
    source = master.input(*[{"topic": "T", "body": str(n)} for n in range(3)])
    with monkeypatch.context() as killed:  # before it looked at what it had written
        written(killed, put.Put, "log_rows", has_every_row_twice)
        killed.setattr(committing, "expect_as_planned", lambda *_: None)
        master.job("put_messages", START_MS, "--input", source)
    rejected = replicate(slave.store.uri, master.store.uri, exit_status=1)
    assert "validate --repair" in rejected.stderr
    assert len(table_rows(slave.store, "commitlog")) == 1
    master.job("validate", START_MS, "--suite", "log", "--repair")
    master.job("put_messages", START_MS, "--input", source)
    replicate(slave.store.uri, master.store.uri)
    assert log_of(slave.store) == log_of(master.store)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("broken", "reason"),
    [
        ({"body_crc": "7"}, "wrong length or CRC"),
        ({"size_bytes": "size_bytes + 1"}, "not contiguous"),
        ({"queue_offset": "queue_offset + 1"}, "consecutive offsets from 1"),
    ],
    ids=["crc", "length", "queue"],
)
def test_invalid_rows_are_not_copied(pair: Split, broken: dict[str, str], reason: str) -> None:
    master, slave = pair
    master.put(START_MS, *[{"topic": "T", "queue_id": 0}] * 3)
    is_middle = F.col("queue_offset") == 2
    at = master.store.snapshot()
    rows = at.read(COMMITLOG).where("append_seq = 1")
    rows = rows.withColumns(
        {name: F.when(is_middle, F.expr(wrong)).otherwise(F.col(name)) for name, wrong in broken.items()}
    )
    master.store.spark.sql(
        f"ALTER TABLE delta.`{master.store.path(COMMITLOG)}` SET TBLPROPERTIES ('delta.appendOnly' = 'false')"
    )
    commit(
        master.store,
        lambda at: Plan((at.replace(COMMITLOG, rows.localCheckpoint(), equal_to(append_seq=1)),)),
    )
    rejected = replicate(slave.store.uri, master.store.uri, exit_status=1)
    assert reason in rejected.stderr
    assert len(table_rows(slave.store, "commitlog")) == 1


def lose_an_append(master: StoreHarness, append_seq: int) -> None:
    """Leave the log as `validate --cut-damaged` does after it has lost an append."""
    spark, condition = master.store.spark, equal_to(append_seq=append_seq)
    lost = [row for row in master.rows() if row.append_seq == append_seq]
    first, end = lost[0], lost[-1].physical_offset + lost[-1].size_bytes
    hole = (first.physical_offset, end, "", -1, None, None, "a file", START_MS)
    spark.sql(
        f"ALTER TABLE delta.`{master.store.path(COMMITLOG)}` SET TBLPROPERTIES ('delta.appendOnly' = 'false')"
    )
    commit(master.store, lambda at: Plan((bounds_write(at, read_log_offsets(at)),)))
    commit(master.store, lambda at: Plan((at.append(HOLES, spark.createDataFrame([hole], HOLES.columns)),)))
    commit(master.store, lambda at: Plan((at.replace(COMMITLOG, at.read(COMMITLOG).limit(0), condition),)))


@pytest.mark.slow
@pytest.mark.parametrize("append_id", ["put", "import:1"])
def test_master_losses_are_not_skipped(
    harness: Callable[..., StoreHarness], tmp_path: Path, append_id: str
) -> None:
    """This includes imported ranges, which can have gaps of their own."""
    master = harness()
    master.append({"append_id": append_id})
    lacking = slave_of(master, tmp_path / "lacking")
    master.append({"append_id": append_id})
    whole = slave_of(master, tmp_path / "whole")
    at_the_end = master.copied("at-the-end")
    lose_an_append(at_the_end, 1)
    assert (
        replicate(lacking.store.uri, at_the_end.store.uri, exit_status=1).result["error_code"]
        == "MASTER_LOG_HOLE"
    )
    master.append({"append_id": append_id})
    lose_an_append(master, 1)
    for store in (lacking.store.uri, str(tmp_path / "new")):
        assert replicate(store, master.store.uri, exit_status=1).result["error_code"] == "MASTER_LOG_HOLE"
    assert len(lacking.rows()) == 1
    # One that has what its master has lost keeps it, and goes on.
    assert replicate(whole.store.uri, master.store.uri).result["copied"] == 1
    assert len(whole.rows()) == 3
