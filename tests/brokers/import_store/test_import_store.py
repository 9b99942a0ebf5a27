"""Repeated, incremental and interrupted imports, and imports into the wrong store."""

import json
import shutil
import struct
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from commitlake.pipelines.brokers.broker_files.broker_config import BrokerConfig
from commitlake.pipelines.brokers.broker_files.broker_log import BrokerLog
from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.import_log import BrokerStore, import_next, plan_broker_state
from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.storage.metadata.groups import (
    SubscriptionGroupConfig,
    plan_create_group,
    plan_first_generation,
    read_groups,
)
from commitlake.pipelines.storage.provisioning.create import recreate_tables
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, bounds_write, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, QUEUE_BOUNDS
from tests.conftest import JobRun
from tests.model.records import Record, place, write_commitlog, write_queue
from tests.stored import log_records, table_rows

SEGMENT_BYTES = 1_024
STORED = 1_700_000_000_000
Commitlake = Callable[..., JobRun]


def small_log(count: int) -> list[Record]:
    """Records of 217 bytes, four to a segment, in two queues."""
    records = [
        Record(
            body=b"%120d" % index,
            queue_id=index % 2,
            queue_offset=index // 2,
            store_timestamp=STORED + index * 1_000,
        )
        for index in range(count)
    ]
    return place(records, SEGMENT_BYTES)


def write_broker(root: Path, records: Sequence[Record]) -> Path:
    write_commitlog(root, records, SEGMENT_BYTES)
    for queue_id in (0, 1):
        queue = [record for record in records if record.queue_id == queue_id]
        write_queue(root, "orders", queue_id, [(one.physical_offset, one.size_bytes, 0) for one in queue])
    return root


@pytest.fixture
def store(new_store: Callable[..., StoreTables]) -> StoreTables:
    return new_store(mappedFileSizeCommitLog=str(SEGMENT_BYTES))


@pytest.fixture
def broker(tmp_path: Path) -> Path:
    return write_broker(tmp_path / "broker", small_log(10))


def bodies(store: StoreTables) -> list[int]:
    return [int(row.body) for row in log_records(store)]


@pytest.mark.slow
def test_import_follows_a_growing_log(commitlake: Commitlake, store: StoreTables, broker: Path):
    first = commitlake("import_store", "--store", store.uri, "--from", broker)
    assert (first.exit_status, first.result["messages"], first.result["segments"]) == (0, 10, 3), first.stderr
    write_broker(broker, small_log(19))
    second = commitlake("import_store", "--store", store.uri, "--from", broker)
    assert (second.exit_status, second.result["messages"], second.result["segments"]) == (0, 9, 3), (
        second.stderr
    )
    assert bodies(store) == list(range(19))
    rows = log_records(store)
    assert [row.physical_offset for row in rows] == [record.physical_offset for record in small_log(19)]
    assert [row.append_seq for row in rows] == [0] * 10 + [1] * 9
    log_offsets = read_log_offsets(store.snapshot())
    assert (log_offsets.next_of("orders", 0), log_offsets.next_of("orders", 1)) == (10, 9)


@pytest.mark.slow
def test_import_resumes_between_appends(store: StoreTables, broker: Path):
    def run(appends: int) -> None:
        log = BrokerLog.read(store.spark, BrokerDirectory(str(broker)), {}, piece_bytes=300)
        source = BrokerStore(log, BrokerConfig.read(log.directory))
        commit(store, lambda at: plan_broker_state(at, source))
        for _ in range(appends):
            import_next(lambda planner: commit(store, planner), source, append_bytes=SEGMENT_BYTES)

    run(appends=0)
    assert read_log_offsets(store.snapshot()).next_of("orders", 0) == 0
    run(appends=2)
    assert bodies(store) == list(range(8))
    # As if the run had ended before it wrote the bounds: the log offsets are computed from the rows.
    shutil.rmtree(Path(store.path(QUEUE_BOUNDS)))
    recreate_tables(StoreTables(store.spark, store.uri), [QUEUE_BOUNDS])
    run(appends=3)
    assert bodies(store) == list(range(10))
    assert [row.append_seq for row in log_records(store)] == [0] * 4 + [1] * 4 + [2] * 2
    log_offsets = read_log_offsets(store.snapshot())
    assert (log_offsets.min_offset, log_offsets.next_of("orders", 0), log_offsets.next_of("orders", 1)) == (
        0,
        5,
        5,
    )


