"""Track the next offset to archive for each queue of a RocketMQ cluster.

Each archived row names its upstream queue and offset, so a position commits atomically with its append. The table
`archive_positions` is a checkpoint. It bounds the scan of the log and keeps positions whose rows have expired.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass, replace

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.rocketmq.upstream import is_archived, upstream_sql
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Write
from commitlake.pipelines.storage.store.role import is_slave
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import ARCHIVE_POSITIONS, COMMITLOG, QUEUE_BOUNDS

# Topic, upstream broker and upstream queue id.
UpstreamQueue = tuple[str, str, int]
# Delta application ids, each followed by a topic. They commit with the positions that skip the lost messages.
_LOST, _LOST_MS, _GAP_MS = "lost:", "lost_ms:", "gap_ms:"
# Followed by a topic. Its version grows when an outage begins and when it ends, so it is odd during one.
_OUTAGE = "outage:"
_OWN_APPEND = ("archive positions after own append",)


@dataclass(frozen=True)
class ArchivePosition:
    """A row of `archive_positions`, with its fields in the order of the columns."""

    topic: str
    broker_name: str
    queue_id: int
    first_offset: int = 0
    next_offset: int = 0
    end_offset: int = 0
    message_id: str | None = None
    store_timestamp: int | None = None
    physical_offset: int | None = None
    append_id: str | None = None
    retired: bool = False

    @property
    def queue(self) -> UpstreamQueue:
        return self.topic, self.broker_name, self.queue_id

    @property
    def lag(self) -> int:
        """The messages that awaited archiving when the queue was last seen."""
        return 0 if self.retired else max(self.end_offset - self.next_offset, 0)


Positions = Mapping[UpstreamQueue, ArchivePosition]


def read_archive_positions(snapshot: Snapshot) -> Positions:
    """Return the position of every archived queue. Call it before the snapshot reads the log."""
    if snapshot.is_empty(ARCHIVE_POSITIONS):  # archive records a queue before its first append
        return {}
    tables = (ARCHIVE_POSITIONS, QUEUE_BOUNDS, COMMITLOG)
    return snapshot.cached("archive positions", tables, lambda: _read_positions(snapshot))


def remember_positions(snapshot: Snapshot, positions: Positions, token: str) -> None:
    """Cache the positions after our own append, which has this token, so that the next round need not query the log."""
    snapshot.store.cache.put(_OWN_APPEND, (snapshot.identity(ARCHIVE_POSITIONS), token), positions)


def positions_writes(snapshot: Snapshot, positions: Positions, may_lose: bool = False) -> tuple[Write, ...]:
    """Plan to checkpoint the positions, unless the table has them already."""
    if positions == _checkpoint(snapshot):
        return ()
    rows = [astuple(positions[queue]) for queue in sorted(positions)]
    return (snapshot.replace(ARCHIVE_POSITIONS, rows, may_lose=may_lose),)


def with_losses(
    snapshot: Snapshot,
    writes: Sequence[Write],
    lost: Iterable[tuple[str, int]],
    now_ms: int,
    gaps: Iterable[str] = (),
) -> tuple[Write, ...]:
    """Make the result of `positions_writes` also count lost messages, given as pairs of topic and number.

    Args:
        gaps: Topics that may have lost messages which cannot be counted, because a queue was retired or restarted.
    """
    versions = {_GAP_MS + topic: now_ms for topic in gaps}
    for topic, messages in lost:
        if messages:
            stored = max(0, snapshot.application_version(ARCHIVE_POSITIONS, _LOST + topic))
            versions[_LOST + topic] = versions.get(_LOST + topic, stored) + messages
            versions[_LOST_MS + topic] = now_ms
    return tuple(replace(write, versions=versions) for write in writes)


def read_losses(snapshot: Snapshot, topic: str) -> tuple[int, int | None]:
    """Return how many of a topic's messages were lost before this store archived them, and when it last noticed that."""
    messages = snapshot.application_version(ARCHIVE_POSITIONS, _LOST + topic)
    if messages < 0:
        return 0, None
    return messages, snapshot.application_version(ARCHIVE_POSITIONS, _LOST_MS + topic)


def read_last_gap_ms(snapshot: Snapshot, topic: str) -> int | None:
    """Return when one of a topic's queues was last retired or restarted, if one ever was."""
    time_ms = snapshot.application_version(ARCHIVE_POSITIONS, _GAP_MS + topic)
    return None if time_ms < 0 else time_ms


@dataclass(frozen=True)
class Outages:
    """The periods from the failure of one of a topic's queues until all of them have caught up.

    Attributes:
        changes: By topic, how many times such a period has begun or ended.
    """

    changes: Mapping[str, int]

    @classmethod
    def read(cls, snapshot: Snapshot, topics: Iterable[str]) -> Outages:
        if snapshot.is_empty(ARCHIVE_POSITIONS):
            return cls(dict.fromkeys(topics, 0))
        version = snapshot.application_version
        return cls({topic: max(0, version(ARCHIVE_POSITIONS, _OUTAGE + topic)) for topic in topics})

    @property
    def current(self) -> set[str]:
        """The topics that have an outage now."""
        return {topic for topic, count in self.changes.items() if count % 2}


