"""Decide which log records hold their keys. The driver and the executors both call this, so it needs no Spark."""

from collections.abc import Iterable, Iterator

import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.messaging.unique.rule import State
from commitlake.pipelines.storage.metadata.unique_windows import Windows
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC, HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC

# A request that holds its key has no `content`, and its time in `cancelled_ms`.
RECORDS = pa.schema(
    {
        "name": pa.string(),
        "content": pa.int64(),
        "topic": pa.string(),
        "real_topic": pa.string(),
        "source_offset": pa.int64(),
        "origin_offset": pa.int64(),
        "cancelled_ms": pa.int64(),
        "queue_offset": pa.int64(),
        "store_timestamp": pa.int64(),
        "due_ms": pa.int64(),
        "append_id": pa.string(),
    }
)
# A record's name and offsets, and the fields of its `Holder`. `state` is the value of a `State`, or null if it holds no key.
STATES = pa.schema(
    {
        "name": pa.string(),
        "source_offset": pa.int64(),
        "origin_offset": pa.int64(),
        "content": pa.int64(),
        "cancelled_ms": pa.int64(),
        "state": pa.string(),
        "timer_ms": pa.int64(),
    }
)


def record_states(records: pa.Table, windows: Windows, now_ms: int) -> pa.Table:
    """Return a row of STATES for each of the RECORDS.

    A key is held while its message waits, and for the window after the message has arrived in its topic. A cancelled
    scheduled message counts as having arrived when it was due. A request to cancel is due when it is put.

    Args:
        records: They also need `is_cancelled`, which is null unless the record is of a scheduled or half message, and
            no later record has replaced or ended it.
    """
    topic, stored_ms, due_ms = records["topic"], records["store_timestamp"], records["due_ms"]
    topic_number = pc.index_in(records["real_topic"], pa.array(list(windows), pa.string()))
    expired_ms = pa.array([now_ms - ms for ms in windows.values()], pa.int64()).take(topic_number)
    is_cancelled = pc.or_(records["is_cancelled"].fill_null(False), records["cancelled_ms"].is_valid())
    arrived_ms = pc.if_else(is_cancelled, pc.max_element_wise(stored_ms, due_ms), stored_ms)
    is_parked = pc.is_in(topic, pa.array([HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC]))
    is_held = pc.if_else(
        pc.and_not(is_parked, is_cancelled),
        records["is_cancelled"].is_valid(),
        pc.greater(arrived_ms, expired_ms),
    )
    is_open = pc.is_in(topic, pa.array([HALF_TOPIC, DISCARD_TOPIC]))
    state = pc.if_else(is_open, State.OPEN.value, State.COMMITTED.value)
    state = pc.if_else(is_cancelled, State.CANCELLED.value, state)
    timer_ms = pc.if_else(pc.equal(topic, TIMER_TOPIC), due_ms, None)
    columns = [*records.select(STATES.names[:5]).columns, pc.if_else(is_held, state, None), timer_ms]
    return pa.table(columns, schema=STATES)


def states_in(batches: Iterable[pa.RecordBatch], windows: Windows, now_ms: int) -> Iterator[pa.RecordBatch]:
    """Apply `record_states` in `mapInArrow`."""
    for batch in batches:
        yield from record_states(pa.table(batch), windows, now_ms).to_batches()
