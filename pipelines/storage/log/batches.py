"""Group input rows into send units: single messages, or message batches that must share one queue and segment.

See docs/rocketmq/store.md 1.14 and consume-filter-ha.md 1.3.
"""

from collections.abc import Callable
from itertools import pairwise
from typing import NamedTuple

import pyarrow as pa

from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX
from commitlake.pipelines.storage.rocketmq.record import WIRE_FIXED_BYTES


class SendUnit(NamedTuple):
    """Consecutive input rows that must be stored together: a single message, or a producer's message batch.

    Attributes:
        queue_id: None if round robin chooses the queue.
        size_bytes: Total record size. A delayed or transactional message stores its target queue id as text, which is
            counted here as one digit.
        parked: The system topic and queue in which such a message waits; None for other messages.
    """

    first_row: int
    rows: int
    topic: str
    queue_id: int | None
    size_bytes: int
    parked: tuple[str, int] | None = None


BadRange = tuple[int, int, str]


def units_of(
    rows: pa.Table,
    queues: Callable[[str], int],
    max_message_bytes: int,
    split_batches: bool,
    max_unit_bytes: int,
) -> tuple[list[SendUnit], list[BadRange]]:
    """Group a file's rows into single messages and producer batches, and validate each batch.

    Returns the groups in order, and (first row, end row, reason) for the rows of invalid batches.

    Args:
        rows: A whole file in order, with `topic`, `size_bytes`, `batch` and `wire_bytes` (body plus properties), and
            optionally `queue_id`, `shard`, `reason`, `parked_topic` and `parked_queue`.
    """
    count = rows.num_rows
    batch = rows.column("batch").to_pylist()
    topic = rows.column("topic").to_pylist()
    size = rows.column("size_bytes").to_pylist()
    wire = rows.column("wire_bytes").to_pylist()
    reason = rows.column("reason").to_pylist() if "reason" in rows.column_names else [None] * count
    parked = _parked(rows)
    queue = [_queue(rows, row, topic[row], queues) for row in range(count)]

    units: list[SendUnit] = []
    bad: list[BadRange] = []
    row = 0
    while row < count:
        end = row + 1
        while batch[row] is not None and end < count and batch[end] == batch[row]:
            end += 1
        if batch[row] is None:
            if reason[row] is None:
                units.append(SendUnit(row, 1, topic[row], queue[row], size[row], parked[row]))
        else:
            violation = _violation(topic[row:end], queue[row:end], reason[row:end], batch[row])
            boundaries = (
                [row, end]
                if violation
                else _split_points(wire, size, row, end, max_message_bytes, max_unit_bytes)
            )
            if violation is None and len(boundaries) > 2 and not split_batches:
                total = sum(WIRE_FIXED_BYTES + wire[each] for each in range(row, end))
                most = f"{total} bytes; at most {max_message_bytes} (maxMessageSize)"
                if total <= max_message_bytes:
                    stored = sum(size[row:end])
                    most = f"{stored} bytes in the log; at most {max_unit_bytes} (mappedFileSizeCommitLog minus 8)"
                violation = f"batch {batch[row]!r} is {most}: make it smaller or pass --split-batches"
            if violation is not None:
                # Rows that are invalid on their own are already counted, with their own reason.
                bad.extend((each, each + 1, violation) for each in range(row, end) if reason[each] is None)
            else:
                for first, last in pairwise(boundaries):
                    units.append(SendUnit(first, last - first, topic[row], queue[row], sum(size[first:last])))
        row = end
    return units, bad


def as_rows(units: list[SendUnit]) -> pa.RecordBatch:
    """Describe each send unit as one row, with the columns that `counted_splits` takes."""
    parked = [unit.parked or (None, None) for unit in units]
    return pa.record_batch(
        {
            "topic": pa.array([unit.topic for unit in units], pa.string()),
            "size_bytes": pa.array([unit.size_bytes for unit in units], pa.int64()),
            "queue_id": pa.array([unit.queue_id for unit in units], pa.int64()),
            "places": pa.array([unit.rows for unit in units], pa.int64()),
            "parked_topic": pa.array([topic for topic, _ in parked], pa.string()),
            "parked_queue": pa.array([queue for _, queue in parked], pa.int64()),
        }
    )


def _queue(rows: pa.Table, row: int, topic: str | None, queues: Callable[[str], int]) -> int | None:
    if "queue_id" in rows.column_names and (given := rows.column("queue_id")[row].as_py()) is not None:
        return int(given)
    if (
        topic is not None
        and "shard" in rows.column_names
        and (shard := rows.column("shard")[row].as_py()) is not None
    ):
        return abs(shard) % queues(topic)  # equals Java's Math.abs(shard % queues)
    return None


def _parked(rows: pa.Table) -> list[tuple[str, int] | None]:
    if "parked_topic" not in rows.column_names:
        return [None] * rows.num_rows
    topics, queues = rows.column("parked_topic").to_pylist(), rows.column("parked_queue").to_pylist()
    return [None if topic is None else (topic, queue) for topic, queue in zip(topics, queues, strict=True)]


def _violation(topics: list, queues: list, reasons: list, name: str) -> str | None:
    if any(reason is not None for reason in reasons):
        return f"another message in batch {name!r} is invalid"
    if len(set(topics)) > 1:
        return (
            f"batch {name!r} spans {len(set(topics))} topics ({', '.join(sorted(set(topics)))}); expected one"
        )
    if len(set(queues)) > 1:
        return f"batch {name!r} has messages for different queues or priorities; expected one"
    if topics[0].startswith(RETRY_PREFIX):
        return f"batch {name!r} is for the retry topic {topics[0]}, which accepts only single messages"
    return None


def _split_points(
    wire: list[int], size: list[int], row: int, end: int, max_message_bytes: int, max_unit_bytes: int
) -> list[int]:
    """Return the row indexes at which to split a message batch so that each part fits the wire and storage size limits."""
    boundaries, total, stored = [row], 0, 0
    for each in range(row, end):
        bytes_on_wire = WIRE_FIXED_BYTES + wire[each]
        is_too_large = total + bytes_on_wire > max_message_bytes or stored + size[each] > max_unit_bytes
        if each > boundaries[-1] and is_too_large:
            boundaries.append(each)
            total, stored = 0, 0
        total += bytes_on_wire
        stored += size[each]
    return [*boundaries, end]
