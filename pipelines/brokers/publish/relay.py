"""Send a topic's messages as a consumer group, with the group's offsets, locks and stored filter."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.brokers.publish.ahead import AheadRecords
from commitlake.pipelines.brokers.publish.outgoing import PublisherMarks, outgoing_rows
from commitlake.pipelines.brokers.publish.publisher import Publisher
from commitlake.pipelines.brokers.publish.skips import SKIP_COLUMNS, skip_cancelled
from commitlake.pipelines.brokers.publish.spread import (
    Layout,
    Spread,
    current_layout,
    plan_layout,
)
from commitlake.pipelines.engine.spark_internals.catalyst import number_at
from commitlake.pipelines.messaging.consume.fetching.batches import fetch_batch, next_ranges
from commitlake.pipelines.messaging.consume.offsets.position import ClientQueues
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.options import StartOptions, SubscriptionOptions, conflict
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.assignment import queues_of
from commitlake.pipelines.messaging.consume.queues.held import HeldQueues
from commitlake.pipelines.messaging.consume.subscriptions.joining import join
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection
from commitlake.pipelines.reading.query.queues import awaiting_dispatch
from commitlake.pipelines.storage.dispatch.operation import dispatch
from commitlake.pipelines.storage.rocketmq.imported import is_from_broker
from commitlake.pipelines.storage.rocketmq.upstream import is_archived
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.progress import expect_intact
from commitlake.schemas import CONSUME_QUEUE

FETCH_MESSAGES = 500_000


class LeftOut(NamedTuple):
    """The numbers of messages that a relay's offsets have passed without a send."""

    skipped: int
    cancelled: int


def relay(
    publisher: Publisher, group: str, topic: str, to_topic: str | None, spread: Spread | None
) -> LeftOut:
    """Send the messages that the group has not consumed, and commit its offsets."""
    context = publisher.context
    snapshot = context.store.snapshot()
    membership = join(snapshot, group, SubscriptionOptions(topic), False, context.now_ms)
    if membership.class_filters:
        raise conflict(
            f"Group {group} has a class filter, which publish does not apply. Subscribe with tags or SQL92."
        )
    publisher.find_routes([to_topic or topic])
    if awaiting_dispatch(snapshot, {topic}):
        dispatch(context)
    membership.commit(context)
    snapshot = context.store.snapshot()
    selection, queues = Selection(membership.subscriptions[0], ()), queues_of(snapshot, topic)
    start = StartOptions.default(membership.group.consume_from_min_enable)
    client = ClientQueues(selection, queues, start, context.store, False)
    tracker, locks = OffsetTracker(context, client), HeldQueues(context, group)
    position = tracker.locate(snapshot)
    spread = _record_spread(
        context, f"{group} {topic}", spread, any(each in position.committed for each in queues)
    )
    if position.unread:
        locks.lock(position.unread)
    try:
        free = [queue for queue in queues if queue not in locks.left]
        left_out = _relay_queues(publisher, tracker, locks, free, selection, to_topic or topic, spread)
    except BaseException as failure:
        # After Ctrl-C, tasks may still be sending, so the locks are left to expire.
        locks.stop_renewing() if context.is_interruption(failure) else locks.unlock()
        raise
    locks.unlock()
    return left_out


def _record_spread(context: JobContext, name: str, wanted: Spread | None, has_offsets: bool) -> Spread:
    """Return the relay's spread. Record it before the first offsets, which alone would suggest an older relay."""
    current = current_layout(context.store.snapshot(), name, has_offsets)
    spread = wanted or (current.spread if current else Spread.origin)
    if current is None or spread != current.spread:
        context.commit(partial(plan_layout, name=name, spread=spread, topics=()))
    if current is not None and spread != current.spread:
        context.warn(
            f"changed --spread from {current.spread} to {spread}. Messages may overtake earlier ones of their key that "
            "the cluster's consumers have not read yet"
        )
    return spread


