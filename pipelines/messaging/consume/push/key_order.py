"""With `newest_only`, keep the calls for the same keys from overlapping. The buffered rows then have `key_hash`.

Two sets of keys with the same hash only wait for each other. The same keys in two topics are unrelated.
"""

from collections.abc import Iterable, Sequence
from itertools import chain

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.messaging.consume.push.work import BufferedQueue, Chunk


def share_keys(some: Sequence[pa.RecordBatch], others: Sequence[pa.RecordBatch]) -> bool:
    """Return whether a message of `some` has the same keys as one of `others`."""
    return bool(np.isin(_hashes(some), _hashes(others)).any())


def await_same_keys(queue: BufferedQueue, rows: pa.RecordBatch, chunks: Iterable[Chunk]) -> None:
    """Block a queue at the first of its new messages whose keys are in a process, until that chunk has ended."""
    for chunk in chunks:
        same = rows.filter(
            pc.is_in(rows["key_hash"], pa.array(_hashes(chain.from_iterable(chunk.identities))))
        )
        if same.num_rows:
            first = same["queue_offset"][0].as_py()
            queue.awaited[chunk] = min(first, queue.awaited.get(chunk, first))


def _hashes(batches: Iterable[pa.RecordBatch]) -> np.ndarray:
    return np.concatenate(
        [np.empty(0, np.int64), *(each["key_hash"].drop_null().to_numpy() for each in batches)]
    )