@pytest.mark.slow
def test_import_keeps_the_generation_after_an_unsubscription(store: StoreTables, broker: Path) -> None:
    commit(store, lambda at: plan_create_group(at, SubscriptionGroupConfig("g")))
    commit(store, lambda at: plan_first_generation(at, "g", "orders", 0))
    log = BrokerLog.read(store.spark, BrokerDirectory(str(broker)), {})
    config = replace(BrokerConfig.read(log.directory), groups={"g": SubscriptionGroupConfig("g", 2)})
    commit(store, lambda at: plan_broker_state(at, BrokerStore(log, config)))
    group = read_groups(store.snapshot())["g"]
    assert (group.retry_queue_nums, group.first_generation("orders")) == (2, 1)


@pytest.mark.slow
def test_log_start_survives_expiry_between_import_appends(store: StoreTables, broker: Path) -> None:
    log = BrokerLog.read(store.spark, BrokerDirectory(str(broker)), {}, piece_bytes=300)
    source = BrokerStore(log, BrokerConfig.read(log.directory))
    commit(store, lambda at: plan_broker_state(at, source))

    def append() -> LogOffsets:
        import_next(lambda planner: commit(store, planner), source, append_bytes=SEGMENT_BYTES)
        return read_log_offsets(store.snapshot())

    def begin_later(at: Snapshot) -> Plan:
        """Advance the log start as retention does, by committing only the bounds."""
        found = read_log_offsets(at)
        starts = dict.fromkeys(found.min_queue_offsets, 2)
        return Plan((bounds_write(at, replace(found, min_offset=SEGMENT_BYTES, min_queue_offsets=starts)),))

    append()
    commit(store, begin_later)
    for _ in range(2):
        log_offsets = append()
        assert (log_offsets.min_offset, set(log_offsets.min_queue_offsets.values())) == (SEGMENT_BYTES, {2})
        # What the import itself has written it knows.
        assert (
            source.checked_offsets[log_offsets.append_seq, store.snapshot().version(QUEUE_BOUNDS)]
            == log_offsets
        )


@pytest.mark.slow
@pytest.mark.parametrize("appends", [0, 1])
def test_unfinished_import_blocks_other_appends(
    appends: int, commitlake: Commitlake, store: StoreTables, broker: Path, tmp_path: Path
) -> None:
    """Groups have the broker's offsets, so they would skip messages appended below them."""
    log = BrokerLog.read(store.spark, BrokerDirectory(str(broker)), {}, piece_bytes=300)
    source = BrokerStore(log, BrokerConfig.read(log.directory))
    commit(store, lambda at: plan_broker_state(at, source))
    for _ in range(appends):
        import_next(lambda planner: commit(store, planner), source, append_bytes=SEGMENT_BYTES)
    rows = tmp_path / "rows.jsonl"
    rows.write_text('{"topic": "orders", "queue_id": 0, "body": "1000"}\n')
    put = ("put_messages", "--store", store.uri, "--input", rows)
    rejected = commitlake(*put)
    assert rejected.exit_status == 2
    assert f"{SEGMENT_BYTES * appends} of" in rejected.stderr
    assert bodies(store) == list(range(4 * appends))
    assert commitlake("import_store", "--store", store.uri, "--from", broker).exit_status == 0
    assert commitlake(*put).exit_status == 0
    assert bodies(store) == [*range(10), 1000]


@pytest.mark.slow
def test_import_resumes_after_local_retention(
    commitlake: Commitlake, store: StoreTables, broker: Path
) -> None:
    """Expiry takes a transaction version of the log without adding rows."""
    at, source = ("--store", store.uri), ("--from", broker)
    assert commitlake("import_store", *at, *source).exit_status == 0
    assert commitlake("dispatch", *at).exit_status == 0
    expired = commitlake("maintain", *at, "--retention-hours", 0, "--force")
    assert expired.result["segments_expired"] > 0, expired.stderr
    left = bodies(store)
    write_broker(broker, small_log(19))
    again = commitlake("import_store", *at, *source)
    assert (again.exit_status, again.result["messages"]) == (0, 9), again.stderr
    assert bodies(store) == [*left, *range(10, 19)]