def _relay_queues(
    publisher: Publisher,
    tracker: OffsetTracker,
    locks: HeldQueues,
    queues: Sequence[Queue],
    selection: Selection,
    target: str,
    spread: Spread,
) -> LeftOut:
    position, subscription = tracker.start(queues), selection.subscription
    generations = {queue: offset.generation for queue, offset in position.committed.items()}
    # Lanes that go to the same queue of the target are sent as one.
    width = len(publisher.rules.routes[target].write_queues)
    records = AheadRecords.of(position.snapshot, subscription.group, spread, target, width)
    positions = {
        queue: records.read(position.snapshot, queue, position.starts[queue], generations.get(queue, 0))
        for queue in queues
    }
    marks = PublisherMarks.of(
        position.snapshot, publisher.rules.access, subscription.group, subscription.topic, target
    )
    # Consumers of the cluster's topic already have the messages that were archived from it.
    is_there = is_archived() if target == subscription.topic else marks.is_echo(F.col("properties"))
    layout = Layout(spread)
    if spread != Spread.queue and target != subscription.topic:
        name = f"{subscription.group} {subscription.topic}"
        layout = publisher.context.commit(
            partial(plan_layout, name=name, spread=spread, topics=[subscription.topic])
        ).result["layout"]
    sequence, offset = F.col("queue_id") * width + F.col("lane"), F.col("queue_offset")
    skipped = cancelled = 0
    while True:
        positions = {
            queue: each
            for queue, each in positions.items()
            if locks.holds(queue) and queue not in publisher.failures
        }
        starts = {queue: each.offset for queue, each in positions.items()}
        if not (ranges := next_ranges(starts, position.ends, generations, FETCH_MESSAGES)):
            break
        # A new snapshot omits messages that were erased meanwhile. The commit below detects a truncation.
        snapshot = publisher.context.store.snapshot()
        expect_intact(
            snapshot, CONSUME_QUEUE
        )  # an invalid table reads as empty, which would skip the backlog
        batch = fetch_batch(snapshot, ranges, None, selection)
        rows = layout.with_lane(batch.rows.where(~is_there))
        rows = rows.withColumn("lane", F.pmod("lane", F.lit(width)))
        ahead = {
            queue[1] * width + lane: end
            for queue, each in positions.items()
            for lane, end in each.ahead.items()
        }
        unsent = rows.where(offset >= _looked_up(ahead, sequence)) if ahead else rows
        skips = skip_cancelled(publisher.context, subscription.group, batch, unsent, tracker.truncations)
        if skips is not None:
            unsent = unsent.join(skips, SKIP_COLUMNS, "left_anti")
        progress = publisher.send(
            outgoing_rows(snapshot, unsent, F.lit(target), sequence, marks, is_from_broker()),
            batch.largest_size,
            width,
        )
        stops: dict[Queue, dict[int, int | None]] = {each.queue: {} for each in ranges}
        for (topic, number), sent in progress.items():
            stops[topic, number // width][number % width] = sent.stopped_at
        reached = {
            each.queue: positions[each.queue].after(each.to_offset, stops[each.queue]) for each in ranges
        }
        skipped += sum(each.offset - starts[queue] for queue, each in reached.items())
        ends = {queue[1]: each.offset for queue, each in reached.items()}
        passed = rows.where(offset < _looked_up(ends, F.col("queue_id")))
        passed_skips = 0 if skips is None else passed.join(skips, SKIP_COLUMNS, "left_semi").count()
        cancelled += passed_skips
        if ahead or any(each.ahead for each in reached.values()):
            skipped -= passed.count()
        else:
            skipped -= passed_skips + sum(sent.published + sent.rejected for sent in progress.values())
        held = {queue: each for queue, each in reached.items() if locks.holds(queue)}
        publisher.context.commit(partial(records.plan, positions=held))
        accepted = tracker.commit(
            [
                tracker.advance(queue, each.offset, each.generation, is_exclusive=True)
                for queue, each in held.items()
            ]
        )
        rejected = reached.keys() - accepted  # reset or taken over meanwhile
        positions = {queue: each for queue, each in (positions | reached).items() if queue not in rejected}
    tracker.flush()
    return LeftOut(skipped, cancelled)


def _looked_up(values: Mapping[int, int], index: Column) -> Column:
    """Return `values[index]`, or 0 if there is none."""
    array = np.zeros(max(values) + 1, np.int64)
    array[list(values)] = list(values.values())
    return F.coalesce(number_at(array, index), F.lit(0))
