"""Select the segments that retention may delete (docs/rocketmq/store.md 7.6)."""

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import reduce

from pyspark.sql import Column, DataFrame, Row
from pyspark.sql import functions as F

from commitlake.pipelines.formatting import duration
from commitlake.pipelines.lake.status import target_statuses
from commitlake.pipelines.maintenance.retention.groups import (
    awaited_groups,
    describe_unread,
    first_unread_segments,
)
from commitlake.pipelines.maintenance.retention.unique_keys import first_held_keys
from commitlake.pipelines.messaging.delay.revive import has_pop_checkpoints
from commitlake.pipelines.storage.log.claims import claims_taken
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.rocketmq.times import LAST_MS
from commitlake.pipelines.storage.store.progress import followed_rows, last_derived_append
from commitlake.pipelines.storage.store.replicas import Replica, read_slaves
from commitlake.pipelines.storage.store.role import is_mirror, is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.times import time_zone
from commitlake.schemas import COMMITLOG, CONSUME_QUEUE, DERIVED

HOUR_MS = 3_600_000


@dataclass(frozen=True)
class Retention:
    """The age at which segments expire.

    Attributes:
        unread_hours: The age at which one expires although a group has not read it. None if it never does.
    """

    hours: int
    unread_hours: int | None

    @classmethod
    def of(cls, settings: Settings) -> Retention | None:
        """Return the retention that a store's settings ask for. Unlike a broker, a store has none by default.

        >>> Retention.of(Settings.of({"fileReservedTime": "72", "unreadReservedTime": "24"}))
        Retention(hours=72, unread_hours=96)
        >>> Retention.of(Settings.of({"fileReservedTime": "72"})), Retention.of(Settings.of({}))
        (Retention(hours=72, unread_hours=None), None)
        """
        if "fileReservedTime" not in settings.given:
            return None
        hours, wait_hours = settings["fileReservedTime"], settings["unreadReservedTime"]
        return cls(hours, None if wait_hours < 0 else hours + wait_hours)

    def awaits_groups(self, age_ms: int) -> bool:
        """Return whether a segment of this age stays for a group that has not read it."""
        return self.unread_hours is None or age_ms < self.unread_hours * HOUR_MS


@dataclass(frozen=True)
class SegmentSummary:
    """The position and age of one log segment.

    Attributes:
        start: Its first physical offset.
        stored_ms: Store timestamp of its last record, the equivalent of a broker file's modification time.
        last_append: The last append that wrote to it.
    """

    start: int
    stored_ms: int
    last_append: int


@dataclass(frozen=True)
class ExpiryCandidates:
    """The segments that may be deleted, oldest first, and the resulting log start offset.

    Attributes:
        kept_by: The reason why the next segment is retained although it is old enough, if it is.
        is_stalled: Whether that reason needs attention: a slave or a group that may never return, or a unique topic's
            window that is longer than the retention.
    """

    segments: tuple[SegmentSummary, ...]
    log_start: int
    kept_by: str | None = None
    is_stalled: bool = False


def is_delete_hour(settings: Settings, now_ms: int) -> bool:
    """Whether `now_ms` falls in one of the `deleteWhen` hours, in the store's time zone.

    >>> is_delete_hour(Settings.of({"deleteWhen": "04;16", "timeZone": "+02:00"}), 2 * 3_600_000 + 59)
    True
    >>> is_delete_hour(Settings.of({}), 2 * 3_600_000)
    False
    """
    hour = datetime.fromtimestamp(now_ms / 1_000, time_zone(settings["timeZone"])).hour
    return hour in {int(each) for each in settings["deleteWhen"].split(";")}


