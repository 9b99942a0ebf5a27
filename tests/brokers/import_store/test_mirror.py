"""Following a broker whose directory changes between imports."""

import json
import shutil
import struct
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from deltalake import DeltaTable
from pyspark.sql import SparkSession

from commitlake.pipelines.brokers.broker_files.broker_log import BrokerLog
from commitlake.pipelines.brokers.broker_files.deleted_topics import find_deleted_topics
from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.queue_bounds import QueueBounds, read_queue_bounds
from commitlake.pipelines.brokers.import_store import operation
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.offsets.committed import OffsetAdvance, plan_commit
from commitlake.pipelines.monitoring.doctor.store import tables
from commitlake.pipelines.storage.metadata.group_offsets import plan_advance_offsets, plan_partition_offsets
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.role import is_mirror
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CONSUMER_OFFSETS
from tests.brokers.broker_files.test_real_brokers import consumed, succeed
from tests.brokers.import_store.test_import_store import (
    SEGMENT_BYTES,
    STORED,
    Commitlake,
    LivingBroker,
    bodies,
    small_log,
    write_broker,
)
from tests.conftest import write_jsonl
from tests.model.records import place, write_commitlog, write_queue
from tests.stored import table_rows

Planner = Callable[[Snapshot], Plan]


@pytest.fixture
def store(new_store: Callable[..., StoreTables]) -> StoreTables:
    return new_store(mappedFileSizeCommitLog=str(SEGMENT_BYTES))


def write_config(broker: Path, offsets: dict[str, dict[int, int]]) -> None:
    (broker / "config").mkdir(exist_ok=True)
    topics = {"orders": {"perm": 6, "readQueueNums": 2, "writeQueueNums": 2}}
    (broker / "config" / "topics.json").write_text(json.dumps({"topicConfigTable": topics}))
    (broker / "config" / "consumerOffset.json").write_text(json.dumps({"offsetTable": offsets}))


