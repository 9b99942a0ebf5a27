"""Put RocketMQ trace messages for delivered messages."""

from itertools import count

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import number_at, search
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
    rows = batch.rows
    if not (newest := context.store.snapshot()).is_empty(ERASURES):  # a trace quotes its message's keys
        rows = without_erased(rows, newest.read(ERASURES))
    # RocketMQ's traces have no code for RetryLater.
    return_types = pc.replace_substring(outcome.failed["return_type"], RETRY_LATER, "EXCEPTION")
    returned = pa.table({"physical_offset": outcome.failed["source_offset"], "return_type": return_types})
    failed = spark.createDataFrame(returned.combine_chunks())
    if (staged := outcome.staged.rows) is None:
        failed = F.broadcast(failed)
    else:
        rows, failed = in_bulk(rows), failed.union(staged.select("source_offset", "return_type"))
    messages = _with_times(as_messages(rows), batch, outcome).join(failed, "physical_offset", "left")
    if context.fixed_now_ms is not None:
        messages = messages.withColumn("start_ms", F.lit(context.fixed_now_ms))
    traces = traces_of_consumption(messages, group, request_id)
    try:
        put_traces(context, traces, f"{TRACE_PREFIX}{request_id}")
    except Exception as failure:
        if context.is_interruption(failure):
            raise
        # Failing here would redeliver the batch on every run.
        context.warn(f"Delivered messages were not traced: {describe_failure(failure)}")


def _with_times(messages: DataFrame, batch: FetchBatch, outcome: BatchOutcome) -> DataFrame:
    """Keep a batch's delivered messages, and add their call's `start_ms` and `cost_ms`.

    It searches arrays, because a join would have the driver collect the positions for its broadcast.
    """
    queues, offsets = (outcome.delivered.column(name).to_numpy() for name in POSITIONS.names)
    starts, width = np.array([each.from_offset for each in batch.ranges], np.int64), len(batch.ranges)
    keys = (offsets - starts[queues]) * width + queues
    order = np.argsort(keys)
    start_ms, cost_ms = np.broadcast_to(outcome.times, (len(keys), 2))[order].T
    index = F.col("call")
    found = batch.with_queue(messages).withColumn(
        "call", search(keys[order], batch.distance() * width + F.col("queue"))
    )
    return found.where(index >= 0).withColumns(
        {"start_ms": number_at(start_ms, index), "cost_ms": number_at(cost_ms, index)}
    )
