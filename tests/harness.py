"""A test harness that runs commands on one store with a manual clock."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from pyspark.sql import Row

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.maintenance.retention.expire import expire
from commitlake.pipelines.maintenance.retention.policy import Retention
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, FLOORS
from tests.conftest import JobRun, write_jsonl
from tests.model.log import Message, read_properties, record_size, slots_taken
from tests.seeded import has_new_log, seed
from tests.stored import log_records

Commitlake = Callable[..., JobRun]

START_MS = 1_700_000_000_000
SCHEDULE, WHEEL, HALF = "SCHEDULE_TOPIC_XXXX", "rmq_sys_wheel_timer", "RMQ_SYS_TRANS_HALF_TOPIC"
OP, DISCARDED = "RMQ_SYS_TRANS_OP_HALF_TOPIC", "TRANS_CHECK_MAX_TIME_TOPIC"


def raw(**properties: object) -> str:
    return "".join(f"{name}\x01{value}\x02" for name, value in properties.items())


def place(row: Any) -> tuple[str, int]:
    return row.topic, row.queue_id


def lineage(row: Any) -> tuple[int | None, str | None, str | None]:
    return row.source_offset, row.purpose, row.claim


def apply_retention(uri, now_ms, hours):
    """Roll pending messages and delete old segments, without the slower compaction and checkpoints of `maintain`."""
    run = Run("maintain", str(uri), now_ms, quiet=True)
    with run.at_end:
        return expire(run, Retention(hours, unread_hours=hours))


class StoreHarness:
    """Runs commands on a store at given times, and inspects its log."""

    def __init__(self, commitlake: Commitlake, store: StoreTables, directory: Path) -> None:
        self.commitlake = commitlake
        self.store = store
        self.directory = directory
        self.inputs = 0

    def job(self, name: str, now: int, *arguments: Any, exit_status: int = 0) -> JobRun:
        run = self.commitlake(name, "--store", self.store.uri, "--now", now, "--quiet", *arguments)
        assert run.exit_status == exit_status, run.stderr
        return run

    def run(self, name: str, now: int, *arguments: Any) -> JobRun:
        """Like `job`, but accept any exit status."""
        return self.commitlake(name, "--store", self.store.uri, "--now", now, "--quiet", *arguments)

    def put_text(self, name: str, text: str, *arguments: Any, format: str = "jsonl") -> JobRun:
        """Put a file with this text, and accept any exit status."""
        path = self.directory / name
        path.write_bytes(text.encode())
        return self.run("put_messages", START_MS, "--input", path, "--format", format, *arguments)

    def bodies(self) -> list[str]:
        return [bytes(row.body).decode() for row in self.rows()]

    def input(self, *rows: dict[str, Any]) -> Path:
        # Stores may share a directory and an ingestion journal, so never reuse a file name.
        self.inputs += 1
        while (self.directory / f"input-{self.inputs}.jsonl").exists():
            self.inputs += 1
        return write_jsonl(self.directory / f"input-{self.inputs}.jsonl", list(rows))

    def put(self, now: int, *rows: dict[str, Any]) -> dict[str, Any]:
        source = self.input(*[{"body": "b", **row} for row in rows])
        return self.job("put_messages", now, "--input", source).result

    def fill(self, now: int, *rows: dict[str, Any]) -> None:
        """Put and dispatch plain messages with queue ids, if neither step is under test. A store's first ones are seeded."""
        if has_new_log(self.store):
            seed(self.store, now, *[{"body": "b", **row} for row in rows])
        else:
            self.put(now, *rows)
            self.job("dispatch", now)

    def deliver(self, now: int) -> dict[str, Any]:
        return self.job("deliver", now).result

    def append(self, *rows: dict[str, Any]) -> list[Any]:
        """Append rows directly to the log, and return them. Omitted columns get the values of a plain message."""
        at = self.store.snapshot()
        log_offsets = read_log_offsets(at)
        offset, taken = log_offsets.next_offset, dict(log_offsets.next_queue_offsets)
        stored = []
        for row in rows:
            filled = {
                **dict.fromkeys(COMMITLOG.names), "topic": "T", "queue_id": 0, "flag": 0, "sys_flag": 0, "body": b"b",
                "body_crc": 1908338681, "born_timestamp": START_MS, "born_host": "10.0.0.1:1", "store_timestamp": START_MS,
                "store_host": "10.0.0.2:1", "reconsume_times": 0, "prepared_transaction_offset": 0, "properties": "",
                "append_seq": log_offsets.append_seq + 1, "append_id": "earlier", **row,
            }  # fmt: skip
            queue = (filled["topic"], filled["queue_id"])
            size = record_size(Message(filled["topic"], filled["body"], filled["properties"]))
            filled |= {
                "segment": 0,
                "physical_offset": offset,
                "size_bytes": size,
                "queue_offset": taken.get(queue, 0),
            }
            taken[queue] = taken.get(queue, 0) + slots_taken(filled["sys_flag"], filled["properties"])
            offset += size
            stored.append(Row(**{name: filled[name] for name in COMMITLOG.names}))

        def plan(at: Snapshot) -> Plan:
            values = [tuple(row) for row in stored]
            return Plan((at.append(COMMITLOG, self.store.spark.createDataFrame(values, COMMITLOG.columns)),))

        commit(self.store, plan)
        return stored

    def write_floors(self, **floors: int) -> None:
        """Record import watermarks, so that appends named `import:…` count as a broker's."""
        rows = self.store.spark.createDataFrame(list(floors.items()), FLOORS.columns)
        commit(self.store, lambda at: Plan((at.append(FLOORS, rows),)))

    def copied(self, name: str) -> StoreHarness:
        """Return a harness over a copy of the store."""
        directory = self.directory / name
        shutil.copytree(self.store.uri, directory / "store")
        return StoreHarness(
            self.commitlake, StoreTables(self.store.spark, str(directory / "store")), directory
        )

    def rows(self) -> list[Any]:
        return log_records(self.store)

    def by_key(self, key: str) -> list[Any]:
        return [row for row in self.rows() if read_properties(row.properties).get("UNIQ_KEY") == key]

    def assert_log_invariants(self, hurried: int = 0) -> None:
        """Check that offsets have no gaps, sizes add up, claims are unique and only `hurried` retries came early."""
        rows, segment_bytes = self.rows(), int(self.store.settings["mappedFileSizeCommitLog"])
        offset, queues = 0, dict[tuple[str, int], int]()
        for row in rows:
            left = segment_bytes - offset % segment_bytes
            if row.size_bytes + 8 > left:  # a blank fills the segment
                offset += left
            assert row.physical_offset == offset
            offset += row.size_bytes
            assert row.size_bytes == record_size(
                Message(row.topic, bytes(row.body), row.properties, sys_flag=row.sys_flag)
            )
            assert row.queue_offset == queues.get(place(row), 0)
            queues[place(row)] = row.queue_offset + slots_taken(row.sys_flag, row.properties)
        claims = [(row.source_offset, row.claim) for row in rows if row.claim is not None]
        assert len(claims) == len(set(claims))
        by_offset = {row.physical_offset: row for row in rows}
        for row in rows:
            if row.source_offset is not None:
                source = by_offset[row.source_offset]
                is_first = source.origin_offset is None
                assert row.origin_offset == (source.physical_offset if is_first else source.origin_offset)
                if row.purpose == "deliver" and row.store_timestamp < source.due_ms:
                    hurried -= 1
                    assert hurried >= 0
