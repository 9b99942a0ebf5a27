"""Detect topics that a broker has deleted, and possibly recreated.

Deleting a topic removes its consume queues but leaves its records in the commit log, and a recreated topic starts again at
queue offset 0. The old records must therefore stay out of the queues. A missing queue file alone proves nothing, because it
may just not have been copied.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.queue_bounds import QueueBounds
from commitlake.pipelines.brokers.broker_files.queue_files import BATCH_CONSUME_QUEUE, CONSUME_QUEUE
from commitlake.pipelines.storage.rocketmq.names import (
    FIXED_SYSTEM_TOPICS,
    LIGHT_PREFIX,
    SYSTEM_PREFIX,
    topic_name_violation,
)


def is_deletable(topic: str) -> bool:
    """Return whether this is an ordinary topic, which a broker lists in topics.json and allows to be deleted."""
    is_internal = topic.startswith((LIGHT_PREFIX, SYSTEM_PREFIX)) or topic in FIXED_SYSTEM_TOPICS
    return not is_internal and topic_name_violation(topic) is None


def find_deleted_topics(
    directory: BrokerDirectory,
    queues: Sequence[QueueBounds],
    configured: Collection[str] | None,
    records: Iterable[tuple[str, int, int]],
    known: Mapping[str, int],
    dispatched_to: int,
) -> dict[str, int]:
    """Find the topics that the broker deleted, each with the physical offset before which its records are obsolete.

    A topic was deleted and recreated if the log has a record for one of its queues that predates the creation of all its
    current queues. It was deleted for good if it has dispatched records, but neither a config nor queue files.

    Args:
        queues: The broker's queues.
        configured: The topics in topics.json, or None if that file is absent.
        records: Tuples of (topic, queue id, offset), each meaning that the queue has a record at or before that physical
            offset which `known` does not cover.
        known: The result of an earlier call.
        dispatched_to: Physical offset before which every record has been dispatched.
    """
    written = {(queue.topic, queue.queue_id): queue.created_at for queue in queues if queue.next_offset}
    created_at: dict[str, int] = {}
    for (topic, _), offset in written.items():
        created_at[topic] = min(offset, created_at.get(topic, offset))
    # Queue files that appear later, as in a directory that was still being copied, correct an earlier result.
    deleted = {
        topic: created_at[topic] if 0 <= created_at.get(topic, -1) < end else end
        for topic, end in known.items()
    }
    unlisted = set()
    for topic, queue_id, offset in records:
        if (topic, queue_id) in written and offset < created_at[topic] and is_deletable(topic):
            deleted[topic] = created_at[topic]
        elif configured is not None and topic not in configured and offset < dispatched_to:
            unlisted.add(topic)
    for topic in filter(is_deletable, unlisted - created_at.keys()):
        # List again, because a running broker may have created the topic since its config and queues were read.
        if not any(directory.entries(f"{kind}/{topic}") for kind in (CONSUME_QUEUE, BATCH_CONSUME_QUEUE)):
            deleted[topic] = dispatched_to
    return deleted