def expiring(snapshot: Snapshot, now_ms: int, retention: Retention) -> ExpiryCandidates:
    """Select the segments that are at least as old as the retention, stopping at the first that must be retained.

    A segment is retained if it is the active one, is not fully dispatched, replicated, materialized or consumed, or holds
    a message whose topic has a longer retention (`topicReservedTime`) or a key within a unique topic's window.
    """
    *older, last = segments_of(snapshot) or [SegmentSummary(0, 0, 0)]
    followed = min(last_derived_append(snapshot, table) for table in DERIVED)
    acked = lowest_acked(snapshot)
    old = [each for each in older if each.stored_ms <= now_ms - retention.hours * HOUR_MS]
    needed = _first_kept_for_a_topic(snapshot, now_ms, old) if old else None
    keys = first_held_keys(snapshot, now_ms, old[0].start, old[-1].start) if old else None
    unknown = _first_unreplicated_claim(snapshot, acked, old) if old and acked is not None else None
    target = min(target_statuses(snapshot) if old else (), key=lambda each: each.next_offset, default=None)
    unread = _first_kept_for_a_group(
        snapshot, [each for each in old if retention.awaits_groups(now_ms - each.stored_ms)]
    )
    chosen: list[SegmentSummary] = []
    for segment, next_segment in zip(older, [*older, last][1:], strict=True):
        if segment.stored_ms > now_ms - retention.hours * HOUR_MS:
            break
        kept_by, is_stalled = None, False
        if segment.last_append > followed:
            kept_by = "it is not fully dispatched; run `commitlake dispatch`"
        elif acked is not None and next_segment.start > acked and not is_slave(snapshot):
            kept_by, is_stalled = describe_slowest_slave(snapshot, now_ms), True
        elif target is not None and next_segment.start > target.next_offset:
            state = target.problem or f"it ends at byte {target.next_offset}"
            kept_by = (
                f"the materialized table {target.uri} needs it: {state}. Run `commitlake materialize`, with "
                "`--to URI --unregister` if the table is no longer wanted"
            )
        elif unknown is not None and unknown.source_offset < next_segment.start:
            kept_by = (
                f"a slave has not replicated the record at byte {unknown.physical_offset}, which settles or re-sends the "
                f"message at byte {unknown.source_offset} (see the replicas table). Run `commitlake replicate` for it, or "
                "`maintain --forget-replica ID` on the master if it is decommissioned"
            )
            is_stalled = True
        elif keys is not None and segment.start == keys.segment:
            retention_ms = retention.hours * HOUR_MS
            kept_by, is_stalled = keys.describe(retention_ms), keys.window_ms > retention_ms
        elif needed is not None and segment.start == needed[0]:
            hours = snapshot.store.settings.topic_hours[needed[1]]
            kept_by = f"topic {needed[1]} keeps its messages for {hours} hours (topicReservedTime)"
        elif unread is not None and segment.start == unread[0]:
            kept_by, is_stalled = unread[1], True
        if kept_by is not None:
            return ExpiryCandidates(
                tuple(chosen), segment.start, f"segment {segment.start} is retained: {kept_by}", is_stalled
            )
        chosen.append(segment)
    stays = [*older, last][len(chosen)]
    return ExpiryCandidates(tuple(chosen), stays.start)


def _first_kept_for_a_group(snapshot: Snapshot, segments: Sequence[SegmentSummary]) -> tuple[int, str] | None:
    """Return the first of `segments` that a consumer group still needs, and the reason, or None."""
    if not segments:
        return None
    if has_unrevived_messages(snapshot):
        return segments[0].start, (
            "it may have messages that an imported POP consumer has not acknowledged. Run `commitlake deliver` to turn "
            "them into retries"
        )
    unread = first_unread_segments(snapshot, segments[0].start, segments[-1].start)
    return (unread[0].segment, describe_unread(snapshot, unread)) if unread else None


def retention_waits(
    snapshot: Snapshot, oldest_unread: Sequence[tuple[str, str, int]], now_ms: int
) -> list[tuple[str, str, int]]:
    """Select the unread messages that are old enough to expire, and whose groups retention waits for.

    Args:
        oldest_unread: Rows of a group, a topic, and the store time of the group's oldest unread message there.

    Returns:
        Those rows, with the time at which the message reached the end of its retention.
    """
    if (retention := Retention.of(snapshot.store.settings)) is None:
        return []
    ends = (
        (group, topic, stored_ms + retention.hours * HOUR_MS) for group, topic, stored_ms in oldest_unread
    )
    overdue = [each for each in ends if each[2] <= now_ms]
    groups = awaited_groups(snapshot) if overdue else set()
    return [each for each in overdue if each[0] in groups]


def has_unrevived_messages(snapshot: Snapshot) -> bool:
    """Return whether imported POP checkpoints await `deliver`. A mirror's broker, or a slave's master, revives its own."""
    return not (is_mirror(snapshot) or is_slave(snapshot)) and has_pop_checkpoints(snapshot)


