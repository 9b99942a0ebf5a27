"""Deliver a whole fetch batch to a listener that takes and returns a DataFrame. It is called on the driver."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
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
from commitlake.pipelines.messaging.consume.listeners.task_results import BatchStaging, is_large, run_tasks
from commitlake.pipelines.messaging.consume.statistics import CallDurations
from commitlake.pipelines.messaging.consume.status import RETRY_LATER, ConsumeStatus
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection
from commitlake.pipelines.storage.rocketmq.limits import ERROR_CHARS
from commitlake.pipelines.storage.store.scratch import in_bulk
from commitlake.pipelines.storage.store.sql_text import text_literal
from commitlake.pipelines.storage.views.bodies import is_compressed, with_decompressed_text
from commitlake.pipelines.storage.views.read import as_messages
from commitlake.pipelines.storage.views.retries import original_topic_sql
from commitlake.pipelines.times import system_time_ms

_INTEGERS = ("bigint", "int", "smallint", "tinyint")
_RESULT_TYPES = {"physical_offset": _INTEGERS, "status": ("string",), "delay_level": _INTEGERS}
_SUCCESSES = [status.name for status in ConsumeStatus if status.is_success]
# Bounds the temporary arrays of `_positions_in`.
_WORDS_AT_ONCE = 1_024


def deliver_dataframe(
    batch: FetchBatch,
    function: Callable[..., Any],
    selection: Selection,
    max_unpacked_bytes: int,
    staging: BatchStaging,
) -> BatchOutcome:
    """Call a listener with the columns of the view `messages`.

    It returns at most one row per message, with `physical_offset`, `status` (the name of a ConsumeStatus) and optionally
    `delay_level` and `error`. A message without a row has failed. If it raises RetryLater, no message is consumed.

    Raises:
        StoreError: If it returns anything else.
    """
    delivered = batch.rows.select(
        *POSITIONS.names,
        F.col("physical_offset").alias("source_offset"),
        "segment",
        "reconsume_times",
        "size_bytes",
        is_compressed().alias("is_compressed"),
    )
    ledger = _StagedLedger(delivered, staging) if is_large(batch) else _DriverLedger(delivered)
    messages = as_messages(batch.rows)
    if ledger.has_compressed:
        messages = with_decompressed_text(messages, max_unpacked_bytes)
    origin = F.expr(original_topic_sql(text_literal(selection.subscription.group)))
    topic = F.coalesce(F.when(F.col("topic").isin(*selection.retry_topics), origin), "topic")
    began = time.monotonic()
    try:
        ledger.record(_statuses(function(messages.withColumn("topic", topic))))
    except Exception as failure:
        if (hold := requested_hold(failure)) is not None:
            times = _times_since(began)
            return replace(_held(ledger.firsts(), hold), times=times)
        if isinstance(failure, ExceptionGroup):  # the job's error quotes the text, which would name no member
            raise ExceptionGroup(describe_exception(failure), failure.exceptions) from failure
        raise
    seconds, times = time.monotonic() - began, _times_since(began)
    return replace(
        ledger.failures(system_time_ms()),
        delivered=ledger.positions,
        size_bytes=ledger.size_bytes,
        task_seconds=[seconds],
        repeated_tasks=0,  # the tasks that find the failures run no code of the user's
        durations=CallDurations.of(np.array([seconds])),
        times=times,
    )


def _times_since(began: float) -> np.ndarray:
    cost_ms = round((time.monotonic() - began) * 1_000)
    return np.array([[system_time_ms() - cost_ms, cost_ms]])


class _Ledger(ABC):
    """The messages of a batch, and the statuses that the listener returns for them."""

    positions: pa.Table
    size_bytes: int
    has_compressed: bool

    @abstractmethod
    def record(self, statuses: DataFrame) -> None:
        """Run the listener's query, once. Raises StoreError for an unknown status, or two rows for one message."""

    @abstractmethod
    def failures(self, failed_ms: int) -> BatchOutcome:
        """Return an outcome that has only the failures."""

    @abstractmethod
    def firsts(self) -> pa.Table:
        """Return the first message of each queue."""


