"""Private Delta APIs and the layout of the Delta log."""

import time
from pathlib import Path
from unittest import mock

import pytest

from commitlake.pipelines.engine.spark_internals import (
    conflicts,
    delta_log,
    files,
    jvm,
    lost_rows,
)
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_transaction import TableTransaction, foreign_operations
from tests.engine.spark_internals.private_apis.conftest import SampleTable

pytestmark = pytest.mark.quick


def test_table_log_update(sample):
    """Uses DeltaLog.forTable and DeltaLog.update."""
    assert sample.log.update().version == 0


def test_table_log_newest(spark, sample):
    """Uses DeltaLog.unsafeVolatileSnapshot, history().getActiveCommitAtTime, getSnapshotAt."""
    assert sample.log.newest().version == 0
    after = int(time.time() * 1_000) + 1_000
    assert TableLog(spark, sample.path, as_of_ms=after).newest().version == 0


def test_table_log_commits_are_files(sample):
    """Uses DeltaLog.store and the classes of its log stores."""
    delta_log._log_stores.pop(sample.path.partition("/")[0], None)
    assert sample.log.commits_are_files


def test_table_log_first_commit_ms(sample):
    """Uses DeltaHistoryManager.getActiveCommitAtTime."""
    assert sample.log.first_commit_ms() == sample.snapshot.last_commit_written_ms


def test_table_log_commits_since(sample):
    """Uses the actions in the files of Delta's log."""
    assert [(one.token, one.rows, one.operation) for one in sample.log.commits_since(-1)] == [
        ("a token", 2, "WRITE")
    ]


def test_table_log_complete(spark, sample, tmp_path):
    """Uses LogStore.listFrom, which fails for a missing directory."""
    sample.log.complete(0)
    with pytest.raises(Exception, match="FileNotFoundException"):
        TableLog(spark, str(tmp_path / "missing")).complete(0)


def test_table_log_commit_numbered(sample):
    """Uses the action `txn` in the files of Delta's log."""
    found = sample.log.commit_numbered("app", 7, 0)
    assert found is not None
    assert found.token == "a token"


def test_table_log_added_rows(sample):
    """Uses the statistics in the action `add`."""
    assert sample.log.added_rows(0, "id") == delta_log.AddedRows(2, 0, 1)


def test_table_log_commit_id(sample):
    """Uses `txnId` in the action `commitInfo`."""
    assert sample.log.commit_id(0)


def test_snapshot_has_other_changes(sample):
    """Uses `appId` in the action `txn`, `dataChange` in `add`."""
    assert not sample.snapshot.has_other_changes("app", -1)
    assert sample.snapshot.has_other_changes("another", -1)
    assert not sample.snapshot.has_other_changes("another", sample.snapshot.version)


def test_snapshot_lost_rows(sample):
    """Uses `appId` in the action `txn`, `stats` in `add` and `remove`."""
    assert sample.snapshot.lost_rows("app", "id") is None
    assert sample.snapshot.lost_rows("another", "id") is None


def test_lost_rows_loses_rows(sample):
    """Uses `path`, `partitionValues` and `stats` in `add` and `remove`."""
    (added,) = [
        action["add"] for action in sample.log._commit(sample.snapshot.version).actions if "add" in action
    ]
    removed = {"remove": added}
    assert lost_rows.loses_rows([removed], "id")
    assert not lost_rows.loses_rows([removed, {"add": added}], "id")
    assert not lost_rows.loses_rows([removed, {"add": {**added, "path": "packed"}}], "id")
    assert lost_rows.loses_rows(
        [{"remove": {**added, "stats": None}}, {"add": {**added, "path": "packed"}}], "id"
    )


def test_table_log_log_files(sample):
    """Uses the names of the files in Delta's log."""
    named = [name for name, _ in sample.log.log_files(sample.snapshot, 0)]
    assert named == [f"{0:020d}.json", f"{0:020d}.crc"]


def test_snapshot_version(sample):
    """Uses Snapshot.version."""
    assert sample.snapshot.version == 0


def test_snapshot_exists(spark, sample):
    """Uses Snapshot.version, -1 where there is no commit."""
    assert not TableLog(spark, f"{sample.path}-not-there").update().exists


def test_snapshot_table_id(sample):
    """Uses Snapshot.metadata."""
    assert len(sample.snapshot.table_id) == 36


def test_snapshot_is_partitioned(spark, sample):
    """Uses Metadata.partitionColumns."""
    partitioned = SampleTable(spark, f"{sample.path}-is-partitioned")
    partitioned.write_partitioned(spark.range(2))
    assert (sample.snapshot.is_partitioned, partitioned.snapshot.is_partitioned) == (False, True)


def test_snapshot_identity(sample):
    """Uses LogSegment.lastCommitFileModificationTimestamp."""
    assert sample.snapshot.identity[1:] == (0, sample.snapshot.last_commit_written_ms)


def test_snapshot_last_commit_written_ms(sample):
    """Uses LogSegment.lastCommitFileModificationTimestamp."""
    written = Path(sample.path, "_delta_log", f"{0:020d}.json").stat().st_mtime
    assert sample.snapshot.last_commit_written_ms == pytest.approx(written * 1_000, abs=1)


def test_snapshot_checkpoint(sample):
    """Uses LogSegment.checkpointProvider."""
    assert sample.snapshot.checkpoint() == (-1, [])


def test_snapshot_read(spark, sample):
    """Uses DeltaLog.createRelation and SparkSession.baseRelationToDataFrame."""
    assert sorted(row.id for row in sample.snapshot.read(spark).collect()) == [0, 1]


