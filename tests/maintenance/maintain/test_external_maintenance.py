"""A store survives Delta's log cleanup and maintenance by other tools, and detects settings that would corrupt it."""

import time
from collections.abc import Callable
from pathlib import Path

import pytest
from deltalake import DeltaTable

from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.transaction_versions import TRANSACTION_RETENTION
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, DERIVED, PROGRESS, TOPICS, Table
from tests.harness import START_MS, StoreHarness


def consume(harness: StoreHarness, now_ms: int) -> int:
    arguments = (
        "--group",
        "g",
        "--topic",
        "T",
        "--from",
        "first",
        "--listener",
        "tests.storage.store.listeners:accept",
    )
    return harness.job("consume", now_ms, *arguments).result["consumed"]


def maintain_externally(store: StoreTables, table: Table) -> None:
    """Compact, vacuum and checkpoint with delta-rs, then delete the earlier commits as Delta does after 30 days."""
    external = DeltaTable(store.path(table))
    external.optimize.compact()
    external.vacuum(retention_hours=0, dry_run=False, enforce_retention_duration=False)
    external = DeltaTable(store.path(table))
    external.create_checkpoint()
    for file in Path(store.path(table), "_delta_log").glob("0*"):
        if int(file.name[:20]) < external.version():
            file.unlink()


@pytest.mark.slow
def test_jobs_continue_after_external_compaction_and_log_cleanup(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    running = harness()
    store = running.store
    for body in "ab":
        running.put(
            START_MS, {"topic": "T", "body": body}, {"topic": "T", "body": body.upper(), "delay_level": 1}
        )
        running.job("run_cycle", START_MS)
        if body == "a":
            assert consume(running, START_MS) == 1
    running.job("backup", START_MS, "--to", tmp_path / "backup")
    before_ms = time.time_ns() // 1_000_000
    for table in (COMMITLOG, *DERIVED, PROGRESS, CONSUMER_OFFSETS):
        maintain_externally(store, table)
    forget_logs(store.spark)
    snapshot = store.snapshot()
    assert {snapshot.commit_id(COMMITLOG, row.log_version) for row in snapshot.rows(PROGRESS)} == {None}

    assert consume(running, START_MS) == 1
    assert running.job("dispatch", START_MS).result["queue_entries"] == 0
    assert running.job("run_cycle", START_MS + 2_000).result["deliver"]["delivered"] == 2
    assert consume(running, START_MS + 2_000) == 2
    running.job("backup", START_MS + 2_000, "--to", tmp_path / "backup")
    assert running.commitlake("validate", "--full", "--store", tmp_path / "backup").result["broken"] == 0
    with pytest.raises(BadInput) as raised:
        StoreTables(store.spark, store.uri, as_of=before_ms).commitlog.count()
    assert raised.value.code == "AS_OF_TOO_EARLY"


@pytest.mark.slow
def test_transaction_retention_blocks_writes_until_unset(harness: Callable[..., StoreHarness]) -> None:
    running = harness()
    running.put(START_MS, {"topic": "T", "body": "a"})
    alter = f"ALTER TABLE {delta_table(running.store.path(COMMITLOG))}"
    put = ("put_messages", START_MS, "--input", running.input({"topic": "T", "body": "b"}))
    running.store.spark.sql(f"{alter} SET TBLPROPERTIES ('{TRANSACTION_RETENTION}' = 'interval 30 days')")
    assert running.job(*put, exit_status=1).result["error_code"] == "TRANSACTION_RETENTION_SET"
    running.store.spark.sql(f"{alter} UNSET TBLPROPERTIES ('{TRANSACTION_RETENTION}')")
    running.job(*put)
    assert running.bodies() == ["a", "b"]


def test_lost_transaction_version_is_detected_and_restorable(store: StoreTables) -> None:
    path = store.path(COMMITLOG)
    rows = store.spark.sql("SELECT 0L AS segment, 0L AS physical_offset, 7L AS append_seq")
    # The commit counts as commitlake's, but the log's own transaction version is missing, as if it had expired.
    rows.write.save(path, "delta", "append", txnAppId="commitlog:expired", txnVersion=0)
    with pytest.raises(StoreError) as raised:
        store.snapshot().transaction_version(COMMITLOG)
    assert raised.value.code == "TRANSACTION_VERSION_LOST"
    store.commitlog.limit(0).write.save(path, "delta", "append", txnAppId="commitlog", txnVersion=7)
    assert store.snapshot().transaction_version(COMMITLOG) == 7


@pytest.mark.parametrize("damage", [Path.unlink, lambda file: file.write_bytes(b"x" * file.stat().st_size)])
def test_unreadable_file_fails_in_lenient_session(
    store: StoreTables, damage: Callable[[Path], object]
) -> None:
    lenient = store.spark.newSession()
    for name in ("ignoreMissingFiles", "ignoreCorruptFiles"):
        lenient.conf.set(f"spark.sql.files.{name}", "true")
    for file in Path(store.path(TOPICS)).glob("*.parquet"):
        damage(file)
    with pytest.raises(Exception, match="FAILED_READ_FILE"):
        StoreTables(lenient, store.uri).topics.collect()
