"""Deliver a whole fetch batch to a listener that takes and returns a DataFrame. It is called on the driver."""

import time
from collections.abc import Callable
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.plugins.names import describe_exception
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.batch_outcome import FAILED, BatchOutcome
from commitlake.pipelines.messaging.consume.fetching.batches import POSITIONS, FetchBatch
from commitlake.pipelines.messaging.consume.listeners.holds import RequestedHold, requested_hold
from commitlake.pipelines.messaging.consume.statistics import CallDurations
from commitlake.pipelines.messaging.consume.status import RETRY_LATER, ConsumeStatus
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection
from commitlake.pipelines.storage.rocketmq.limits import ERROR_CHARS
from commitlake.pipelines.storage.store.sql_text import text_literal
from commitlake.pipelines.storage.views.bodies import is_compressed, with_decompressed_text
from commitlake.pipelines.storage.views.read import as_messages
from commitlake.pipelines.storage.views.retries import original_topic_sql
from commitlake.pipelines.times import system_time_ms

_INTEGERS = ("bigint", "int", "smallint", "tinyint")
_RESULT_TYPES = {"physical_offset": _INTEGERS, "status": ("string",), "delay_level": _INTEGERS}
_SUCCESSES = [status.name for status in ConsumeStatus if status.is_success]


def deliver_dataframe(
    batch: FetchBatch, function: Callable[..., Any], selection: Selection, max_unpacked_bytes: int
) -> BatchOutcome:
    """Call a listener with the columns of the view `messages`.

    It returns at most one row per message, with `physical_offset`, `status` (the name of a ConsumeStatus) and optionally
    `delay_level` and `error`. A message without a row has failed. If it raises RetryLater, no message is consumed.

    Raises:
        StoreError: If it returns anything else.
    """
    # With the statuses, this collects about 70 bytes per message of the batch.
    delivered = batch.rows.select(
        *POSITIONS.names,
        F.col("physical_offset").alias("source_offset"),
        "segment",
        "reconsume_times",
        "size_bytes",
        is_compressed().alias("is_compressed"),
    ).toArrow()
    messages = as_messages(batch.rows)
    if pc.any(delivered.column("is_compressed")).as_py():
        messages = with_decompressed_text(messages, max_unpacked_bytes)
    origin = F.expr(original_topic_sql(text_literal(selection.subscription.group)))
    topic = F.coalesce(F.when(F.col("topic").isin(*selection.retry_topics), origin), "topic")
    began = time.monotonic()
    try:
        statuses = _collect_statuses(function(messages.withColumn("topic", topic)))
    except Exception as failure:
        if (hold := requested_hold(failure)) is not None:
            return _held(delivered, hold)
        if isinstance(failure, ExceptionGroup):  # the job's error quotes the text, which would name no member
            raise ExceptionGroup(describe_exception(failure), failure.exceptions) from failure
        raise
    seconds = time.monotonic() - began
    failed = delivered.join(statuses, "source_offset").filter(~pc.field("status").isin(_SUCCESSES))
    columns = {
        **dict(zip(failed.column_names, failed.columns, strict=True)),
        "is_suspended": pa.repeat(False, failed.num_rows),
        "suspend_ms": pa.nulls(failed.num_rows, pa.int32()),
        "return_type": pc.if_else(failed.column("status").is_valid(), "FAILED", "RETURNNULL"),
        "error": failed.column("error").fill_null("listener returned no status"),
        "unique_key": pa.nulls(failed.num_rows, pa.string()),
        "traceback": pa.nulls(failed.num_rows, pa.string()),
        "failed_ms": pa.repeat(system_time_ms(), failed.num_rows),
    }
    return BatchOutcome(
        delivered.select(POSITIONS.names),
        pa.table(columns).select(FAILED.names).cast(FAILED),
        POSITIONS.empty_table(),
        pc.sum(delivered.column("size_bytes")).as_py() or 0,
        [seconds],
        durations=CallDurations.of(np.array([seconds])),
    )


def _held(delivered: pa.Table, requested: RequestedHold) -> BatchOutcome:
    """Block each queue at its first message."""
    ordered = delivered.sort_by("queue_offset")
    firsts = ordered.take(np.unique(ordered.column("queue").to_numpy(), return_index=True)[1])
    hold = {
        "is_suspended": True,
        "suspend_ms": requested.delay_ms,
        "return_type": RETRY_LATER,
        "error": requested.error,
        "failed_ms": system_time_ms(),
    }
    failed = pa.Table.from_pylist([row | hold for row in firsts.to_pylist()], FAILED)
    return BatchOutcome(firsts.select(POSITIONS.names), failed, POSITIONS.empty_table(), 0, [])


def _collect_statuses(returned: Any) -> pa.Table:
    """Validate a listener's result and collect `source_offset`, `status`, `delay_level` and `error`."""
    if not isinstance(returned, DataFrame) or not {"physical_offset", "status"} <= set(returned.columns):
        found = returned.columns if isinstance(returned, DataFrame) else type(returned).__name__
        raise _invalid_result(f"{found}; expected a DataFrame with the columns physical_offset and status")
    types = dict(returned.dtypes)
    for name, allowed in _RESULT_TYPES.items():
        if name in types and types[name] not in allowed:
            raise _invalid_result(f"{name} as {types[name]}; expected {' or '.join(allowed)}")
    error = F.concat(F.lit("listener returned "), "status")
    if types.get("error") == "string":
        error = F.coalesce(F.substring("error", 1, ERROR_CHARS), error)
    statuses = returned.select(
        F.col("physical_offset").cast("long").alias("source_offset"),
        "status",
        (F.col("delay_level") if "delay_level" in types else F.lit(0)).try_cast("int").alias("delay_level"),
        F.when(F.col("status").isin(_SUCCESSES), None).otherwise(error).alias("error"),
    ).toArrow()
    unknown = set(statuses.column("status").unique().to_pylist()) - {None, *ConsumeStatus.__members__}
    if unknown:
        raise _invalid_result(
            f"the status {min(unknown)!r}; expected one of {', '.join(ConsumeStatus.__members__)}"
        )
    counts = statuses.group_by("source_offset").aggregate([([], "count_all")]).drop_null()
    for row in counts.filter(pc.field("count_all") > 1).sort_by("source_offset").slice(0, 1).to_pylist():
        raise _invalid_result(
            f"{row['count_all']} rows for the message at {row['source_offset']}; expected one row per message. Check "
            "for a join on a key that is not unique"
        )
    return statuses


def _invalid_result(found: str) -> StoreError:
    return StoreError(
        f"The listener returned {found}. The current batch was not committed; fix the listener and run again.",
        code="LISTENER_RESULT_INVALID",
    )
