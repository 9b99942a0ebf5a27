"""An import warns about broker data that it does not read, and only if there is any."""

import json
from pathlib import Path

import pytest

from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.export_note import STAGING_DIRECTORY
from commitlake.pipelines.brokers.broker_files.left_behind import left_behind


@pytest.mark.quick
def test_ignored_broker_files_are_reported(tmp_path: Path) -> None:
    config = tmp_path / "config"
    (config / "topics").mkdir(parents=True)
    (config / "consumerOffsets").mkdir()
    (config / "consumerOffset.json").write_text("{}")
    for name in ("topics", "consumerOffsets"):
        (config / name / "CURRENT").write_text("MANIFEST-000004\n")
    (config / "messageRequestMode.json").write_text('{"messageRequestModeMap":{"T":{"g":{"mode":"POP"}}}}')
    (config / "consumerOrderInfo.json").write_text('{"table":{},"dataVersion":{"counter":3}}')
    said = list(left_behind(BrokerDirectory(str(tmp_path)), {}))
    assert [(each.warning.split()[0], each.is_loss) for each in said] == [
        ("config/messageRequestMode.json", False), ("config/topics", True), ("config/consumerOffsets", True)
    ]  # fmt: skip
    assert "no JSON fallback" in said[1].warning
    assert "Using consumerOffset.json" in said[2].warning


@pytest.mark.quick
def test_rocksdb_stores_are_reported(tmp_path: Path) -> None:
    (tmp_path / "config" / "rdb").mkdir(parents=True)
    (tmp_path / "consumequeue").mkdir()
    (tmp_path / "config" / "topics.json").write_text("{}")
    for path in ("config/rdb", "consumequeue"):
        (tmp_path / path / "CURRENT").write_text("MANIFEST-000004\n")
    queues, config = left_behind(BrokerDirectory(str(tmp_path)), {})
    assert "consumequeue is a RocksDB database" in queues.warning
    assert "config/rdb is a RocksDB database" in config.warning
    assert "Using topics.json" in config.warning
    (tmp_path / "consumequeue" / "T" / "0").mkdir(
        parents=True
    )  # with rocksdbCQDoubleWriteEnable both are there
    assert len(list(left_behind(BrokerDirectory(str(tmp_path)), {}))) == 1


@pytest.mark.quick
def test_unsupported_config_is_reported(tmp_path: Path) -> None:
    queue = tmp_path / "compaction" / "compactionLog" / "T" / "0"
    queue.mkdir(parents=True)
    (tmp_path / "config").mkdir()
    groups = tmp_path / "config" / "subscriptionGroup.json"
    nothing = {"dataVersion": {"counter": 1}, "forbiddenTable": {}, "subscriptionGroupTable": {"g": {}}}
    groups.write_text(json.dumps(nothing))
    assert list(left_behind(BrokerDirectory(str(tmp_path)), {})) == []
    (queue / f"{0:020d}").write_bytes(b"message")
    subscribed = {"subscriptionDataSet": [{"topic": "T", "subString": "a"}]}
    groups.write_text(
        json.dumps({"forbiddenTable": {"g": {"T": 1}}, "subscriptionGroupTable": {"g": subscribed}})
    )
    of_group, forbidden, compacted = left_behind(BrokerDirectory(str(tmp_path)), {})
    assert "forbiddenTable" in forbidden.warning
    assert "of groups g" in of_group.warning
    assert "newest message of each key of T" in compacted.warning
    assert (of_group.is_loss, forbidden.is_loss, compacted.is_loss) == (False, True, True)


@pytest.mark.quick
def test_interrupted_export_is_reported(tmp_path: Path) -> None:
    (tmp_path / STAGING_DIRECTORY).mkdir()
    (said,) = left_behind(BrokerDirectory(str(tmp_path)), {})
    assert "interrupted export" in said.warning
    assert said.is_loss


@pytest.mark.quick
def test_plain_directory_has_no_warnings(tmp_path: Path) -> None:
    assert list(left_behind(BrokerDirectory(str(tmp_path)), {})) == []


@pytest.mark.parametrize("path", ["config/metadata", "consumequeue_rocksdb"])
def test_databases_of_release_5_5_are_reported(tmp_path, path):
    (tmp_path / path).mkdir(parents=True)
    (tmp_path / path / "CURRENT").write_text("MANIFEST-000004\n")
    (omission,) = left_behind(BrokerDirectory(str(tmp_path)), {})
    assert omission.warning.startswith(f"{path} is a RocksDB database")
    assert omission.is_loss


def test_tiered_storage_is_reported_once_it_has_files(tmp_path):
    (tmp_path / "config").mkdir()
    file, directory = tmp_path / "config" / "tieredStoreMetadata.json", BrokerDirectory(str(tmp_path))
    file.write_text('{"topicMetadataTable": {}, "topicSerialNumber": 0}')
    assert list(left_behind(directory, {})) == []
    file.write_text('{"topicMetadataTable": {"T": {"topic": "T"}}}')
    (omission,) = left_behind(directory, {})
    assert "tiered storage" in omission.warning
    assert omission.is_loss


def test_directory_that_the_broker_ignores_is_no_loss(tmp_path):
    (tmp_path / "old").mkdir()
    (tmp_path / "old" / f"{0:020d}").write_bytes(b"message")
    conf = {"readOnlyCommitLogStorePaths": str(tmp_path / "old")}
    assert [each.is_loss for each in left_behind(BrokerDirectory(str(tmp_path)), conf)] == [False]
