"""Imported stores of real 4.9.7 and 5.5.0 brokers agree with those brokers' own answers."""

import shutil
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.store_settings import (
    read_conf_file,
    settings_of,
    with_recorded_address,
)
from commitlake.pipelines.storage.rocketmq.broker_conf import usable_settings
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.store import StoreTables
from tests.brokers.broker_files.real_brokers import BROKERS, RealBroker
from tests.conftest import JobRun, run_job

Brokers = Callable[[str], RealBroker]
YEAR_MS = 365 * 86_400_000


def succeed(job: str, store: StoreTables, *arguments: object) -> JobRun:
    run = run_job([job, "--store", store.uri, *map(str, arguments)])
    assert run.exit_status == 0, run.stderr
    return run


def accept(message: object) -> Any:
    from commitlake.pipelines.messaging.consume import ConsumeStatus

    return ConsumeStatus.CONSUME_SUCCESS


def consumed(store: StoreTables, group: str, topic: str, *arguments: object) -> int:
    options = ("--group", group, "--topic", topic, "--listener", f"{__name__}:accept", *arguments)
    return int(succeed("consume", store, *options).result["consumed"])


@pytest.mark.parametrize(
    ("name", "warned", "store_host"),
    [
        ("conf-host-name.conf", 0, "127.0.0.1:20911"),
        ("conf-old-spelling.conf", 0, "127.0.0.1:10911"),
        ("conf-unknown-names.conf", 5, "127.0.0.1:10911"),
    ],
)
def test_common_conf_lines_are_accepted(
    spark: SparkSession, real_broker: Brokers, name: str, warned: int, store_host: str
) -> None:
    directory = BrokerDirectory(str(real_broker("4.9.7-tutorial").files / "store"))
    written = read_conf_file(spark, str(BROKERS / name))
    with pytest.MonkeyPatch.context() as patch:
        for lookup in ("getaddrinfo", "gethostbyname"):
            patch.delattr(socket, lookup)
        conf, warnings = usable_settings(with_recorded_address(directory, written))
    settings = Settings.of(settings_of(directory, conf))
    assert len(warnings) == warned
    assert (settings.store_host, settings.segment_bytes, settings.queue_file_bytes) == (
        store_host,
        1024**3,
        6_000_000,
    )


def test_invalid_conf_values_are_read_as_a_broker_does() -> None:
    conf, warnings = usable_settings(
        {"autoCreateTopicEnable": "true # on", "maxMessageSize": "4M", "brokerName": "b"}
    )
    assert conf == {"autoCreateTopicEnable": "false", "brokerName": "b"}
    assert len(warnings) == 2


@pytest.mark.slow
def test_tutorial_conf_with_bom_and_gbk_imports(
    spark: SparkSession, real_broker: Brokers, tmp_path: Path
) -> None:
    broker, store, conf = (
        real_broker("4.9.7-tutorial"),
        StoreTables(spark, str(tmp_path / "store")),
        tmp_path / "broker.conf",
    )
    header = "brokerId=0\n".encode("utf-8-sig") + "# 所属集群名字\n".encode("gbk")
    conf.write_bytes(header + (broker.files / "broker.conf").read_bytes())
    source = ("--from", broker.files / "store", "--broker-conf", conf)
    run = succeed("import_store", store, *source, "--set", "fileReservedTime=720")
    assert run.result["messages"] == broker.answers["message_count"]
    assert "abortFile" in run.stderr
    given = store.settings.given
    assert (given["brokerId"], given["fileReservedTime"], given["storeHost"]) == (
        "0",
        "720",
        "127.0.0.1:20911",
    )
    changed = run_job(
        ["import_store", "--store", store.uri, *map(str, source), "--set", "fileReservedTime=1"]
    )
    assert changed.result["error_code"] == "STORE_SETTINGS_DIFFER"


@pytest.mark.slow
def test_archive_ignores_the_brokers_retention(
    spark: SparkSession, golden_broker: Callable[[str], Path], tmp_path: Path
) -> None:
    store = StoreTables(spark, str(tmp_path / "store"))
    run = succeed(
        "import_store",
        store,
        "--from",
        golden_broker("a"),
        "--broker-conf",
        BROKERS / "archive-expires.conf",
        "--set",
        "clockAheadMaxSec=0",
    )
    assert "keeps all messages" in run.stderr
    assert "fileReservedTime" not in store.settings.given
    succeed("dispatch", store)
    (last_ms,) = store.commitlog.selectExpr("max(store_timestamp)").collect()[0]
    four_o_clock = last_ms - last_ms % 86_400_000 + YEAR_MS + 4 * 3_600_000
    assert succeed("maintain", store, "--now", four_o_clock).result["segments_expired"] == 0
    assert store.commitlog.count() == 958


