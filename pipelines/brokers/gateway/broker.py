"""Answer producers as a name server and a broker would. A send is acknowledged only after its file is durable."""

import json
import traceback
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from commitlake.pipelines.brokers.gateway import protocol
from commitlake.pipelines.brokers.gateway.admission import Send
from commitlake.pipelines.brokers.gateway.checks import CheckBack
from commitlake.pipelines.brokers.gateway.connection import Connection
from commitlake.pipelines.brokers.gateway.ending import Ending
from commitlake.pipelines.brokers.gateway.inbox_state import InboxSpace, PublishedRules
from commitlake.pipelines.brokers.gateway.limits import (
    FLUSH_BYTES,
    FLUSH_REQUESTS,
    MAX_HEADER_BYTES,
    GatewayLimits,
)
from commitlake.pipelines.brokers.gateway.protocol import BROKER_NAME, Refusal
from commitlake.pipelines.brokers.gateway.readings import UNDRAINED_SECONDS, GatewayReadings, Warnings
from commitlake.pipelines.brokers.gateway.requests import EndRequest, Heartbeat, required
from commitlake.pipelines.brokers.gateway.transactions import Transactions
from commitlake.pipelines.brokers.remoting.access import Keys
from commitlake.pipelines.brokers.remoting.frames import Frame, encode_reply
from commitlake.pipelines.brokers.remoting.server import broker_entry, queues_entry
from commitlake.pipelines.errors import StoreError, as_sentence, with_period
from commitlake.pipelines.flushing import flush_path
from commitlake.pipelines.formatting import duration
from commitlake.pipelines.messaging.inbox.writing import publish, temporary_file
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED
from commitlake.pipelines.storage.rocketmq.names import DEFAULT_TOPIC, RETRY_PREFIX
from commitlake.pipelines.times import system_time_ms

_SENDS = (protocol.SEND, protocol.SEND_V2, protocol.SEND_BATCH)
_NEED_RULES = (*_SENDS, protocol.RECALL, protocol.ROUTE)
_UNSIGNED = "the request is not signed with the gateway's ROCKETMQ_ACCESS_KEY and ROCKETMQ_SECRET_KEY"
_ONLY_PRODUCERS = (
    "the commitlake gateway serves only producers; consume with `commitlake consume` or `run_cycle`"
)
_READ, _READ_WRITE = 4, 6
_REMARK_CHARS = 400

# A request's connection, its `opaque` number or None if it is one-way, and the fields of its acknowledgement.
_Acknowledgement = tuple[Connection, int | None, Mapping[str, object]]


