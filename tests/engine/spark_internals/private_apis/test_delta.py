"""Private Delta APIs and the layout of the Delta log."""

import shutil
import time
from pathlib import Path

import pytest

from commitlake.pipelines.engine.spark_internals import (
    conflicts,
    delta_commits,
    delta_log,
    delta_snapshot,
    files,
    jvm,
    lost_rows,
)
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_transaction import (
    DataFiles,
    TableChange,
    changed_metadata,
    commit_after,
)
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


def test_table_log_has_commit_of(sample):
    """Uses the modification time in a snapshot's LogSegment."""
    assert sample.log.has_commit_of(sample.snapshot)


def test_table_log_first_commit_ms(sample):
    """Uses DeltaHistoryManager.getEarliestRecreatableCommit."""
    assert sample.log.first_commit_ms() == sample.snapshot.last_commit_written_ms


def test_table_log_modified_ms(sample):
    assert sample.log.modified_ms(delta_commits.commit_file(0)) == sample.snapshot.last_commit_written_ms
    assert sample.log.modified_ms(delta_commits.commit_file(1)) is None


def test_table_log_file_names(sample):
    assert delta_commits.commit_file(0) in sample.log.file_names()


def test_table_log_list_files(sample):
    """For a remote table, uses LogStore.listFrom and the text of Hadoop's FileStatus."""
    name, remote = delta_commits.commit_file(0), TableLog(sample.log.spark, sample.path)
    remote.local_log = None
    expected = (Path(sample.log.local_log, name).stat().st_size, sample.snapshot.last_commit_written_ms)
    assert sample.log.list_files()[name] == remote.list_files()[name] == expected


def test_table_log_listed_commit(sample):
    size_bytes = sample.log.list_files()[delta_commits.commit_file(0)].size_bytes
    assert [sample.log.listed_commit(version, size_bytes) for version in (0, 1)] == [
        sample.log.commit(0),
        None,
    ]


def test_delta_commits_checkpoint_file(sample):
    """Uses Delta's name for a checkpoint in one file."""
    names = sample.log.java.org.apache.spark.sql.delta.util.FileNames
    path = names.checkpointFileSingular(sample.log.delta_log.logPath(), 12)
    assert delta_commits.checkpoint_file(12) == path.getName()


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
        action["add"] for action in sample.log.commit(sample.snapshot.version).actions if "add" in action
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


def test_snapshot_empty_commit(spark, sample, tmp_path):
    """Uses LogSegment.deltas."""
    assert sample.snapshot.empty_commit is None
    copy = shutil.copytree(sample.path, tmp_path / "copy")
    (copy / "_delta_log" / delta_commits.commit_file(1)).touch()
    assert TableLog(spark, str(copy)).update().empty_commit == delta_commits.commit_file(1)


def test_delta_snapshot_listed_bytes(spark, sample):
    """Uses LogicalPlan.stats."""
    file = next(Path(sample.path).glob("*.parquet"))
    assert delta_snapshot.listed_bytes(spark.read.schema("id long").parquet(str(file))) == file.stat().st_size


def test_snapshot_checkpoint(sample):
    """Uses LogSegment.checkpointProvider."""
    assert sample.snapshot.checkpoint() == (-1, [])


def test_snapshot_checkpoint_version(spark, sample):
    """Uses DeltaLog.checkpoint, which also writes the hint."""
    own = SampleTable(spark, f"{sample.path}-of-a-cleanup")
    own.write()
    assert own.snapshot.checkpoint_version == -1
    own.snapshot.write_checkpoint(cleans_up=True)
    assert own.log.update().checkpoint_version == 0
    assert Path(own.log.local_log, "_last_checkpoint").exists()


def test_snapshot_commits_since_checkpoint(spark, sample):
    """Uses OptimisticTransaction.postCommitHooks and CheckpointHook."""
    own, found = SampleTable(spark, f"{sample.path}-of-a-hook"), []
    own.write()
    for skips in (True, False):
        base = own.log.update()
        metadata = changed_metadata(base, {"delta.checkpointInterval": "1", "skips": str(skips)})
        commit_after(
            spark, base, TableChange(base, "configure", metadata=metadata, skips_checkpoint=skips), "token"
        )
        found.append(own.log.update().commits_since_checkpoint)
    assert found == [1, 0]


def test_snapshot_properties(sample):
    assert sample.snapshot.properties == sample.snapshot.metadata["configuration"]


def test_snapshot_protocol(sample):
    """Uses Snapshot.protocol."""
    assert sample.snapshot.protocol["minReaderVersion"] == 1


