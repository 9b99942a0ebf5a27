"""Record where a group starts a topic that it cannot read yet, because it is paused or the topic does not exist."""

from commitlake.pipelines.messaging.consume.offsets.committed import (
    OffsetAdvance,
    has_started,
    plan_commit,
    read_offsets,
)
from commitlake.pipelines.messaging.consume.offsets.files import read_broker_offsets, write_broker_offsets
from commitlake.pipelines.messaging.consume.offsets.position import ClientQueues
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.options import From, StartOptions
from commitlake.pipelines.messaging.consume.queues.assignment import queues_of
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection, Subscription
from commitlake.pipelines.storage.metadata.groups import read_first_generation
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot


def record_start(
    context: JobContext,
    subscription: Subscription,
    start: StartOptions,
    client_id: str,
    offsets_file: str | None,
    precedes_topic: bool,
) -> None:
    """Commit a client's first offsets, unless it has started the topic. Idempotent.

    Args:
        client_id: The broadcasting client, or empty.
        precedes_topic: The topic is newer than the group, so `--from last` skips none of its messages in any run.
    """
    if start.from_ == From.first and not client_id:
        return  # a subscription without offsets already means that
    group, topic = subscription.group, subscription.topic
    if precedes_topic and start.from_ != From.timestamp:
        _start_at_first_message(context, group, topic, client_id, offsets_file)
        return
    snapshot = context.store.snapshot()
    queues = queues_of(snapshot, topic)
    client = ClientQueues(Selection(subscription), queues, start, context.store, False, client_id)
    tracker = OffsetTracker(context, client, offsets_file)
    if queues and not has_started(topic, tracker.locate(snapshot).committed):
        tracker.start(queues)
        tracker.flush()


def _start_at_first_message(
    context: JobContext, group: str, topic: str, client_id: str, offsets_file: str | None
) -> None:
    """Commit the offset 0 for the first queue. The others then count as added later, and are read from their start."""
    if offsets_file is not None:
        broker = context.store.settings["brokerName"]
        if not any(name == topic for name, _ in read_broker_offsets(offsets_file, broker)):
            write_broker_offsets(offsets_file, broker, {(topic, 0): 0})

    def plan(snapshot: Snapshot) -> Plan:
        if has_started(topic, read_offsets(snapshot, group, client_id)):
            return Plan()
        first = OffsetAdvance((topic, 0), 0, read_first_generation(snapshot, group, topic))
        return plan_commit(snapshot, group, client_id, [first], context.now_ms)

    context.commit(plan)
