"""Compute the due times of imported delayed, timed and half messages (docs/rocketmq/delay-retry-transaction.md 2.3).

A delayed message uses the delivery time in its consume queue entry, or else its store time plus its level's delay. A timed
message is due at the end of the timer interval that starts at TIMER_OUT_MS, so never early. An uncommitted (half) message is
due for its first status check CHECK_IMMUNITY_TIME_IN_SECONDS, by default transactionTimeOut, after it was produced.
"""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.queue_files import EXT_ADDRESS_BELOW, QueueEntries
from commitlake.pipelines.brokers.broker_files.records import RecordFields
from commitlake.pipelines.storage.log.park import UNKNOWN_LEVEL_MS
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC
from commitlake.pipelines.storage.rocketmq.queue_slots import whole_numbers
from commitlake.pipelines.storage.rocketmq.times import LAST_MS

Longs = npt.NDArray[np.int64]
# Due times in epoch milliseconds, and a mask of the rows that have one.
MaskedTimes = tuple[Longs, npt.NDArray[np.bool_]]


@dataclass(frozen=True)
class DelaySettings:
    """The settings that determine due times."""

    delay_levels_ms: tuple[int, ...]
    timer_precision_ms: int
    transaction_timeout_ms: int


class DueTimes:
    """Computes due times for one task, caching the listing of the schedule topic's queue files."""

    def __init__(self, directory: BrokerDirectory, waits: DelaySettings) -> None:
        self._entries = QueueEntries(directory, SCHEDULE_TOPIC)
        self._waits = waits

    def of(
        self, fields: RecordFields, physical_offset: Longs, topic: pa.Array, properties: pa.Array
    ) -> pa.Array:
        """Return each row's `due_ms`, which is null for ordinary messages."""
        due = np.zeros(len(physical_offset), np.int64)
        is_parked = np.zeros(len(physical_offset), bool)
        for name, due_of in (
            (SCHEDULE_TOPIC, self._scheduled),
            (TIMER_TOPIC, self._timed),
            (HALF_TOPIC, self._half),
        ):
            rows = np.flatnonzero(pc.equal(topic, name).to_numpy(zero_copy_only=False))
            if len(rows):
                due[rows], is_parked[rows] = due_of(
                    fields, physical_offset, rows, properties.take(pa.array(rows))
                )
        return pa.array(due, mask=~is_parked)

    def _scheduled(
        self, fields: RecordFields, physical: Longs, rows: Longs, properties: pa.Array
    ) -> MaskedTimes:
        levels = self._waits.delay_levels_ms
        level = np.minimum(_number(properties, "DELAY", 0), len(levels))
        delays = np.array([0, *levels], np.int64)
        stored = fields.store_timestamp[rows]
        delay = np.where(level > 0, delays[np.maximum(level, 0)] if levels else UNKNOWN_LEVEL_MS, 0)
        tags_code, is_there = self._entries.tags_codes(
            fields.queue_id[rows], fields.queue_offset[rows], physical[rows], fields.sizes[rows]
        )
        is_there &= tags_code >= EXT_ADDRESS_BELOW
        return np.where(is_there, _later(tags_code, 0), _later(stored, delay)), np.ones(len(rows), bool)

    def _timed(self, fields: RecordFields, physical: Longs, rows: Longs, properties: pa.Array) -> MaskedTimes:
        slot = _number(properties, "TIMER_OUT_MS", -1)
        # A row without TIMER_OUT_MS blocks a broker's timer forever. Here it just never becomes due.
        return _later(slot, self._waits.timer_precision_ms), slot >= 0

    def _half(self, fields: RecordFields, physical: Longs, rows: Longs, properties: pa.Array) -> MaskedTimes:
        immunity = _number(properties, "CHECK_IMMUNITY_TIME_IN_SECONDS", -1)
        seconds = np.clip(immunity, -LAST_MS, LAST_MS)
        wait = np.where(immunity == -1, self._waits.transaction_timeout_ms, seconds * 1_000)
        return _later(fields.born_timestamp[rows], wait), np.ones(len(rows), bool)


def _later(times: Longs, wait_ms: Longs | int) -> Longs:
    """Add delays to times, clamping to [0, LAST_MS] because a corrupt record may hold any value."""
    furthest = 2 * LAST_MS
    return np.clip(np.clip(times, -furthest, furthest) + np.clip(wait_ms, -furthest, furthest), 0, LAST_MS)


def _number(properties: pa.Array, name: str, otherwise: int) -> Longs:
    """Parse an integer property, defaulting to `otherwise`. As in RocketMQ, the last occurrence wins."""
    pattern = f"(?s)^(?:.*\x02)?{name}\x01(?P<value>[^\x02]+)"
    return whole_numbers(pc.struct_field(pc.extract_regex(properties, pattern), "value"), otherwise)
