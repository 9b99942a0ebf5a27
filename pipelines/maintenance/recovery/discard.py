"""Remove damaged data files from the log, discarding their rows so that the rest is readable.

Offsets must never be reused. The end offsets of the log and its queues are therefore recorded first, reconstructed from
`queue_bounds`, `consume_queue`, commit metadata and file statistics. The lost ranges are then recorded in `holes`, and the
files are removed last, with the next Delta txnVersion. An interrupted run can be repeated.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from pyspark.sql import DataFrame, Window
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.engine.spark_internals.delta_files import DataFile, rows_of_files
from commitlake.pipelines.maintenance.recovery.damaged import DamagedTable
from commitlake.pipelines.maintenance.recovery.truncation import plan_save_cut_rows, with_deletes_allowed
from commitlake.pipelines.storage.rocketmq.imported import in_deleted_queue
from commitlake.pipelines.storage.rocketmq.queue_slots import has_queue_slot, next_in_queue
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.holes import in_ranges, joined
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, Queue, bounds_of, bounds_write
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.planned import AppendMismatch, damage_of, expect_no_rows_lost, plan_of
from commitlake.pipelines.storage.store.progress import (
    followed_by,
    followed_rows,
    last_derived_append,
    plan_invalidate_progress,
)
from commitlake.pipelines.storage.store.snapshot import Snapshot, app_id
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import remove_files
from commitlake.schemas import COMMITLOG, CONSUME_QUEUE, DERIVED, HOLES, QUEUE_BOUNDS, TOPICS
from commitlake.schemas.queue_bounds import LOG_BOUNDS_QUEUE, LOG_CLOCK_QUEUE, LOG_TOPIC

# Commit attempts against concurrent writers. Contention beyond this needs an operator.

# Delta truncates string statistics to this length, so a value this long may be only a prefix of a topic.
STATISTICS_CHARS = 32
# Limits how many queue ids are assumed to exist between the minimum and maximum in a lost file's statistics.
QUEUES_TRIED = 1_024


@dataclass(frozen=True)
class LostFiles:
    """Damaged data files of the log, and the state of the log without them.

    Attributes:
        queues_are_whole: Whether consume_queue, which has the lost rows' offsets, is readable.
        bounds_are_whole: Whether queue_bounds is readable.
    """

    snapshot: Snapshot
    files: Sequence[DataFile]
    queues_are_whole: bool
    bounds_are_whole: bool = True

    @property
    def reason(self) -> str:
        """A description of the damaged files, stored with each lost offset range."""
        first = self.files[0]
        found = "was missing" if first.found is None else f"had {first.found} bytes of {first.size}"
        more = f", and {len(self.files) - 1} more files" if len(self.files) > 1 else ""
        return f"the file {first.name} of commitlog {found}{more}"

    @property
    def rows(self) -> int | None:
        """The number of lost rows, or None if a file has no statistics."""
        counts = [file.rows for file in self.files]
        return None if None in counts else sum(count or 0 for count in counts)

    @cached_property
    def left(self) -> DataFrame:
        """The rows of the log's undamaged files."""
        lost = {file.name for file in self.files}
        path = self.snapshot.store.path(COMMITLOG)
        kept = [file.name for file in self.snapshot.all_files(COMMITLOG) if file.name not in lost]
        return rows_of_files(self.snapshot.store.spark, path, kept, self.snapshot.read(COMMITLOG))

    @cached_property
    def log_offsets(self) -> LogOffsets:
        """The offsets at which the log and each queue can resume without reusing those of lost rows."""
        rows = self.snapshot.rows(QUEUE_BOUNDS) if self.bounds_are_whole else ()  # one row per queue
        known = {(row.topic, row.queue_id): (row.min_offset, row.next_offset) for row in rows}
        as_of = max((row.append_seq for row in rows), default=-1)
        surviving = _bounds(bounds_of(self.left, in_deleted_queue(self.snapshot)))
        entries = self._entries(as_of)
        log, clock = (LOG_TOPIC, LOG_BOUNDS_QUEUE), (LOG_TOPIC, LOG_CLOCK_QUEUE)
        bounds: dict[Queue, tuple[int, int]] = {}
        for each in (known, surviving, entries):
            for queue, (least, next_offset) in each.items():
                before = bounds.get(queue, (least, next_offset))
                bounds[queue] = min(before[0], least), max(before[1], next_offset)
        followed = followed_by(self.snapshot, CONSUME_QUEUE).append_seq if self.queues_are_whole else -1
        for file in self.files:
            if (file.greatest("append_seq") or 0) > max(as_of, followed):
                self._add_unknown(bounds, file)
        if as_of < 0:  # without queue_bounds, only the files show where the log starts
            least = min(self._extent(file)[0] for file in self.files)
            first, end = bounds.get(log, (least, 0))
            bounds[log] = min(first, least), end
        first, end = bounds.pop(log, (0, 0))
        times = [file.greatest("store_timestamp") or 0 for file in self.files]
        bounds.setdefault(clock, (0, 0))
        _, last_ms = bounds.pop(clock)
        return LogOffsets(
            append_seq=self.snapshot.transaction_version(COMMITLOG),
            min_offset=first,
            next_offset=max(end, self._log_end(as_of)),
            last_store_timestamp=max(last_ms, *times),
            next_queue_offsets={queue: next_offset for queue, (_, next_offset) in bounds.items()},
            min_queue_offsets={queue: least for queue, (least, _) in bounds.items()},
            bounds_append_seq=self.snapshot.transaction_version(COMMITLOG),
        )

    def _entries(self, as_of: int) -> Mapping[Queue, tuple[int, int]]:
        """Return each queue's offset range from `consume_queue`, for the appends after sequence number `as_of`."""
        if not self.queues_are_whole:
            return {}
        entries = followed_rows(self.snapshot, CONSUME_QUEUE).where(F.col("append_seq") > as_of)
        return _bounds(
            entries.groupBy("topic", "queue_id").agg(
                F.min("queue_offset").alias("min_offset"),
                (F.max("queue_offset") + 1).alias("next_offset"),
            )
        )

    def _add_unknown(self, bounds: dict[Queue, tuple[int, int]], file: DataFile) -> None:
        """Estimate from a lost file's statistics which queue offsets it used, and skip them so that none is reused.

        A queue advances by at most the file's row count, and not beyond the file's highest queue offset.
        """
        least, greatest = file.least("topic"), file.greatest("topic")
        first_queue, last_queue = file.least("queue_id"), file.greatest("queue_id")
        next_offset = (file.greatest("queue_offset") or 0) + 1
        if greatest is None or last_queue is None:
            return
        topics = {row.topic for row in self.snapshot.rows(TOPICS)} | {topic for topic, _ in bounds}
        if least == greatest or len(least) < STATISTICS_CHARS:
            topics.add(least)
        few = {*range(first_queue, min(last_queue, first_queue + QUEUES_TRIED)), last_queue}
        for topic in topics - {LOG_TOPIC}:
            if least <= topic <= greatest:
                known = {queue_id for name, queue_id in bounds if name == topic}
                for queue_id in few | {each for each in known if first_queue <= each <= last_queue}:
                    begins, ends = bounds.get((topic, queue_id), (0, 0))
                    is_sure = least == greatest and first_queue == last_queue
                    if is_sure:
                        begins = min(begins, file.least("queue_offset") or 0)
                    end = next_offset if is_sure else min(ends + (file.rows or next_offset), next_offset)
                    if max(ends, end) > 0:
                        bounds[topic, queue_id] = begins, max(ends, end)

    def _log_end(self, as_of: int) -> int:
        """Return the log offset after the lost rows, from their commit's metadata or else the end of their segment."""
        table, end = self.snapshot.store.delta(COMMITLOG), 0
        for file in self.files:
            number = file.greatest("append_seq")
            if number is not None and number <= as_of:
                continue
            found = None
            if number is not None:
                found = table.commit_numbered(app_id(COMMITLOG), number, self.snapshot.version(COMMITLOG))
            planned = None if found is None else plan_of(found.token)
            if planned is not None and planned.next_offset is not None:
                end = max(end, planned.next_offset)
            else:
                end = max(end, int(file.partition["segment"] or 0) + self._segment_bytes)
        return end

    @cached_property
    def ranges(self) -> list[tuple[int, int]]:
        """The half-open ranges of log offsets that have no rows once the damaged files are removed."""
        segments = sorted({int(file.partition["segment"] or 0) for file in self.files})
        end = F.col("physical_offset") + F.col("size_bytes")
        in_order = Window.partitionBy("segment").orderBy("physical_offset")
        rows = self.left.where(F.col("segment").isin(segments)).select(
            "segment", "physical_offset", end.alias("end")
        )
        gaps = rows.withColumn("from", F.coalesce(F.lag("end").over(in_order), "segment")).where(
            F.col("from") < F.col("physical_offset")
        )
        lost = [self._extent(file) for file in self.files]
        is_lost = in_ranges(
            lost, lambda least, last: (F.col("from") <= last) & (least < F.col("physical_offset"))
        )
        found = [(row["from"], row.physical_offset) for row in gaps.where(is_lost).collect()]  # few per file
        ends = {
            row.segment: row.end for row in rows.groupBy("segment").agg(F.max("end").alias("end")).collect()
        }
        for segment in segments:
            last_end = ends.get(segment, segment)
            if any(
                segment <= last and last_end <= last
                for _, last in lost
                if last < segment + self._segment_bytes
            ):
                after = self.left.where(F.col("physical_offset") >= last_end)
                next_row = after.agg(F.min("physical_offset").alias("first")).first()
                begin = None if next_row is None else next_row["first"]
                found.append((last_end, self.log_offsets.next_offset if begin is None else begin))
        return joined([(begin, end) for begin, end in found if begin < end])

    @property
    def _segment_bytes(self) -> int:
        return self.snapshot.store.settings.segment_bytes

    def _extent(self, file: DataFile) -> tuple[int, int]:
        """Return the offsets of a file's first and last record, or its whole segment if it has no statistics."""
        segment = int(file.partition["segment"] or 0)
        least, last = file.least("physical_offset"), file.greatest("physical_offset")
        if least is None or last is None:
            return segment, segment + self._segment_bytes - 1
        return int(least), int(last)

    def holes(self, now_ms: int) -> DataFrame:
        """Describe the data loss as rows of the `holes` table: one per lost log range, and one per gap in a queue."""
        spark, log_offsets = self.snapshot.store.spark, self.log_offsets
        of_log = [(begin, end, "", -1, None, None, self.reason, now_ms) for begin, end in self.ranges]
        ends = [
            (topic, queue_id, next_offset, next_offset, log_offsets.next_offset, log_offsets.next_offset)
            for (topic, queue_id), next_offset in log_offsets.next_queue_offsets.items()
        ]
        starts = [(*queue, least) for queue, least in log_offsets.min_queue_offsets.items()]
        names = "topic string, queue_id int, queue_offset long, next_in_queue long, physical_offset long, end long"
        rows = self.left.where(has_queue_slot() & ~in_deleted_queue(self.snapshot)).select(
            "topic",
            "queue_id",
            "queue_offset",
            next_in_queue().alias("next_in_queue"),
            "physical_offset",
            (F.col("physical_offset") + F.col("size_bytes")).alias("end"),
        )
        in_order = Window.partitionBy("topic", "queue_id").orderBy("queue_offset", "physical_offset")
        least = frame_of(spark, starts, "topic string, queue_id int, least long")
        gaps = (
            rows.unionByName(frame_of(spark, ends, names))
            .withColumn("expected_offset", F.lag("next_in_queue").over(in_order))
            .withColumn("from_offset", F.lag("end").over(in_order))
            .join(F.broadcast(least), ["topic", "queue_id"], "left")
            .withColumn("expected_offset", F.coalesce("expected_offset", "least"))
            .withColumn("from_offset", F.coalesce("from_offset", F.lit(log_offsets.min_offset).cast("long")))
            .where(F.col("expected_offset") < F.col("queue_offset"))
        )
        of_queues = gaps.where(
            in_ranges(
                self.ranges,
                lambda begin, end: (begin < F.col("physical_offset")) & (F.col("from_offset") < end),
            )
        ).select(
            "from_offset",
            F.col("physical_offset").alias("to_offset"),
            "topic",
            "queue_id",
            F.col("expected_offset").alias("from_queue_offset"),
            F.col("queue_offset").alias("to_queue_offset"),
            F.lit(self.reason).alias("reason"),
            F.lit(now_ms).cast("long").alias("cut_ms"),
        )
        return frame_of(spark, of_log, HOLES.columns).unionByName(of_queues)


