"""Find out which topics the new retries of a group belong to, and which runs may read them.

Each retry is surveyed once, by the first run that sees it. Later runs for other topics skip it without reading the log.
"""

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TypedDict

from pyspark.sql import functions as F

from commitlake.pipelines.messaging.consume.fetching.batches import QueueRange, fetch_batch, with_origin
from commitlake.pipelines.messaging.consume.fetching.tail import LogTail
from commitlake.pipelines.messaging.consume.offsets.committed import (
    plan_retry_positions,
    read_offsets,
    read_retry_positions,
)
from commitlake.pipelines.messaging.consume.offsets.position import (
    ClientQueues,
    clamped_to_end,
    skip_warnings,
)
from commitlake.pipelines.messaging.consume.offsets.start import first_retry_offset
from commitlake.pipelines.messaging.consume.options import From, StartOptions
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.assignment import all_queues_of
from commitlake.pipelines.messaging.consume.subscriptions.stored import (
    Selection,
    Subscription,
    read_subscriptions,
)
from commitlake.pipelines.reading.query.queues import can_read_ahead, read_queues
from commitlake.pipelines.storage.encodings.retry_positions import RetryPositions
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.names import belongs_to_group, retry_topic
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CONSUME_QUEUE


@dataclass(frozen=True)
class RetryRouting:
    """Decides which of a group's topics a retry belongs to, from its origin: the topic that it names.

    Attributes:
        read: The topics for which the group has a subscription or offsets.
        existing: The topics that are configured or have had a message.
    """

    group: str
    read: Collection[str]
    existing: Collection[str]

    @classmethod
    def of(cls, snapshot: Snapshot, group: str) -> RetryRouting:
        read = {topic for topic, _ in read_offsets(snapshot, group)}
        read |= {each.topic for each in read_subscriptions(snapshot) if each.group == group}
        used = {topic for topic, _ in read_log_offsets(snapshot).next_queue_offsets}
        return cls(group, read - {retry_topic(group)}, {*read_topics(snapshot), *used} - {retry_topic(group)})

    def belongs_to(self, origin: str, topic: str) -> bool:
        """Return whether a retry with this origin is one of `topic`.

        If a group consumes a dead-letter or retry topic, its retries still name the topic of the original message.
        """
        return topic in (origin, retry_topic(self.group)) or (
            belongs_to_group(topic) and origin not in self.read
        )

    def is_read_by(self, origin: str, topic: str) -> bool:
        """Return whether a run for `topic` reads a retry. Any run reads one that names no topic of this store."""
        return self.belongs_to(origin, topic) or not (origin in self.existing or origin in self.read)


class Survey(TypedDict):
    origins: list[str]
    warnings: list[str]


def survey_retries(
    context: JobContext, group: str, topics: Collection[str], start: StartOptions, tail: LogTail | None = None
) -> None:
    """Record the positions of a group's new retries, before a run reads those of `topics`."""
    survey = context.commit(
        lambda snapshot: plan_survey(snapshot, group, context.now_ms, topics, start, tail)
    ).result
    for warning in survey["warnings"]:
        context.warn(warning)
    if not (others := set(survey["origins"]) - set(topics)):
        return
    snapshot = context.store.snapshot()
    routing = RetryRouting.of(snapshot, group)
    subscribed = [each.topic for each in read_subscriptions(snapshot) if each.group == group]
    for origin in sorted(others):
        if not any(routing.is_read_by(origin, topic) for topic in (*topics, *subscribed)):
            context.warn(
                f"Group {group} has retries of topic {origin}, to which it does not subscribe. They wait for "
                f"`consume --topic {shlex.quote(origin)}`, or `unsubscribe --topic {shlex.quote(origin)}` makes them "
                "dead letters."
            )


def adopted_retries(
    snapshot: Snapshot, group: str, assigned: Sequence[ClientQueues]
) -> Iterator[ClientQueues]:
    """Assign the retries that a run reads although they name none of its topics. See `RetryRouting`."""
    own = {client.selection.origin for client in assigned}
    for queue, positions in sorted(read_retry_positions(snapshot, group).items()):
        for origin in sorted(positions.behind.keys() - own):
            routing = RetryRouting.of(snapshot, group)
            for client in assigned:
                if queue in client.queues and routing.is_read_by(origin, client.selection.subscription.topic):
                    selection = replace(client.selection, origin=origin)
                    yield replace(client, selection=selection, queues=[queue], start=StartOptions(From.first))
                    break


