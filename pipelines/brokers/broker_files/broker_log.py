"""A broker's recovered commit log: its segments, its end offset and the batches in which it is imported."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

from pyspark.sql import SparkSession

from commitlake.pipelines.brokers.broker_files.chain import CorruptRange, RecordChain, RecordChecks
from commitlake.pipelines.brokers.broker_files.confirmed import confirmed_end, is_controller_mode
from commitlake.pipelines.brokers.broker_files.deleted_topics import find_deleted_topics
from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.queue_bounds import QueueBounds, queue_names, read_queue_bounds
from commitlake.pipelines.brokers.broker_files.recovery import (
    ABORT,
    LogEnd,
    RecoveryRules,
    first_recovered,
    live_log_end,
    log_end,
)
from commitlake.pipelines.brokers.broker_files.rows import SegmentSplit
from commitlake.pipelines.brokers.broker_files.segments import Segment, read_segments
from commitlake.pipelines.brokers.broker_files.survey import (
    QueueExtent,
    SegmentSurvey,
    SurveyTask,
    survey_segments,
)
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, Queue
from commitlake.pipelines.storage.store.plan import PlannedContents

# The size of a split: a few seconds of work per task, and a table file of a few dozen megabytes.
PIECE_BYTES = 64 * 1024 * 1024


@dataclass(frozen=True)
class ImportBatch:
    """The records in [from_offset, to_offset), which are imported in one append.

    Attributes:
        pieces: The byte ranges to read, one per Spark task.
        records: The record count, or None if this exact range has not been scanned.
        first_offset: Physical offset of the first record, if known.
    """

    pieces: list[SegmentSplit]
    from_offset: int
    to_offset: int
    records: int | None = None
    first_offset: int | None = None

    @property
    def planned(self) -> PlannedContents:
        """The row count and offsets that this batch should produce, used to verify the commit that imports it."""
        return PlannedContents(self.records, self.first_offset, None, self.to_offset)

    @property
    def segments(self) -> set[int]:
        return {piece.segment.start_offset for piece in self.pieces}


@dataclass
class BrokerLog:
    """The log in a broker's directory, as the broker's own recovery would leave it.

    Attributes:
        recovered_from: Index of the segment at which recovery starts. Earlier corruption is skipped and reported.
        queues: The bounds of the queues that have files.
        deleted: Per deleted topic, the physical offset before which its records belong to no queue.
        surveys: Summaries of the segments scanned so far, by segment start offset.
    """

    spark: SparkSession
    directory: BrokerDirectory
    segments: Sequence[Segment]
    segment_bytes: int
    recovered_from: int
    end: LogEnd
    queues: list[QueueBounds]
    deleted: Mapping[str, int] = field(default_factory=dict)
    surveys: dict[int, SegmentSurvey] = field(default_factory=dict)
    _tasks: dict[int, SurveyTask] = field(default_factory=dict)

    @classmethod
    def read(
        cls,
        spark: SparkSession,
        directory: BrokerDirectory,
        conf: Mapping[str, str],
        piece_bytes: int = PIECE_BYTES,
        *,
        deleted: Mapping[str, int] | None = None,
        may_be_live: bool = False,
        mirrored_to: int | None = None,
    ) -> BrokerLog:
        """Open the log and find its end by verifying its last segments.

        Args:
            deleted: The deleted topics that earlier imports found.
            may_be_live: Treat the `abort` marker as the sign of a running broker rather than a crashed one.
            mirrored_to: The log end offset of a mirror that will keep following. Later records are left out if a failover
                could still truncate them.

        Raises:
            BadInput: If a broker would not start on this directory.
        """
        segments, segment_bytes = read_segments(directory, conf)
        names = queue_names(directory)
        if not segments:
            # Without a log a broker drops its queues.
            return cls(spark, directory, [], segment_bytes, 0, LogEnd(0), [])
        start = segments[0].start_offset
        queues = read_queue_bounds(spark, directory, names, start, None)
        queues_end = max((queue.last_end for queue in queues), default=-1)
        rules = RecoveryRules.of(conf)
        recovered_from = first_recovered(directory, segments, rules, queues_end)
        tasks = [
            SurveyTask(
                segment,
                segment.start_offset,
                segment.end_offset,
                rules.checks_of(segment),
                False,
                piece_bytes,
            )
            for segment in segments[recovered_from:]
        ]
        log = cls(
            spark, directory, segments, segment_bytes, recovered_from, LogEnd(start), queues, deleted or {}
        )
        surveys = log._survey(tasks)
        log.end = (
            live_log_end(surveys, queues_end) if may_be_live and directory.exists(ABORT) else log_end(surveys)
        )
        if (
            mirrored_to is not None
            and segments[-1].committed_index is None
            and is_controller_mode(directory, conf)
        ):
            boundaries = [border for survey in surveys for border in survey.borders]
            confirmed = max(
                confirmed_end(directory, segments, boundaries, log.end.offset, queues_end), mirrored_to
            )
            if confirmed < log.end.offset:
                log.end = LogEnd(
                    confirmed, left_out="the broker's replicas have not confirmed it (controller mode)"
                )
        if queues_end > log.end.offset:
            log.queues = read_queue_bounds(spark, directory, names, start, log.end.offset)
        # The last survey must not count a record that the broker is still writing.
        log._survey_again([one for one in surveys if one.start_offset <= log.end.offset < one.end_offset])
        return log

    @property
    def start_offset(self) -> int:
        return self.segments[0].start_offset if self.segments else 0

    @property
    def queues_end(self) -> int:
        """The physical offset at which the last record that has a consume queue entry ends; 0 if there is none."""
        return max([0, *(queue.last_end for queue in self.queues)])

    def extents(self) -> list[QueueExtent]:
        """Return each queue's offset range within each segment scanned so far, in log order."""
        return [one for survey in self.surveyed(self.start_offset, self.end.offset) for one in survey.queues]

    def queue_ends(self) -> dict[Queue, int]:
        """Return each queue's next offset, from its queue files and the log records scanned so far."""
        ends = {(queue.topic, queue.queue_id): queue.next_offset for queue in self.queues}
        for one in self.extents():
            ends[one.topic, one.queue_id] = max(one.next_offset, ends.get((one.topic, one.queue_id), 0))
        return ends

    def queue_starts(self) -> dict[Queue, int]:
        """Return each queue's first retained offset, from its queue files or else from the records scanned so far."""
        surveyed = {(one.topic, one.queue_id): one.min_offset for one in reversed(self.extents())}
        return surveyed | {(queue.topic, queue.queue_id): queue.min_offset for queue in self.queues}

    def detect_deleted_topics(self, configured: Collection[str] | None, imported: LogOffsets) -> None:
        """Find topics that the broker deleted, and rescan segments so that their old records join no queue.

        Args:
            configured: The topics in topics.json, or None if that file is absent.
            imported: The store's current log and queue end offsets.
        """
        if not self.queues_end:  # without queue files there is no evidence
            return
        records = [(one.topic, one.queue_id, one.physical_offset) for one in self.extents()]
        records += [
            (*queue, imported.next_offset - 1) for queue, end in imported.next_queue_offsets.items() if end
        ]
        dispatched_to = self.queues_end if self.directory.exists(ABORT) else self.end.offset
        deleted = find_deleted_topics(
            self.directory, self.queues, configured, records, self.deleted, dispatched_to
        )
        if deleted != self.deleted:
            self.deleted = deleted
            changed = [
                one
                for one in self.surveys.values()
                if one.end_offset > imported.next_offset
                or any(queue.topic in deleted for queue in one.queues)
            ]
            self._survey_again([one for one in changed if one.start_offset < self.end.offset])

    def lag_bytes(self, conf: Mapping[str, str]) -> int:
        """Return the size of the complete records that the broker has appended since this log was read."""
        current_end = self.end.offset
        for segment in read_segments(self.directory, conf)[0]:
            if segment.end_offset > self.end.offset:
                begin = max(self.end.offset - segment.start_offset, 0)
                with self.directory.open(segment.path) as file:
                    for position, records in RecordChain(file, segment, begin, segment.size_bytes).pieces():
                        current_end = (
                            segment.start_offset + position + int(records.starts[-1] + records.sizes[-1])
                        )
        return current_end - self.end.offset

    def queues_with_reused_offsets(self) -> list[Queue]:
        """Return the queues whose offsets started over, although no deletion of their topic was detected.

        Such a queue has more messages in the log than its offset range allows, or messages with higher offsets than its
        consume queue files contain.
        """
        first: dict[tuple[str, int], int] = {}
        next_offsets: dict[tuple[str, int], int] = {}
        taken = Counter[tuple[str, int]]()
        ends = {(queue.topic, queue.queue_id): queue.next_offset for queue in self.queues}
        found = set()
        # The queue files of a running or killed broker are not a consistent snapshot.
        are_whole = not self.directory.exists(ABORT)
        for survey in self.surveyed(self.start_offset, self.end.offset):
            # Records beyond the queues' end had not been dispatched when the broker stopped.
            is_dispatched = min(survey.end_offset, self.end.offset) <= self.queues_end
            for topic, queue_id, least, next_offset, count, _ in survey.queues:
                queue = (topic, queue_id)
                first[queue] = min(least, first.get(queue, least))
                next_offsets[queue] = max(next_offset, next_offsets.get(queue, 0))
                taken[queue] += count
                if are_whole and is_dispatched and next_offset > ends.get(queue, next_offset):
                    found.add(queue)
        found |= {queue for queue, count in taken.items() if count > next_offsets[queue] - first[queue]}
        return sorted(found)

    def next_rows(self, from_offset: int, append_bytes: int) -> ImportBatch:
        """Select the records to import in the next commit: whole segments, up to about `append_bytes`.

        Args:
            from_offset: A record boundary, or an offset before the log's start.
        """
        from_offset = max(from_offset, self.start_offset)
        pieces: list[SegmentSplit] = []
        records: int | None = 0
        first_offset = None
        to_offset = from_offset
        for first in range(self._index_of(from_offset), len(self.segments)):
            segment = self.segments[first]
            is_enough = bool(pieces) and to_offset - from_offset >= append_bytes
            if segment.start_offset >= self.end.offset or is_enough:
                break
            if segment.start_offset not in self.surveys:
                self._survey_ahead(first, from_offset, append_bytes)
            begin = max(segment.start_offset, from_offset)
            survey = self._survey_from(first, begin)
            found = self._pieces(first, begin, survey)
            if found and not pieces:
                first_offset = self._first_record(found[0], survey)
            pieces += found
            is_whole = begin == survey.from_offset and survey.end_offset <= self.end.offset
            records = records + survey.records if is_whole and records is not None else None
            to_offset = min(segment.end_offset, self.end.offset)
        return ImportBatch(pieces, from_offset, to_offset, records, first_offset)

    def _first_record(self, piece: SegmentSplit, survey: SegmentSurvey) -> int | None:
        """Return the physical offset of a split's first record, or None if corrupt data may precede it."""
        first = survey.borders[0]
        if piece.from_offset <= first:
            return first + piece.segment.header_bytes
        return None if piece.skip_damage else piece.from_offset

    def _survey_from(self, index: int, begin: int) -> SegmentSurvey:
        """Return a scan summary that locates a segment's first record at or after the offset `begin`."""
        segment = self.segments[index]
        survey = self.surveys[segment.start_offset]
        end = min(survey.end_offset, self.end.offset)
        if not segment.header_bytes or begin <= survey.from_offset or begin >= end:
            return survey
        # A valid DLedger entry may hold no record, so the first record may come after the entry at `begin`, or not exist.
        task = SurveyTask(segment, begin, end, RecordChecks(), index < self.recovered_from, PIECE_BYTES)
        (remainder,) = survey_segments(self.spark, self.directory, [task])
        return remainder

    def surveyed(self, from_offset: int, to_offset: int) -> list[SegmentSurvey]:
        """Return the summaries of the already scanned segments that overlap a physical offset range."""
        starts = [segment.start_offset for segment in self.segments if segment.end_offset > from_offset]
        return [self.surveys[start] for start in starts if start < to_offset and start in self.surveys]

    def damage(self) -> list[CorruptRange]:
        """Return the corrupt byte ranges that the scans have skipped so far, in order."""
        return [skipped for start in sorted(self.surveys) for skipped in self.surveys[start].skipped]

    def displaced(self) -> int:
        """Count the scanned records whose stored physical offset differs from their actual position."""
        return sum(survey.displaced for survey in self.surveys.values())

    def torn(self) -> tuple[int, int] | None:
        """Return the number of partially flushed records found and the offset of the first, or None."""
        firsts = [survey.first_torn for survey in self.surveys.values() if survey.first_torn is not None]
        return (sum(survey.torn for survey in self.surveys.values()), min(firsts)) if firsts else None

    def record_at(self, offset: int) -> tuple[int, int, int, int, int] | None:
        """Return the size, body CRC, queue id, queue offset and store time of the record at an offset, if any."""
        segment = next((one for one in self.segments if one.start_offset <= offset < one.end_offset), None)
        if segment is None:
            return None
        cursor = offset - segment.header_bytes - segment.start_offset
        with self.directory.open(segment.path) as file:
            chain = RecordChain(file, segment, cursor, cursor + 1, piece_bytes=64 * 1024)
            for _, found in chain.pieces():
                columns = (
                    found.sizes,
                    found.body_crc,
                    found.queue_id,
                    found.queue_offset,
                    found.store_timestamp,
                )
                length, body_crc, queue_id, queue_offset, store_timestamp = (
                    int(column[0]) for column in columns
                )
                return length, body_crc, queue_id, queue_offset, store_timestamp
        return None

    def _index_of(self, offset: int) -> int:
        return max((offset - self.start_offset) // self.segment_bytes, 0) if self.segments else 0

    def _survey_ahead(self, first: int, from_offset: int, append_bytes: int) -> None:
        """Scan, in parallel, the next segments to import that crash recovery has not already scanned."""
        count = max(-(-append_bytes // self.segment_bytes), 1)
        ahead = self.segments[first : self.recovered_from][:count]
        tasks = [
            SurveyTask(
                one,
                max(one.start_offset, from_offset),
                min(one.end_offset, self.end.offset),
                RecordChecks(),
                True,
                PIECE_BYTES,
            )
            for one in ahead
            if one.start_offset not in self.surveys and one.start_offset < self.end.offset
        ]
        self._survey(tasks)

    def _survey(self, tasks: Sequence[SurveyTask]) -> list[SegmentSurvey]:
        surveys = survey_segments(
            self.spark, self.directory, [replace(task, deleted=self.deleted) for task in tasks]
        )
        for task, survey in zip(tasks, surveys, strict=True):
            self._tasks[survey.start_offset], self.surveys[survey.start_offset] = task, survey
        return surveys

    def _survey_again(self, surveys: Sequence[SegmentSurvey]) -> None:
        """Rescan segments, ignoring anything that the broker has written since the log end was determined."""
        tasks = [self._tasks[survey.start_offset] for survey in surveys]
        self._survey([replace(task, to_offset=min(task.to_offset, self.end.offset)) for task in tasks])

    def _pieces(self, index: int, begin: int, survey: SegmentSurvey) -> list[SegmentSplit]:
        segment = self.segments[index]
        end = min(survey.end_offset, self.end.offset)
        if not survey.records or begin >= end:
            return []
        borders = [begin, *(border for border in survey.borders if begin < border < end), end]
        skip_damage = index < self.recovered_from
        return [
            SegmentSplit(segment, cursor, next_cursor, skip_damage, is_surveyed=True)
            for cursor, next_cursor in pairwise(borders)
        ]