def _bounds(bounds: DataFrame) -> dict[Queue, tuple[int, int]]:
    """Collect a DataFrame of queue offset ranges into `{(topic, queue id): (min_offset, next_offset)}`."""
    return {(row.topic, row.queue_id): (row.min_offset, row.next_offset) for row in bounds.collect()}


def discard_log_files(store: StoreTables, damaged: DamagedTable, queues_are_whole: bool, now_ms: int) -> None:
    """Remove damaged data files from the commit log and record the lost offsets. The caller must rebuild the indexes."""

    def plan_ends(snapshot: Snapshot) -> Plan:
        # Advancing the transaction version would hide that a RESTORE has removed rows.
        expect_no_rows_lost(snapshot)
        ends = bounds_write(snapshot, LostFiles(snapshot, damaged.data, queues_are_whole).log_offsets)
        return Plan((replace(ends, may_lose=False),))

    def plan_holes(snapshot: Snapshot) -> Plan:
        new = LostFiles(snapshot, damaged.data, queues_are_whole).holes(now_ms)
        kept = snapshot.read(HOLES).join(F.broadcast(new.select(*HOLES.key)), list(HOLES.key), "left_anti")
        return Plan((snapshot.replace(HOLES, kept.select(*HOLES.names).unionByName(new)),))

    commit(store, plan_ends)
    commit(store, plan_holes)
    # Invalidate first, so that a crash cannot leave valid index entries for removed rows.
    commit(store, lambda snapshot: plan_invalidate_progress(snapshot, DERIVED))
    with_deletes_allowed(store, lambda: _remove_files(store, damaged.data))
    # A concurrent deliver may have recorded its progress meanwhile, and its re-appended messages may be among the lost.
    commit(store, lambda snapshot: plan_invalidate_progress(snapshot, DERIVED))


