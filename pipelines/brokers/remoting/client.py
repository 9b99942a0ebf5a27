"""The requests that commitlake makes of a cluster. It sends no heartbeats and never joins a rebalance."""

import re
from collections.abc import Mapping
from typing import NamedTuple, Self

from commitlake.pipelines.brokers.remoting.access import ACCESS_KEY, SECRET_KEY, Access
from commitlake.pipelines.brokers.remoting.connection import Connection
from commitlake.pipelines.brokers.remoting.errors import (
    RemotingError,
    UnlistedBrokerError,
    UnreadableSlaveError,
    invalid_reply,
)
from commitlake.pipelines.brokers.remoting.frames import Frame
from commitlake.pipelines.brokers.remoting.routes import (
    RemoteQueue,
    Route,
    parse_masterless,
    parse_masters,
    parse_route,
    parse_topics,
)
from commitlake.pipelines.errors import BadInput, capitalized
from commitlake.pipelines.storage.rocketmq.names import DEFAULT_TOPIC
from commitlake.pipelines.times import system_time_ms

# Request codes.
PULL, COMMIT_OFFSET, ROUTE, LIST_BROKERS, LIST_TOPICS, SEND, SEND_BATCH = 11, 15, 105, 106, 206, 310, 320
# Reply codes.
SUCCESS, SYSTEM_ERROR, NOT_SUPPORTED, MESSAGE_ILLEGAL, NO_PERMISSION, NO_TOPIC = 0, 1, 3, 13, 16, 17
AT_END, PULL_AGAIN, OFFSET_MOVED, NO_SUBSCRIPTION, NO_GROUP = 19, 20, 21, 24, 26
# The message is stored, but the broker could not confirm its flush or replication in time.
UNCONFIRMED = (10, 11, 12)
# System error, busy, service not available, and flow control.
_BUSY = (SYSTEM_ERROR, 2, 14, 215)

# Every broker has this group, so pulling as it creates nothing.
DEFAULT_GROUP = "TOOLS_CONSUMER"
PRODUCER_GROUP = "commitlake"
# The pull carries its own subscription, so the broker needs no heartbeat.
_HAS_SUBSCRIPTION = "4"
# ACL 1.0 and the proxy report denials as system errors.
_DENIAL = re.compile(r"(?i)AclException|authenticat|authoriz|signature|no permission|^User:|^username")
# The remarks that blame a message itself. An oversized batch is reported as a system error.
_BAD_MESSAGE = re.compile(r"(?i)message is illegal|key is missing|(body|properties|message) (size|length)")
_OVERSIZED_BATCH = re.compile(r"message (body )?size exceeded")
# The proxy's check of a topic's message type. The type is UNSPECIFIED if the proxy could not look it up.
_TYPE_CHECK = re.compile(r"TopicMessageType validate failed, the expected type is (\w+)")
# A broker rejects a pull unseen only if it is a slave, although the text goes on to blame flow control.
_SLAVE_REJECTION = "[REJECTREQUEST]"
_REMARK_CHARS = 300
ALL_TAGS = "*"


class PullReply(NamedTuple):
    """The records of one pull, and the queue's bounds [min_offset, max_offset).

    Attributes:
        is_reset: The reply only announces that an operator reset the group's offset. Repeat the request.
    """

    code: int
    records: bytes
    next_offset: int
    min_offset: int
    max_offset: int
    is_reset: bool


def parse_pull(reply: Frame) -> PullReply:
    """Read the fields of a pull reply."""
    fields = reply.fields
    try:
        offsets = int(fields["nextBeginOffset"]), int(fields["minOffset"]), int(fields["maxOffset"])
    except KeyError, ValueError, TypeError, OverflowError:
        raise invalid_reply("a pull reply lacks its offsets") from None
    return PullReply(reply.code, reply.body, *offsets, reply.remark == "OFFSET_RESET")


def send_fields(
    access: Access,
    queue: RemoteQueue,
    properties: str,
    born_ms: int,
    *,
    flag: int = 0,
    sys_flag: int = 0,
    is_batch: bool = False,
) -> dict[str, str]:
    """Return the fields of a SEND or SEND_BATCH request."""
    return {
        "a": access.qualified(PRODUCER_GROUP),
        "b": access.qualified(queue.topic),
        "c": DEFAULT_TOPIC,
        "d": "4",
        "e": str(queue.queue_id),
        "f": str(sys_flag),
        "g": str(born_ms),
        "h": str(flag),
        "i": properties,
        "j": "0",
        "k": "false",
        "m": "true" if is_batch else "false",
        "n": queue.broker_name,
    }


def unregistered(queue: RemoteQueue, advice: str) -> RemotingError:
    """Build the error for a known queue whose broker is missing from the topic's route."""
    return UnlistedBrokerError(
        f"Broker {queue.broker_name} is unreachable: the name server no longer lists it for {queue.topic}. {advice}."
    )