class _DriverLedger(_Ledger):
    """For a small batch. It collects about 70 bytes per message."""

    def __init__(self, delivered: DataFrame) -> None:
        self._delivered = delivered.toArrow()
        self.positions = self._delivered.select(POSITIONS.names)
        self.size_bytes = pc.sum(self._delivered.column("size_bytes")).as_py() or 0
        self.has_compressed = bool(pc.any(self._delivered.column("is_compressed")).as_py())

    def record(self, statuses: DataFrame) -> None:
        self._statuses = statuses.toArrow()
        unknown = set(self._statuses["status"].unique().to_pylist()) - {None, *ConsumeStatus.__members__}
        if unknown:
            raise _unknown_status(min(unknown))
        counts = self._statuses.group_by("source_offset").aggregate([([], "count_all")]).drop_null()
        if repeated := counts.filter(pc.field("count_all") > 1).sort_by("source_offset")[:1].to_pylist():
            raise _repeated_status(repeated[0]["source_offset"], repeated[0]["count_all"])

    def failures(self, failed_ms: int) -> BatchOutcome:
        rows = self._delivered.join(self._statuses, "source_offset")
        return _as_failures(rows.filter(~pc.field("status").isin(_SUCCESSES)), failed_ms)

    def firsts(self) -> pa.Table:
        ordered = self._delivered.sort_by("queue_offset")
        return ordered.take(np.unique(ordered.column("queue").to_numpy(), return_index=True)[1])


class _StagedLedger(_Ledger):
    """For a large batch. The statuses are staged, and the executors join them with the messages."""

    def __init__(self, delivered: DataFrame, staging: BatchStaging) -> None:
        self._delivered = in_bulk(delivered)
        self._staging = staging
        # Collects one row per 64 offsets of a queue, with a bitmap of those that are in the batch.
        words = (
            self._delivered.groupBy("queue", F.shiftright("queue_offset", 6).alias("word"))
            .agg(
                F.expr("bit_or(shiftleft(1L, int(queue_offset % 64)))").alias("bits"),
                F.sum("size_bytes").alias("size_bytes"),
                F.bool_or("is_compressed").alias("has_compressed"),
                F.bit_xor(F.xxhash64("source_offset")).alias("checksum"),
            )
            .toArrow()
        )
        self.positions = _positions_in(words)
        self.size_bytes = pc.sum(words.column("size_bytes")).as_py() or 0
        self.has_compressed = bool(pc.any(words.column("has_compressed")).as_py())
        self._checksum = int(np.bitwise_xor.reduce(words.column("checksum").to_numpy()))

    def record(self, statuses: DataFrame) -> None:
        self._statuses = self._staging.stage(statuses)
        status = F.col("status")
        unknown, rows, successes, checksum = self._statuses.agg(
            F.min(F.when(~status.isin(*ConsumeStatus.__members__), status)),
            F.count("*"),
            F.count_if(status.isin(*_SUCCESSES)),
            F.bit_xor(F.xxhash64("source_offset")),
        ).collect()[0]
        if unknown is not None:
            raise _unknown_status(unknown)
        # Equal counts and checksums show one row per message, which saves the shuffles in the common case.
        is_complete = (rows, checksum) == (self.positions.num_rows, self._checksum)
        self._has_failures = not is_complete or successes < rows
        if not is_complete:
            counts = self._statuses.dropna(subset="source_offset").groupBy("source_offset").count()
            if repeated := counts.where(F.col("count") > 1).orderBy("source_offset").take(1):
                raise _repeated_status(*repeated[0])

    def failures(self, failed_ms: int) -> BatchOutcome:
        if not self._has_failures:
            return BatchOutcome.combine([])
        rows = self._delivered.join(self._statuses, "source_offset", "left")
        failed = rows.where(F.isnull("status") | ~F.col("status").isin(*_SUCCESSES))
        return run_tasks(failed, partial(_failures_of_task, failed_ms), self._staging)

    def firsts(self) -> pa.Table:
        first = F.min_by(F.struct("*"), "queue_offset").alias("first")
        return self._delivered.groupBy("queue").agg(first).select("first.*").toArrow()


