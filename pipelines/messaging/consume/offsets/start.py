"""Choose the start offset of a queue that has no committed offset (docs/rocketmq/consume-filter-ha.md 2.2).

`--from last` skips existing messages only in a group's first run. As in a broker, queues created later are read from the
beginning.

In a first run, `--from timestamp` skips the existing retries, unless the group wrote retries in this store before it had
offsets. The timestamp then applies to them too, because the failed originals are not delivered again.
"""

from collections.abc import Mapping

from commitlake.pipelines.messaging.consume.offsets.committed import Offset, claimed_generation, has_started
from commitlake.pipelines.messaging.consume.options import From, StartOptions
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.assignment import all_queues_of, queues_of
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection
from commitlake.pipelines.reading.query.offset_by_time import offset_by_time
from commitlake.pipelines.reading.query.queues import QueueState
from commitlake.pipelines.storage.rocketmq.names import retry_topic
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CLAIMS, COMMITLOG, PROGRESS


def start_offset(
    snapshot: Snapshot,
    start: StartOptions,
    selection: Selection,
    bounds: QueueState,
    committed: Mapping[Queue, Offset],
) -> int:
    """Return where to start a queue whose committed offset is missing or ignored. It may be below `min_offset`."""
    is_retry = bounds.topic in selection.retry_topics
    if start.timestamp_ms is not None:
        if is_retry and not start.ignores_offsets:
            group = selection.subscription.group
            return first_retry_offset(snapshot, group, start.timestamp_ms, bounds, committed)
        return offset_by_time(snapshot, bounds, start.timestamp_ms, "lower")
    is_first = start.ignores_offsets or not has_started(bounds.topic, committed)
    return bounds.max_offset if start.from_ == From.last and is_first and not is_retry else 0


def first_retry_offset(
    snapshot: Snapshot, group: str, timestamp_ms: int, bounds: QueueState, committed: Mapping[Queue, Offset]
) -> int:
    """Return where `--from timestamp` starts a retry queue that has no offset."""
    if not _is_first_run(group, committed):
        return 0
    if not _has_sent_back(snapshot, group):
        return bounds.max_offset
    return offset_by_time(snapshot, bounds, timestamp_ms, "lower")


def queues_started_together(
    snapshot: Snapshot,
    start: StartOptions,
    selection: Selection,
    committed: Mapping[Queue, Offset],
    reads_retries: bool,
) -> list[Queue]:
    """List the queues whose initial offsets must be stored together when a group consumes for the first time.

    Includes the queues of other clients, so that `--from` refers to the same moment for the whole group.
    """
    topic, queues = selection.subscription.topic, []
    if start.from_ == From.last and not has_started(topic, committed):
        queues = queues_of(snapshot, topic)
    elif (
        start.from_ == From.timestamp
        and _is_first_run(selection.subscription.group, committed)
        and reads_retries
    ):
        queues = [queue for name in selection.retry_topics for queue in all_queues_of(snapshot, name)]
    return [queue for queue in queues if queue not in committed]


def _is_first_run(group: str, committed: Mapping[Queue, Offset]) -> bool:
    # The survey of a run stores the offsets of the retry topic before all others.
    return all(offset.is_preset or topic == retry_topic(group) for (topic, _), offset in committed.items())


def _has_sent_back(snapshot: Snapshot, group: str) -> bool:
    # Pinned in this order, so that a derived table is never newer than the log.
    tables = (PROGRESS, CLAIMS, COMMITLOG)
    return (
        snapshot.cached(f"claimed by {group}", tables, lambda: claimed_generation(snapshot, group))
        is not None
    )