def test_snapshot_read(spark, sample):
    """Uses DeltaLog.createRelation and SparkSession.baseRelationToDataFrame."""
    assert sorted(row.id for row in sample.snapshot.read(spark).collect()) == [0, 1]


def without_checksum(sample):
    """The sample's snapshot, as if it had no checksum file, so that Delta's own queries answer."""
    snapshot = delta_snapshot.DeltaSnapshot(sample.log, sample.snapshot.java)
    snapshot._checksum = {}
    return snapshot


def test_snapshot_files(spark, sample):
    """Uses Snapshot.allFiles, and `allFiles` of Snapshot.checksumOpt."""
    few, many = sample.snapshot.files(spark), without_checksum(sample).files(spark)
    assert "LocalTableScan" in few._jdf.queryExecution().toString()
    assert "LocalTableScan" not in many._jdf.queryExecution().toString()
    assert few.columns == many.columns == ["path", "partitionValues", "size", "stats"]
    assert few.collect() == many.collect() != []


def test_snapshot_listed_files(sample):
    """Uses `allFiles` of Snapshot.checksumOpt, JsonUtils.mapper."""
    (listed,) = sample.snapshot.listed_files or []
    assert Path(sample.path, listed.name).stat().st_size == listed.size


def test_snapshot_all_files(sample):
    """Uses `allFiles` of Snapshot.checksumOpt, else of the Snapshot."""
    (listed,), (queried,) = sample.snapshot.all_files(), without_checksum(sample).all_files()
    assert (listed.name, listed.size, listed.stats) == (queried.name, queried.size, queried.stats)


def test_delta_snapshot_parsed_files(spark, sample):
    """Uses JsonUtils.mapper."""
    (file,) = delta_snapshot.parsed_files(spark, sample.snapshot.java.allFiles().collectAsList())
    assert file.stats["numRecords"] == 2


def test_snapshot_removed_files(spark, sample):
    """Uses Snapshot.tombstones."""
    own = SampleTable(spark, f"{sample.path}-replaced")
    own.write()
    (first,) = own.snapshot.all_files()
    own.replace()
    (removed,) = own.snapshot.removed_files()
    assert (removed.name, removed.fields["deletionTimestamp"] > 0) == (first.name, True)


def test_snapshot_metadata(sample):
    """Uses Metadata.json."""
    assert '"name":"id"' in sample.snapshot.metadata["schemaString"]


def test_snapshot_has_column_mapping(sample):
    """Uses `configuration` of Snapshot.metadata."""
    assert not sample.snapshot.has_column_mapping


def test_snapshot_last_commit(sample):
    """Uses the names of the files in Delta's log."""
    assert sample.snapshot.last_commit.info.token == "a token"


def test_snapshot_commit(sample):
    """Uses the names of the files in Delta's log."""
    assert (sample.snapshot.commit(0).info.token, sample.snapshot.commit(1)) == ("a token", None)


def test_snapshot_commits_after(sample):
    """Uses the names of the files in Delta's log."""
    assert [[each.version for each in sample.snapshot.commits_after(since)] for since in (-1, 0)] == [[0], []]


def test_table_log_local_log(spark, sample):
    """Uses Hadoop's default file system for a path without a scheme."""
    paths = (sample.path, f"file:{sample.path}", "hdfs://host/table", "relative")
    assert [TableLog(spark, path).local_log for path in paths] == [f"{sample.path}/_delta_log"] * 2 + [
        None
    ] * 2


def test_table_log_commit(sample):
    """Uses the names of the files in Delta's log."""
    assert (sample.log.commit(0).transaction_version("app"), sample.log.commit(1)) == (7, None)


def test_delta_commits_commit_file(sample):
    """Uses the names of the files in Delta's log."""
    assert Path(sample.path, "_delta_log", delta_commits.commit_file(0)).exists()


def test_snapshot_greatest(sample):
    """Uses `allFiles` of Snapshot.checksumOpt and the files' statistics."""
    assert sample.snapshot.greatest("id") == 1


def test_snapshot_file_count(sample):
    """Uses Snapshot.computedState and its numOfFiles."""
    assert sample.snapshot.file_count == 1
    assert without_checksum(sample).file_count == 1


def test_snapshot_size_bytes(sample):
    """Uses `tableSizeBytes` of Snapshot.checksumOpt."""
    assert sample.snapshot.size_bytes == sample.snapshot.all_files()[0].size


def test_snapshot_is_empty(sample):
    """Uses `numFiles` of Snapshot.checksumOpt."""
    assert not sample.snapshot.is_empty


