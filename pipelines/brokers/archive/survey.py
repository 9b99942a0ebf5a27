"""Compare the archive's positions with the cluster: find new, expired, changed and missing queues."""

import shlex
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace

from commitlake.pipelines.brokers.remoting.access import Access
from commitlake.pipelines.brokers.remoting.client import Client, unregistered
from commitlake.pipelines.brokers.remoting.errors import (
    RemotingError,
    UnlistedBrokerError,
    UnreadableSlaveError,
)
from commitlake.pipelines.brokers.remoting.pulling import PullRange, identity_at, offset_at_time, queue_bounds
from commitlake.pipelines.brokers.remoting.routes import BrokerRoute, RemoteQueue, Route
from commitlake.pipelines.errors import BadInput, Command, capitalized
from commitlake.pipelines.patterns import is_pattern, matches
from commitlake.pipelines.storage.log.archive_positions import ArchivePosition, Positions
from commitlake.pipelines.storage.rocketmq.names import (
    DEAD_LETTER_PREFIX,
    FIXED_SYSTEM_TOPICS,
    RETRY_PREFIX,
    SYSTEM_PREFIX,
)

FIRST, LAST, RESUME = "first", "last", "resume"
# The position that marks a store as archiving all topics. Topics that appear after it are new, not merely newly chosen.
ALL_TOPICS = RemoteQueue("", "", 0)
# Brokers that are surveyed at once.
THREADS = 16


@dataclass(frozen=True)
class ArchiveRequest:
    """The topics and options of an archive run.

    Attributes:
        topics: Names and patterns. Empty for all topics.
        start: FIRST, LAST, RESUME, or a store time in epoch milliseconds.
        isolates_topics: A topic that the cluster lacks or the store rejects is a failure of its own, not of the run.
        expects_tables: Every topic gets a table, so `tables --wait-until` has to wait for one that is missing.
    """

    access: Access
    topics: Sequence[str]
    start: str | int = FIRST
    group: str | None = None
    recover: bool = False
    isolates_topics: bool = False
    expects_tables: bool = False

    @property
    def named(self) -> list[str]:
        """The topics that are requested by name, and so must exist."""
        return [each for each in self.topics if not is_pattern(each) and matches(each, self.topics)]

    @property
    def lists_topics(self) -> bool:
        """Whether it chooses among the cluster's topics, including later ones."""
        wanted = [each for each in self.topics if not each.startswith("!")]
        return not wanted or any("*" in each for each in wanted)

    def wants(self, topic: str) -> bool:
        return matches(topic, self.topics) and (topic in self.topics or is_user_topic(topic))


@dataclass(frozen=True)
class QueueState:
    """A queue's position in the store (`seen`, None for a new queue), and the position from which to continue.

    Attributes:
        lost: Messages between the two that expired upstream.
        warning: Describes a restart or retirement, which may leave out an unknown number of messages.
    """

    seen: ArchivePosition | None
    position: ArchivePosition
    address: str = ""
    lost: int = 0
    warning: str | None = None

    @property
    def has_jumped(self) -> bool:
        """Whether the position changed in more than its upstream end offset."""
        return self.seen is None or replace(self.seen, end_offset=self.position.end_offset) != self.position


@dataclass
class Survey:
    """The state of each queue that answered, and the error of each that did not.

    Attributes:
        write_only: Dead-letter topics that `--all-topics` left out because they have never been readable.
        partly_visible: Topics that may have messages beyond the end offsets of their queues that answered, or in
            a queue that has just been retired.
    """

    states: dict[RemoteQueue, QueueState] = field(default_factory=dict)
    failures: dict[RemoteQueue, RemotingError] = field(default_factory=dict)
    write_only: set[str] = field(default_factory=set)
    partly_visible: set[str] = field(default_factory=set)


def is_user_topic(topic: str, route: Route | None = None) -> bool:
    """Return whether `--all-topics` includes a topic. Brokers also keep topics named after themselves and the cluster."""
    brokers = route.brokers if route else {}
    own = {*brokers, *(each.cluster + suffix for each in brokers.values() for suffix in ("", "_REPLY_TOPIC"))}
    is_internal = (
        topic.startswith((SYSTEM_PREFIX, RETRY_PREFIX, "RMQ_SYS_")) or topic == "DefaultHeartBeatSyncerTopic"
    )
    return bool(topic) and not is_internal and topic not in FIXED_SYSTEM_TOPICS | own


def shows_all_messages(route: Route) -> bool:
    """Return False if a slave stands in for its master, a broker is missing, or producers have queues that are not read."""
    return not route.unregistered and all(
        each.is_master and each.write_queues <= each.read_queues for each in route.brokers.values()
    )


