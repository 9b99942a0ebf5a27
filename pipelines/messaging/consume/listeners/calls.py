"""Call a listener once, with its hooks, and interpret the result (docs/rocketmq/consume-filter-ha.md 2.6)."""

import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any

from commitlake.pipelines.engine.plugins.call_runner import Call, CallFailure, CallRunner, CallTimeout
from commitlake.pipelines.engine.plugins.names import describe_exception, text_of
from commitlake.pipelines.engine.plugins.signatures import Slot, context_argument, signature_of, with_slot
from commitlake.pipelines.engine.plugins.tracebacks import Tracebacks
from commitlake.pipelines.messaging.consume.listeners.holds import requested_hold
from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.messaging.consume.status import (
    RETRY_LATER,
    ConsumeContext,
    ConsumeMessageContext,
    ConsumeStatus,
)
from commitlake.pipelines.storage.log.message import StoredMessage
from commitlake.pipelines.storage.rocketmq.limits import ERROR_CHARS
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.times import system_time_ms

# The delay level after a timeout, as in RocketMQ's cleanup of expired messages.
LEVEL_AFTER_TIMEOUT = 3
_CONTEXT_FIELDS = ("ack_index", "delay_level_when_next_consume", "suspend_current_queue_time_millis")
CONTEXT = context_argument(ConsumeContext)
# The result of a call that acknowledged all its messages.
ALL_SUCCEEDED = 0
# Builds the messages of a call, from its number and their CONSUME_START_TIME.
MessageReader = Callable[[int, int | None], list[StoredMessage]]


@dataclass(frozen=True)
class Listener:
    """The user's listener and hook.

    Attributes:
        context_slot: Where the function takes a ConsumeContext.
        fixed_now_ms: The job's clock if it is fixed; None for the system clock.
    """

    function: Callable[..., Any]
    context_slot: Slot = None
    hook: Any = None
    fixed_now_ms: int | None = None


@dataclass(frozen=True)
class ListenerOutcome:
    """The result of a listener call in which the messages after position `ack_index` in the call's list failed.

    Attributes:
        return_type: SUCCESS, TIME_OUT, EXCEPTION, RETURNNULL, FAILED or RETRY_LATER.
        traceback: Set for the first exception from each place in a series of calls.
        is_invalid: The return value indicates a bug in the listener rather than a bad message.
        suspend_ms: The pause that the listener has asked for, or -1.
        hold_ms: How long RetryLater holds the group, or 0.
    """

    ack_index: int
    delay_level: int = 0
    return_type: str = "SUCCESS"
    error: str | None = None
    traceback: str | None = None
    is_invalid: bool = False
    suspend_ms: int = -1
    hold_ms: int = 0
    ended_ms: int = field(default_factory=system_time_ms)

    @classmethod
    def of(cls, failure: CallFailure) -> ListenerOutcome:
        """Return the outcome of a call that timed out or crashed."""
        if failure.is_timeout:
            return cls(-1, LEVEL_AFTER_TIMEOUT, "TIME_OUT", failure.error)
        return cls(-1, 0, "EXCEPTION", failure.error)


@lru_cache(maxsize=1)
def _failure(
    level: int, return_type: str, error: str, traceback: str | None, ended_ms: int
) -> ListenerOutcome:
    """Return one object for equal failures in a row, so that the journal stores it once."""
    return ListenerOutcome(-1, level, return_type, error, traceback, ended_ms=ended_ms)


