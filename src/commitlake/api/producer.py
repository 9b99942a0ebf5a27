"""The `Producer` class, which sends messages without Spark. Nothing that it imports may load PySpark."""

# `inspect.signature` would otherwise fail on the types that are imported only for type checking.
from __future__ import annotations

import inspect
import logging
import os
import re
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

from commitlake.api.argument_names import with_argument_names
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inbox.directory import (
    create_inbox,
    inbox_path,
    is_drained,
    reporting_file_errors,
)
from commitlake.pipelines.messaging.inbox.writing import write_messages
from commitlake.pipelines.messaging.produce.message_row import (
    cancellation_row,
    expect_body_fits,
    half_row,
    message_row,
)
from commitlake.pipelines.messaging.transaction.state import TransactionState
from commitlake.pipelines.storage.log.message import Message
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.times import parse_time, system_time_ms

if TYPE_CHECKING:
    from commitlake.api.gateway_sender import GatewaySender
    from commitlake.pipelines.brokers.remoting.access import Endpoint

log = logging.getLogger("commitlake")

_GATEWAY_SCHEME = "rocketmq://"
# One or more times HOST:PORT, as RocketMQ's clients take their name servers.
_ADDRESSES = re.compile(r"\s*(?:(?:[\w.-]*|\[[\w:.%]+\]):[0-9]{1,5}(?:[;,/\s]+|$))+")
_MESSAGE_ARGUMENTS = [
    name for name in inspect.signature(message_row).parameters if name not in ("now_ms", "resolve")
]


@dataclass(frozen=True)
class TransactionSendResult:
    """The outcome of `Producer.send_in_transaction`.

    Attributes:
        unique_key: The message's unique key.
        state: The local transaction's answer. With UNKNOWN, the checker decides.
    """

    unique_key: str
    state: TransactionState