@pytest.mark.slow
def test_mirror_rejects_appends_until_promoted(
    commitlake: Commitlake, store: StoreTables, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    broker = LivingBroker(tmp_path / "broker")
    follow = ("--from", broker.root, "--follow")
    put = ("--input", write_jsonl(tmp_path / "rows.jsonl", [{"topic": "orders", "body": "local"}]))
    first = succeed("import_store", store, *follow, "--every", 1, "--for", 0).result
    assert (first["messages"], first["lag_bytes"], len(table_rows(store, "consume_queue"))) == (2, 0, 2)
    for job in ("deliver", "run_cycle"):
        succeed(job, store, "--now", STORED + 60_000)
    assert commitlake("put_messages", "--store", store.uri, *put).result["error_code"] == "STORE_IS_MIRROR"
    assert len(table_rows(store, "commitlog")) == 2
    broker.go_on()
    succeed("promote", store)
    assert len(table_rows(store, "consume_queue")) == 3
    assert commitlake("import_store", "--store", store.uri, *follow).result["error_code"] == "MIRROR_PROMOTED"
    assert succeed("deliver", store, "--now", STORED + 60_000).result["delivered"] == 0
    caplog.clear()
    first_put = succeed("put_messages", store, *put)
    assert first_put.result["appended"] == 1
    assert "--follow" not in first_put.stderr + caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("found", ["abort", "kvStore/CURRENT", None])
def test_cutover_that_would_lose_needs_consent(
    commitlake: Commitlake, store: StoreTables, tmp_path: Path, found: str | None
) -> None:
    """The broker is running, keeps POP state in RocksDB, or has lost its directory."""
    broker = write_broker(tmp_path / "broker", small_log(2))
    succeed("import_store", store, "--from", broker, "--follow")
    if found is None:
        shutil.rmtree(broker)
    else:
        (broker / found).parent.mkdir(exist_ok=True)
        (broker / found).touch()
    assert commitlake("promote", "--store", store.uri).result["error_code"] == "PROMOTION_WOULD_LOSE"
    assert is_mirror(store.snapshot())
    succeed("promote", store, "--accept-loss")
    assert not is_mirror(store.snapshot())


@pytest.mark.slow
def test_cutover_that_loses_nothing_needs_no_consent(store: StoreTables, tmp_path: Path) -> None:
    broker = write_broker(tmp_path / "broker", small_log(2))
    (broker / "config").mkdir(exist_ok=True)
    (broker / "config/messageRequestMode.json").write_text(
        '{"messageRequestModeMap":{"T":{"g":{"mode":"POP"}}}}'
    )
    succeed("import_store", store, "--from", broker, "--follow")
    succeed("promote", store)
    assert not is_mirror(store.snapshot())


@pytest.mark.slow
def test_first_local_append_warns(
    store: StoreTables, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    succeed("import_store", store, "--from", LivingBroker(tmp_path / "broker").root)
    assert "--follow" in succeed("deliver", store, "--now", STORED + 60_000).stderr + caplog.text


@pytest.mark.slow
def test_import_continues_after_a_gap(store: StoreTables, tmp_path: Path) -> None:
    broker = write_broker(tmp_path / "broker", small_log(6))
    write_config(broker, {})
    succeed("import_store", store, "--from", broker)
    write_broker(broker, small_log(18))
    for segment in range(3):
        (broker / "commitlog" / f"{segment * SEGMENT_BYTES:020d}").unlink()
    assert "at least 6 messages" in succeed("import_store", store, "--from", broker).stderr
    assert succeed("import_store", store, "--from", broker, "--follow", "--quiet").stderr == ""
    assert bodies(store) == [*range(6), *range(12, 18)]
    assert [row[:6] for row in store.holes.orderBy("queue_id").collect()] == [
        (1458, 3072, "", -1, None, None),
        (1458, 3072, "orders", 0, 3, 6),
        (1458, 3072, "orders", 1, 3, 6),
    ]
    succeed("validate", store, "--suite", "log", "--suite", "caches")
    assert consumed(store, "g", "orders", "--from", "first") == 12


@pytest.mark.slow
def test_topic_recreated_between_imports_survives_interruption(
    commitlake: Commitlake, store: StoreTables, tmp_path: Path
) -> None:
    old = small_log(8)
    broker = write_broker(tmp_path / "broker", old)
    write_config(broker, {"orders@G": {0: 4, 1: 4}})
    follow = ("--from", broker, "--follow")
    succeed("import_store", store, *follow)
    succeed("export_store", store, "--to", tmp_path / "export")
    records = place(
        [*old, *(replace(old[-1], queue_id=0, queue_offset=offset) for offset in range(2))], SEGMENT_BYTES
    )
    shutil.rmtree(broker / "consumequeue")
    write_commitlog(broker, records, SEGMENT_BYTES)
    write_queue(broker, "orders", 0, [(one.physical_offset, one.size_bytes, 0) for one in records[8:]])
    write_config(broker, {"orders@G": {0: 1}})

    def interrupt(*_: object) -> None:
        raise StoreError("interrupted")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(operation, "plan_reset_queues", interrupt)
        assert commitlake("import_store", "--store", store.uri, *follow).exit_status == 1
    assert succeed("import_store", store, *follow).result["messages"] == 2
    assert read_log_offsets(store.snapshot()).next_queue_offsets == {("orders", 0): 2}
    assert sorted(row.physical_offset for row in table_rows(store, "consume_queue")) == [2048, 2265]
    assert {row.queue_id: row.lag for row in store.consumer_progress.where("topic = 'orders'").collect()} == {
        0: 1,
        1: 0,
    }
    succeed("export_store", store, "--to", tmp_path / "export")
    (exported,) = (tmp_path / "export").glob("consumequeue/orders/*/*")
    assert (
        exported.read_bytes()[:100] == (broker / "consumequeue/orders/0" / exported.name).read_bytes()[:100]
    )


@pytest.mark.parametrize(
    ("records", "known", "expected"),
    [
        pytest.param([("A", 0, 100)], {}, {"A": 500}, id="recreated"),
        pytest.param([("A", 0, 500)], {}, {}, id="unchanged"),
        pytest.param([("A", 1, 100), ("B", 0, 100)], {}, {}, id="queue files not copied"),
        pytest.param([("C", 0, 100)], {}, {"C": 900}, id="deleted"),
        pytest.param([("C", 0, 900)], {}, {}, id="not dispatched yet"),
        pytest.param([("New", 0, 100)], {}, {}, id="created during the import"),
        pytest.param([("rmq_sys_wheel_timer", 0, 100)], {}, {}, id="system topic"),
        pytest.param([], {"A": 800, "C": 700}, {"A": 500, "C": 700}, id="queue files copied later"),
    ],
)
def test_topic_deletion_is_detected(
    tmp_path: Path, records: list[tuple[str, int, int]], known: dict[str, int], expected: dict[str, int]
) -> None:
    (tmp_path / "consumequeue" / "New" / "0").mkdir(parents=True)
    queues = [QueueBounds("A", 0, 0, 2, last_end=900, created_at=500)]
    assert (
        find_deleted_topics(BrokerDirectory(str(tmp_path)), queues, {"A", "B"}, records, known, 900)
        == expected
    )


@pytest.mark.parametrize("unwritten_bytes", [3, 150])
def test_record_being_written_is_left_for_later(
    spark: SparkSession, tmp_path: Path, unwritten_bytes: int
) -> None:
    *dispatched, last = small_log(3)
    last = replace(last, properties={"KEYS": "in progress"})
    write_broker(tmp_path, dispatched)
    write_commitlog(tmp_path, [*dispatched, last], SEGMENT_BYTES)
    (tmp_path / "abort").touch()
    file = tmp_path / "commitlog" / f"{0:020d}"
    complete = file.read_bytes()
    file.write_bytes(
        complete[: last.physical_offset + last.size_bytes - unwritten_bytes].ljust(SEGMENT_BYTES, b"\0")
    )
    log = BrokerLog.read(spark, BrokerDirectory(str(tmp_path)), {}, may_be_live=True)
    assert (log.end.offset, log.end.truncated_at, log.torn()) == (last.physical_offset, None, None)
    assert log.queue_ends() == {("orders", 0): 1, ("orders", 1): 1}
    file.write_bytes(complete)
    assert log.lag_bytes({}) == last.size_bytes


@pytest.mark.slow
def test_many_groups_take_one_commit(store: StoreTables, tmp_path: Path) -> None:
    broker = write_broker(tmp_path / "broker", small_log(10))
    write_config(broker, {f"orders@g{number}": {0: number % 5} for number in range(105)})
    before = store.snapshot().version(CONSUMER_OFFSETS)
    succeed("import_store", store, "--from", broker)
    assert store.snapshot().version(CONSUMER_OFFSETS) == before + 1
    assert {row.group: row.next_offset for row in table_rows(store, "consumer_offsets")} == {
        f"g{number}": number % 5 for number in range(105)
    }


def test_empty_last_queue_file_hides_no_messages(spark: SparkSession, tmp_path: Path) -> None:
    queue = tmp_path / "consumequeue" / "T" / "0"
    queue.mkdir(parents=True)
    (queue / f"{0:020d}").write_bytes(struct.pack(">qiqqiq", 0, 100, 0, 100, 100, 0))
    (queue / f"{40:020d}").write_bytes(bytes(40))
    found = read_queue_bounds(spark, BrokerDirectory(str(tmp_path)), [("T", 0)], 0, None)
    assert found == [QueueBounds("T", 0, 0, 2, last_end=200, created_at=0)]


def offsets_of(store: StoreTables) -> dict[str, int]:
    rows = store.consumer_offsets.where("topic = 'orders' AND queue_id = 0").collect()
    assert len(rows) == len({row.group for row in rows})
    return {row.group: row.next_offset for row in rows}


@pytest.mark.slow
def test_mirror_keeps_offsets_in_one_file_until_promoted(store: StoreTables, tmp_path: Path) -> None:
    def definition() -> tuple[object, ...]:
        table = DeltaTable(store.path(CONSUMER_OFFSETS))
        metadata = table.metadata()
        return metadata.partition_columns, metadata.configuration, metadata.description, table.schema()

    broker, original = write_broker(tmp_path / "broker", small_log(10)), definition()
    write_config(broker, {"orders@a": {0: 1}, "orders@b": {0: 1}})
    succeed("import_store", store, "--from", broker)
    write_config(broker, {"orders@a": {0: 2, 1: 5}, "orders@c": {0: 3}})
    succeed("import_store", store, "--from", broker, "--follow")
    assert consumed(store, "a", "orders") == 3
    assert tables(store).verdict == "ok"
    mirrored = store.snapshot()
    assert (mirrored.file_count(CONSUMER_OFFSETS), definition()) == (1, ([], *original[1:]))
    succeed("promote", store)
    assert (offsets_of(store), definition()) == ({"a": 5, "b": 1, "c": 3}, original)
    assert [row.next_offset for row in mirrored.read(CONSUMER_OFFSETS, group="c").collect()] == [3]


@pytest.mark.slow
def test_mirror_offsets_survive_races_and_a_lost_file(store: StoreTables, tmp_path: Path) -> None:
    def advance(group: str, offset: int) -> Planner:
        return lambda snapshot: plan_commit(
            snapshot, group, "", [OffsetAdvance(("orders", 0), offset)], STORED
        )

    def mirror(offset: int) -> Planner:
        offsets = {(group, "orders", 0): offset for group in "abc"}
        return lambda snapshot: plan_advance_offsets(snapshot, offsets, STORED)

    broker = write_broker(tmp_path / "broker", small_log(20))
    write_config(broker, {})
    succeed("import_store", store, "--from", broker, "--follow")
    race(store, loser=advance("a", 5), winner=mirror(1))
    race(store, loser=advance("a", 6), winner=advance("b", 7))
    race(store, loser=mirror(2), winner=advance("a", 8))
    commit(store, mirror(3))
    (file,) = store.snapshot().all_files(CONSUMER_OFFSETS)
    Path(store.path(CONSUMER_OFFSETS).removeprefix("file:"), file.name).unlink()
    succeed("validate", store, "--cut-damaged")
    assert offsets_of(store) == {"a": 8, "b": 7, "c": 2}
    race(store, loser=advance("c", 9), winner=plan_partition_offsets)
    assert offsets_of(store) == {"a": 8, "b": 7, "c": 9}


def race(store: StoreTables, *, loser: Planner, winner: Planner) -> None:
    """Commit `winner` between the planning and the write of `loser`, which must then plan again."""

    def overtaken(snapshot: Snapshot) -> Plan:
        plan = loser(snapshot)
        commit(store, winner)
        return plan

    assert commit(store, overtaken).lost_races == 1


@pytest.mark.parametrize("winner", [0, 1])
def test_import_and_consumer_keep_each_others_offsets(store: StoreTables, winner: int) -> None:
    planners: list[Planner] = [
        lambda snapshot: plan_advance_offsets(snapshot, {("g", "T", 0): 1, ("g", "T", 1): 7}, STORED),
        lambda snapshot: plan_commit(snapshot, "g", "", [OffsetAdvance(("T", 0), 5)], STORED),
    ]
    race(store, loser=planners[1 - winner], winner=planners[winner])
    assert sorted((row.queue_id, row.next_offset) for row in table_rows(store, "consumer_offsets")) == [
        (0, 5),
        (1, 7),
    ]