def _positions_in(words: pa.Table) -> pa.Table:
    """Expand bitmaps of 64 offsets to rows of POSITIONS."""
    parts = []
    for part in words.to_batches(_WORDS_AT_ONCE):
        bits = np.unpackbits(part["bits"].to_numpy().astype("<i8").view(np.uint8), bitorder="little")
        rows, places = np.nonzero(bits.reshape(-1, 64))
        columns = [part["queue"].to_numpy()[rows], part["word"].to_numpy()[rows] * 64 + places]
        parts.append(pa.record_batch(columns, schema=POSITIONS))
    return pa.Table.from_batches(parts, POSITIONS)


def _failures_of_task(failed_ms: int, batches: Iterable[pa.RecordBatch]) -> Iterator[BatchOutcome]:
    return (_as_failures(pa.table(batch), failed_ms) for batch in batches)


def _as_failures(failed: pa.Table, failed_ms: int) -> BatchOutcome:
    """Describe messages that are joined with a status other than success, or with none."""
    columns = {
        **dict(zip(failed.column_names, failed.columns, strict=True)),
        "is_suspended": pa.repeat(False, failed.num_rows),
        "suspend_ms": pa.nulls(failed.num_rows, pa.int32()),
        "return_type": pc.if_else(failed.column("status").is_valid(), "FAILED", "RETURNNULL"),
        "error": failed.column("error").fill_null("listener returned no status"),
        "unique_key": pa.nulls(failed.num_rows, pa.string()),
        "traceback": pa.nulls(failed.num_rows, pa.string()),
        "failed_ms": pa.repeat(failed_ms, failed.num_rows),
    }
    return replace(BatchOutcome.combine([]), failed=pa.table(columns).select(FAILED.names).cast(FAILED))


def _held(firsts: pa.Table, requested: RequestedHold) -> BatchOutcome:
    """Block each queue at its first message."""
    hold = {
        "is_suspended": True,
        "suspend_ms": requested.delay_ms,
        "return_type": RETRY_LATER,
        "error": requested.error,
        "failed_ms": system_time_ms(),
    }
    failed = pa.Table.from_pylist([row | hold for row in firsts.to_pylist()], FAILED)
    return BatchOutcome(firsts.select(POSITIONS.names), failed, POSITIONS.empty_table(), 0, [])


def _statuses(returned: Any) -> DataFrame:
    """Check the columns of a listener's result, and select `source_offset`, `status`, `delay_level` and `error`."""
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
    return returned.select(
        F.col("physical_offset").cast("long").alias("source_offset"),
        "status",
        (F.col("delay_level") if "delay_level" in types else F.lit(0)).try_cast("int").alias("delay_level"),
        F.when(F.col("status").isin(_SUCCESSES), None).otherwise(error).alias("error"),
    )


def _unknown_status(status: str) -> StoreError:
    return _invalid_result(f"the status {status!r}; expected one of {', '.join(ConsumeStatus.__members__)}")


def _repeated_status(source_offset: int, rows: int) -> StoreError:
    return _invalid_result(
        f"{rows} rows for the message at {source_offset}; expected one row per message. Check for a join on a key that "
        "is not unique"
    )


def _invalid_result(found: str) -> StoreError:
    return StoreError(
        f"The listener returned {found}. The current batch was not committed; fix the listener and run again.",
        code="LISTENER_RESULT_INVALID",
    )
