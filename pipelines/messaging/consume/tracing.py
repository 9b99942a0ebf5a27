"""Put RocketMQ trace messages for delivered messages."""

from itertools import count

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.messaging.consume.batch_outcome import BatchOutcome
from commitlake.pipelines.messaging.consume.fetching.batches import POSITIONS, FetchBatch
from commitlake.pipelines.messaging.consume.status import RETRY_LATER
from commitlake.pipelines.messaging.produce.put_traces import put_traces
from commitlake.pipelines.messaging.produce.trace import traces_of_consumption
from commitlake.pipelines.storage.log.append_ids import TRACE_PREFIX
from commitlake.pipelines.storage.log.redactions import without_erased
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.scratch import in_bulk
from commitlake.pipelines.storage.views.read import as_messages
from commitlake.schemas import ERASURES

# Makes each append's id unique, also across the polls of a consumer that keeps running.
_sequence = count(1)


def trace_deliveries(context: JobContext, group: str, batch: FetchBatch, outcome: BatchOutcome) -> None:
    """Append a record of each listener delivery to the trace topic."""
    if not outcome.delivered.num_rows:
        return
    spark, request_id = context.spark, f"{context.run_id}:{next(_sequence)}"
    delivered = batch.rows.where(_is_among(batch, outcome.delivered))
    if not (newest := context.store.snapshot()).is_empty(ERASURES):  # a trace quotes its message's keys
        delivered = without_erased(delivered, newest.read(ERASURES))
    # RocketMQ's traces have no code for RetryLater.
    return_types = pc.replace_substring(outcome.failed["return_type"], RETRY_LATER, "EXCEPTION")
    returned = pa.table({"physical_offset": outcome.failed["source_offset"], "return_type": return_types})
    failed = spark.createDataFrame(returned.combine_chunks())
    if (staged := outcome.staged.rows) is None:
        failed = F.broadcast(failed)
    else:
        delivered, failed = in_bulk(delivered), failed.union(staged.select("source_offset", "return_type"))
    messages = as_messages(delivered).join(failed, "physical_offset", "left")
    cost_ms = round(sum(outcome.task_seconds) * 1_000 / outcome.delivered.num_rows)
    traces = traces_of_consumption(messages, group, request_id, context.now_ms, cost_ms)
    try:
        put_traces(context, traces, f"{TRACE_PREFIX}{request_id}")
    except Exception as failure:
        if context.is_interruption(failure):
            raise
        # Failing here would redeliver the batch on every run.
        context.warn(f"Delivered messages were not traced: {describe_failure(failure)}")


def _is_among(batch: FetchBatch, positions: pa.Table) -> Column:
    """Match a batch's rows by queue and offset. A join would have the driver collect the positions for its broadcast."""
    queues, offsets = (positions.column(name).to_numpy() for name in POSITIONS.names)
    starts, width = np.array([each.from_offset for each in batch.ranges], np.int64), len(batch.ranges)
    keys = np.sort((offsets - starts[queues]) * width + queues)
    return search(keys, batch.distance() * width + F.col("queue")) >= 0