class Client:
    """A connection pool for one thread. Topics and groups are named without their namespace.

    Args:
        group: The consumer group to pull as.
    """

    def __init__(self, access: Access, group: str | None = None) -> None:
        self._access = access
        self._group = DEFAULT_GROUP if group is None else access.qualified(group)
        self._name_servers = list(access.name_servers)
        self._connections: dict[tuple[str, str, int], Connection] = {}
        self._routes: dict[str, Route | None] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for connection in self._connections.values():
            connection.close()

    def find_route(self, topic: str) -> Route | None:
        """Return a topic's route, or None if no registered broker has the topic."""
        reply = self._ask_name_servers(ROUTE, {"topic": self._access.qualified(topic)})
        return None if reply.code == NO_TOPIC else parse_route(topic, reply.body, self._masters)

    def route(self, topic: str) -> Route:
        """Return a topic's route. Raises BadInput if the topic does not exist."""
        if (route := self.find_route(topic)) is None:
            raise BadInput(
                f"The cluster at {self._name_servers[0]} has no topic {self._access.qualified(topic)!r}. Check the name "
                "and namespace, and that the topic's brokers are running.",
                code="ROCKETMQ_TOPIC_NOT_FOUND",
            )
        return route

    def address_of(self, queue: RemoteQueue) -> str:
        """Return the address of a queue's broker, from a route that this client has cached."""
        route = self._routes.get(queue.topic)
        if route is None or queue.broker_name not in route.brokers:
            route = self._routes[queue.topic] = self.find_route(queue.topic)
        if route is None or queue.broker_name not in route.brokers:
            raise unregistered(queue, "Start the broker")
        return route.brokers[queue.broker_name].address

    def topics(self) -> list[str]:
        """List the topics of the namespace."""
        names = map(self._access.unqualified, parse_topics(self._ask_name_servers(LIST_TOPICS, {}).body))
        return [name for name in names if name]

    def masterless_brokers(self) -> dict[str, str]:
        """Return the cluster of each broker of which only slaves are registered. A proxy does not answer this."""
        return parse_masterless(self._ask_name_servers(LIST_BROKERS, {}).body)

    def _masters(self) -> dict[str, str]:
        """Return the address of each master. If the server refuses to list its brokers, none is known to be one."""
        try:
            return parse_masters(self._ask_name_servers(LIST_BROKERS, {}).body)
        except RemotingError as failure:
            if failure.is_transient:
                raise
            return {}

    def broker(self, name: str, address: str, number: int = 0) -> Connection:
        """Return a connection to a broker. Each `number` is a separate socket."""
        if (name, address, number) not in self._connections:
            advice = (
                "The name server advertises this address. Check that the broker is running and that the driver and "
                "executors can reach it; otherwise change its brokerIP1 or connect through the proxy"
            )
            connection = Connection(self._access, address, f"broker {name} at {address}", advice)
            self._connections[name, address, number] = connection
        return self._connections[name, address, number]

    def start_pull(
        self, connection: Connection, queue: RemoteQueue, offset: int, messages: int, tags: str = ALL_TAGS
    ) -> None:
        """Request up to `messages` with matching tag hashes from an offset. `finish_pull` waits for the reply."""
        fields = {
            "queueOffset": str(offset),
            "maxMsgNums": str(messages),
            "sysFlag": _HAS_SUBSCRIPTION,
            "subscription": tags,
            "expressionType": "TAG",
            "subVersion": "0",
            "commitOffset": "0",
            "suspendTimeoutMillis": "0",
        }
        connection.send(PULL, fields | self._queue_fields(queue))

    def finish_pull(self, connection: Connection, queue: RemoteQueue) -> PullReply:
        reply = connection.receive()
        if reply.code != SUCCESS and reply.remark.startswith(_SLAVE_REJECTION):
            raise UnreadableSlaveError(
                f"{capitalized(connection.server)} is a slave that refuses pulls. Start its master, or set "
                "slaveReadEnable=true on the slave."
            )
        if reply.code not in (SUCCESS, AT_END, PULL_AGAIN, OFFSET_MOVED):
            raise self._rejection_error(connection, f"pull {queue.topic} as group {self._group}", reply)
        return parse_pull(reply)

    def pull_one(self, queue: RemoteQueue, address: str, offset: int) -> PullReply:
        """Pull one message. This also finds a queue's bounds, for which other requests need more than SUB permission."""
        connection = self.broker(queue.broker_name, address)
        for _ in range(3):
            self.start_pull(connection, queue, offset, 1)
            if not (reply := self.finish_pull(connection, queue)).is_reset:
                return reply
        raise RemotingError(
            f"{capitalized(connection.server)} keeps resetting the offset of group {self._group}. Use a clustering group.",
            code="ROCKETMQ_REFUSED",
        )

    def commit_offset(self, queue: RemoteQueue, address: str, offset: int) -> None:
        """Store the group's next offset on the broker."""
        connection = self.broker(queue.broker_name, address)
        reply = connection.request(COMMIT_OFFSET, self._queue_fields(queue) | {"commitOffset": str(offset)})
        if reply.code != SUCCESS:
            raise self._rejection_error(connection, f"commit the offset of group {self._group}", reply)

    def send(
        self,
        queue: RemoteQueue,
        address: str,
        body: bytes,
        properties: str,
        *,
        flag: int = 0,
        sys_flag: int = 0,
        is_batch: bool = False,
    ) -> bool:
        """Send a message or an encoded batch. Return whether the broker confirmed its flush and replication."""
        connection = self.broker(queue.broker_name, address)
        born_ms = system_time_ms()
        fields = send_fields(
            self._access, queue, properties, born_ms, flag=flag, sys_flag=sys_flag, is_batch=is_batch
        )
        reply = connection.request(SEND_BATCH if is_batch else SEND, fields, body)
        if reply.code != SUCCESS and reply.code not in UNCONFIRMED:
            raise self._rejection_error(connection, f"send to {queue.topic}", reply)
        return reply.code == SUCCESS

    def _queue_fields(self, queue: RemoteQueue) -> dict[str, str]:
        return {
            "consumerGroup": self._group,
            "topic": self._access.qualified(queue.topic),
            "queueId": str(queue.queue_id),
            "bname": queue.broker_name,
        }

    def _ask_name_servers(self, code: int, fields: Mapping[str, str]) -> Frame:
        """Return the first successful reply. A name server that has just started may not know every topic yet."""
        failures, missing = [], None
        for address in list(self._name_servers):
            connection = self._connections.setdefault(
                ("", address, 0),
                Connection(self._access, address, f"name server {address}", "Check the address"),
            )
            try:
                reply = connection.request(code, fields)
                if reply.code == SUCCESS:
                    return reply
                if reply.code != NO_TOPIC:
                    action = f"look up {fields['topic']}" if code == ROUTE else "list topics or brokers"
                    raise self._rejection_error(connection, action, reply)
                missing = reply
            except RemotingError as failure:
                failures.append(failure)
                self._name_servers.sort(key=address.__eq__)  # ask it last next time
        if missing is not None:
            return missing
        raise RemotingError(" ".join(map(str, failures)), code=failures[0].code)

    def _rejection_error(self, connection: Connection, action: str, reply: Frame) -> RemotingError:
        keys = self._access.keys
        remark = (keys.redacted(reply.remark) if keys else reply.remark).strip().partition("\n")[0]
        code, advice = "ROCKETMQ_REFUSED", "See the server's log"
        if reply.code == NO_PERMISSION or (reply.code == SYSTEM_ERROR and _DENIAL.search(reply.remark)):
            code = "ROCKETMQ_ACCESS_DENIED"
            advice = (
                f"Check {ACCESS_KEY} and {SECRET_KEY}, and the permissions of the user, topic and group"
                if keys
                else f"Check the topic's permission, and set {ACCESS_KEY} and {SECRET_KEY} if the cluster uses ACLs"
            )
        elif reply.code == MESSAGE_ILLEGAL and (check := _TYPE_CHECK.search(reply.remark)):
            code, advice = _type_advice(check[1])
        elif (reply.code == MESSAGE_ILLEGAL and _BAD_MESSAGE.search(reply.remark)) or (
            reply.code == SYSTEM_ERROR and _OVERSIZED_BATCH.search(reply.remark)
        ):
            code, advice = (
                "ROCKETMQ_MESSAGE_REJECTED",
                "Check the broker's size limit and the topic's cleanup policy",
            )
        elif reply.code in _BUSY:
            code, advice = "ROCKETMQ_BUSY", "Check the server's health, then run this again"
        elif reply.code == NO_TOPIC:
            code, advice = "ROCKETMQ_TOPIC_NOT_FOUND", "Create the topic on this broker"
        elif reply.code == NO_GROUP:
            code, advice = "ROCKETMQ_GROUP_NOT_FOUND", "Pass an existing consumer group with --group"
        elif reply.code == NO_SUBSCRIPTION:
            advice = "Set rejectPullConsumerEnable=false on the broker"
        elif reply.code == NOT_SUPPORTED:
            code, advice = (
                "ROCKETMQ_UNSUPPORTED",
                "Connect to a name server; through a proxy, name each topic",
            )
        return RemotingError(
            f"{capitalized(connection.server)} refused to {action}: {remark[:_REMARK_CHARS].rstrip('. ')} "
            f"(code {reply.code}). {advice}.",
            code=code,
        )


def _type_advice(topic_type: str) -> tuple[str, str]:
    """Return the error code and advice for a send that the proxy rejected because of its topic's message type."""
    if topic_type == "UNSPECIFIED":
        return (
            "ROCKETMQ_BUSY",
            "The proxy cannot look up the topic's message type. Check that the topic's brokers are running, then run "
            "this again",
        )
    return (
        "ROCKETMQ_TOPIC_TYPE_MISMATCH",
        "Published messages are NORMAL, FIFO if they have a message group, or PRIORITY if they have a priority. Name a "
        "topic of that type or of the type MIXED with --to-topic, or connect to a name server, because only the proxy "
        "checks types",
    )