def outage_writes(snapshot: Snapshot, has_outage: Mapping[str, bool]) -> tuple[Write, ...]:
    """Plan to record whether each of some topics has an outage, unless that is known."""
    positions, known = read_archive_positions(snapshot), Outages.read(snapshot, has_outage)
    current = known.current
    changed = [topic for topic, is_failing in has_outage.items() if is_failing != (topic in current)]
    if not changed:
        return ()
    write = snapshot.replace(ARCHIVE_POSITIONS, [astuple(positions[queue]) for queue in sorted(positions)])
    return (replace(write, versions={_OUTAGE + topic: known.changes[topic] + 1 for topic in changed}),)


def archive_checkpoint_writes(snapshot: Snapshot, log_start: int) -> tuple[Write, ...]:
    """Plan to checkpoint the positions before retention deletes the rows below `log_start`."""
    latest = Snapshot(snapshot.store)
    if is_slave(snapshot) or not (positions := dict(read_archive_positions(latest))):
        return ()
    # If a truncation later removes a queue's remaining rows, it must not rewind into those that expire now.
    for last in _last_rows(latest.read(COMMITLOG).where(F.col("physical_offset") < log_start), -1):
        saved = positions.get(last.queue)
        if saved is not None and saved.first_offset < last.next_offset <= saved.next_offset:
            positions[last.queue] = replace(saved, first_offset=last.next_offset)
    return positions_writes(latest, positions)


def reconciled(checkpoint: Positions, in_log: Positions, log_start: int) -> Positions:
    """Correct a checkpoint that describes rows which the log has lost, as after a failover.

    Args:
        in_log: The positions according to each queue's last row in the whole log.
    """
    positions = dict(in_log)
    for queue, saved in checkpoint.items():
        last = in_log.get(queue)
        if last is not None:
            is_same = (saved.physical_offset, saved.append_id) == (last.physical_offset, last.append_id)
            positions[queue] = saved if is_same else _advanced(saved, last)
        elif saved.physical_offset is None or saved.physical_offset < log_start:
            positions[queue] = saved
        else:
            positions[queue] = ArchivePosition(
                *queue, saved.first_offset, saved.first_offset, saved.end_offset
            )
    return positions


def _checkpoint(snapshot: Snapshot) -> dict[UpstreamQueue, ArchivePosition]:
    saved = [] if snapshot.is_empty(ARCHIVE_POSITIONS) else snapshot.rows(ARCHIVE_POSITIONS)
    return {position.queue: position for position in (ArchivePosition(*row) for row in saved)}


def _read_positions(snapshot: Snapshot) -> Positions:
    versions = snapshot.identity(ARCHIVE_POSITIONS), snapshot.last_token(COMMITLOG)
    own: Positions | None = snapshot.store.cache.get(_OWN_APPEND, versions)
    if own is not None:
        return own
    checkpoint = _checkpoint(snapshot)
    if snapshot.is_empty(COMMITLOG) and all(each.physical_offset is None for each in checkpoint.values()):
        return checkpoint
    written = [each for each in checkpoint.values() if each.physical_offset is not None]
    newest = max(((each.physical_offset or 0, each.append_id) for each in written), default=(-1, None))
    log_start = read_unverified_log_offsets(snapshot).min_offset
    found = _last_rows(
        snapshot.read_to_summarize(COMMITLOG, between("physical_offset", newest[0])), newest[0]
    )
    # If the newest row that the checkpoint describes is still in place, so are all earlier ones.
    if newest[0] >= log_start and newest not in [(each.physical_offset, each.append_id) for each in found]:
        in_log = {each.queue: each for each in _last_rows(snapshot.read(COMMITLOG), -1)}
        return reconciled(checkpoint, in_log, log_start)
    later = [each for each in found if each.physical_offset != newest[0]]
    return checkpoint | {each.queue: _advanced(checkpoint.get(each.queue, each), each) for each in later}


def _last_rows(log: DataFrame, also_offset: int) -> list[ArchivePosition]:
    """Return the position after each upstream queue's last row, and after the row at `also_offset`."""
    offset = F.col("physical_offset")
    keys = (F.expr(upstream_sql(name)).alias(name) for name in ("broker_name", "queue_id"))
    last = (
        log.where(is_archived())
        .groupBy("topic", *keys, (offset == also_offset).alias("is_named"))
        .agg(F.max_by("append_id", offset).alias("append_id"), F.max(offset).alias("physical_offset"))
    )
    fields = (f"{upstream_sql(name)} AS {name}" for name in ("queue_offset", "message_id", "store_timestamp"))
    return [
        ArchivePosition(
            row.topic,
            row.broker_name,
            row.queue_id,
            next_offset=row.queue_offset + 1,
            end_offset=row.queue_offset + 1,
            message_id=row.message_id,
            store_timestamp=row.store_timestamp,
            physical_offset=row.physical_offset,
            append_id=row.append_id,
        )
        for row in last.selectExpr("*", *fields).collect()
    ]


def _advanced(saved: ArchivePosition, last: ArchivePosition) -> ArchivePosition:
    return replace(last, first_offset=saved.first_offset, end_offset=max(saved.end_offset, last.end_offset))
