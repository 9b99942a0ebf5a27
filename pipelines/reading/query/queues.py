"""The start and end offsets of queues as consumers see them, without the messages that await dispatch."""

import difflib
import shlex
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.log.claims import SETTLE
from commitlake.pipelines.storage.log.park import is_parking_topic, parked_messages
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.imported import is_imported
from commitlake.pipelines.storage.rocketmq.names import CANCELLATION_TOPIC
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_unverified_log_offsets
from commitlake.pipelines.storage.store.progress import expect_intact, followed_rows, last_derived_append
from commitlake.pipelines.storage.store.role import is_mirror, is_slave, settings_now
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import TableSource
from commitlake.schemas import COMMITLOG, CONSUME_QUEUE, QUEUE_BOUNDS, Table


@dataclass(frozen=True)
class QueueState:
    """One queue (partition) of a topic, in which consumers can read the offsets [min_offset, max_offset).

    Attributes:
        log_start: Log start offset in bytes. Entries that point below it refer to expired messages.
        is_up_to_date: Whether every message in the log has been added to its queue.
    """

    topic: str
    queue_id: int
    min_offset: int
    max_offset: int
    log_start: int
    is_up_to_date: bool

    def entries(self, snapshot: Snapshot, from_offset: int, to_offset: int | None = None) -> DataFrame:
        """Return the consume queue entries in [from_offset, to_offset), unordered."""
        entries = followed_rows(snapshot, CONSUME_QUEUE).where(
            (F.col("topic") == self.topic)
            & (F.col("queue_id") == self.queue_id)
            & (F.col("queue_offset") >= from_offset)
        )
        if to_offset is not None:
            entries = entries.where(F.col("queue_offset") < to_offset)
        return entries.select("segment", "physical_offset", "queue_offset", "store_timestamp")


def read_queue(snapshot: Snapshot, topic: str, queue_id: int) -> QueueState:
    """Read one queue's start and end offsets. Raises BadInput if the topic or queue does not exist."""
    _expect_queue(snapshot, read_unverified_log_offsets(snapshot), topic, queue_id)
    return read_queues(snapshot, [(topic, queue_id)])[topic, queue_id]


def can_read_ahead(snapshot: Snapshot) -> bool:
    """Return whether consumers may see every message in the log. Otherwise dispatch decides, by the confirm offset."""
    return not (is_slave(snapshot) or is_mirror(snapshot) or settings_now(snapshot)["allAckInSyncStateSet"])


def read_queues(
    snapshot: Snapshot, queues: Collection[tuple[str, int]], *, reads_ahead: bool = False
) -> dict[tuple[str, int], QueueState]:
    """Read the start and end offsets of several queues. A queue that never had a message is empty.

    Args:
        reads_ahead: Include the messages that await dispatch. The caller must have checked `can_read_ahead`.

    Raises:
        StoreError: If `consume_queue` has lost entries, which would otherwise make every queue look empty.
    """
    snapshot.version(QUEUE_BOUNDS)  # pinned before the log, unless the caller has read that already
    expect_intact(snapshot, CONSUME_QUEUE)
    log_offsets = read_unverified_log_offsets(snapshot)
    followed = coverage_if_behind(snapshot, CONSUME_QUEUE)
    ends = {queue: log_offsets.next_of(*queue) for queue in queues}
    if log_offsets.bounds_append_seq > log_offsets.append_seq:
        # The log was pinned first, so the offsets count later appends, which a reader of this snapshot would skip.
        later = _queues_after(Snapshot(snapshot.store), log_offsets.append_seq)
        ends |= {queue: first for queue, (first, _) in later.items()}
    if not reads_ahead:  # a queue is readable up to its first undispatched message
        ends |= {queue: first for queue, (first, _) in _undispatched_queues(snapshot).items()}
    found = {}
    for topic, queue_id in queues:
        end = ends[topic, queue_id]
        start = max(log_offsets.min_queue_offsets.get((topic, queue_id), 0), 0)
        found[topic, queue_id] = QueueState(
            topic, queue_id, min(start, end), end, log_offsets.min_offset, followed is None
        )
    return found


def _undispatched_queues(snapshot: Snapshot) -> Mapping[tuple[str, int], tuple[int, int]]:
    """Return the first offset and the number of each queue's undispatched messages. A job's consumers share the query."""
    if (followed := coverage_if_behind(snapshot, CONSUME_QUEUE)) is None:
        return {}
    return snapshot.store.cache.get_or_compute(
        ("undispatched",), (followed, snapshot.identity(COMMITLOG)), lambda: _queues_after(snapshot, followed)
    )


def _queues_after(snapshot: Snapshot, append_seq: int) -> Mapping[tuple[str, int], tuple[int, int]]:
    """Return the first offset and the number of each queue's messages in the appends after `append_seq`."""
    appended = snapshot.read_after(COMMITLOG, append_seq).where(has_queue_entry())
    # Collects one row per queue.
    rows = appended.groupBy("topic", "queue_id").agg(F.min("queue_offset"), F.count("*")).collect()
    return {(topic, queue_id): (first, count) for topic, queue_id, first, count in rows}