@pytest.mark.slow
def test_lost_bounds_are_rebuilt_unless_messages_expired(
    commitlake: Commitlake, store: StoreTables, broker: Path
) -> None:
    """The log alone does not show where the queues of expired messages ended."""

    def repaired(uri: str) -> JobRun:
        for file in Path(uri, "queue_bounds").glob("*.parquet"):
            file.unlink()
        forget_logs(store.spark)
        return commitlake("validate", "--store", uri, "--repair")

    def expect_rejected(uri: str) -> None:
        rejected = repaired(uri)
        assert rejected.exit_status == 1
        assert rejected.result["error_code"] == "BACKUP_REQUIRED"

    at = ("--store", store.uri)
    later = store.uri + "-later"
    shutil.copytree(store.uri, later)
    assert commitlake("import_store", *at, "--from", broker).exit_status == 0
    before = read_log_offsets(store.snapshot())
    lost = [("g", "orders", 7, "", 3, 0, STORED)]  # a queue of which the broker's log had lost all
    offsets = store.spark.createDataFrame(lost, CONSUMER_OFFSETS.columns)
    commit(store, lambda at: Plan((at.append(CONSUMER_OFFSETS, offsets, key="g"),)))
    done = repaired(store.uri)
    assert done.exit_status == 0, done.stderr
    after = read_log_offsets(store.snapshot())
    ends = {**before.next_queue_offsets, ("orders", 7): 3}
    assert (after.min_offset, after.next_queue_offsets) == (0, ends)

    assert commitlake("dispatch", *at).exit_status == 0
    assert commitlake("maintain", *at, "--retention-hours", 0, "--force").result["segments_expired"] > 0
    expect_rejected(store.uri)

    (broker / "commitlog" / f"{0:020d}").unlink()  # as after an expiry at the broker
    assert commitlake("import_store", "--store", later, "--from", broker).exit_status == 0
    expect_rejected(later)


def test_import_rejects_a_store_with_local_appends(commitlake: Commitlake, store: StoreTables, broker: Path):
    assert commitlake("import_store", "--store", store.uri, "--from", broker).exit_status == 0
    row = store.commitlog.limit(1).collect()[0].asDict()
    put = {
        **row,
        "append_id": "batch:0-1",
        "append_seq": 1,
        "physical_offset": 3 * SEGMENT_BYTES,
        "segment": 3 * SEGMENT_BYTES,
    }
    rows = store.spark.createDataFrame([put], COMMITLOG.columns)
    commit(store, lambda at: Plan((at.append(COMMITLOG, rows),)))
    rejected = commitlake("import_store", "--store", store.uri, "--from", broker)
    assert rejected.exit_status == 2
    assert rejected.result["error_code"] == "IMPORT_AFTER_LOCAL_APPEND"


def test_log_of_another_broker_is_rejected(
    commitlake: Commitlake, store: StoreTables, broker: Path, tmp_path: Path
):
    assert commitlake("import_store", "--store", store.uri, "--from", broker).exit_status == 0

    def told(directory: Path) -> str:
        rejected = commitlake("import_store", "--store", store.uri, "--from", directory)
        assert (rejected.exit_status, rejected.result["error_code"]) == (2, "BROKER_LOG_DIVERGED")
        return rejected.stderr

    shorter = write_broker(tmp_path / "shorter", small_log(9))
    assert "2482, but the broker's at 2265" in told(shorter)
    *same, last = small_log(10)
    other = write_broker(tmp_path / "other", [*same, replace(last, body=b"%120d" % 11)])
    assert "at 2265, differs" in told(other)
    expired = write_broker(
        tmp_path / "expired", [replace(one, store_host="10.9.9.9:1") for one in small_log(20)]
    )
    for start in (0, 1_024, 2_048):
        (expired / "commitlog" / f"{start:020d}").unlink()
    assert "10.9.9.9:1" in told(expired)
    large = tmp_path / "large"
    write_commitlog(large, place(small_log(4), 2 * SEGMENT_BYTES), 2 * SEGMENT_BYTES)
    assert "the store's segments have 1024 bytes" in told(large)


