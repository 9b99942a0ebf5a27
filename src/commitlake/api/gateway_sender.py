"""Send a `Producer`'s rows through a gateway. It must work after `pip install --no-deps`."""

import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain, count, islice
from typing import Any, NoReturn

from commitlake.api.argument_names import with_argument_names
from commitlake.pipelines.brokers.gateway import protocol
from commitlake.pipelines.brokers.remoting.access import (
    ACCESS_KEY,
    SECRET_KEY,
    Access,
    Endpoint,
    resolve_access,
)
from commitlake.pipelines.brokers.remoting.batches import batch_entry
from commitlake.pipelines.brokers.remoting.client import send_fields
from commitlake.pipelines.brokers.remoting.connection import Connection
from commitlake.pipelines.brokers.remoting.errors import RemotingError
from commitlake.pipelines.brokers.remoting.frames import Frame
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue, parse_route
from commitlake.pipelines.errors import BadInput, StoreError, capitalized, with_period
from commitlake.pipelines.messaging.produce.message_row import properties_of, sharded_queue
from commitlake.pipelines.storage.log.priority import QUEUE_CHOSEN_BY
from commitlake.pipelines.storage.rocketmq.limits import join_properties

Row = Mapping[str, Any]

# How long a connection relies on a topic's number of queues. Asking again also shows whether it is still alive.
ROUTE_SECONDS = 1.0
_REMARK_CHARS = 400
_REFUSALS = {
    protocol.UNAVAILABLE: ("ROCKETMQ_BUSY", " Send it again later."),
    protocol.DENIED: ("ROCKETMQ_ACCESS_DENIED", ""),
    protocol.NO_TOPIC: ("ROCKETMQ_TOPIC_NOT_FOUND", ""),
}


