"""The ingestion journal and failure reasons survive a failover."""

from collections.abc import Callable
from pathlib import Path

import pytest

from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.schemas import FAILURES
from tests.conftest import write_jsonl
from tests.harness import START_MS, StoreHarness
from tests.replication.replicate.failures import fail_over
from tests.replication.replicate.test_replicate import slave_of
from tests.rows_read import rows_read
from tests.stored import table_rows


@pytest.mark.slow
def test_failover_ingests_only_unreplicated_files(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    old, landing = harness(), tmp_path / "landing"
    landing.mkdir()

    def put_and_fail(body: str) -> None:
        write_jsonl(landing / f"{body}.jsonl", [{"topic": "T", "body": body}])
        offset = old.job("put_messages", START_MS, "--input", landing).result["first_offset"]
        old.job("send_back", START_MS, "--group", "g", "--input", old.input({"physical_offset": offset}))

    put_and_fail("replicated")
    new = slave_of(old, tmp_path / "new")
    put_and_fail("unreplicated")
    fail_over(new, START_MS)

    assert new.job("put_messages", START_MS + 1, "--input", landing).result["appended"] == 1
    assert [bytes(row.body) for row in new.rows() if row.topic == "T"] == [b"replicated", b"unreplicated"]
    old.job("replicate", START_MS + 1, "--master", new.store.uri)
    assert set(table_rows(old.store, "ingestions")) == set(table_rows(new.store, "ingestions"))
    for store in (old.store, new.store):
        assert [row.source_offset for row in table_rows(store, "failures")] == [0]


@pytest.mark.slow
def test_only_new_failures_are_read(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    master = harness()
    master.put(START_MS, {"topic": "T"})

    def fail(store, *attempts: int, source_offset: int = 0) -> None:
        rows = [{"source_offset": source_offset, "attempt": attempt} for attempt in attempts]
        commit(store, lambda at: Plan((at.append(FAILURES, rows),)))

    def replicated() -> tuple[bool, int, int]:
        """Return whether the run read few rows, and the count and the sum of the slave's attempts."""
        read = rows_read(master.store.spark, lambda: slave.job("replicate", START_MS))
        return read < 1_000, *slave.store.failures.selectExpr("count(*)", "sum(attempt)").first()

    fail(master.store, *[0] * 5_000)
    slave = slave_of(master, tmp_path / "slave")
    assert replicated() == (True, 5_000, 0)
    fail(master.store, 1)
    fail(master.store, 2, source_offset=500)  # a message that the slave does not have
    assert replicated() == (True, 5_001, 1)
    master.put(START_MS, {"topic": "T", "body": "b" * 500})
    assert replicated() == (True, 5_002, 3)
    commit(master.store, lambda at: Plan((at.replace(FAILURES, [], between("source_offset", 500)),)))
    assert replicated() == (False, 5_001, 1)
    assert replicated() == (True, 5_001, 1)
