"""Call a listener once, with its hooks and timeout, and interpret the result (docs/rocketmq/consume-filter-ha.md 2.6)."""

import inspect
import pickle
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from commitlake.pipelines.engine.plugins.loading import (
    call_hook,
    describe_exception,
    reraise_interrupt,
    text_of,
)
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.messaging.consume.status import (
    ALL,
    ConsumeContext,
    ConsumeMessageContext,
    ConsumeStatus,
)
from commitlake.pipelines.messaging.retry.failures import ERROR_CHARS
from commitlake.pipelines.storage.log.message import StoredMessage
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX

# The delay level after a timeout, as in RocketMQ's cleanup of expired messages.
LEVEL_AFTER_TIMEOUT = 3
# The timer fires this often per timeout period, and at least once per second.
CHECKS_PER_TIMEOUT = 20


class ListenerTimeout(BaseException):
    """Interrupts a listener at its timeout. Not an Exception, so that the listener's `except Exception` lets it pass."""


@dataclass(frozen=True)
class PickledListener:
    """The user's listener and its call options, serialized for a Spark worker.

    Attributes:
        code: The pickled listener and hook. Only the process that calls them unpickles them.
        fixed_now_ms: The job's clock if it is fixed; None for the system clock.
    """

    code: bytes
    group: str
    options: CallOptions
    fixed_now_ms: int | None = None


@dataclass(frozen=True)
class ListenerOutcome:
    """The result of one listener call. The messages after position `ack_index` in the call's list failed.

    Attributes:
        return_type: SUCCESS, TIME_OUT, EXCEPTION, RETURNNULL or FAILED.
        has_crashed: The listener's process died.
    """

    ack_index: int
    delay_level: int = 0
    return_type: str = "SUCCESS"
    error: str | None = None
    has_crashed: bool = False


ALL_SUCCEEDED = ListenerOutcome(ALL)
Call = Callable[[Sequence[StoredMessage]], ListenerOutcome]


def timed_out(seconds: float) -> ListenerOutcome:
    """Return the outcome of a call that exceeded its timeout."""
    return ListenerOutcome(-1, LEVEL_AFTER_TIMEOUT, "TIME_OUT", f"took longer than {seconds:g} s")


def invalid_result(found: str) -> StoreError:
    """Build the error for a return value that indicates a bug in the listener rather than a bad message."""
    return StoreError(
        f"The listener returned {found}. The current batch was not committed; fix the listener and run again.",
        code="LISTENER_RESULT_INVALID",
    )


@contextmanager
def open_listener(listener: PickledListener, *, in_threads: bool = False) -> Iterator[Call]:
    """Load a listener and yield a function that calls it with messages of one queue.

    Args:
        in_threads: The function will be called from other threads, where a timeout cannot interrupt it.
    """
    function, hook = pickle.loads(listener.code)
    options = listener.options
    takes_context, takes_list = _takes_context(function), options.batch_size > 1
    before, after = (
        getattr(hook, "consume_message_before", None),
        getattr(hook, "consume_message_after", None),
    )
    alarm = _Alarm(options.timeout_seconds, is_enabled=not in_threads)
    default_context = ConsumeContext(listener.group, "", 0)

    def call(messages: Sequence[StoredMessage]) -> ListenerOutcome:
        first, context, status = messages[0], default_context, None
        if takes_context:
            context = ConsumeContext(listener.group, first.topic, first.queue_id or 0)
        if hook is not None:
            hook_context = ConsumeMessageContext(
                listener.group, first.topic, first.queue_id or 0, list(messages)
            )
            call_hook(before, hook_context)
        if not options.orderly:  # only RocketMQ's concurrent service sets CONSUME_START_TIME
            now_ms = time.time_ns() // 1_000_000 if listener.fixed_now_ms is None else listener.fixed_now_ms
            for message in messages:
                message.start_consuming(now_ms)
        try:
            deadline = alarm.deadline = time.monotonic() + options.timeout_seconds
            try:
                argument = list(messages) if takes_list else first
                status = function(argument, context) if takes_context else function(argument)
            finally:
                alarm.deadline = None
                if in_threads and time.monotonic() > deadline:
                    raise ListenerTimeout
        except ListenerTimeout:
            outcome = timed_out(options.timeout_seconds)
        except BaseException as failure:
            reraise_interrupt(failure)
            level = 0 if _context_error(context) else context.delay_level_when_next_consume
            outcome = ListenerOutcome(-1, level, "EXCEPTION", describe_exception(failure)[:ERROR_CHARS])
        else:
            is_plain_success = status is ConsumeStatus.CONSUME_SUCCESS and not takes_context
            outcome = ALL_SUCCEEDED if is_plain_success else _interpret(status, context, len(messages))
        if hook is not None:
            hook_context.return_type, hook_context.success = (
                outcome.return_type,
                outcome.return_type == "SUCCESS",
            )
            if status is not None and outcome.return_type in ("SUCCESS", "FAILED"):
                hook_context.status = status.value
            call_hook(after, hook_context)
        return outcome

    try:
        yield call
    finally:
        alarm.stop()


def _interpret(status: Any, context: ConsumeContext, messages: int) -> ListenerOutcome:
    if status is not None and not isinstance(status, ConsumeStatus):
        raise invalid_result(
            f"{status!r:.200}; expected ConsumeStatus.CONSUME_SUCCESS, another ConsumeStatus or None"
        )
    if (error := _context_error(context)) is not None:
        return ListenerOutcome(-1, 0, "EXCEPTION", error)
    level = context.delay_level_when_next_consume
    if status is None:
        return ListenerOutcome(-1, level, "RETURNNULL", "listener returned None")
    if not status.is_success:
        return ListenerOutcome(-1, level, "FAILED", f"listener returned {status.name}")
    if context.ack_index >= messages - 1:
        return ALL_SUCCEEDED
    return ListenerOutcome(
        max(context.ack_index, -1), level, error="listener did not acknowledge it (ack_index)"
    )


def _context_error(context: ConsumeContext) -> str | None:
    for name in ("ack_index", "delay_level_when_next_consume"):
        value = getattr(context, name)
        if type(value) is not int or abs(value) > INT_MAX:
            return f"context.{name} is {text_of(value)[:100]}; expected a 32-bit integer"
    return None


def _takes_context(function: Callable[..., Any]) -> bool:
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return False
    positional = [p for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    return len(positional) > 1 or any(p.kind == p.VAR_POSITIONAL for p in parameters)


class _Alarm:
    """Raises ListenerTimeout in the main thread once `deadline` has passed, so that a hung listener cannot block a queue.

    It uses one periodic timer, because setting a timer per call would cost as much as a fast listener.
    """

    def __init__(self, timeout_seconds: float, is_enabled: bool) -> None:
        self.deadline: float | None = None
        self._is_enabled = is_enabled and threading.current_thread() is threading.main_thread()
        if self._is_enabled:
            signal.signal(signal.SIGALRM, self._check)
            interval_seconds = min(max(timeout_seconds / CHECKS_PER_TIMEOUT, 0.01), 1.0)
            signal.setitimer(signal.ITIMER_REAL, interval_seconds, interval_seconds)

    def stop(self) -> None:
        if self._is_enabled:
            signal.setitimer(signal.ITIMER_REAL, 0)

    def _check(self, *_: object) -> None:
        if self.deadline is not None and time.monotonic() >= self.deadline:
            self.deadline = None
            raise ListenerTimeout
