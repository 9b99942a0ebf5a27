"""The `Producer` class, which sends messages without Spark. Nothing that it imports may load PySpark."""

import inspect
import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from commitlake.api.argument_names import with_argument_names
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inbox.directory import create_directory, inbox_path, reporting_file_errors
from commitlake.pipelines.messaging.inbox.writing import write_messages
from commitlake.pipelines.messaging.produce.message_row import expect_body_fits, message_row
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.times import parse_time

_MESSAGE_ARGUMENTS = [
    name for name in inspect.signature(message_row).parameters if name not in ("now_ms", "resolve")
]


class Producer:
    """Sends messages by writing them to an inbox, from which `run_cycle --inbox` puts them. It starts no JVM.

    Threads and processes can share a producer or an inbox. The messages of one process are put in the order of its sends.
    A producer holds nothing open, so it need not be closed.

    Args:
        inbox: A directory on a local or mounted file system. It is created if necessary.
        max_message_bytes: The store's `maxMessageSize`, if you have changed it. Larger bodies are refused at once.

    Raises:
        BadInput: If the inbox is a remote URI.
        StoreError: If the inbox cannot be created.
    """

    def __init__(self, inbox: str | os.PathLike[str], *, max_message_bytes: int | None = None) -> None:
        given = {} if max_message_bytes is None else {"maxMessageSize": str(max_message_bytes)}
        self._max_message_bytes = Settings.of(given).max_message_bytes
        self._inbox = inbox_path(inbox)
        with reporting_file_errors(self._inbox, "Nothing was sent."):
            create_directory(self._inbox)

    def __repr__(self) -> str:
        return f"Producer({str(self._inbox)!r})"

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
        force_clock: bool = False,
        now_ms: int | None = None,
    ) -> str:
        """Send one message, and return its unique key once its file is on the disk.

        The arguments are those of `Store.send`. A delay counts from this call. `force_clock` has no effect, because the
        drain sets the store timestamp.

        Raises:
            BadInput: If the message is invalid. Nothing was sent.
            StoreError: If the inbox cannot be written.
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
            )
        write_messages(self._inbox, [row])
        return str(row["unique_key"])

    def send_batch(self, messages: Iterable[Mapping[str, Any]], *, now_ms: int | None = None) -> list[str]:
        """Send several messages in one file, so that either all or none are sent. Return their unique keys.

        Args:
            messages: For each message, the arguments of `send` by name, such as `{"topic": "orders", "body": "hello"}`.
                They may have different topics and delays, and take up to 32 MiB as JSON.
            now_ms: The time of the send. Default: the system clock.

        Raises:
            BadInput: If a message is invalid. The error has its index, and nothing was sent.
            StoreError: If the inbox cannot be written.
        """
        rows, sent_ms = [], _now_ms(now_ms)
        for index, message in enumerate(messages):
            with _naming_arguments(f"Nothing was sent, because of messages[{index}]. "):
                _expect_arguments(message)
                rows.append(self._row(sent_ms, **message))
        if rows:
            write_messages(self._inbox, rows)
        return [row["unique_key"] for row in rows]

    def _row(self, now_ms: int, **arguments: Any) -> dict[str, Any]:
        row = message_row(**arguments, now_ms=now_ms, resolve=partial(_delivery_ms, now_ms))
        expect_body_fits(row["body"], self._max_message_bytes, "max_message_bytes")
        return {**row, "born_timestamp": now_ms}


def _now_ms(fixed_ms: int | None) -> int:
    now_ms = time.time_ns() // 1_000_000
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