def survey_cluster(
    request: ArchiveRequest, positions: Positions, skipped: Collection[RemoteQueue] = ()
) -> Survey:
    """Ask each broker about its queues, except the `skipped` ones.

    Raises:
        BadInput: If a topic neither exists nor was archived before.
        RemotingError: If no name server answers.
    """
    survey = Survey()
    known_topics = {topic for topic, _, _ in positions}
    # Whether an earlier run chose among the topics, so that those which it did not find have appeared since.
    has_listed = (
        any(request.wants(each) for each in known_topics - {*request.topics})
        if request.topics
        else ALL_TOPICS in positions
    )
    routes = _routes(request, known_topics, survey)
    survey.partly_visible = {route.topic for route in routes if not shows_all_messages(route)}
    by_broker: dict[str, list[tuple[RemoteQueue, BrokerRoute]]] = defaultdict(list)
    for route in routes:
        for queue in route.read_queues:
            by_broker[queue.broker_name].append((queue, route.brokers[queue.broker_name]))

    def survey_broker(queues: Sequence[tuple[RemoteQueue, BrokerRoute]]) -> None:
        outage = None
        with Client(request.access, request.group) as client:
            for queue, broker in queues:
                if queue in skipped:
                    continue
                seen = positions.get(queue)
                if not broker.is_readable:
                    # Brokers before 4.9.2 create every dead-letter topic write-only.
                    is_named = queue.topic in request.topics
                    if seen is None and not is_named and queue.topic.startswith(DEAD_LETTER_PREFIX):
                        survey.write_only.add(queue.topic)
                    else:
                        survey.failures[queue] = _write_only(request.access, queue)
                    continue
                # Starting a queue that was added later at its end would skip its first messages.
                was_added = queue.topic in known_topics or (has_listed and queue.topic not in request.topics)
                start = FIRST if request.start == LAST and seen is None and was_added else request.start
                try:
                    if outage is None:
                        survey.states[queue] = _locate(client, queue, broker, seen, start, request.recover)
                    else:
                        survey.failures[queue] = outage
                except RemotingError as failure:
                    survey.failures[queue] = failure
                    outage = failure if failure.code == "ROCKETMQ_UNREACHABLE" else None

    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(survey_broker, by_broker.values()))
    _find_missing(request, positions, by_broker, survey)
    if not request.topics and ALL_TOPICS not in positions and (survey.states or not survey.failures):
        survey.states[ALL_TOPICS] = QueueState(None, ArchivePosition(*ALL_TOPICS))
    return survey


def recovery_command(
    store_uri: str, request: ArchiveRequest, failures: Mapping[RemoteQueue, RemotingError]
) -> Command | None:
    """Return the command that gets past the lasting failures, without repeating or skipping a readable message."""
    topics = {
        queue.topic
        for queue, failure in failures.items()
        if isinstance(failure, UnlistedBrokerError)
        or failure.code in ("ROCKETMQ_QUEUE_CHANGED", "ROCKETMQ_CORRUPT")
    }
    if not topics:
        return None
    group = () if request.group is None else ("--group", request.group)
    recovery = ("--topic", ",".join(sorted(topics)), "--recover", "--from", RESUME)
    return Command.of("archive", store_uri, *request.access.options, *group, *recovery)


def make_readable_command(access: Access, topic: str) -> str:
    """Return the command with which an operator makes a write-only topic readable."""
    return f"mqadmin updateTopicPerm -c CLUSTER -t {shlex.quote(access.qualified(topic))} -p 6"


def _write_only(access: Access, queue: RemoteQueue) -> RemotingError:
    return RemotingError(
        f"The topic {queue.topic} is not readable on {queue.broker_name}. Check the broker's permission, or run "
        f"`{make_readable_command(access, queue.topic)}`.",
        code="ROCKETMQ_ACCESS_DENIED",
    )


def _routes(request: ArchiveRequest, known_topics: Collection[str], survey: Survey) -> list[Route]:
    with Client(request.access) as client:
        found = [_named_route(client, request, name, name in known_topics, survey) for name in request.named]
        routes = [route for route in found if route is not None]
        listed = client.topics() if request.lists_topics else ()
        for topic in (each for each in listed if each not in request.topics and request.wants(each)):
            try:
                if (route := client.find_route(topic)) is not None and is_user_topic(topic, route):
                    routes.append(route)
            except RemotingError as failure:
                if failure.is_transient:
                    raise
                survey.failures[RemoteQueue(topic, "", 0)] = failure
        return routes


def _named_route(
    client: Client, request: ArchiveRequest, topic: str, is_known: bool, survey: Survey
) -> Route | None:
    try:
        # A known topic has no route while all its brokers are down.
        return client.find_route(topic) if is_known else client.route(topic)
    except (BadInput, RemotingError) as failure:
        if not request.isolates_topics or (isinstance(failure, RemotingError) and failure.is_transient):
            raise
        survey.failures[RemoteQueue(topic, "", 0)] = RemotingError(str(failure), code=failure.code)
        return None