def test_log_end_after_a_blank_record_is_kept(commitlake: Commitlake, store: StoreTables, broker: Path):
    last = small_log(10)[9]
    end = last.physical_offset + last.size_bytes
    file = broker / "commitlog" / f"{2 * SEGMENT_BYTES:020d}"
    content = bytearray(file.read_bytes())
    content[end % SEGMENT_BYTES : end % SEGMENT_BYTES + 8] = struct.pack(
        ">iI", 3 * SEGMENT_BYTES - end, 0xCBD43194
    )
    file.write_bytes(content)
    (broker / "commitlog" / f"{3 * SEGMENT_BYTES:020d}").write_bytes(bytes(SEGMENT_BYTES))
    assert commitlake("import_store", "--store", store.uri, "--from", broker).exit_status == 0
    assert read_log_offsets(store.snapshot()).next_offset == 3 * SEGMENT_BYTES


def test_group_offsets_only_advance(commitlake: Commitlake, store: StoreTables, broker: Path):
    config = broker / "config"
    config.mkdir()

    def offsets(first: int, second: int) -> dict[tuple[str, int], int]:
        (config / "consumerOffset.json").write_text(
            f'{{"offsetTable":{{"orders@G":{{0:{first},1:{second}}}}}}}'
        )
        run = commitlake("import_store", "--store", store.uri, "--from", broker)
        assert run.exit_status == 0, run.stderr
        return {(row.group, row.queue_id): row.next_offset for row in table_rows(store, "consumer_offsets")}

    assert offsets(2, 3) == {("G", 0): 2, ("G", 1): 3}
    ours = store.spark.createDataFrame([("mine", "orders", 0, "", 1, 0, 1)], CONSUMER_OFFSETS.columns)
    commit(store, lambda at: Plan((at.append(CONSUMER_OFFSETS, ours, key="mine"),)))
    assert offsets(4, 1) == {("G", 0): 4, ("G", 1): 3, ("mine", 0): 1}


def test_broker_without_a_log_imports_its_config(commitlake: Commitlake, store: StoreTables, tmp_path: Path):
    broker = tmp_path / "broker"
    (broker / "commitlog").mkdir(parents=True)
    (broker / "config").mkdir()
    topic = {"topicName": "T", "perm": 6, "readQueueNums": 3, "writeQueueNums": 3}
    (broker / "config" / "topics.json").write_text(json.dumps({"topicConfigTable": {"T": topic}}))
    run = commitlake("import_store", "--store", store.uri, "--from", broker)
    assert (run.exit_status, run.result["messages"], run.result["truncated_at"]) == (0, 0, None), run.stderr
    assert "T" in {row.topic for row in table_rows(store, "topics")}


@pytest.mark.parametrize(
    ("conf", "complaint"),
    [
        ("mappedFileSizeCommitLgo=1024", "the nearest known name is mappedFileSizeCommitLog"),
        (
            "mappedFileSizeConsumeQueue=4000",
            "consume queue files have 6000 bytes, but mappedFileSizeConsumeQueue is 4000",
        ),
        ("mappedFileSizeCommitLog=big", 'setting mappedFileSizeCommitLog is "big"'),
    ],
)
def test_invalid_settings_are_rejected_before_creating_the_store(
    commitlake: Commitlake, broker: Path, tmp_path: Path, conf: str, complaint: str
):
    run = commitlake("import_store", "--store", tmp_path / "new", "--from", broker, "--set", conf)
    assert run.exit_status == 2
    assert complaint in run.stderr
    assert not (tmp_path / "new").exists()