def discard_last_append(store: StoreTables, damaged: DamagedTable) -> AppendMismatch | None:
    """Undo a last append that differs from what its writer declared, by removing its data files from the log.

    Used when damaged files prevent a normal delete. Call it before any other commit to the log: only the latest commit is
    verified, so a newer one would hide the mismatch.

    Returns:
        The mismatch that was undone. None if the append is correct, or if it cannot be removed because one of its files
        is damaged or also holds rows of other appends.
    """
    snapshot = store.snapshot()
    damage = damage_of(snapshot)
    if damage is None:
        return None
    lost = {file.name for file in damaged.data}
    files = (DataFile.of(each, each.size) for each in snapshot.all_files(COMMITLOG))
    own = [file for file in files if file.greatest("append_seq") in (None, damage.append_seq)]
    if any(file.name in lost or file.least("append_seq") != damage.append_seq for file in own):
        return None
    commit(store, plan_save_cut_rows)
    # Keep the other derived tables valid, because they still describe the lost rows.
    followed = [table for table in DERIVED if last_derived_append(snapshot, table) >= damage.append_seq]
    if followed:
        commit(store, lambda snapshot: plan_invalidate_progress(snapshot, followed))
    with_deletes_allowed(store, lambda: _remove_files(store, own))
    return damage


def _remove_files(store: StoreTables, files: Sequence[DataFile]) -> None:
    remove_files(store.delta(COMMITLOG), {file.name for file in files}, app_id(COMMITLOG))
