"""Run the user's functions that decide whether transactions commit, on the executors, and report their failures."""

import signal
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import pyarrow as pa
from pyspark.sql import DataFrame

from commitlake.pipelines.engine.plugins.loading import describe_exception, reraise_interrupt, text_of
from commitlake.pipelines.messaging.transaction.state import TransactionState
from commitlake.pipelines.storage.log.message import Message, StoredMessage, message_columns, messages_of
from commitlake.pipelines.storage.store.context import JobContext

Checker = Callable[[Message], TransactionState | None]

_ERRORS_SHOWN = 10
_ERROR_CHARS = 300


class _CallTimeout(BaseException):
    """Interrupts user code. It is not an Exception, so that a retry loop in that code does not swallow it."""


def call_for_states(
    context: JobContext, halves: DataFrame, function: Checker, label: str, timeout_seconds: float = 0
) -> pa.Table:
    """Ask a user's function for the state of each uncommitted message. Returns `physical_offset`, `state` and `error`.

    A call that raises, times out or returns the wrong type yields UNKNOWN and a warning.

    Args:
        label: What to call the function in warnings.
        timeout_seconds: Limit per call; 0 for none.
    """

    def call_each(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            results = [_call(function, message, timeout_seconds) for message in messages_of(batch)]
            yield pa.RecordBatch.from_pydict(
                {
                    "physical_offset": batch.column("physical_offset"),
                    "state": pa.array([state.value for state, _ in results], pa.string()),
                    "error": pa.array([error and error[:_ERROR_CHARS] for _, error in results], pa.string()),
                }
            )

    messages = halves.select(*message_columns(context.store.settings["maxUnpackedBytes"]))
    states = messages.mapInArrow(call_each, "physical_offset long, state string, error string").toArrow()
    errors = states.drop_null().group_by("error").aggregate([([], "count_all"), ("physical_offset", "min")])
    for row in errors.sort_by([("count_all", "descending")]).slice(0, _ERRORS_SHOWN).to_pylist():
        context.warn(
            f"The {label} failed for {row['count_all']:,} half messages (first at offset {row['physical_offset_min']}), "
            f"which remain unresolved: {row['error']}"
        )
    if errors.num_rows > _ERRORS_SHOWN:
        context.warn(f"The {label} failed with {errors.num_rows - _ERRORS_SHOWN:,} more distinct errors.")
    return states


def _call(
    function: Checker, half: StoredMessage, timeout_seconds: float
) -> tuple[TransactionState, str | None]:
    """Call the user's function with an uncommitted message, shown in its target topic. Return the state and any error."""
    try:
        topic = half.properties.get("REAL_TOPIC", half.topic)
        message = half.placed(topic, int(half.properties.get("REAL_QID", half.queue_id or 0)))
        with _time_limit(timeout_seconds):
            state: object = function(message)
    except _CallTimeout:
        return TransactionState.UNKNOWN, f"timed out after {timeout_seconds:g} seconds (--check-timeout)"
    except BaseException as failure:
        reraise_interrupt(failure)
        return TransactionState.UNKNOWN, describe_exception(failure)
    if state is None or isinstance(state, TransactionState):
        return state or TransactionState.UNKNOWN, None
    return (
        TransactionState.UNKNOWN,
        f"expected a TransactionState, got {type(state).__name__} {text_of(state)}",
    )


@contextmanager
def _time_limit(seconds: float) -> Iterator[None]:
    """Interrupt the Python worker's main thread after `seconds`.

    A signal, unlike a watchdog thread, keeps thread-bound connections usable and leaves no call running in the background.
    """
    if not seconds:
        yield
        return

    def interrupt(*_: object) -> None:
        raise _CallTimeout

    previous = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)
