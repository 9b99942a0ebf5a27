"""The log's tail joins the rows of its pulls."""

from dataclasses import replace

import pyarrow as pa

from commitlake.pipelines.messaging.consume.fetching.batches import QueueRange
from commitlake.pipelines.messaging.consume.fetching.tail import _Pull, _rows_in
from commitlake.pipelines.storage.store.log_offsets import EMPTY_LOG_OFFSETS

QUEUE = ("T", 0)


def test_range_spans_pulls_by_the_driver_and_by_a_query():
    """With spark.sql.execution.arrow.useLargeVarTypes, only the query returns large types."""

    def pull(offset, kind):
        rows = pa.record_batch({"queue_offset": [offset], "stored_body": pa.array([b"%d" % offset], kind)})
        return _Pull(replace(EMPTY_LOG_OFFSETS, next_queue_offsets={QUEUE: offset}), {QUEUE: rows}, {})

    pulls = [pull(0, pa.binary()), pull(1, pa.large_binary())]
    rows = _rows_in(pulls, QueueRange(QUEUE, 0, 2))
    assert rows.to_pydict() == {"queue_offset": [0, 1], "stored_body": [b"0", b"1"]}