def listener_call(
    listener: Listener,
    runner: CallRunner,
    group: str,
    options: CallOptions,
    messages_of: MessageReader,
    stops_if_invalid: bool,
) -> Callable[[int], ListenerOutcome | int]:
    """Return a function that makes the call with a given number. After an invalid result, it can stop the series."""
    function, hook, fixed_now_ms = listener.function, listener.hook, listener.fixed_now_ms
    takes_context, takes_list = listener.context_slot is not None, options.batch_size > 1
    if takes_context:
        function = with_slot(function, listener.context_slot)
    before = getattr(hook, "consume_message_before", None)
    after = getattr(hook, "consume_message_after", None)
    default_context = ConsumeContext(group, "", 0)
    invoke, is_orderly, success = runner.invoke, options.orderly, ConsumeStatus.CONSUME_SUCCESS
    tracebacks = Tracebacks()

    def start_ms() -> int:
        return system_time_ms() if fixed_now_ms is None else fixed_now_ms

    def outcome_of_exception(
        failure: BaseException, context: ConsumeContext, number: int, messages: list[StoredMessage]
    ) -> ListenerOutcome:
        if (hold := requested_hold(failure)) is not None:
            runner.stop_after(number)
            is_partial = _context_error(context) is None and 0 <= context.ack_index < len(messages) - 1
            ack_index = context.ack_index if is_partial else -1
            error = hold.error
            if (
                name := options.fair_by
            ) is not None:  # for the log, because the store has only the key's hash
                error = f"{name}={messages[0].properties.get(name)!r:.100}\n{error}"
            return ListenerOutcome(ack_index, 0, RETRY_LATER, error, hold_ms=hold.delay_ms)
        level = 0 if takes_context and _context_error(context) else context.delay_level_when_next_consume
        error = describe_exception(failure)[:ERROR_CHARS]
        return _failure(level, "EXCEPTION", error, tracebacks.first(failure), system_time_ms())

    def call(number: int) -> ListenerOutcome | int:
        # Only RocketMQ's concurrent service sets CONSUME_START_TIME, and it does so after the hook.
        messages = messages_of(number, None if is_orderly or hook is not None else start_ms())
        first, context, status = messages[0], default_context, None
        if takes_context:
            context = ConsumeContext(group, first.topic, first.queue_id or 0)
        if hook is not None:
            hook_context = ConsumeMessageContext(group, first.topic, first.queue_id or 0, list(messages))
            runner.notify(before, hook_context)
            now_ms = start_ms()
            if not is_orderly:
                for message in messages:
                    message.start_consuming(now_ms)
        outcome: ListenerOutcome | int
        try:
            argument = list(messages) if takes_list else first
            status = invoke(function, argument, context) if takes_context else invoke(function, argument)
        except CallTimeout as timeout:
            outcome = ListenerOutcome.of(CallFailure.timeout(runner.limit_seconds))
            outcome = replace(outcome, traceback=tracebacks.first(timeout.__context__))
        except BaseException as failure:  # even SystemExit fails only its call
            outcome = outcome_of_exception(failure, context, number, messages)
        else:
            is_plain_success = status is success and not takes_context
            outcome = ALL_SUCCEEDED if is_plain_success else _interpret(status, context, len(messages))
            if stops_if_invalid and type(outcome) is ListenerOutcome and outcome.is_invalid:
                runner.stop()
        if takes_context and type(outcome) is ListenerOutcome and _context_error(context) is None:
            outcome = replace(outcome, suspend_ms=context.suspend_current_queue_time_millis)
        if after is not None:
            runner.record(number, outcome)  # a hook that crashes must not fail the messages
            return_type = outcome.return_type if isinstance(outcome, ListenerOutcome) else "SUCCESS"
            hook_context.return_type = return_type
            hook_context.success = return_type == "SUCCESS"
            if status is not None and return_type in ("SUCCESS", "FAILED"):
                hook_context.status = status.value
            runner.notify(after, hook_context)
        return outcome

    return call


def bind_refusal(error: str, listener: Listener, runner: CallRunner) -> Call:
    """Return a function that dead-letters the messages of a call, without invoking the listener."""
    return runner.noting_starts(lambda _: ListenerOutcome(-1, -1, "EXCEPTION", error))


def _interpret(status: Any, context: ConsumeContext, messages: int) -> ListenerOutcome | int:
    if status is not None and not isinstance(status, ConsumeStatus):
        expected = "expected ConsumeStatus.CONSUME_SUCCESS or another ConsumeStatus"
        return ListenerOutcome(
            -1, 0, "EXCEPTION", f"listener returned {status!r:.200}; {expected}", is_invalid=True
        )
    if (error := _context_error(context)) is not None:
        return ListenerOutcome(-1, 0, "EXCEPTION", error)
    level = context.delay_level_when_next_consume
    if status is None:
        return ListenerOutcome(-1, level, "RETURNNULL", "listener returned None")
    if not status.is_success:
        return _failure(level, "FAILED", f"listener returned {status.name}", None, system_time_ms())
    if context.ack_index >= messages - 1:
        return ALL_SUCCEEDED
    return ListenerOutcome(
        max(context.ack_index, -1), level, error="listener did not acknowledge it (ack_index)"
    )


def _context_error(context: ConsumeContext) -> str | None:
    for name in _CONTEXT_FIELDS:
        value = getattr(context, name)
        if type(value) is not int or abs(value) > INT_MAX:
            return f"context.{name} is {text_of(value)[:100]}; expected a 32-bit integer"
    return None


def takes_a_dataframe(function: Callable[..., Any]) -> bool:
    """Return whether a listener's first parameter is annotated as a DataFrame."""
    signature = signature_of(function)
    parameters = list(signature.parameters.values()) if signature else []
    annotations = ["DataFrame", "pyspark.sql.DataFrame"]
    if "pyspark.sql" in sys.modules:
        annotations.append(sys.modules["pyspark.sql"].DataFrame)
    return bool(parameters) and parameters[0].annotation in annotations