class Producer:
    """Sends messages to an inbox, from which `run_cycle --inbox` puts them. It needs no JVM and no other Python package.

    Threads and processes can share a producer or an inbox. The messages of one process are put in the order of its sends.
    A producer need not be closed. It warns through the logger `commitlake`.

    Args:
        inbox: A directory on a local or mounted file system. A missing one is created, closed to other users. The first
            send warns if no service has drained it yet. Prefer an absolute path, which may start with `~`. From another
            host, pass `"rocketmq://HOST:PORT"` of a `commitlake gateway`, or an `Endpoint` if that uses TLS. The keys are
            read from the environment.
        max_message_bytes: The store's `maxMessageSize`, if you have changed it. Larger bodies are refused at once.

    Raises:
        BadInput: If the inbox is another remote URI, or an address without `rocketmq://`.
        StoreError: If the inbox cannot be created.
    """

    def __init__(
        self, inbox: str | os.PathLike[str] | Endpoint, *, max_message_bytes: int | None = None
    ) -> None:
        given = {} if max_message_bytes is None else {"maxMessageSize": str(max_message_bytes)}
        self._max_message_bytes = Settings.of(given).max_message_bytes
        self._sender = _sender_for(inbox, self._max_message_bytes)

    def __repr__(self) -> str:
        return f"Producer({str(self._sender)!r})"

    def send(
        self,
        topic: str,
        body: str | bytes,
        *,
        tags: str | None = None,
        keys: str | Sequence[str] = (),
        properties: Mapping[str, str] | None = None,
        sharding_key: str | None = None,
        delay: str | timedelta | None = None,
        deliver_at: int | str | datetime | None = None,
        unique_key: str | None = None,
        queue_id: int | None = None,
        priority: int | None = None,
        force_clock: bool = False,
        now_ms: int | None = None,
    ) -> str:
        """Send one message, and return its unique key once its file is on the disk.

        The other arguments are those of `Store.send`. A delay counts from this call. `force_clock` has no effect, because
        the drain sets the store timestamp.

        Args:
            unique_key: The key by which `cancel` and `query` find the message. Default: a new one. Two sends with the same
                key are two messages, unless the topic is unique.
            queue_id: The topic's queue, instead of a `sharding_key`. The store rejects a queue that the topic lacks.
            priority: The level in a topic with priorities. That topic rejects a `sharding_key` or `queue_id`. Another
                topic delivers the message like any other, and the service warns.

        Raises:
            BadInput: If the message is invalid. Nothing was sent.
            StoreError: If the inbox cannot be written. Its code is SEND_OUTCOME_UNKNOWN if a gateway's reply was lost.
        """
        with _naming_arguments():
            row = self._row(
                _now_ms(now_ms),
                topic=topic,
                body=body,
                tags=tags,
                keys=keys,
                properties=properties,
                sharding_key=sharding_key,
                delay=delay,
                deliver_at=deliver_at,
                unique_key=unique_key,
                queue_id=queue_id,
                priority=priority,
            )
        self._sender.write([row], now_ms is not None)
        return str(row["unique_key"])

    def send_batch(self, messages: Iterable[Mapping[str, Any]], *, now_ms: int | None = None) -> list[str]:
        """Send several messages in one file, so that either all or none are sent. Return their unique keys.

        Args:
            messages: For each message, the arguments of `send` by name, such as `{"topic": "orders", "body": "hello"}`.
                They may have different topics and delays, and take up to 32 MiB as JSON. Through a gateway, they
                need one topic, at most one `sharding_key` or `queue_id`, and no delay, and together must fit
                `max_message_bytes`.
            now_ms: The time of the send. Default: the system clock.

        Raises:
            BadInput: If a message is invalid. The error has its index, and nothing was sent. Its code is
                INPUT_LIMIT_EXCEEDED if the batch is too large; the rest of `messages` is then not read.
            StoreError: If the inbox cannot be written.
        """
        unique_keys, sent_ms = list[str](), _now_ms(now_ms)

        def checked_row(index: int, message: Mapping[str, Any]) -> dict[str, Any]:
            with _naming_arguments(f"Nothing was sent, because of messages[{index}]. "):
                _expect_arguments(message)
                row = self._row(sent_ms, **message)
            unique_keys.append(row["unique_key"])
            return row

        # Lazy, so that the sender stops reading a generator at its size limit.
        rows = (checked_row(index, message) for index, message in enumerate(messages))
        if (first := next(rows, None)) is not None:
            self._sender.write(chain([first], rows), now_ms is not None)
        return unique_keys

    def send_in_transaction(
        self,
        topic: str,
        body: str | bytes,
        *,
        local_transaction: Callable[[Message], TransactionState | Coroutine[Any, Any, TransactionState]],
        producer_group: str,
        tags: str | None = None,
        keys: str | Sequence[str] = (),
        properties: Mapping[str, str] | None = None,
        sharding_key: str | None = None,
        unique_key: str | None = None,
        queue_id: int | None = None,
        priority: int | None = None,
        now_ms: int | None = None,
    ) -> TransactionSendResult:
        """Send a message if, and only if, a local transaction commits. The service need not be running.

        The half message is written to the disk first. No job checks it while `local_transaction` runs. A committed message
        is put exactly once, and before this process's later sends. If the function raises or returns UNKNOWN, or the
        process dies, the service's checker decides. The other arguments are those of `send`. It needs an inbox
        directory, not a gateway.

        Args:
            local_transaction: A function `execute(message) -> TransactionState`, which is called in this thread. It must
                have committed to its database before it returns COMMIT. An exception is raised again. An `async def`
                runs on an event loop that this thread keeps from call to call. In an asyncio application, use
                `send_in_transaction_async` instead.
            producer_group: Chooses the checker, as in `--checker GROUP=MODULE:NAME`.

        Raises:
            BadInput: If the message or the function is invalid. Nothing was sent, and the function was not called.
            StoreError: If the inbox cannot be written. The function was not called.
        """
        from commitlake.api import local_transactions  # a plain send need not load asyncio

        local_transactions.expect_function(local_transaction, is_blocking=True)
        row = self._half_row(
            producer_group,
            now_ms,
            topic=topic,
            body=body,
            tags=tags,
            keys=keys,
            properties=properties,
            sharding_key=sharding_key,
            unique_key=unique_key,
            queue_id=queue_id,
            priority=priority,
        )
        state = local_transactions.run(self._sender.inbox_for_transactions(), row, local_transaction)
        return TransactionSendResult(row["unique_key"], state)

    async def send_in_transaction_async(
        self,
        topic: str,
        body: str | bytes,
        *,
        local_transaction: Callable[[Message], Awaitable[TransactionState] | TransactionState],
        producer_group: str,
        tags: str | None = None,
        keys: str | Sequence[str] = (),
        properties: Mapping[str, str] | None = None,
        sharding_key: str | None = None,
        unique_key: str | None = None,
        queue_id: int | None = None,
        priority: int | None = None,
        now_ms: int | None = None,
    ) -> TransactionSendResult:
        """Like `send_in_transaction`, but await the local transaction in the caller's task, with its connections.

        The files are written in a thread, so the event loop keeps running. If the task is cancelled before the local
        transaction starts, nothing is sent. If it is cancelled during the local transaction, the checker decides.

        Args:
            local_transaction: An `async def execute(message) -> TransactionState`. A plain function would block the loop.
        """
        from commitlake.api import local_transactions

        local_transactions.expect_function(local_transaction, is_blocking=False)
        row = self._half_row(
            producer_group,
            now_ms,
            topic=topic,
            body=body,
            tags=tags,
            keys=keys,
            properties=properties,
            sharding_key=sharding_key,
            unique_key=unique_key,
            queue_id=queue_id,
            priority=priority,
        )
        state = await local_transactions.run_async(
            self._sender.inbox_for_transactions(), row, local_transaction
        )
        return TransactionSendResult(row["unique_key"], state)

    def cancel(self, topic: str, unique_key: str, *, now_ms: int | None = None) -> None:
        """Cancel the earlier messages with this topic and unique key in every group, even if they are still in the inbox.

        Returns once the request is on the disk. It takes effect when the service drains it, and stops every call that has
        not begun by then. The service warns if it finds no such message, or if every group has consumed it.
        A message that is sent afterwards is delivered, even with the same key and due time. A unique topic holds the key
        for its window, so a later put stores its row as cancelled.

        Raises:
            BadInput: If the topic or the key is invalid.
            StoreError: If the inbox cannot be written.
        """
        self._sender.write([cancellation_row(topic, unique_key, _now_ms(now_ms))])

    def _half_row(self, producer_group: str, now_ms: int | None, **arguments: Any) -> dict[str, Any]:
        sent_ms = _now_ms(now_ms)
        with _naming_arguments():
            return half_row(self._row(sent_ms, **arguments), producer_group, sent_ms)

    def _row(self, now_ms: int, **arguments: Any) -> dict[str, Any]:
        row = message_row(**arguments, now_ms=now_ms, resolve=partial(_delivery_ms, now_ms))
        expect_body_fits(row["body"], self._max_message_bytes, "max_message_bytes")
        return {**row, "born_timestamp": now_ms}


