"""Write a broker's timer log, timing wheel and timer checkpoint (docs/rocketmq/delay-retry-transaction.md 2.5).

The files contain only pending messages. A broker resumes reading its timer topic after the message that the last timer log
entry points at. The log therefore ends with a sentinel entry for the topic's last message, dated so that it never fires.
"""

import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt
import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.brokers.broker_files.broker_config import CONFIG
from commitlake.pipelines.brokers.export_store.directory import ExportDirectory
from commitlake.pipelines.brokers.export_store.record_bytes import BLANK_MAGIC
from commitlake.pipelines.storage.rocketmq.names import TIMER_TOPIC
from commitlake.pipelines.storage.rocketmq.record import java_hash
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX
from commitlake.pipelines.storage.store.log_offsets import LogOffsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.schemas import COMMITLOG

UNIT = np.dtype(
    [
        ("size", ">i4"),
        ("previous", ">i8"),
        ("magic", ">i4"),
        ("write_time", ">i8"),
        ("delay", ">i4"),
        ("physical_offset", ">i8"),
        ("size_bytes", ">i4"),
        ("topic_hash", ">i4"),
        ("reserved", ">i8"),
    ]
)
SLOT = np.dtype([("time", ">i8"), ("first", ">i8"), ("last", ">i8"), ("count", ">i4"), ("magic", ">i4")])
MAGIC_DEFAULT, MAGIC_ROLL = 1, 2
LOG_FILE_BYTES = 100 * 1024 * 1024
# A full timer log file ends with its remaining length, eight zero bytes and the blank record magic.
_BLANK_BYTES = 16
WHEEL_SLOTS = 2 * 7 * 24 * 3600
# A message with a longer delay is rolled: the broker re-appends it to the timer before it is due.
ROLL_WINDOW_SLOTS = 2 * 24 * 3600
CHECKPOINT_BYTES = 4_096
TIMER_CHECK = f"{CONFIG}/timercheck"
# Sorts the sentinel entry last. `write` replaces it with a past slot.
LAST_SLOT = LONG_MAX

_SUMMARY = "units long, first_slot long"