def _first_kept_for_a_topic(
    snapshot: Snapshot, now_ms: int, segments: Sequence[SegmentSummary]
) -> tuple[int, str] | None:
    """Return the first of `segments` that `topicReservedTime` protects, and the responsible topic, or None.

    Uses the consume queue, which is sorted by topic. Undispatched segments are retained anyway.
    """
    topics = snapshot.store.settings.topic_hours
    if not topics:
        return None
    is_kept = [
        (F.col("topic") == topic) & (F.col("store_timestamp") > now_ms - hours * HOUR_MS)
        for topic, hours in topics.items()
    ]
    entries = followed_rows(snapshot, CONSUME_QUEUE).where(
        F.col("topic").isin(*topics)
        & F.col("segment").between(segments[0].start, segments[-1].start)
        & reduce(Column.__or__, is_kept)
    )
    found = entries.agg(F.min(F.struct("segment", "topic")).alias("first")).collect()[0]["first"]
    return None if found is None else (found["segment"], found["topic"])


def _first_unreplicated_claim(
    snapshot: Snapshot, acked: int, segments: Sequence[SegmentSummary]
) -> Row | None:
    """Find the first message in `segments` whose delivery, commit or retry record has not reached every replica.

    A failover would truncate that record and make the message pending again, so it must be kept.

    Args:
        acked: The lowest offset acknowledged by any replica.

    Returns:
        The message's `source_offset` and the unreplicated record's `physical_offset`, or None.
    """
    end = segments[-1].start + snapshot.store.settings.segment_bytes
    source, claiming = F.col("source_offset"), F.col("physical_offset")
    unknown = claims_taken(snapshot).where(
        (source >= segments[0].start) & (source < end) & (claiming >= acked)
    )
    first = unknown.agg(F.min(F.struct(source, claiming)).alias("first")).first()
    return None if first is None else first["first"]


def slowest_slave(snapshot: Snapshot) -> Replica | None:
    """Return the slave with the lowest acknowledged offset, or None if there is none.

    A slave that registered but never acknowledged is ignored, because its first run may have failed permanently.
    """
    reported = (each for each in read_slaves(snapshot).values() if each.acked_offset or each.in_sync)
    return min(reported, key=lambda each: each.acked_offset, default=None)


def lowest_acked(snapshot: Snapshot) -> int | None:
    """Return the acknowledged offset of `slowest_slave`."""
    slave = slowest_slave(snapshot)
    return None if slave is None else slave.acked_offset


def describe_slowest_slave(snapshot: Snapshot, now_ms: int) -> str:
    """Name the slave that retention waits for, with the remedies."""
    slave = slowest_slave(snapshot)
    assert slave is not None
    return (
        f"slave {slave.replica_id} has replicated only up to byte {slave.acked_offset}, and last reported "
        f"{duration(now_ms - slave.updated_timestamp)} ago. Run `commitlake replicate --store {shlex.quote(slave.uri)}`, or "
        f"if it is decommissioned, unregister it with `maintain --forget-replica {shlex.quote(slave.replica_id)}`"
    )


def segments_of(snapshot: Snapshot) -> list[SegmentSummary]:
    """Summarize the log's non-empty segments, oldest first, from file statistics if possible."""
    found = _by_statistics(snapshot).collect()
    if any(row.is_unknown for row in found):
        found = _by_rows(snapshot).collect()
    return sorted(_segments(found), key=lambda segment: segment.start)


def _segments(found: list) -> Iterator[SegmentSummary]:
    for row in found:
        yield SegmentSummary(row.segment, row.stored_ms, row.last_append)


def _by_statistics(snapshot: Snapshot) -> DataFrame:
    values = "numRecords long, maxValues struct<store_timestamp: long, append_seq: long>"
    stats = F.from_json("stats", values)
    files = snapshot.files(COMMITLOG).select(
        F.col("partitionValues")["segment"].cast("long").alias("segment"),
        stats["numRecords"].alias("records"),
        stats["maxValues"]["store_timestamp"].alias("stored_ms"),
        stats["maxValues"]["append_seq"].alias("last_append"),
    )
    is_known = F.col("stored_ms").between(0, LAST_MS) & F.col("last_append").isNotNull()
    return (
        files.where(F.coalesce(F.col("records") > 0, F.lit(True)))
        .groupBy("segment")
        .agg(
            F.max("stored_ms").alias("stored_ms"),
            F.max("last_append").alias("last_append"),
            F.bool_or(~F.coalesce(is_known, F.lit(False))).alias("is_unknown"),
        )
    )


def _by_rows(snapshot: Snapshot) -> DataFrame:
    """Summarize segments by scanning rows, for files without statistics or with out-of-range imported timestamps."""
    stored = F.col("store_timestamp")
    return (
        snapshot.read(COMMITLOG)
        .groupBy("segment")
        .agg(
            F.coalesce(F.max(F.when(stored.between(0, LAST_MS), stored)), F.lit(0)).alias("stored_ms"),
            F.max("append_seq").alias("last_append"),
        )
    )