class GatewaySender:
    """Each send borrows a connection, so threads do not wait for each other. No send is ever repeated.

    Raises:
        BadInput: If the address or the environment's keys are invalid.
    """

    def __init__(self, endpoint: str | Endpoint, max_message_bytes: int) -> None:
        self._access = resolve_access(endpoint)
        if len(self._access.name_servers) > 1:
            raise BadInput(
                f"Found the addresses {', '.join(self._access.name_servers)}; expected that of one gateway.",
                code="INVALID_OPTION",
            )
        self._max_message_bytes = max_message_bytes
        self._pool = _Pool()

    def __str__(self) -> str:
        return f"rocketmq://{self._access.name_servers[0]}"

    def write(self, messages: Iterable[Row], has_fixed_clock: bool = False) -> None:
        """Send a message, a batch or a cancellation, and return once the gateway has flushed it.

        Args:
            has_fixed_clock: Count a delay from the row's born time, instead of from the gateway's receipt.
        """
        remaining = iter(messages)
        rows = list(islice(remaining, 2))
        first = rows[0]
        if len(rows) > 1:
            rows, body = self._batch(chain(rows, remaining))
        # A topic with priorities would override the queue, so the gateway must know that the caller relies on it.
        choice = next(filter(None, map(_queue_choice, rows)), None)
        chosen_by = {} if choice is None else {QUEUE_CHOSEN_BY: choice[0]}
        with self._link() as link:
            queue = self._queue(link, first["topic"], choice)
            if "cancel_unique_key" in first:
                topic = self._access.qualified(queue.topic)
                handle = protocol.recall_handle(topic, first["cancel_unique_key"])
                subject = f"the cancellation of {first['cancel_unique_key']}"
                fields = {
                    "topic": topic,
                    "recallHandle": handle,
                    "bornTimestamp": str(first["born_timestamp"]),
                }
                link.deliver(protocol.RECALL, fields, b"", subject)
            elif len(rows) > 1:
                fields = send_fields(self._access, queue, "", first["born_timestamp"], is_batch=True)
                link.deliver(
                    protocol.SEND_BATCH,
                    fields | chosen_by,
                    body,
                    f"the batch of message {first['unique_key']}",
                )
            else:
                properties = _properties(_with_due_time(first) if has_fixed_clock else first)
                fields = send_fields(self._access, queue, properties, first["born_timestamp"])
                link.deliver(
                    protocol.SEND_V2, fields | chosen_by, _body(first), f"message {first['unique_key']}"
                )

    def inbox_for_transactions(self) -> NoReturn:
        raise BadInput(
            "A producer that sends through a gateway has no transactions, because it cannot answer the gateway's checks. "
            "Nothing was sent, and the local transaction did not run. Use an inbox directory, or a RocketMQ client.",
            code="ROCKETMQ_UNSUPPORTED",
        )

    def _batch(self, messages: Iterable[Row]) -> tuple[list[Row], bytes]:
        """Return the rows of a batch and their encoding. Raises BadInput, without reading beyond the size limit."""
        rows, body = [], bytearray()
        for row in messages:
            rows.append(row)
            body += batch_entry(0, _body(row), _properties(row).encode())
            if len(body) > self._max_message_bytes:
                raise BadInput(
                    f"The batch takes at least {len(body):,} bytes; the limit through a gateway is "
                    f"{self._max_message_bytes:,} (max_message_bytes). Nothing was sent. Send smaller batches.",
                    code="INPUT_LIMIT_EXCEEDED",
                )
        if problem := batch_problem(rows):
            raise BadInput(
                f"RocketMQ's protocol cannot carry this batch atomically, because {problem}. Nothing was sent. Divide the "
                "batch, or use an inbox directory.",
                code="ROCKETMQ_UNSUPPORTED",
            )
        return rows, bytes(body)

    def _queue(self, link: _Link, topic: str, choice: tuple[str, Any] | None) -> RemoteQueue:
        queues = link.queues_of(topic)
        if choice is None:
            queue_id = next(self._pool.turns.setdefault(topic, count(os.getpid()))) % queues
        elif choice[0] == "queue_id":
            queue_id = choice[1]
        else:
            queue_id = sharded_queue(choice[1], queues)
        return RemoteQueue(topic, protocol.BROKER_NAME, queue_id)

    @contextmanager
    def _link(self) -> Iterator[_Link]:
        idle = self._pool.idle()
        try:
            link = idle.pop()
        except IndexError:
            link = _Link(self._access)
        try:
            yield link
        finally:
            idle.append(link)


def batch_problem(rows: Sequence[Row]) -> str | None:
    """Say why rows do not fit one request, which has a single topic and queue.

    Two sharding keys count as two queues even if they share one, so that the answer does not depend on their hashes.
    """
    choice = next(filter(None, map(_queue_choice, rows)), None)
    for index, row in enumerate(rows):
        if row["topic"] != rows[0]["topic"]:
            return f"messages[{index}] has another `topic`"
        if "delay_ms" in row or "deliver_at_ms" in row:
            return f"messages[{index}] has a `{'delay' if 'delay_ms' in row else 'deliver_at'}`"
        if (own := _queue_choice(row)) and own != choice:
            return f"messages[{index}] has another `{own[0]}`"
    return None


class _Pool:
    """The state that neither a forked process nor a pickled copy may share."""

    def __init__(self) -> None:
        self.turns: dict[str, Iterator[int]] = {}
        self._idle: dict[int, list[_Link]] = {}

    def idle(self) -> list[_Link]:
        return self._idle.setdefault(os.getpid(), [])

    def __reduce__(self) -> tuple[Any, ...]:
        return _Pool, ()