@dataclass(frozen=True)
class TimerSummary:
    """The outcome of writing the timer files.

    Attributes:
        files: The number of files written.
        times: The time at which the broker's timer resumes, and the time slot of the earliest overdue message, both in
            epoch milliseconds. Empty if there are no timed messages.
    """

    files: int = 0
    times: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class TimerFiles:
    """A serializable writer of the timer log and timing wheel, the files in which a broker schedules timed messages.

    Attributes:
        precision_ms: The time span of one slot of the wheel.
        read_time_ms: The time of the slot at which the broker's timer resumes, in epoch milliseconds.
    """

    to: ExportDirectory
    precision_ms: int
    read_time_ms: int

    def write(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Write a broker's timer log and timing wheel files, and yield one summary row.

        The row has `units`, the number of entries written, and `first_slot`, the earliest time slot in which any of them
        was originally due.

        Args:
            batches: The rows of `timer_units`, sorted by slot.
        """
        wheel = np.zeros(WHEEL_SLOTS, SLOT)
        log = _TimerLog(self.to)
        chain, first_slot = _Chain(-1, -1), LAST_SLOT
        for batch in batches:
            if batch.num_rows:
                first_slot = min(first_slot, int(batch.column("own_slot").to_numpy().min()))
                chain = self._append(log, wheel, batch, chain)
        log.close()
        self.to.write("timerwheel", [wheel.tobytes()])
        yield pa.RecordBatch.from_pydict({"units": [log.units], "first_slot": [first_slot]})

    def _append(self, log: _TimerLog, wheel: npt.NDArray, batch: pa.RecordBatch, chain: _Chain) -> _Chain:
        slot, magic, physical_offset, size_bytes, topic_hash, _ = (
            column.to_numpy() for column in batch.columns
        )
        waits = slot != LAST_SLOT
        slot = np.where(waits, slot, self.read_time_ms - self.precision_ms)
        positions = log.positions(len(slot))
        units = np.zeros(len(slot), UNIT)
        units["size"] = UNIT.itemsize
        begins = np.r_[slot[0] != chain.slot, slot[1:] != slot[:-1]]
        units["previous"] = np.where(begins, -1, np.r_[chain.position, positions[:-1]])
        units["write_time"], units["delay"] = self.read_time_ms, slot - self.read_time_ms
        units["magic"], units["topic_hash"] = magic, topic_hash
        units["physical_offset"], units["size_bytes"] = physical_offset, size_bytes
        log.append(units, positions)

        numbers, first_rows, counts = np.unique(
            slot[waits] // self.precision_ms, return_index=True, return_counts=True
        )
        index = numbers % WHEEL_SLOTS
        is_new = wheel["time"][index] != numbers
        wheel["first"][index[is_new]] = positions[first_rows[is_new]]
        wheel["count"][index[is_new]] = 0
        wheel["time"][index], wheel["last"][index] = numbers, positions[first_rows + counts - 1]
        wheel["count"][index] += counts
        return _Chain(int(slot[-1]), int(positions[-1]))


@dataclass(frozen=True)
class _Chain:
    """The time slot and byte position of the last timer log entry written. The next entry in that slot links to it."""

    slot: int
    position: int


class _TimerLog:
    """Writes the timer log, buffering one file at a time."""

    def __init__(self, to: ExportDirectory) -> None:
        self._to = to
        self._file = bytearray()
        self._file_number = 0
        self.units = 0

    def positions(self, count: int) -> npt.NDArray[np.int64]:
        """Return the byte positions in the timer log at which the next `count` entries will be written."""
        numbers = np.arange(self.units, self.units + count)
        return (numbers // UNITS_PER_FILE) * LOG_FILE_BYTES + (numbers % UNITS_PER_FILE) * UNIT.itemsize

    def append(self, units: npt.NDArray, positions: npt.NDArray[np.int64]) -> None:
        for number in np.unique(positions // LOG_FILE_BYTES).tolist():
            if number != self._file_number:
                blank = LOG_FILE_BYTES - len(self._file)
                self._file += struct.pack(">iqI", blank, 0, BLANK_MAGIC)
                self._write()
                self._file, self._file_number = bytearray(), number
            self._file += units[positions // LOG_FILE_BYTES == number].tobytes()
        self.units += len(units)

    def close(self) -> None:
        self._write()

    def _write(self) -> None:
        path = f"timerlog/{self._file_number * LOG_FILE_BYTES:020d}"
        self._to.write(path, [bytes(self._file)], LOG_FILE_BYTES)


UNITS_PER_FILE = (LOG_FILE_BYTES - _BLANK_BYTES) // UNIT.itemsize


def log_bytes(units: int) -> int:
    """Return the size in bytes of a timer log with this many entries.

    >>> log_bytes(3)
    156
    """
    whole, rest = divmod(units, UNITS_PER_FILE)
    return whole * LOG_FILE_BYTES + rest * UNIT.itemsize


def write_timer(
    snapshot: Snapshot, to: ExportDirectory, log_offsets: LogOffsets, now_ms: int
) -> TimerSummary:
    """Replace the export's timer files. Writes none if the store has never had a timed message."""
    for path in ("timerlog", "timerwheel", TIMER_CHECK):
        to.delete(path)
    queue_offset = log_offsets.next_queue_offsets.get((TIMER_TOPIC, 0), 0)
    if not queue_offset:
        return TimerSummary()
    precision_ms = int(snapshot.store.settings["timerPrecisionMs"])
    read_time_ms = now_ms - now_ms % precision_ms
    units = timer_units(snapshot, precision_ms, read_time_ms, queue_offset)
    in_order = units.repartition(1).sortWithinPartitions("slot", "physical_offset")
    files = TimerFiles(to, precision_ms, read_time_ms)
    written = in_order.mapInArrow(files.write, _SUMMARY).collect()
    count, first_slot = (written[0].units, written[0].first_slot) if written else (0, LAST_SLOT)
    check = struct.pack(">qqqqqqq", read_time_ms, log_bytes(count), queue_offset, queue_offset, 0, now_ms, 1)
    to.write(TIMER_CHECK, [check.ljust(CHECKPOINT_BYTES, b"\0")])
    return TimerSummary(
        2 + -(-max(count, 1) // UNITS_PER_FILE), [read_time_ms, min(first_slot, read_time_ms)]
    )


def timer_units(snapshot: Snapshot, precision_ms: int, read_time_ms: int, queue_offset: int) -> DataFrame:
    """Build the timer log entries to export: one per pending timed message, plus one that marks where the broker resumes.

    The columns are `slot`, `magic`, `physical_offset`, `size_bytes`, `topic_hash` and `own_slot`.

    `slot` is the time at which the broker's timer processes the entry. It normally equals `own_slot`, the due time minus
    `precision_ms`. An overdue message gets `read_time_ms` instead. A message that is at least ROLL_WINDOW_SLOTS slots
    ahead gets an earlier slot, and a flag in `magic` tells the broker to reschedule it then.
    """
    window = ROLL_WINDOW_SLOTS * precision_ms
    own_slot = F.col("due_ms") - precision_ms
    slot = F.greatest(own_slot, F.lit(read_time_ms))
    waits = slot - read_time_ms
    half_way = F.when(waits - window < window // 3, window // 2).otherwise(window)
    is_beyond_window = waits >= window
    waiting = (
        ViewReader(snapshot)
        .frame("scheduled_messages")
        .where((F.col("kind") == "timer") & F.col("due_ms").isNotNull())
    )
    units = waiting.select(
        F.when(is_beyond_window, read_time_ms + half_way).otherwise(slot).cast("long").alias("slot"),
        F.when(is_beyond_window, MAGIC_DEFAULT | MAGIC_ROLL)
        .otherwise(MAGIC_DEFAULT)
        .cast("long")
        .alias("magic"),
        "physical_offset",
        F.col("size_bytes").cast("long").alias("size_bytes"),
        F.coalesce(java_hash(F.col("real_topic")), F.lit(0)).cast("long").alias("topic_hash"),
        own_slot.alias("own_slot"),
    )
    is_last = (F.col("topic") == TIMER_TOPIC) & (F.col("queue_offset") == queue_offset - 1)
    last = (
        snapshot.read(COMMITLOG)
        .where(is_last)
        .select(
            F.lit(LAST_SLOT).alias("slot"),
            F.lit(MAGIC_DEFAULT).cast("long").alias("magic"),
            "physical_offset",
            F.col("size_bytes").cast("long").alias("size_bytes"),
            F.lit(0).cast("long").alias("topic_hash"),
            F.lit(LAST_SLOT).alias("own_slot"),
        )
    )
    return units.unionByName(last)
