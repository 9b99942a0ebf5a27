"""Run the user's functions that decide whether transactions commit, on the executors, and report their failures."""

import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.plugins.call_runner import Call, CallFailure, CallRunner
from commitlake.pipelines.engine.plugins.isolation import IsolatedCode
from commitlake.pipelines.engine.plugins.names import text_of
from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.transaction.half_rows import HalfRows, summarize, total
from commitlake.pipelines.messaging.transaction.state import TransactionState
from commitlake.pipelines.storage.log.message import Columns, Message, StoredMessage
from commitlake.pipelines.storage.log.message_columns import message_columns
from commitlake.pipelines.storage.rocketmq.properties import stored_property
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.scratch import Scratch

Checker = Callable[[Message], TransactionState | None]

_ERRORS_SHOWN = 10
_ERROR_CHARS = 300
# A call reports its state by its index here. None stands for a call that was not allowed to start.
_STATES = (*(state.value for state in TransactionState), None)
_RESULT_COLUMNS = "physical_offset long, state string, error string, is_called boolean"


def call_for_states(
    context: JobContext,
    halves: DataFrame,
    function: Checker,
    label: str,
    timeout_seconds: float = 0,
    may_start: Callable[[], bool] = lambda: True,
    budget_seconds: float = math.inf,
    carried: Sequence[str] = (),
    scratch: Scratch | None = None,
) -> HalfRows:
    """Ask a user's function for the state of each uncommitted message. Returns `physical_offset`, `state` and `error`.

    The function is called once per message. A call that raises, crashes, times out or returns the wrong type yields
    UNKNOWN and a warning.

    Args:
        label: What to call the function in warnings.
        timeout_seconds: Limit per call; 0 for none.
        may_start: Asked on the executor right before each call. If it returns False, the message is skipped, and its
            `state` is null.
        budget_seconds: A task skips its remaining messages in the same way after this time, but always makes one call.
        carried: Further columns to return. They must be longs among the `message_columns`.
        scratch: Keep the result there instead of on the driver.

    Raises:
        StoreError: If the function cannot be loaded on the workers, so that it was not called at all.
    """
    placed = halves.withColumns(_target_columns())
    messages = placed.select(*message_columns(context.store.settings["maxUnpackedBytes"]))
    code = IsolatedCode.of(label, (function, may_start), timeout_seconds)
    schema = ", ".join([_RESULT_COLUMNS, *(f"{name} long" for name in carried)])
    calls = messages.mapInArrow(partial(_call_each, code, budget_seconds, carried), schema)
    states = calls.toArrow() if scratch is None else scratch.kept(calls)
    errors, distinct = _commonest_errors(states)
    if errors and not total(summarize(states, "is_called", least="physical_offset"), pc.field("is_called")):
        raise StoreError(errors[0]["error"], code="USER_CODE_FAILED_ON_WORKER")
    for row in errors:
        context.warn(
            f"The {label} failed for {plural(row['count'], 'transaction')} (first at offset "
            f"{row['physical_offset']}). A failure leaves a transaction open and uses up no check: {row['error']}"
        )
    if distinct > _ERRORS_SHOWN:
        context.warn(f"The {label} failed with {distinct - _ERRORS_SHOWN:,} more distinct errors.")
    return states


@per_application
def _target_columns() -> dict[str, Column]:
    """Show a half message in its target queue. Python then parses its properties only if the user's code reads them."""
    queue_id = F.coalesce(stored_property("REAL_QID"), F.col("queue_id").cast("string"))
    return {"topic": F.coalesce(stored_property("REAL_TOPIC"), "topic"), "queue_id": queue_id.try_cast("int")}


def _commonest_errors(states: HalfRows) -> tuple[list[dict[str, Any]], int]:
    """Return those errors with their `count` and first `physical_offset`, and the number of distinct errors."""
    if not isinstance(states, DataFrame):
        errors = summarize(states, "error", least="physical_offset").drop_null()
        return errors.sort_by([("count", "descending")])[:_ERRORS_SHOWN].to_pylist(), errors.num_rows
    failed = states.where(F.col("error").isNotNull()).groupBy("error")
    errors = failed.agg(F.count("*").alias("count"), F.min("physical_offset").alias("physical_offset"))
    commonest = [row.asDict() for row in errors.orderBy(F.desc("count")).take(_ERRORS_SHOWN)]
    return commonest, errors.count() if len(commonest) == _ERRORS_SHOWN else len(commonest)


def _call_each(
    code: IsolatedCode, budget_seconds: float, carried: Sequence[str], batches: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Raises nothing for the user's code, because Spark would retry the task and repeat its local transactions."""
    load_error, ends_at = None, None
    for batch in batches:
        is_first = ends_at is None
        ends_at = time.monotonic() + budget_seconds if ends_at is None else ends_at
        results: list[Any] = []
        try:
            if load_error is None:
                for result in code.call_each(partial(_bind, batch, ends_at, is_first), batch.num_rows):
                    results.append(result)
        except StoreError as failure:
            load_error = str(failure)
        left = batch.num_rows - len(results)
        unknown = TransactionState.UNKNOWN.value
        states = [_STATES[each] if isinstance(each, int) else unknown for each in results]
        yield pa.RecordBatch.from_pydict(
            {
                "physical_offset": batch.column("physical_offset"),
                "state": pa.array(states + [unknown] * left, pa.string()),
                "error": pa.array([*map(_error_of, results), *[load_error] * left], pa.string()),
                "is_called": pa.array([True] * len(results) + [False] * left, pa.bool_()),
                **{name: batch.column(name) for name in carried},
            }
        )
    code.unload()


def _error_of(result: int | CallFailure) -> str | None:
    if isinstance(result, int):
        return None
    return f"{result.error} (--check-timeout)" if result.is_timeout else result.error[:_ERROR_CHARS]


def _bind(
    batch: pa.RecordBatch,
    ends_at: float,
    is_first: bool,
    code: tuple[Checker, Callable[[], bool]],
    runner: CallRunner,
) -> Call:
    columns, (function, may_start) = Columns(batch), code

    def call(row: int) -> int | CallFailure:
        """Call the user's function with an uncommitted message."""
        if not may_start() or (time.monotonic() >= ends_at and not (is_first and row == 0)):
            return _STATES.index(None)
        half = StoredMessage.of(columns, row)
        if half.queue_id is None:
            return CallFailure("the half message's property REAL_QID is not a queue id")
        state = runner.invoke(function, half)
        if state is None or isinstance(state, TransactionState):
            return _STATES.index((state or TransactionState.UNKNOWN).value)
        return CallFailure(f"expected a TransactionState, got {type(state).__name__} {text_of(state)}")

    return call