def test_snapshot_has_stale_checksum(sample):
    """Uses Snapshot.checksumOpt."""
    assert not sample.snapshot.has_stale_checksum
    assert without_checksum(sample).has_stale_checksum


def test_snapshot_transaction_version(sample):
    """Uses `setTransactions` of Snapshot.checksumOpt."""
    assert sample.snapshot._checksum["setTransactions"][0]["version"] == 7
    assert without_checksum(sample).transaction_version("app") == 7
    assert sample.snapshot.transaction_version("app") == 7


def test_snapshot_transaction_versions(sample):
    """Uses Snapshot.computedState and its setTransactions."""
    assert (
        without_checksum(sample).transaction_versions()
        == sample.snapshot.transaction_versions()
        == {"app": 7}
    )


def test_snapshot_removed_file_retention_ms(sample):
    """Uses DeltaLog.tombstoneRetentionMillis."""
    assert sample.snapshot.removed_file_retention_ms == 7 * 86_400_000


def test_snapshot_schema(sample):
    """Uses `schemaString` of Snapshot.metadata."""
    assert sample.snapshot.schema["id"].dataType.simpleString() == "bigint"


def test_snapshot_table_property(sample):
    """Uses `configuration` of Snapshot.metadata."""
    assert sample.snapshot.table_property("delta.none") is None


def test_snapshot_write_checkpoint(spark, sample):
    """Uses DeltaLog.writeCheckpointFiles."""
    own = SampleTable(spark, f"{sample.path}-of-a-checkpoint")
    own.write()
    own.snapshot.write_checkpoint()
    delta_log.forget_logs(spark)
    again = own.snapshot
    assert (again.checkpoint()[0], again.transaction_version("app")) == (0, 7)


def test_checkpoint_rejects_truncated_commit(spark, sample):
    """Uses Delta's comparison of the replayed state with the checksum file."""
    own = SampleTable(spark, f"{sample.path}-cut-short")
    own.replace()
    own.replace()
    commit = Path(own.path, "_delta_log", delta_commits.commit_file(1))
    lines = commit.read_text().splitlines(keepends=True)
    commit.write_text("".join(line for line in lines if '"add"' not in line))
    commit.with_name(f".{commit.name}.crc").unlink()
    snapshot = own.snapshot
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


def test_delta_transaction_changed_metadata(sample):
    """Uses the fields of the action `metaData`."""
    changed = changed_metadata(sample.snapshot, {"name": "value"})
    assert changed == {**sample.snapshot.metadata, "configuration": {"name": "value"}}


def test_delta_transaction_commit_after(spark, tmp_path):
    """Uses OptimisticTransaction.updateMetadata, writeFiles, registerSQLMetrics and commit, and DeltaOperations."""
    table, rows = SampleTable(spark, str(tmp_path / "table")), spark.range(2).coalesce(1)

    def commit(operation, **contents):
        base = table.snapshot
        commit_after(spark, base, TableChange(base, operation, **contents), "a token")
        info = table.snapshot.last_commit.info
        assert info.token == "a token"
        return info.operation, info.rows

    def written():
        return DataFiles(spark, table.snapshot).write(rows)

    assert commit("create", metadata=changed_metadata(table.snapshot, {}, rows.schema)) == ("CREATE TABLE", 0)
    assert (
        commit("configure", metadata=changed_metadata(table.snapshot, {"name": "value"}))[0]
        == "SET TBLPROPERTIES"
    )
    assert commit("append", added=written(), versions={"own": 5, "position": 9}) == ("WRITE", 2)
    for operation, name in (
        ("overwrite", "WRITE"),
        ("refresh", "STREAMING UPDATE"),
        ("compact", "OPTIMIZE"),
        ("rewrite", "Manual Update"),
    ):
        assert commit(operation, added=written(), removed=table.snapshot.all_files())[0] == name
    assert (table.snapshot.transaction_version("position"), table.snapshot.table_property("name")) == (
        9,
        "value",
    )
    assert spark.read.format("delta").load(table.path).count() == 2


def test_commit_is_not_retried_on_a_later_version(spark, tmp_path):
    """Uses the setting maxCommitAttempts, in a session of its own."""
    table = SampleTable(spark, str(tmp_path / "table"))
    table.write()
    stale = table.snapshot
    table.replace()
    with pytest.raises(Exception, match="DELTA_MAX_COMMIT_RETRIES_EXCEEDED") as raised:
        commit_after(spark, stale, TableChange(stale, "append", versions={"other": 0}), "late")
    assert conflicts.is_conflict(raised.value)
    assert table.snapshot.version == 1
    assert spark.conf.get("spark.databricks.delta.maxCommitAttempts", None) is None
