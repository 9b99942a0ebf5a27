"""Warnings about data that an import skips, truncates or cannot interpret."""

from collections.abc import Collection, Iterator, Mapping, Sequence

from commitlake.pipelines.brokers.broker_files.broker_config import BrokerConfig
from commitlake.pipelines.brokers.broker_files.broker_log import BrokerLog
from commitlake.pipelines.brokers.broker_files.deleted_topics import is_deletable
from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.export_note import NOTE
from commitlake.pipelines.brokers.broker_files.import_log import BrokerStore
from commitlake.pipelines.brokers.broker_files.recovery import ABORT
from commitlake.pipelines.storage.rocketmq.names import (
    LIGHT_PREFIX,
    RESERVED_GROUP_PREFIX,
    REVIVE_GROUP,
    REVIVE_PREFIX,
    is_system_topic,
    topic_name_violation,
)
from commitlake.pipelines.storage.rocketmq.settings import Settings

# The maximum number of warnings of each kind. Further ones are only counted.
LISTED = 20
# Holds the half messages of a broker with transRocksDBEnable, which records in RocksDB which of them are open.
ROCKSDB_HALF_TOPIC = "RMQ_SYS_ROCKSDB_TRANS_HALF_TOPIC"


def skipped_config(config: BrokerConfig, invalid_names: Sequence[str]) -> Iterator[str]:
    """Yield warnings about the subscriptions, topics and groups that are not imported."""
    yield from _violations(
        config.unsupported_subscriptions(), "it is not imported, so record it with `commitlake subscribe`"
    )
    yield from _violations(invalid_names, "its config and consumer offsets are not imported")


def unclean_stop(directory: BrokerDirectory, config: BrokerConfig) -> Iterator[str]:
    """Yield a warning if the broker may have had consumer progress in memory that its files lack."""
    has_groups = any(not group.startswith(RESERVED_GROUP_PREFIX) for group, _, _ in config.consumer_offsets)
    if has_groups and directory.exists(ABORT):
        yield (
            "The broker is still running or did not shut down cleanly, so its files lack its latest consumer progress. "
            "Groups may consume some messages again, and unacknowledged POP messages may be skipped or repeated. Import "
            "again after a clean shutdown, or use --follow."
        )


def topics_deleted(deleted: Mapping[str, int], gone: Collection[str]) -> Iterator[str]:
    """Yield a warning per topic that the broker has deleted."""
    for topic, offset in sorted(deleted.items()):
        yield (
            f"The broker {'deleted' if topic in gone else 'deleted and recreated'} topic {topic}. Its messages before byte "
            f"{offset} remain visible in SQL, but are not consumed and do not count as lag."
        )


def log_warnings(broker: BrokerStore, settings: Settings, invalid_names: Sequence[str]) -> Iterator[str]:
    """Yield warnings about problems in an imported log, such as corrupt records and invalid topic names.

    `invalid_names` holds the name errors already reported for the broker's config, which are not repeated.
    """
    yield from _capped_offsets(broker)
    yield from _pop_checkpoints(broker)
    yield from _queue_warnings(broker)
    yield from corruption_warnings(broker.log)
    topics = {topic for topic, _ in broker.log.queue_ends() if not is_system_topic(topic, settings)}
    violations = [topic_name_violation(name) for name in sorted(topics) if not name.startswith(LIGHT_PREFIX)]
    unreported = [violation for violation in violations if violation and violation not in invalid_names]
    yield from _violations(unreported, "its messages are imported, but the topic is not created")


def untracked_transactions(log: BrokerLog) -> Iterator[str]:
    """Yield a warning if only the broker's RocksDB records which transactions are open."""
    if any(topic == ROCKSDB_HALF_TOPIC and end for (topic, _), end in log.queue_ends().items()):
        yield (
            f"The broker tracks the transactions in {ROCKSDB_HALF_TOPIC} in RocksDB (transRocksDBEnable), which is not "
            "imported. Open ones are never checked or committed here, so let producers end them before the cutover."
        )