@pytest.mark.slow
def test_repeated_import_keeps_the_first_settings(commitlake: Commitlake, broker: Path, tmp_path: Path):
    def spoil(record: Record) -> None:
        start, inside = divmod(record.physical_offset, SEGMENT_BYTES)
        file = broker / "commitlog" / f"{start * SEGMENT_BYTES:020d}"
        content = bytearray(file.read_bytes())
        content[inside + 100] ^= 1  # in its body: another CRC
        file.write_bytes(content)

    def run(*more: object) -> JobRun:
        return commitlake("import_store", "--store", tmp_path / "new", "--from", broker, *more)

    spoil(small_log(10)[9])
    role = "brokerRole=SLAVE\nbrokerId=1\nhaMasterAddress=10.0.0.1:10912\n"  # a copy of a slave's files
    (tmp_path / "broker.conf").write_text(f"checkCRCOnRecover=false\nflushDiskType=ASYNC_FLUSH\n{role}")
    (broker / "config").mkdir()
    (broker / "config" / "topics.json").write_text(
        json.dumps({"topicConfigTable": {"orders": {"order": True, "attributes": {"message.type": "FIFO"}}}})
    )
    first = run("--broker-conf", tmp_path / "broker.conf")
    assert first.result["messages"] == 10, first.stderr
    assert "the imported store is a master" in first.stderr
    assert "stored but ignored: flushDiskType\n" in first.stderr
    assert "used only by import_store: checkCRCOnRecover\n" in first.stderr
    assert "topics.json: stored but ignored: message.type (orders), order (orders)" in first.stderr
    write_broker(broker, small_log(11))
    spoil(small_log(11)[9])
    again = run()
    assert (again.exit_status, again.result["messages"], again.result["truncated_at"]) == (0, 1, None), (
        again.stderr
    )


def test_missing_broker_conf_is_reported(commitlake: Commitlake, broker: Path, tmp_path: Path):
    run = commitlake(
        "import_store", "--store", tmp_path / "new", "--from", broker, "--broker-conf", tmp_path / "none"
    )
    assert run.exit_status == 2
    assert "There is no file" in run.stderr


SCHEDULE = "SCHEDULE_TOPIC_XXXX"


class LivingBroker:
    """A broker that goes on between any two things that are read of it.

    It has parked one message by level and one group has read what there was; then it delivers the message, notes that it
    has, and the group reads it.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        parked = Record(
            topic=SCHEDULE,
            properties={"UNIQ_KEY": "k", "DELAY": "1", "REAL_TOPIC": "orders", "REAL_QID": "0"},
            store_timestamp=STORED,
        )
        delivered = replace(parked, topic="orders", queue_offset=1, store_timestamp=STORED + 1_000)
        self.records = place([Record(store_timestamp=STORED), parked, delivered], SEGMENT_BYTES)
        self.write(2, floor=0, read=1)

    def write(self, count: int, floor: int, read: int) -> None:
        records = self.records[:count]
        write_commitlog(self.root, records, SEGMENT_BYTES)
        for topic in ("orders", SCHEDULE):
            queue = [record for record in records if record.topic == topic]
            write_queue(self.root, topic, 0, [(one.physical_offset, one.size_bytes, 0) for one in queue])
        (self.root / "config").mkdir(exist_ok=True)
        (self.root / "config" / "delayOffset.json").write_text(f'{{"offsetTable":{{1:{floor}}}}}')
        (self.root / "config" / "consumerOffset.json").write_text(
            f'{{"offsetTable":{{"orders@G":{{0:{read}}}}}}}'
        )

    def go_on(self) -> None:
        self.write(3, floor=1, read=2)


@pytest.mark.slow
@pytest.mark.parametrize("what", [BrokerLog, BrokerConfig])
def test_live_broker_state_never_runs_ahead_of_imported_rows(
    commitlake: Commitlake, store: StoreTables, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, what: type
):
    living = LivingBroker(tmp_path / "broker")
    read = what.read

    def read_and_go_on(*arguments, **named):
        found = read(*arguments, **named)
        living.go_on()
        return found

    monkeypatch.setattr(what, "read", read_and_go_on)
    run = commitlake("import_store", "--store", store.uri, "--from", living.root)
    assert run.exit_status == 0, run.stderr
    imported = len(table_rows(store, "commitlog"))
    (offset,) = table_rows(store, "consumer_offsets")
    log_offsets = read_log_offsets(store.snapshot())
    assert offset.next_offset <= log_offsets.next_of("orders", 0)
    # Whatever of the broker was seen, the message is in its topic once.
    delivered = commitlake("deliver", "--store", store.uri, "--now", STORED + 60_000)
    assert (imported, delivered.result["delivered"]) in ((2, 1), (3, 0)), delivered.stderr
    assert store.commitlog.where("topic = 'orders' AND properties LIKE '%UNIQ_KEY%'").count() == 1