def _find_missing(
    request: ArchiveRequest,
    positions: Positions,
    by_broker: Mapping[str, Sequence[tuple[RemoteQueue, BrokerRoute]]],
    survey: Survey,
) -> None:
    """Handle archived queues that no route lists. If their broker is registered, they were deleted; otherwise it is down.

    A slave that rejects pulls counts as down.
    """
    routed = {queue for queues in by_broker.values() for queue, _ in queues}
    missing = []
    for key, seen in positions.items():
        queue = RemoteQueue(*key)
        if isinstance(survey.failures.get(queue), UnreadableSlaveError) and (seen.retired or request.recover):
            del survey.failures[queue]
            routed.discard(queue)
        if request.wants(queue.topic) and not seen.retired and queue not in routed:
            missing.append(queue)
    witnesses = {name: queues[0][0].topic for name, queues in by_broker.items()}
    unknown_routes = {topic for topic, broker_name, _ in survey.failures if not broker_name}
    unlisted = [queue for queue in missing if queue.topic not in unknown_routes]
    gone = set(missing) if request.recover else _deleted(request.access, unlisted, witnesses)
    for queue in missing:
        seen = positions[queue]
        if queue in gone:
            warning = (
                f"the cluster no longer has {queue}, where {seen.lag:,} messages were known to be unarchived"
            )
            survey.states[queue] = QueueState(seen, replace(seen, retired=True), warning=warning)
            survey.partly_visible.add(queue.topic)
        else:
            survey.failures[queue] = unregistered(
                queue, "If the broker or topic is gone for good, run once with --recover"
            )


def _deleted(
    access: Access, missing: Sequence[RemoteQueue], witnesses: Mapping[str, str]
) -> set[RemoteQueue]:
    """Return the queues that their topics' routes still lack while their brokers are registered.

    Routes are fetched one at a time, and a broker may have unregistered in between. It may even still answer then. A
    route therefore counts only if that of another topic lists the broker both before and after it.

    Args:
        witnesses: By broker, a topic whose route has listed it.
    """
    if not (suspects := [queue for queue in missing if queue.broker_name in witnesses]):
        return set()
    with Client(access) as client:

        def routed(topics: set[str]) -> set[RemoteQueue]:
            routes = filter(None, map(client.find_route, topics))
            return {queue for route in routes for queue in route.read_queues}

        found = routed({queue.topic for queue in suspects})
        registered = {each.broker_name for each in routed({witnesses[each.broker_name] for each in suspects})}
    return {queue for queue in suspects if queue not in found and queue.broker_name in registered}


def _locate(
    client: Client,
    queue: RemoteQueue,
    broker: BrokerRoute,
    seen: ArchivePosition | None,
    start: str | int,
    recover: bool,
) -> QueueState:
    address = broker.address
    bounds = queue_bounds(client, queue, broker, 0 if seen is None else seen.next_offset)
    first, end, warning = bounds.start, bounds.end, None
    if seen is not None:
        change = _describe_change(client, bounds, seen)
        if change is None:
            position = replace(seen, end_offset=max(end, seen.next_offset), retired=False)
            if seen.next_offset < first:
                position = replace(position, next_offset=first, message_id=None, store_timestamp=None)
            return QueueState(seen, position, address, lost=position.next_offset - seen.next_offset)
        if not recover:
            raise RemotingError(
                f"{capitalized(str(queue))} {change}. The topic was recreated, the broker lost messages in "
                "a failover, or this is another "
                "cluster. --recover restarts such queues. Archive another cluster into another store.",
                code="ROCKETMQ_QUEUE_CHANGED",
            )
        warning = f"{queue} {change}, so it restarts at --from"
        bounds = queue_bounds(client, queue, broker)
        first, end = bounds.start, bounds.end
    if start == RESUME:  # after a failover, the queue still has the older messages
        start = FIRST if seen is None or seen.store_timestamp is None else seen.store_timestamp + 1
    offset = first if start == FIRST else end
    if isinstance(start, int):
        offset = offset_at_time(client, bounds, start)
    last = identity_at(client, queue, address, offset - 1) if offset > first else None
    message_id, stored_ms = last[:2] if last else (None, None)
    position = replace(
        seen or ArchivePosition(*queue),
        first_offset=offset,
        next_offset=offset,
        end_offset=end,
        message_id=message_id,
        store_timestamp=stored_ms,
        retired=False,
    )
    return QueueState(seen, position, address, warning=warning)


def _describe_change(client: Client, bounds: PullRange, seen: ArchivePosition) -> str | None:
    """Describe how the upstream queue differs from the one that was archived, if it does."""
    if bounds.end < seen.next_offset:
        # A slave may merely lag behind its master.
        return (
            f"ends at offset {bounds.end}, but was archived up to {seen.next_offset}"
            if bounds.is_master
            else None
        )
    if seen.message_id is None or seen.next_offset <= bounds.start:
        return None
    found = identity_at(client, bounds.queue, bounds.address, seen.next_offset - 1)
    if found is None or found.store_timestamp == seen.store_timestamp:
        return None
    return f"has another message at offset {seen.next_offset - 1} than the archived {seen.message_id}"