@pytest.mark.slow
def test_deleted_recreated_and_shrunk_topics(real_broker: Brokers, tmp_path: Path) -> None:
    broker = real_broker("4.9.7-topics")
    store, answers = broker.copy_store(tmp_path), broker.answers
    assert dict(store.messages.groupBy("topic").count().collect()) == answers["messages_by_topic"]
    entries = store.consume_queue.select("topic", "queue_id", "queue_offset", "physical_offset").collect()
    assert sorted(map(tuple, entries)) == sorted(
        (queue["topic"], queue["queue_id"], *entry)
        for queue in answers["queues"]
        for entry in enumerate(queue["entries"])
        if not queue["topic"].startswith("%LMQ%")
    )
    succeed("validate", store)
    progress = store.consumer_progress.orderBy("topic", "queue_id").select(
        *answers["consumer_progress"][0], "lag"
    )
    # The broker hides the unread messages of the queues that Shrunk has lost, but here they count as lag.
    stranded = {"group": "reader", "topic": "Shrunk", "max_offset": 2, "next_offset": 0, "lag": 2}
    assert [row.asDict() for row in progress.collect()] == [
        *({**row, "lag": 0} for row in answers["consumer_progress"]),
        *({**stranded, "queue_id": queue_id} for queue_id in (2, 3)),
    ]
    assert [consumed(store, "reader", topic) for topic in ("Again", "Shrunk")] == [0, 0]
    again = succeed("import_store", store, "--from", broker.files / "store")
    assert (again.result["messages"], "deleted" in again.stderr) == (0, False)


@pytest.mark.slow
def test_unacknowledged_pop_messages_are_revived(real_broker: Brokers, tmp_path: Path) -> None:
    broker = real_broker("5.5.0-pop-held")
    assert "consumerOrderInfo" not in broker.import_run.stderr
    store, later = broker.copy_store(tmp_path), broker.answers["later"]
    # The checkpoint has left the timer, but the messages are still invisible.
    early = succeed("deliver", store, "--now", 1798161071500).result
    assert (early["delivered"], early["next_due_ms"]) == (0, 1798161071707)
    assert [succeed("deliver", store, "--now", later["now_ms"]).result["delivered"] for _ in range(2)] == [
        4,
        0,
    ]
    columns = ("topic", "queue_id", "queue_offset", "body_crc", "reconsume_times", "sys_flag", "properties")
    revived = (
        store.messages.where("startswith(topic, '%RETRY%')")
        .orderBy("queue_offset")
        .select(*columns)
        .collect()
    )
    assert [tuple(row) for row in revived] == [
        tuple(row[name] for name in columns) for row in later["appended"][7:]
    ]
    succeed("dispatch", store)
    succeed("validate", store, "--suite", "lineage")
    assert consumed(store, "workers", "Jobs") == 4


@pytest.mark.slow
def test_pop_messages_revived_by_the_broker_are_not_repeated(
    spark: SparkSession, real_broker: Brokers, tmp_path: Path
) -> None:
    broker, store = real_broker("5.5.0-plain-pop"), StoreTables(spark, str(tmp_path / "store"))
    source = shutil.copytree(
        broker.files / "store",
        tmp_path / "broker",
        ignore=shutil.ignore_patterns("timerlog", "timerwheel", "consumerOffset*"),
    )
    succeed("import_store", store, "--from", source, "--broker-conf", broker.files / "broker.conf")
    succeed("deliver", store, "--now", broker.answers["now_ms"])
    assert store.commitlog.where("topic = '%RETRY%workers_Jobs'").count() == 5
    assert [(row.group, row.next_offset) for row in store.consumer_offsets.collect()] == [
        ("CID_RMQ_SYS_REVIVE_GROUP", 8)
    ]


@pytest.mark.slow
def test_rocksdb_timers_are_delivered_once(real_broker: Brokers, tmp_path: Path) -> None:
    broker = real_broker("5.5.0-rocksdb-timer")
    assert "popConsumerKVServiceEnable) and is not imported" in broker.import_run.stderr
    store = broker.copy_store(tmp_path)
    assert sorted(row["keys"][0] for row in store.scheduled_messages.collect()) == [
        "hour-6",
        "hour-7",
        "minute-4",
        "minute-5",
    ]
    assert succeed("deliver", store, "--now", broker.answers["later"]["now_ms"]).result["delivered"] == 2
    delivered = store.messages.where("purpose = 'deliver'").orderBy("queue_offset").collect()
    assert [(row["keys"][0], row.queue_offset) for row in delivered] == [("minute-4", 3), ("minute-5", 4)]
