"""A store that violates every invariant once, through writes that bypass the commit module."""

import zlib
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.maintenance.recovery.truncation import set_append_only
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, bounds_write, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, PlannedContents
from commitlake.pipelines.storage.store.snapshot import ALL_GROUPS
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import (
    COMMITLOG,
    CONSUMER_OFFSETS,
    DERIVED,
    IN_FLIGHT,
    PROGRESS,
    QUEUE_BOUNDS,
    STORE_SETTINGS,
    TOPICS,
    Table,
)
from tests.harness import SCHEDULE, START_MS, WHEEL, raw
from tests.model.log import Message, record_size

SEGMENT_BYTES = 4096
LATER = START_MS + 3_600_000


@dataclass
class Records:
    """Builds consecutive log rows. Each given column value makes its row invalid."""

    log_offsets: LogOffsets
    rows: list[dict[str, Any]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.offset = self.log_offsets.next_offset
        self.taken = dict(self.log_offsets.next_queue_offsets)

    def add(self, skipped: int = 0, **wrong: Any) -> int:
        """Add a row in its own queue that is valid except for `wrong`, and return its offset."""
        topic = wrong.get("topic", f"bad{len(self.rows)}")
        body, properties = b"body", wrong.get("properties", raw(UNIQ_KEY=f"bad{len(self.rows)}"))
        size = record_size(Message(topic, body, properties, sys_flag=wrong.get("sys_flag", 0)))
        self.offset += skipped
        if self.offset % SEGMENT_BYTES + size + 8 > SEGMENT_BYTES:
            self.offset += SEGMENT_BYTES - self.offset % SEGMENT_BYTES
        queue_offset = self.taken.get((topic, 0), 0)
        row = {
            **dict.fromkeys(COMMITLOG.names),
            "segment": self.offset - self.offset % SEGMENT_BYTES, "physical_offset": self.offset, "size_bytes": size,
            "topic": topic, "queue_id": 0, "queue_offset": queue_offset, "flag": 0, "sys_flag": 0,
            "body_crc": zlib.crc32(body) & 0x7FFFFFFF, "born_timestamp": START_MS, "born_host": "10.0.0.1:1",
            "store_timestamp": LATER, "store_host": "10.0.0.2:1", "reconsume_times": 0,
            "prepared_transaction_offset": 0, "body": body, "properties": properties,
            "append_seq": self.log_offsets.append_seq + 1, "append_id": "bad", **wrong,
        }  # fmt: skip
        self.taken[topic, 0] = row["queue_offset"] + 1
        self.offset = row["physical_offset"] + row["size_bytes"]
        self.rows.append(row)
        return int(row["physical_offset"])

    def make_room(self, size_bytes: int) -> None:
        """Fill the segment unless this many bytes are left."""
        while SEGMENT_BYTES - self.offset % SEGMENT_BYTES < size_bytes:
            self.add()

    def copy(self, source: int, **said: Any) -> int:
        """Add a copy that claims the row at `source`, with the given overrides."""
        lineage = {"source_offset": source, "origin_offset": source, "purpose": "deliver", "claim": "settle"}
        return self.add(**{**lineage, **said})


def break_log(store: StoreTables) -> dict[str, int]:
    """Append rows that violate the log's invariants. Returns the offset of the violating row per invariant."""
    records = Records(read_log_offsets(store.snapshot()))
    at: dict[str, int] = {}
    records.make_room(2_000)
    at["crc"] = records.add(body_crc=7)
    at["length"] = records.add(size_bytes=140)
    at["whole"] = records.add(born_host=None)
    at["hosts"] = records.add(sys_flag=0x10)
    at["follows"] = records.add(skipped=10)
    at["clock"] = records.add(store_timestamp=LATER - 1)
    at["appends"] = records.add(append_seq=0)
    records.add(topic="gap")
    at["no_gap"] = records.add(topic="gap", queue_offset=5)
    records.add(topic="far")

    waits = records.add(topic=WHEEL, due_ms=LATER, properties=raw(REAL_TOPIC="t", REAL_QID=0, UNIQ_KEY="w"))
    late = records.add(
        topic=WHEEL, due_ms=LATER + 1, properties=raw(REAL_TOPIC="t", REAL_QID=0, UNIQ_KEY="l")
    )
    at["due"] = records.add(topic=SCHEDULE)
    at["not_due"] = plain = records.add(due_ms=LATER)
    records.copy(waits)
    at["once"] = records.copy(waits)
    at["not_early"] = records.copy(late)
    at["has_lineage"] = records.copy(plain, purpose=None, claim="group:g#0")
    at["source"] = records.copy(plain + 1, claim="group:h#0", purpose="retry")
    at["origin"] = records.copy(plain, claim="group:i#0", purpose="retry", origin_offset=3)
    at["claim_fits"] = records.copy(plain, claim="redrive:x")
    at["settles"] = records.copy(at["crc"])

    records.make_room(600)
    # A segment is left that has room, and a queue goes on in the next one behind a gap.
    at["rolls"] = records.add(
        topic="far", queue_offset=9, physical_offset=_next_segment(records), segment=_next_segment(records)
    )
    at["goes_on"] = at["rolls"]
    records.add()
    start = _next_segment(records)
    at["fits"] = records.add(physical_offset=start - 90, segment=start - SEGMENT_BYTES)
    at["in_segment"] = records.add(physical_offset=start + 92, segment=start + SEGMENT_BYTES)

    values = [tuple(row[name] for name in COMMITLOG.names) for row in records.rows]
    rows = store.spark.createDataFrame(values, COMMITLOG.columns).coalesce(1)
    commit(store, lambda at: Plan((at.append(COMMITLOG, rows),)))
    return at


def _next_segment(records: Records) -> int:
    return records.offset - records.offset % SEGMENT_BYTES + SEGMENT_BYTES


def break_derived(store: StoreTables) -> None:
    """In every derived table, delete the first row, duplicate another, and add one without a log record."""
    for table in DERIVED:
        rows = store.read(table).orderBy("physical_offset", *table.key).collect()
        columns = table.names
        bogus = {**rows[1].asDict(), "physical_offset": 77}
        bogus["queue_offset" if table.name == "consume_queue" else "segment"] = 0
        keep = [tuple(row) for row in [*rows[1:], rows[1]]] + [tuple(bogus[name] for name in columns)]
        overwrite(store, table, keep)


def break_state(store: StoreTables) -> None:
    """Corrupt the log end, bounds, progress, offsets, settings and keys."""
    commit(store, lambda at: Plan((bounds_write(at, read_log_offsets(at)),)))
    add_short_append(store)
    set_append_only(store, False)
    bounds = [row.asDict() for row in store.queue_bounds.orderBy("topic", "queue_id").collect()]
    by_queue = {(row["topic"], row["queue_id"]): row for row in bounds}
    by_queue["orders", 0]["next_offset"] += 3
    by_queue["orders", 1]["append_seq"] -= 1
    by_queue["orders", 2]["min_offset"] += 1
    overwrite(store, QUEUE_BOUNDS, [tuple(row[name] for name in QUEUE_BOUNDS.names) for row in bounds])
    add(store, PROGRESS, ("deliver", 999, None, None, None, None, None, None, None))
    add(
        store,
        CONSUMER_OFFSETS,
        ("g", "orders", 1, "", 1_000, 0, START_MS),
        ("g", "orders", 2, "", 0, 0, START_MS),
    )
    add(store, IN_FLIGHT, ("g", "orders", 3, 4_000, 1, START_MS))
    add(store, TOPICS, *[tuple(row) for row in store.topics.where("topic = 'orders'").collect()])
    add(store, STORE_SETTINGS, ("maxMesageSize", "1"))  # last, because no job can commit after it


def add_short_append(store: StoreTables) -> None:
    """An append of one row that was planned to have two."""
    records = Records(read_log_offsets(store.snapshot()))
    records.add()
    rows = store.spark.createDataFrame(
        [tuple(row[name] for name in COMMITLOG.names) for row in records.rows], COMMITLOG.columns
    )
    with suppress(StoreError):
        commit(store, lambda at: Plan((at.append(COMMITLOG, rows, planned=PlannedContents(2)),)))


def overwrite(store: StoreTables, table: Table, rows: list[tuple[Any, ...]]) -> None:
    frame = store.spark.createDataFrame(rows, table.columns).coalesce(1)
    number = store.snapshot().transaction_version(table) + 1
    writer = frame.write.format("delta").mode("overwrite").option("txnAppId", table.name)
    writer.option("txnVersion", number).save(store.path(table))


def add(store: StoreTables, table: Table, *rows: tuple[Any, ...]) -> None:
    """Append rows as a faulty job would."""
    key = ALL_GROUPS if table.numbered_by == "group" else ""
    commit(store, lambda at: Plan((at.append(table, rows, key),)))
