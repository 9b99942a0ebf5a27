"""Find the queues of a subscription, including retry queues, and assign them to the clients of a run."""

from collections.abc import Sequence

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.consume.allocation import allocate
from commitlake.pipelines.messaging.consume.options import ClientOptions
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection
from commitlake.pipelines.storage.metadata.groups import read_groups
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.names import dead_letter_topic, retry_topic
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot


def assign_queues(snapshot: Snapshot, client: ClientOptions, selection: Selection) -> list[list[Queue]]:
    """Decide which queues this job consumes.

    Returns one list of queues per client. Without a client id, the job consumes for each of the group's clients in turn.

    Raises:
        BadInput: If the allocation options are invalid or name a queue that does not exist.
    """
    topic = selection.subscription.topic
    by_topic = {topic: queues_of(snapshot, topic)}
    if not client.is_broadcasting:
        by_topic |= {name: all_queues_of(snapshot, name) for name in selection.retry_topics}
    if client.is_broadcasting or not client.clients:
        return [[queue for queues in by_topic.values() for queue in queues]]
    broker = snapshot.store.settings["brokerName"]
    assigned: dict[str, list[Queue]] = {name: [] for name in sorted(client.clients)}
    for name, queues in by_topic.items():
        if not queues:
            continue
        labels = {f"{broker}:{queue[1]}": queue for queue in queues}
        # --config lists only the subscribed topic's queues, and RocketMQ does not define how such clients share retries.
        strategy = "AVG" if name != topic and client.strategy == "CONFIG" else client.strategy
        for owner, owned in allocate(
            strategy, list(labels), client.clients, name, client.rooms, client.config
        ).items():
            _expect_queues(owner, owned, list(labels))
            assigned[owner] += [labels[label] for label in owned]
    return [queues for owner, queues in assigned.items() if queues and client.client_id in (None, owner)]


def queues_by_client(
    snapshot: Snapshot, client: ClientOptions, selections: Sequence[Selection]
) -> list[tuple[Selection, list[Queue]]]:
    """Apply `assign_queues` to each of a consumer's subscriptions."""
    return [(each, queues) for each in selections for queues in assign_queues(snapshot, client, each)]


def queues_of(snapshot: Snapshot, topic: str) -> list[Queue]:
    """Return a topic's configured read queues."""
    topics = read_topics(snapshot)
    return [(topic, queue_id) for queue_id in range(topics[topic].read_queue_nums if topic in topics else 0)]


def retry_topics_of(snapshot: Snapshot, group: str, topic: str) -> tuple[str, ...]:
    """List the topics that hold a group's retries of messages from `topic`.

    These are `%RETRY%group`, and any per-topic retry topic that a RocketMQ broker created for its POP
    (acknowledgement-based) consumers.

    `%RETRY%group_topic` is skipped if it is the ordinary retry topic of a present or deleted group `group_topic`.
    """
    pop_topics = [
        retry_topic(suffix)
        for suffix in (f"{group}_{topic}", f"{group}+{topic}")
        if suffix not in read_groups(snapshot) and dead_letter_topic(suffix) not in read_topics(snapshot)
    ]
    return (retry_topic(group), *(name for name in pop_topics if all_queues_of(snapshot, name)))


def all_queues_of(snapshot: Snapshot, topic: str) -> list[Queue]:
    """Return a topic's queues, including any that hold messages but exceed its configuration.

    A retry topic gets those from an imported broker, or from raising a group's retry queues without updating the topic.
    """
    used = [queue_id + 1 for name, queue_id in read_log_offsets(snapshot).next_queue_offsets if name == topic]
    return [(topic, queue_id) for queue_id in range(max([len(queues_of(snapshot, topic)), *used]))]


def _expect_queues(client: str, owned: Sequence[str], queues: Sequence[str]) -> None:
    unknown = next((queue for queue in owned if queue not in queues), None)
    if unknown is not None:
        raise BadInput(
            f"--config assigns queue {unknown} to {client!r}, but the topic has {queues[0]} to {queues[-1]}.",
            code="QUEUE_NOT_FOUND",
        )
