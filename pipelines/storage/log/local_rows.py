"""Number a few rows that the driver holds, from the ranges that `place` has reserved. `offset_columns` does so in a job."""

from itertools import count

import numpy as np
import pyarrow as pa

from commitlake.pipelines.engine.runtime.row_functions import with_values
from commitlake.pipelines.storage.log.count import (
    NO_QUEUE,
    chosen_queues,
    extra_digits,
    is_parked,
    topic_codes,
)
from commitlake.pipelines.storage.log.place import Placement, SplitStarts


def with_local_offsets(rows: pa.Table, placement: Placement, append_id: str) -> pa.Table:
    """Add the columns of `with_offsets` and those that `stamped_log_rows` needs, to one split of valid single messages."""
    [starts], [batch] = placement.splits.values(), rows.combine_chunks().to_batches()
    chosen = _target_queues(batch, starts, placement)
    topics, queue_ids, sizes = batch["topic"].to_pylist(), chosen.tolist(), batch["size_bytes"].to_numpy()
    if (parked := is_parked(batch)) is not None:
        sizes = sizes + np.where(parked, extra_digits(chosen), 0)
        for row in np.flatnonzero(parked).tolist():
            topics[row], queue_ids[row] = (
                batch["parked_topic"][row].as_py(),
                batch["parked_queue"][row].as_py(),
            )

    next_offsets, queue_offsets = {queue: taken.start for queue, taken in starts.queues.items()}, []
    places = batch["places"].to_pylist() if "places" in batch.column_names else [1] * batch.num_rows
    for queue, taken in zip(zip(topics, queue_ids, strict=True), places, strict=True):
        queue_offsets.append(next_offsets[queue])
        next_offsets[queue] += taken
    assert all(next_offsets[queue] == taken.end for queue, taken in starts.queues.items()), (
        "no queue has a gap"
    )

    bytes_before = np.cumsum(sizes, dtype=np.int64) - sizes
    gaps = placement.roll_gaps[np.searchsorted(placement.roll_bytes, bytes_before, side="right") - 1]
    return with_values(
        rows,
        input_row=np.arange(*starts.rows),
        physical_offset=bytes_before + gaps,
        size_bytes=sizes.astype(np.int32),
        queue_id=np.array(queue_ids, np.int32),
        queue_offset=np.array(queue_offsets, np.int64),
        chosen_queue_id=chosen.astype(np.int32),
        store_timestamp=placement.log_offsets.last_store_timestamp,
        append_seq=placement.log_offsets.append_seq,
        append_id=append_id,
    )


def _target_queues(batch: pa.RecordBatch, starts: SplitStarts, placement: Placement) -> np.ndarray:
    """Return each row's queue in its target topic: the one that it names, or the next by round robin."""
    codes, topics = topic_codes(batch["topic"])
    named = chosen_queues(batch, codes, topics, placement.queue_nums.__getitem__)
    chosen = np.full(batch.num_rows, NO_QUEUE) if named is None else named.copy()
    turns = {topic: count(taken.start) for topic, taken in starts.turns.items()}
    for row in np.flatnonzero(chosen == NO_QUEUE):
        topic = topics[codes[row]]
        chosen[row] = next(turns[topic]) % placement.queue_nums[topic]
    return chosen