def test_snapshot_files(spark, sample):
    """Uses Snapshot.allFiles, and `allFiles` of Snapshot.checksumOpt."""
    few = sample.snapshot.files(spark)
    with mock.patch.object(delta_log, "FILES_LISTED", 0):
        many = sample.snapshot.files(spark)
    assert "LocalTableScan" in few._jdf.queryExecution().toString()
    assert "LocalTableScan" not in many._jdf.queryExecution().toString()
    assert few.columns == many.columns == ["path", "partitionValues", "size", "stats"]
    assert few.collect() == many.collect() != []


def test_snapshot_listed_files(sample):
    """Uses `allFiles` of Snapshot.checksumOpt, JsonUtils.mapper."""
    (listed,) = sample.snapshot.listed_files() or []
    assert Path(sample.path, listed.name).stat().st_size == listed.size


def test_snapshot_all_files(spark, sample):
    """Uses `allFiles` of Snapshot.checksumOpt, else of the Snapshot."""
    listed = sample.snapshot.listed_files()
    with mock.patch.object(delta_log.DeltaSnapshot, "listed_files", return_value=None):
        assert sample.snapshot.all_files(spark) == listed
    assert sample.snapshot.all_files(spark) == listed


def test_delta_log_commit_file(sample):
    """Uses the names of the files in Delta's log."""
    assert Path(sample.path, "_delta_log", delta_log.commit_file(0)).exists()


def test_snapshot_greatest(sample):
    """Uses `allFiles` of Snapshot.checksumOpt and the files' statistics."""
    assert sample.snapshot.greatest("id") == 1


def test_snapshot_file_count(sample):
    """Uses Snapshot.numOfFiles."""
    assert sample.snapshot.file_count == 1


def test_snapshot_is_empty(sample):
    """Uses `numFiles` of Snapshot.checksumOpt."""
    assert not sample.snapshot.is_empty


def test_snapshot_transaction_version(sample):
    """Uses `setTransactions` of Snapshot.checksumOpt."""
    assert sample.snapshot._known_numbers == {"app": 7}
    assert sample.snapshot.transaction_version("app") == 7


def test_snapshot_table_property(sample):
    """Uses `configuration` of Snapshot.metadata."""
    assert sample.snapshot.table_property("delta.none") is None


def test_snapshot_load_state(spark, sample):
    """Uses Snapshot.transactions."""
    other = SampleTable(spark, f"{sample.path}-loaded")
    other.write()
    snapshot = other.snapshot
    snapshot.load_state()
    inner = snapshot._snapshot
    assert inner._computedStateTriggered()
    assert inner.transactions().apply("app") == 7
    assert inner.sizeInBytes() > 0


def test_snapshot_write_checkpoint(spark, sample):
    """Uses DeltaLog.writeCheckpointFiles."""
    own = SampleTable(spark, f"{sample.path}-of-a-checkpoint")
    own.write()
    own.snapshot.write_checkpoint()
    own.log.java.org.apache.spark.sql.delta.DeltaLog.clearCache()
    again = own.snapshot
    assert (again.checkpoint()[0], again.transaction_version("app")) == (0, 7)


def test_checkpoint_rejects_truncated_commit(spark, sample):
    """Uses Delta's comparison of the replayed state with the checksum file."""
    own = SampleTable(spark, f"{sample.path}-cut-short")
    own.replace()
    own.replace()
    commit = Path(own.path, "_delta_log", delta_log.commit_file(1))
    lines = commit.read_text().splitlines(keepends=True)
    commit.write_text("".join(line for line in lines if '"add"' not in line))
    commit.with_name(f".{commit.name}.crc").unlink()
    snapshot = own.snapshot
    snapshot.load_state()
    with pytest.raises(Exception, match="failed integrity checks"):
        snapshot.write_checkpoint()
    assert not list(commit.parent.glob("*.checkpoint*"))


def test_table_log_delta_log(spark, sample):
    """Uses DelegatingLogStore.getDelegate and LogStoreAdaptor.logStoreImpl."""
    path, _ = files.hadoop_path(spark, sample.path)
    assert delta_log.log_store_class(sample.log.delta_log.store(), path) in delta_log.FILE_LOG_STORES


def test_delta_log_has_commit(spark, sample):
    """Uses the names of the files in Delta's log."""
    assert [delta_log.has_commit(spark, sample.path, number) for number in (0, 1)] == [True, False]


def test_delta_log_is_delta_table(spark, sample):
    """Uses io.delta.tables.DeltaTable.isDeltaTable."""
    assert delta_log.is_delta_table(spark, sample.path)


def test_conflicts_is_conflict(spark):
    """Uses Delta's exceptions, in Java and in Python."""
    java = jvm.jvm(spark)
    for name in (
        conflicts.JAVA_CONFLICT,
        *conflicts.FILE_EXISTS,
        "io.delta.storage.commit.CommitFailedException",
    ):
        java.org.apache.spark.util.Utils.classForName(name, True, False)
    assert not conflicts.is_conflict(ValueError("another failure"))


def test_delta_transaction_foreign_operations(spark, tmp_path):
    """Uses OptimisticTransaction.updateMetadata, txnVersion and commit, and DeltaOperations.StreamingUpdate."""
    table, rows = SampleTable(spark, str(tmp_path / "table")), spark.range(2)
    transaction = TableTransaction(spark, table.log)
    transaction.set_metadata(rows.schema, (), {"name": "value"})
    transaction.commit_change((), transaction.write(rows), {"own": 5, "position": 9}, "a token")
    assert (table.snapshot.transaction_version("position"), table.snapshot.table_property("name")) == (
        9,
        "value",
    )
    assert foreign_operations(table.snapshot, "own", "position") == []
    table.write()
    assert foreign_operations(table.snapshot, "own", "position") == ["WRITE"]