class _Link:
    """A connection to the gateway. It serves as name server and as broker, so the address in a route is not needed."""

    def __init__(self, access: Access) -> None:
        address = access.name_servers[0]
        advice = "Check the address, and that `commitlake gateway` is running. Its log says why it closes a connection"
        if access.tls_ca is None:
            advice += ". If it uses TLS, pass an `Endpoint` with `tls` or `tls_ca`"
        self._access = access
        self._connection = Connection(access, address, f"the gateway at {address}", advice)
        self._queues: dict[str, int] = {}
        self._expires_at = 0.0

    def __del__(self) -> None:
        self._connection.close()

    def queues_of(self, topic: str) -> int:
        """Return a topic's number of write queues, and leave the connection open. Raises StoreError."""
        is_open = self._connection.is_alive()
        if not is_open or time.monotonic() >= self._expires_at:
            self._queues, self._expires_at = {}, time.monotonic() + ROUTE_SECONDS
        if topic not in self._queues:
            try:
                self._queues[topic] = self._look_up(topic)
            except RemotingError as failure:
                if (
                    is_open and failure.code == "ROCKETMQ_UNREACHABLE"
                ):  # a firewall may drop an idle connection
                    return self.queues_of(topic)
                cause = with_argument_names(str(failure), ("tls_ca", "tls_server_name"))
                raise RemotingError(f"{cause} Nothing was sent.", code=failure.code) from None
        return self._queues[topic]

    def deliver(self, code: int, fields: Mapping[str, str], body: bytes, subject: str) -> None:
        """Make a request that changes the inbox. Raises StoreError unless the gateway acknowledges it."""
        try:
            reply = self._connection.request(code, fields, body)
        except RemotingError as failure:
            raise _unknown_outcome(subject, str(failure)) from None
        if reply.code == protocol.OK:
            return
        self._queues.clear()
        refusal = f"{capitalized(self._connection.server)} refused {subject}: {self._remark(reply)}"
        if reply.code == protocol.ILLEGAL:
            raise BadInput(f"{refusal} Nothing was sent.", code="INVALID_ROWS")
        if reply.code not in _REFUSALS:
            raise _unknown_outcome(
                subject, f"The gateway answered with code {reply.code}: {self._remark(reply)}"
            )
        error_code, advice = _REFUSALS[reply.code]
        if SECRET_KEY in reply.remark and self._access.keys is None:
            advice = f" Set {ACCESS_KEY} and {SECRET_KEY} before you create the producer."
        raise RemotingError(f"{refusal} Nothing was sent.{advice}", code=error_code)

    def _look_up(self, topic: str) -> int:
        server = capitalized(self._connection.server)
        reply = self._connection.request(protocol.ROUTE, {"topic": self._access.qualified(topic)})
        if reply.code != protocol.OK:
            error_code = _REFUSALS.get(reply.code, ("ROCKETMQ_REFUSED",))[0]
            raise RemotingError(f"{server} has no route for {topic}: {self._remark(reply)}", code=error_code)
        route = parse_route(topic, reply.body)
        if set(route.brokers) != {protocol.BROKER_NAME} or not route.write_queues:
            raise RemotingError(
                f"{self._access.name_servers[0]} is a RocketMQ name server; expected `commitlake gateway`.",
                code="ROCKETMQ_UNSUPPORTED",
            )
        return len(route.write_queues)

    def _remark(self, reply: Frame) -> str:
        keys = self._access.keys
        return with_period((keys.redacted(reply.remark) if keys else reply.remark)[:_REMARK_CHARS])


def _unknown_outcome(subject: str, cause: str) -> StoreError:
    return RemotingError(
        f"The outcome is unknown: the gateway may or may not have stored {subject}. {cause} Send it again if its "
        "consumers tolerate duplicates.",
        code="SEND_OUTCOME_UNKNOWN",
    )


def _queue_choice(row: Row) -> tuple[str, object] | None:
    return next(((name, row[name]) for name in ("queue_id", "sharding_key") if name in row), None)


def _with_due_time(row: Row) -> Row:
    if "delay_ms" not in row:
        return row
    others = {name: value for name, value in row.items() if name != "delay_ms"}
    return others | {"deliver_at_ms": row["born_timestamp"] + row["delay_ms"]}


def _properties(row: Row) -> str:
    return join_properties(properties_of(row))


def _body(row: Row) -> bytes:
    return row["body"].encode() if isinstance(row["body"], str) else row["body"]