def coverage_if_behind(snapshot: Snapshot, derived: Table) -> int | None:
    """Return how far the index table `derived` has been built if it lags the commit log, or None if it is up to date.

    The position is the sequence number (`append_seq`) of the last log commit that the table includes.
    """
    followed = last_derived_append(snapshot, derived)
    return followed if followed < snapshot.transaction_version(COMMITLOG) else None


def is_up_to_date(snapshot: Snapshot) -> bool:
    """Return whether the consume queues include every message in the commit log."""
    return coverage_if_behind(snapshot, CONSUME_QUEUE) is None


def awaiting_dispatch(snapshot: Snapshot, topics: Collection[str] | None = None) -> int:
    """Count the messages of these topics that are in the log but not yet visible to consumers.

    The default is all topics except those of cancellations and of parked messages, which dispatch does not release.
    """
    if topics is not None:
        return sum(
            count for (topic, _), (_, count) in _undispatched_queues(snapshot).items() if topic in topics
        )
    if (followed := coverage_if_behind(snapshot, CONSUME_QUEUE)) is None:
        return 0
    pending = snapshot.read_after(COMMITLOG, followed).where(has_queue_entry())
    return pending.where(~is_parking_topic(F.col("topic")) & (F.col("topic") != CANCELLATION_TOPIC)).count()


def scheduled_since_dispatch(snapshot: Snapshot) -> int:
    """Count the delayed messages and retries that this store parked since the last dispatch and has not delivered."""
    followed = coverage_if_behind(snapshot, CONSUME_QUEUE)
    if followed is None:
        return 0
    appended = snapshot.read_after(COMMITLOG, followed)
    scheduled = parked_messages(appended.where(~is_imported())).where(
        (F.col("kind") != "half") & F.col("cancels").isNull()
    )
    settled = appended.where(F.col("claim") == SETTLE).select(F.col("source_offset").alias("physical_offset"))
    return scheduled.join(settled, "physical_offset", "left_anti").count()


def deliver_hint(messages: int, store_uri: str) -> str:
    """Build the notice that some messages are parked until they are due and the `deliver` job runs."""
    return (
        f"{plural(messages, 'new delayed message or retry awaits', 'new delayed messages or retries await')} delivery; "
        f"once due, run `commitlake deliver --store {shlex.quote(store_uri)}`"
    )


def dispatch_hint(messages: int, store_uri: str) -> str:
    """Build the notice that consumers cannot read some stored messages until the `dispatch` job runs."""
    return (
        f"{plural(messages, 'message awaits', 'messages await')} dispatch and cannot be read from a queue yet; "
        f"unless a service is running, run `commitlake dispatch --store {shlex.quote(store_uri)}`"
    )


def was_up_to_date(tables: TableSource) -> bool:
    """For a time-travel read, return whether the consume queues included every message in the log at that time."""
    last = tables.read(COMMITLOG).where(has_queue_entry()).agg(F.max("append_seq").alias("last"))
    followed = tables.read(CONSUME_QUEUE).agg(F.max("append_seq").alias("followed"))
    lags = last.crossJoin(followed).where(F.col("last") > F.coalesce("followed", F.lit(-1)))
    return lags.isEmpty()


def expect_topic(snapshot: Snapshot, topic: str, log_offsets: LogOffsets | None = None) -> None:
    """Raise BadInput if the topic is not configured and never had a message."""
    known = {*read_topics(snapshot)}
    if topic in known:
        return
    known |= {name for name, _ in (log_offsets or read_unverified_log_offsets(snapshot)).next_queue_offsets}
    if topic in known:
        return
    nearest = difflib.get_close_matches(topic, sorted(known), n=1, cutoff=0.5)
    hint = f"did you mean {nearest[0]}?" if nearest else "list the topics with `commitlake topics list`."
    raise BadInput(f"There is no topic {topic!r} in this store; {hint}", code="TOPIC_NOT_FOUND")


def _expect_queue(snapshot: Snapshot, log_offsets: LogOffsets, topic: str, queue_id: int) -> None:
    if (topic, queue_id) in log_offsets.next_queue_offsets:
        return
    expect_topic(snapshot, topic, log_offsets)
    configured = read_topics(snapshot).get(topic)
    queues = max(configured.read_queue_nums, configured.write_queue_nums) if configured is not None else 0
    if not 0 <= queue_id < queues:
        used = sorted(found for name, found in log_offsets.next_queue_offsets if name == topic)
        have = f"queues 0 to {queues - 1}" if queues else f"queues {', '.join(map(str, used)) or 'none'}"
        raise BadInput(f"Topic {topic} has {have}, not {queue_id}.", code="QUEUE_NOT_FOUND")