class _InboxSender:
    """Writes rows to an inbox directory."""

    def __init__(self, inbox: str | os.PathLike[str]) -> None:
        self._inbox = inbox_path(inbox)
        self._has_sent = False
        with reporting_file_errors(self._inbox, "Nothing was sent."):
            create_inbox(self._inbox)

    def __str__(self) -> str:
        return str(self._inbox)

    def write(self, rows: Iterable[Mapping[str, Any]], has_fixed_clock: bool = False) -> None:
        """A drain counts a delay from the row's born time, whichever clock that comes from."""
        write_messages(self._inbox, rows)
        self._warn_if_not_drained()

    def inbox_for_transactions(self) -> Path:
        self._warn_if_not_drained()
        return self._inbox

    def _warn_if_not_drained(self) -> None:
        if not self._has_sent and not is_drained(self._inbox):
            log.warning(
                "No service has drained %s yet. Its messages wait until `commitlake run_cycle --inbox` gets that directory.",
                self._inbox,
            )
        self._has_sent = True


def _sender_for(inbox: Any, max_message_bytes: int) -> _InboxSender | GatewaySender:
    if isinstance(inbox, str) and _ADDRESSES.fullmatch(inbox):
        raise BadInput(
            f"The inbox is {inbox!r}, which looks like an address. For a gateway, pass '{_GATEWAY_SCHEME}{inbox.strip()}'; "
            f"for a directory, pass './{inbox}'.",
            code="INVALID_PATH",
        )
    is_url = isinstance(inbox, str) and inbox.lower().startswith(_GATEWAY_SCHEME)
    if not is_url and not hasattr(inbox, "namesrv"):
        return _InboxSender(inbox)
    from commitlake.api.gateway_sender import GatewaySender  # a local send need not load sockets and TLS

    return GatewaySender(inbox[len(_GATEWAY_SCHEME) :].rstrip("/") if is_url else inbox, max_message_bytes)


def _now_ms(fixed_ms: int | None) -> int:
    now_ms = system_time_ms()
    return now_ms if fixed_ms is None else parse_time(fixed_ms, name="`now_ms`", now_ms=now_ms)


def _delivery_ms(now_ms: int, value: int | str | datetime) -> int:
    if isinstance(value, str) and "#" in value:
        raise BadInput(
            f"--deliver-at is {value!r}, which is in the store's time zone, but a producer does not know that zone. "
            "Pass a datetime, or an ISO time such as 2026-11-21T07:20:58+08:00.",
            code="INVALID_TIME",
        )
    return parse_time(value, name="--deliver-at", now_ms=now_ms)


def _expect_arguments(message: object) -> None:
    if not isinstance(message, Mapping) or not {"topic", "body"} <= set(message) <= set(_MESSAGE_ARGUMENTS):
        found = (
            f"the keys {list(message)}"
            if isinstance(message, Mapping)
            else f"the type {type(message).__name__}"
        )
        raise BadInput(
            f"The message has {found}; expected a dict with topic, body and any of {', '.join(_MESSAGE_ARGUMENTS[2:])}.",
            code="INVALID_OPTION",
        )


@contextmanager
def _naming_arguments(prefix: str = "") -> Iterator[None]:
    try:
        yield
    except BadInput as failure:
        failure.args = (prefix + with_argument_names(str(failure), _MESSAGE_ARGUMENTS),)
        raise
