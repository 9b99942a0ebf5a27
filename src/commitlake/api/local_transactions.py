"""Run a `Producer`'s local transaction while its half message waits in the inbox. It must not import PySpark."""

import asyncio
import inspect
import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from commitlake.pipelines.engine.plugins.awaiting import awaited, is_in_event_loop
from commitlake.pipelines.engine.plugins.greenlets import has_gevent_patches
from commitlake.pipelines.engine.plugins.signatures import accepts_arguments
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.messaging.inbox.half_files import HalfFile
from commitlake.pipelines.messaging.transaction.state import TransactionState
from commitlake.pipelines.storage.log.message import Message

log = logging.getLogger("commitlake")

LocalTransaction = Callable[[Message], Any]
_USE_ASYNC = "Use `await producer.send_in_transaction_async(...)`, which runs it on the caller's event loop."
# How asyncio's futures and locks report their use on another loop.
_OTHER_LOOP = ("attached to a different loop", "bound to a different event loop")


def expect_function(function: Any, *, is_blocking: bool) -> None:
    """Raise BadInput if a local transaction cannot be called. `is_blocking` says that the caller will not await it."""
    problem = None
    if not callable(function):
        problem = f"is of type {type(function).__name__}"
    elif is_blocking and inspect.iscoroutinefunction(function) and is_in_event_loop():
        raise _blocked_loop_error("Nothing was sent.")
    elif not accepts_arguments(function, 1):
        problem = "cannot be called with one argument"
    if problem:
        raise BadInput(
            f"`local_transaction` {problem}; expected a function execute(message). Nothing was sent.",
            code="USER_CODE_INVALID",
        )


def run(inbox: Path, row: Mapping[str, Any], function: LocalTransaction) -> TransactionState:
    """Write a half message, call the function in this thread, and record its answer."""
    half, state = HalfFile(inbox, row), TransactionState.UNKNOWN
    try:
        answer = function(_half_message(row))
        state = _state_of(_on_own_loop(answer) if inspect.isawaitable(answer) else answer, row)
    finally:
        _end(half, state, row)
    return state


async def run_async(inbox: Path, row: Mapping[str, Any], function: LocalTransaction) -> TransactionState:
    """Like `run`, in the caller's task. A cancellation never leaves the file locked, or an answer unrecorded."""
    loop = asyncio.get_running_loop()

    def withdraw(written: asyncio.Future[HalfFile]) -> None:
        if not written.cancelled() and written.exception() is None:
            _end(written.result(), TransactionState.ROLLBACK, row)

    writing = loop.run_in_executor(None, HalfFile, inbox, row)
    try:
        half, state = await asyncio.shield(writing), TransactionState.UNKNOWN
    except asyncio.CancelledError:
        writing.add_done_callback(withdraw)
        raise
    try:
        answer = function(_half_message(row))
        while inspect.isawaitable(answer):
            answer = await answer
        state = _state_of(answer, row)
    finally:
        await asyncio.shield(loop.run_in_executor(None, _end, half, state, row))
    return state


def _on_own_loop(answer: Any) -> Any:
    if is_in_event_loop():
        if inspect.iscoroutine(answer):
            answer.close()
        raise _blocked_loop_error("The checker decides on this message.")
    try:
        return awaited(answer)
    except Exception as failure:
        if _is_from_another_loop(failure):
            failure.add_note(f"The local transaction uses a client of another event loop. {_USE_ASYNC}")
        raise


def _is_from_another_loop(failure: BaseException | None) -> bool:
    if failure is None:
        return False
    if isinstance(failure, BaseExceptionGroup):
        return any(map(_is_from_another_loop, failure.exceptions))
    is_direct = isinstance(failure, RuntimeError) and any(words in str(failure) for words in _OTHER_LOOP)
    return is_direct or _is_from_another_loop(failure.__context__)


def _blocked_loop_error(consequence: str) -> BadInput:
    advice = "With gevent, only one greenlet at a time can run a loop, so use a plain function."
    return BadInput(
        "`local_transaction` is an async function, which cannot run while this call blocks the thread's event loop. "
        f"{consequence} {advice if has_gevent_patches() else _USE_ASYNC}",
        code="USER_CODE_INVALID",
    )


def _end(half: HalfFile, state: TransactionState, row: Mapping[str, Any]) -> None:
    try:
        half.end(state)
    except StoreError as failure:  # raising would suggest that the local transaction has failed
        log.warning("Could not record %s for message %s. %s", state.value, row["unique_key"], failure)


def _half_message(row: Mapping[str, Any]) -> Message:
    """Build the message that a checker would get, without the fields that the store assigns."""
    body, key = row["body"], row["unique_key"]
    named = {"TAGS": row.get("tags"), "KEYS": row.get("keys"), "UNIQ_KEY": key, "__transactionId__": key}
    named |= {"TRAN_MSG": "true", "PGROUP": row["producer_group"]}
    return Message(
        topic=row["topic"],
        body=body.encode() if isinstance(body, str) else body,
        tags=row.get("tags") or None,
        keys=row.get("keys"),
        properties=row.get("properties", {}) | {name: value for name, value in named.items() if value},
        unique_key=key,
        queue_id=row.get("queue_id"),
        born_timestamp=row["born_timestamp"],
    )


def _state_of(answer: object, row: Mapping[str, Any]) -> TransactionState:
    if isinstance(answer, TransactionState):
        return answer
    log.warning(
        "The local transaction of message %s returned a value of type %s; expected a TransactionState. The checker decides.",
        row["unique_key"],
        type(answer).__name__,
    )
    return TransactionState.UNKNOWN