class Broker:
    """Handles requests in their order of arrival. Replies collect in each connection's `unsent`.

    Args:
        advertised: The address in routes. By default, it is the one under which each client has reached the gateway.
    """

    def __init__(
        self,
        inbox: Path,
        keys: Keys | None,
        patterns: Sequence[str],
        advertised: str | None,
        limits: GatewayLimits,
        warn: Callable[[str], None],
    ) -> None:
        self.readings, self.warn = GatewayReadings(inbox_limit_bytes=limits.inbox_bytes), Warnings(warn)
        self.space = InboxSpace(inbox, limits)
        self._inbox, self._keys, self._advertised, self._limits = inbox, keys, advertised, limits
        self._rules = PublishedRules(inbox, patterns, warn)
        self._transactions = Transactions(inbox, warn)
        self._check_back = CheckBack(self._transactions, self.readings, self.warn, system_time_ms())
        self._ending = Ending(self._transactions, self.readings, self.warn)
        self._answered: set[Connection] = set()
        self._answered_bytes = 0
        # The sends that share the next file, and the requests that only await the flush of the inbox's names.
        self._content, self._messages = bytearray(), 0
        self._unwritten: list[_Acknowledgement] = []
        self._unflushed: list[_Acknowledgement] = []
        self._write_failure: str | None = None

    @property
    def has_large_replies(self) -> bool:
        """Whether the replies should be sent before more requests are read."""
        return self._answered_bytes > FLUSH_BYTES

    def take_answered(self) -> set[Connection]:
        """Return the connections that have got something to send since the last call."""
        answered, self._answered, self._answered_bytes = self._answered, set(), 0
        return answered

    def forget(self, connection: Connection) -> None:
        self._check_back.set_groups(connection, ())

    def wants_body(self, connection: Connection, request: Frame, size_bytes: int) -> bool:
        """Refuse a large request by its header, before any memory is spent on its body."""
        try:
            if self._keys is not None and request.fields.get("AccessKey") != self._keys.access_key:
                raise Refusal(protocol.DENIED, _UNSIGNED)
            if request.code in _SENDS:
                self._rules.admission.expect_body_fits(size_bytes)
            elif size_bytes > MAX_HEADER_BYTES:
                raise Refusal(
                    protocol.ILLEGAL, f"the body is {size_bytes} bytes; the limit is {MAX_HEADER_BYTES}"
                )
        except Refusal as refusal:
            self._refuse(connection, _opaque(request), refusal)
            return False
        return True

    def handle(self, connection: Connection, request: Frame) -> None:
        """Answer a request, or add it to the next flush."""
        if request.is_reply:
            return
        try:
            self._dispatch(connection, request)
        except Refusal as refusal:
            self._refuse(connection, _opaque(request), refusal)
        except (OSError, StoreError) as failure:
            self._refuse(connection, _opaque(request), self._note_failure(failure))
        except Exception:  # one request must not stop the other producers
            self.warn("internal", f"Internal error in request {request.code}: {traceback.format_exc()}")
            reason = "the gateway has had an internal error; see its log"
            self._refuse(connection, _opaque(request), Refusal(protocol.OUTCOME_UNKNOWN, reason))
        if len(self._content) >= FLUSH_BYTES or len(self._unflushed) >= FLUSH_REQUESTS:
            self.flush()

    def flush(self) -> None:
        """Make the accepted requests durable, and acknowledge them."""
        self._write_sends()
        self.readings.open_transactions = len(self._transactions.open)
        acknowledgements, self._unflushed = self._unflushed, []
        if not acknowledgements:
            return
        try:
            flush_path(self._inbox)
        except OSError as failure:
            reason = f"{self._note_failure(failure)}; the request may still take effect"
            for connection, opaque, _ in acknowledgements:
                self._refuse(connection, opaque, Refusal(protocol.OUTCOME_UNKNOWN, reason))
            return
        for connection, opaque, fields in acknowledgements:
            self._reply(connection, opaque, protocol.OK, fields)

    def tick(self) -> None:
        """Look at the store's rules, the disk and the open transactions again."""
        self._rules.refresh()
        self.space.refresh()
        self._write_sends()  # they precede a transaction that moves to the store
        if self._check_back.run(self._rules.admission.rules.settings, system_time_ms(), self._answered.add):
            self._attempt(lambda: flush_path(self._inbox))
        if self._write_failure is not None:
            self._attempt(self._probe)
        problem = self._rules.problem or self.space.shortage(0) or self._write_failure
        self.readings.inbox_problem = problem and as_sentence(problem)
        self.readings.inbox_bytes = self.space.size_bytes
        self.readings.oldest_send_age_seconds = age_seconds = self.space.oldest_send_age_seconds
        if age_seconds > UNDRAINED_SECONDS:
            self.warn(
                "undrained",
                f"The oldest send in {self._inbox} has waited for {duration(age_seconds * 1000)}, and no consumer can "
                "see it yet. Check that `commitlake run_cycle` runs with this --inbox, and keeps up.",
            )

    def _dispatch(self, connection: Connection, request: Frame) -> None:
        code, fields = request.code, request.fields
        if self._rules.problem and code in _NEED_RULES:
            raise Refusal(protocol.UNAVAILABLE, self._rules.problem)
        if code == protocol.ROUTE:
            self._route(connection, request)
            return
        if self._keys is not None and not self._keys.has_signed(fields, request.body):
            raise Refusal(protocol.DENIED, _UNSIGNED)
        connection.is_trusted = True
        if code in _SENDS:
            self._accept(
                connection, request, self._rules.admission.send(request, connection.peer, system_time_ms())
            )
        elif code == protocol.RECALL:
            self._accept(connection, request, self._rules.admission.recall(request, system_time_ms()))
        elif code == protocol.END_TRANSACTION:
            self._end_transaction(connection, request)
        elif code == protocol.HEARTBEAT:
            heartbeat = Heartbeat.of(request.body)
            self._check_back.set_groups(connection, heartbeat.producer_groups)
            if heartbeat.has_consumers:
                raise Refusal(protocol.UNSUPPORTED, _ONLY_PRODUCERS)
            self._reply(connection, _opaque(request), protocol.OK)
        elif code == protocol.UNREGISTER:
            self._check_back.leave(connection, fields.get("producerGroup", ""))
            self._reply(connection, _opaque(request), protocol.OK)
        elif code == protocol.CREATE_TOPIC:
            raise Refusal(
                protocol.UNSUPPORTED, "the gateway cannot create topics; run `commitlake topics create`"
            )
        else:
            raise Refusal(protocol.UNSUPPORTED, f"request {code} is not supported, because {_ONLY_PRODUCERS}")

    def _route(self, connection: Connection, request: Frame) -> None:
        """Answer as a name server.

        The template topic's route makes an idle producer connect, so that it can be asked about transactions. It is
        read-only, or a client would use it for a missing topic, and keep its number of queues once that topic exists.
        """
        topic, template = required(request.fields, "topic"), self._rules.admission.rules.new_topic
        if topic.startswith(RETRY_PREFIX):  # a push consumer asks for it before its first heartbeat
            raise Refusal(protocol.NO_TOPIC, f"{topic} is a consumer's retry topic, but {_ONLY_PRODUCERS}")
        try:
            queues = max(1, template.write_queues) if topic == DEFAULT_TOPIC else self._rules.route(topic)
        except Refusal as refusal:
            raise Refusal(protocol.NO_TOPIC, str(refusal)) from None
        # Readable, so that a consumer gets as far as its refusal.
        permission = _READ if topic == DEFAULT_TOPIC else _READ_WRITE
        route = {
            "brokerDatas": [broker_entry(BROKER_NAME, self._advertised or connection.local)],
            "queueDatas": [queues_entry(BROKER_NAME, queues, permission)],
            "filterServerTable": {},
        }
        body = json.dumps(route, separators=(",", ":")).encode()  # the Go client allows no spaces
        self._reply(connection, _opaque(request), protocol.OK, body=body)

    def _accept(self, connection: Connection, request: Frame, send: Send) -> None:
        if shortage := self.space.shortage(len(self._content) + len(send.content)):
            raise Refusal(protocol.UNAVAILABLE, shortage)
        if send.removed:
            names = ", ".join(sorted(send.removed))
            self.warn(
                "removed",
                f"Removed {names} from a message of {connection.peer}. Only the store sets those properties.",
            )
        if send.half is None:
            self._content += send.content
            self._messages += send.messages
            self._unwritten.append((connection, _opaque(request), send.reply))
            return
        if len(self._transactions.open) >= self._limits.open_transactions:
            reason = (
                f"the gateway has reached its limit of {self._limits.open_transactions} open transactions"
            )
            raise Refusal(protocol.UNAVAILABLE, reason)
        number = self._transactions.begin(send.content, send.topic, send.half, system_time_ms())
        self._note_file(len(send.content), 1)
        # The producer's first heartbeat can be 30 seconds away.
        self._check_back.join(connection, send.half["PGROUP"])
        reply = send.reply | {"msgId": protocol.offset_message_id(number), "queueOffset": number}
        self._unflushed.append(
            (connection, _opaque(request), reply | {"transactionId": send.half["UNIQ_KEY"]})
        )

    def _end_transaction(self, connection: Connection, request: Frame) -> None:
        end = EndRequest.of(request)
        if end.outcome == COMMITTED:
            self._write_sends()  # they have arrived earlier
        self._ending.apply(end, self._rules.admission.rules.settings["transactionCheckMax"], system_time_ms())
        self._unflushed.append((connection, _opaque(request), {}))

    def _write_sends(self) -> None:
        if not self._unwritten:
            return
        content, messages, acknowledgements = self._content, self._messages, self._unwritten
        self._content, self._messages, self._unwritten = bytearray(), 0, []
        try:
            with temporary_file(self._inbox, content) as (path, _):
                publish(path)
        except (OSError, StoreError) as failure:
            refusal = self._note_failure(failure)
            for connection, opaque, _fields in acknowledgements:
                self._refuse(connection, opaque, refusal)
        else:
            self._note_file(len(content), messages)
            self._unflushed += acknowledgements

    def _note_file(self, size_bytes: int, messages: int) -> None:
        self.space.note_file(size_bytes)
        self.readings.files += 1
        self.readings.messages += messages

    def _note_failure(self, failure: OSError | StoreError) -> Refusal:
        """Clients do not learn the inbox's path. A StoreError means that a rename may have succeeded."""
        self.warn("write", f"Cannot write to the inbox {self._inbox}: {with_period(failure)}")
        is_certain = isinstance(failure, OSError)
        self._write_failure = (
            f"the inbox cannot be written: {getattr(failure, 'strerror', 'a file has vanished')}"
        )
        return Refusal(protocol.UNAVAILABLE if is_certain else protocol.OUTCOME_UNKNOWN, self._write_failure)

    def _attempt(self, write: Callable[[], None]) -> None:
        try:
            write()
        except OSError as failure:
            self._note_failure(failure)

    def _probe(self) -> None:
        """Find out whether the inbox has recovered, because a load balancer sends nothing to an unhealthy gateway."""
        with temporary_file(self._inbox, b"\n") as (path, _):
            path.unlink()
        self._write_failure = None

    def _refuse(self, connection: Connection, opaque: int | None, refusal: Refusal) -> None:
        """Also warn, because nobody else learns that a one-way send was refused."""
        self.readings.refusals[refusal.code] += 1
        reason = with_period(str(refusal)[:_REMARK_CHARS])
        self.warn(
            f"code {refusal.code}",
            f"Refused a request of {connection.peer} with code {refusal.code}: {reason}",
        )
        self._reply(connection, opaque, refusal.code, remark=reason)

    def _reply(
        self,
        connection: Connection,
        opaque: int | None,
        code: int,
        fields: Mapping[str, object] | None = None,
        body: bytes = b"",
        remark: str | None = None,
    ) -> None:
        if opaque is not None:
            reply = encode_reply(code, opaque, fields, body, remark)
            connection.unsent += reply
            self._answered.add(connection)
            self._answered_bytes += len(reply)


def _opaque(request: Frame) -> int | None:
    return None if request.is_one_way else request.opaque
