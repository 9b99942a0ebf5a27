"""Apply a broker's topic deletions to the store.

The row `deleted:TOPIC` of the `floors` table holds the log offset before which the topic's messages belong to no queue. If
the store already has messages, its queue offset ranges, consumer offsets and consume queues must be corrected too. That
takes several commits, so a `resetting:TOPIC` row is written first and removed last. An interrupted import resumes from it.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import TypedDict

from pyspark.sql import functions as F

from commitlake.pipelines.brokers.broker_files.import_log import BrokerStore
from commitlake.pipelines.storage.metadata.group_offsets import plan_restart_offsets
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.imported import (
    DELETED_PREFIX,
    deleted_topics,
    in_deleted_queue,
    read_watermarks,
)
from commitlake.pipelines.storage.store.log_offsets import (
    LogOffsets,
    bounds_of,
    bounds_write,
    read_log_offsets,
)
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.progress import plan_invalidate_progress
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, CONSUME_QUEUE, FLOORS, TOPICS

RESETTING_PREFIX = "resetting:"


class NewDeletions(TypedDict):
    topics: dict[str, int]


def plan_record_deletions(snapshot: Snapshot, deleted: Mapping[str, int]) -> Plan[NewDeletions]:
    """Plan to record the log offset at which the broker deleted each topic.

    The plan's `result["topics"]` has the entries of `deleted` that were not recorded before.
    """
    known = deleted_topics(snapshot)
    changed = {topic: offset for topic, offset in deleted.items() if known.get(topic) != offset}
    prefixes = (
        (DELETED_PREFIX, RESETTING_PREFIX)
        if snapshot.transaction_version(COMMITLOG) >= 0
        else (DELETED_PREFIX,)
    )
    added = {prefix + topic: offset for topic, offset in changed.items() for prefix in prefixes}
    writes = (_floors_write(snapshot, {**read_watermarks(snapshot), **added}),) if added else ()
    return Plan(writes, {"topics": changed})


def plan_reset_queues(snapshot: Snapshot, broker: BrokerStore, now_ms: int) -> Plan:
    """Plan to reset the queue and consumer offsets of newly deleted topics. The next dispatch rebuilds the queues."""
    floors = read_watermarks(snapshot)
    markers = {name for name in floors if name.startswith(RESETTING_PREFIX)}
    if not markers:
        return Plan()
    topics = {name.removeprefix(RESETTING_PREFIX) for name in markers}
    gone, configs = topics & broker.gone_topics, read_topics(snapshot)
    bounds = bounds_write(snapshot, _recomputed_log_offsets(snapshot, topics))
    return Plan(
        (
            *plan_invalidate_progress(snapshot, [CONSUME_QUEUE]).writes,
            replace(bounds, may_lose=False),
            *plan_restart_offsets(snapshot, topics - gone, gone, now_ms).writes,
            *write_if_changed(
                snapshot, TOPICS, configs, {name: configs[name] for name in configs.keys() - gone}
            ),
            _floors_write(snapshot, {name: floors[name] for name in floors.keys() - markers}),
        )
    )


def _recomputed_log_offsets(snapshot: Snapshot, topics: set[str]) -> LogOffsets:
    """Return the store's log and queue offset ranges, corrected for the deletion of `topics`.

    The queues of those topics count only the messages appended after the topic was deleted.
    """
    log_offsets, in_topics = read_log_offsets(snapshot), F.col("topic").isin(sorted(topics))
    starts = {
        queue: offset for queue, offset in log_offsets.min_queue_offsets.items() if queue[0] not in topics
    }
    ends = {
        queue: offset for queue, offset in log_offsets.next_queue_offsets.items() if queue[0] not in topics
    }
    current = snapshot.read(COMMITLOG).where(in_topics & ~in_deleted_queue(snapshot))
    for row in bounds_of(current).where(in_topics).collect():  # one row per queue
        starts[row.topic, row.queue_id], ends[row.topic, row.queue_id] = row.min_offset, row.next_offset
    return replace(log_offsets, min_queue_offsets=starts, next_queue_offsets=ends)


def _floors_write(snapshot: Snapshot, floors: Mapping[str, int]) -> Write:
    return snapshot.replace(FLOORS, sorted(floors.items()))