def corruption_warnings(log: BrokerLog) -> Iterator[str]:
    """Yield warnings about corrupt byte ranges, records with a wrong stored offset, and partially written records."""
    damaged = log.damage()
    for damage in damaged[:LISTED]:
        hold = "hold no record" if damage.parts == 1 else f"have {damage.parts} parts that hold no record"
        yield (
            f"bytes {damage.from_at} to {damage.to_at} {hold} ({damage.reason}) and were skipped. A broker's recovery does "
            "not check this part of the log."
        )
    if len(damaged) > LISTED:
        rest = sum(damage.parts for damage in damaged[LISTED:])
        yield f"{rest} more corrupt ranges were skipped, the last before byte {damaged[-1].to_at}."
    if log.displaced():
        yield f"{log.displaced()} records store a wrong physical offset and were imported at their actual position."
    if (torn := log.torn()) is not None:
        count, first = torn
        yield (
            f"{count} records end in zeros, the first at {first}: the broker stopped before flushing them completely. They "
            "are imported, as the broker's recovery keeps them, but some of their properties are lost."
        )


def _capped_offsets(broker: BrokerStore) -> Iterator[str]:
    if broker.log.end.left_out is not None:
        return  # a later import adds those messages and advances the offsets
    committed = broker.config.consumer_offsets
    ahead = [
        (*queue, committed[queue], end)
        for queue, end in sorted(broker.consumer_offsets.items())
        if end < committed[queue]
    ]
    for group, topic, queue_id, offset, end in ahead[:LISTED]:
        yield f"group {group} has offset {offset} in queue {topic}:{queue_id}, which ends at {end}. It resumes at {end}."
    if len(ahead) > LISTED:
        yield f"{len(ahead) - LISTED} more consumer offsets were moved back to the ends of their queues."


def _queue_warnings(broker: BrokerStore) -> Iterator[str]:
    log = broker.log
    if reused := log.queues_with_reused_offsets():
        yield (
            f"{_listed(reused)} reuse offsets: the topic was deleted and recreated, or its records are corrupt. The queue "
            "files do not show where it restarts, so groups read both old and new messages. Import into a new store once "
            "the broker has deleted the old ones."
        )
    # The messages of a light queue are dispatched only to their own topics (docs/rocketmq/store.md 3.3).
    if light := [
        (one.topic, one.queue_id)
        for one in log.queues
        if one.topic.startswith(LIGHT_PREFIX) and not one.is_empty
    ]:
        yield f"{_listed(light)} are light queues and cannot be consumed here. Read the messages from their own topics."
    if log.queues_end and not log.directory.exists(ABORT) and not log.directory.exists(NOTE):
        topics = set(filter(is_deletable, broker.config.topics or ())) - {queue.topic for queue in log.queues}
        if orphans := sorted({(one.topic, one.queue_id) for one in log.extents() if one.topic in topics}):
            yield (
                f"{_listed(orphans)} have records but no queue files, and were rebuilt from the log. If the topic was "
                "deleted and recreated, skip its old messages with `commitlake reset_offsets`."
            )


def _pop_checkpoints(broker: BrokerStore) -> Iterator[str]:
    offsets = broker.config.consumer_offsets
    unprocessed = {
        queue.topic
        for queue in broker.log.queues
        # The revive group commits the last processed offset rather than the next one.
        if queue.topic.startswith(REVIVE_PREFIX)
        and queue.next_offset > offsets.get((REVIVE_GROUP, queue.topic, queue.queue_id), queue.min_offset) + 1
    }
    for topic in sorted(unprocessed):
        yield (
            f"{topic} has unprocessed entries, so groups that receive by POP may have unacknowledged messages. Those "
            "count as consumed until the broker or `commitlake deliver` revives them."
        )


def _listed(queues: Sequence[tuple[str, int]]) -> str:
    names = ", ".join(f"{topic}:{queue_id}" for topic, queue_id in queues[:LISTED])
    return f"queues {names}" + (f" and {len(queues) - LISTED} more" if len(queues) > LISTED else "")


def _violations(violations: Sequence[str], consequence: str) -> Iterator[str]:
    for violation in violations[:LISTED]:
        yield f"{violation}; {consequence}."
    if len(violations) > LISTED:
        yield f"{len(violations) - LISTED} more entries are invalid in the same way."