def needs_survey(snapshot: Snapshot, group: str) -> bool:
    """Return whether a retry queue of the group has changed since its last survey. Runs no Spark job."""
    positions, log_offsets = read_retry_positions(snapshot, group), read_log_offsets(snapshot)
    return any(
        positions.get(queue, RetryPositions()).surveyed_to != log_offsets.next_of(*queue)
        for queue in all_queues_of(snapshot, retry_topic(group))
    )


def plan_survey(
    snapshot: Snapshot,
    group: str,
    now_ms: int,
    topics: Collection[str] = (),
    start: StartOptions | None = None,
    tail: LogTail | None = None,
) -> Plan[Survey]:
    """Plan to extend the positions in a group's retry queues to the dispatched end of each queue.

    Args:
        topics: The topics of the run. In the group's first run, `start` applies to their retries.
        tail: With it, the positions also cover the retries that await dispatch, if the store allows that.

    Returns:
        A plan whose result has the `origins` of the new retries, and `warnings` about expired and lost ones.
    """
    before, committed = read_retry_positions(snapshot, group), read_offsets(snapshot, group)
    snapshot.version(CONSUME_QUEUE)  # pinned before the log, so that it cannot be ahead of it
    tail = tail if can_read_ahead(snapshot) else None
    bounds = read_queues(snapshot, all_queues_of(snapshot, retry_topic(group)), reads_ahead=tail is not None)
    after: dict[Queue, RetryPositions] = {}
    unstarted: dict[Queue, RetryPositions] = {}
    ranges, warnings = [], list[str]()
    for queue, each in bounds.items():
        known = before.get(queue, RetryPositions())
        first = max(clamped_to_end(snapshot, queue, known.surveyed_to), each.min_offset)
        offset = known.surveyed_to if queue in before else None
        warnings += skip_warnings(snapshot, group, queue, offset, first, each.max_offset)
        after[queue] = known.ending_at(first)
        if first < each.max_offset:
            ranges.append(QueueRange(queue, first, each.max_offset))
    found = _first_offsets(snapshot, group, ranges, tail) if ranges else {}
    for unread in ranges:
        queue = unread.queue
        after[queue] = after[queue].surveyed(found.get(queue, {}), unread.to_offset)
        if (
            start is not None
            and start.timestamp_ms is not None
            and not start.ignores_offsets
            and queue not in before
        ):
            begin = first_retry_offset(
                snapshot, group, start.timestamp_ms, read_queues(snapshot, [queue])[queue], committed
            )
            unstarted[queue] = after[queue]
            after[queue] = _started(after[queue], begin, RetryRouting.of(snapshot, group), topics)
    changed = {queue: each for queue, each in after.items() if each != before.get(queue, RetryPositions())}
    origins = sorted({origin for of_queue in found.values() for origin in of_queue})
    plan = plan_retry_positions(snapshot, group, changed, now_ms, unstarted)
    return replace(plan, result={"origins": origins, "warnings": warnings})


def _started(
    positions: RetryPositions, begin: int, routing: RetryRouting, topics: Collection[str]
) -> RetryPositions:
    """Skip the retries of `topics` below the offset `begin`."""
    for origin, offset in list(positions.behind.items()):
        if any(routing.is_read_by(origin, topic) for topic in topics):
            positions = positions.moved(origin, max(offset, begin))
    return positions


def _first_offsets(
    snapshot: Snapshot, group: str, ranges: list[QueueRange], tail: LogTail | None
) -> Mapping[Queue, Mapping[str, int]]:
    """Find the first retry of each origin in the ranges."""
    selection = Selection(Subscription(group, retry_topic(group)))
    if tail is not None and (pulled := tail.first_retries(snapshot, ranges, selection)) is not None:
        return pulled
    retries = fetch_batch(snapshot, ranges, None, selection, reads_ahead=tail is not None).rows
    found: dict[Queue, dict[str, int]] = {}
    # Collects one row per queue and topic.
    for index, origin, offset in (
        with_origin(retries, group).groupBy("queue", "origin").agg(F.min("queue_offset")).collect()
    ):
        found.setdefault(ranges[index].queue, {})[origin] = offset
    return found
