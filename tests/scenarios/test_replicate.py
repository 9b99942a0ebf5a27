"""Killed replication and promotion resume with identical logs and no duplicates."""

from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest

from commitlake.pipelines.replication.replicate import copy_log
from commitlake.pipelines.storage.store.store import StoreTables
from tests.harness import START_MS, StoreHarness
from tests.replication.replicate.failures import unreadable_rest
from tests.replication.replicate.test_promote import epochs
from tests.replication.replicate.test_replicate import bounds_of, log_of, replicate, slave_of
from tests.scenarios.aborts import abort_at
from tests.scenarios.processes import Moment


@pytest.mark.slow
def test_killed_slave_resumes_without_gaps_or_duplicates(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    master = harness(mappedFileSizeCommitLog="1024")
    master.put(START_MS, *[{"topic": "T", "body": f"0-{n}"} for n in range(3)])
    slave = slave_of(master, tmp_path / "slave")
    command = ("replicate", "--store", slave.store.uri, "--master", master.store.uri, "--quiet")
    for number, (moment, nth) in enumerate([*((moment, 1) for moment in Moment), (Moment.AFTER, 2)], start=1):
        master.put(START_MS + number, *[{"topic": "T", "body": f"{number}-{n}"} for n in range(3)])
        with patch.object(copy_log, "PART_BYTES", 1):  # one commit per append
            abort_at(moment, Path(slave.store.path_of("commitlog")), *command, nth=nth)
    last = replicate(slave.store.uri, master.store.uri).result
    assert last["copied"] == 3
    assert log_of(slave.store) == log_of(master.store)
    assert bounds_of(slave.store) == bounds_of(master.store)
    assert [row.acked_offset for row in master.store.replicas.collect()] == [last["max_offset"]]
    slave.job("dispatch", START_MS)
    slave.assert_log_invariants()


@pytest.mark.nightly
@pytest.mark.parametrize(
    "table", ["cut_rows", "queue_bounds"], ids=["rows are set aside", "the bounds are back"]
)
def test_killed_promotion_and_truncation_resume(
    harness: Callable[..., StoreHarness], tmp_path: Path, table: str
) -> None:
    old = harness()
    old.put(START_MS, {"topic": "T", "body": "both"})
    new = slave_of(old, tmp_path / "new")
    old.put(START_MS, {"topic": "T", "body": "lost"})
    old.job("dispatch", START_MS)
    promotion = ("promote", "--store", new.store.uri, "--old-master", old.store.uri, "--quiet")
    with unreadable_rest():
        abort_at(Moment.AFTER, Path(new.store.path_of("epochs")), *promotion, "--accept-loss")
    promoted = new.job("promote", START_MS, "--old-master", old.store.uri).result
    assert epochs(new.store)[-1] == (promoted["epoch"], promoted["max_offset"])
    new.put(START_MS, {"topic": "T", "body": "new"})

    again = ("replicate", "--store", old.store.uri, "--quiet")
    abort_at(Moment.AFTER, Path(old.store.path_of(table)), *again)
    old.job("replicate", START_MS)
    store = StoreTables(old.store.spark, old.store.uri)
    assert log_of(store) == log_of(new.store)
    assert [bytes(row.body) for row in store.cut_rows.collect()] == [b"lost"]
    old.job("dispatch", START_MS)
    old.assert_log_invariants()
