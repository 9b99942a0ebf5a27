"""Export a store, incrementally, as a directory that a RocketMQ broker can open.

Data files are written first, then the manifest, then the broker's checkpoint. Until then the directory contains RocketMQ's
`abort` marker, so a broker started on an incomplete export runs full crash recovery.
"""

import json
import shlex
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, fields, replace
from functools import cached_property
from typing import Any

from commitlake.pipelines.brokers.broker_files.export_note import (
    NOTE,
    SETTINGS_FILE,
    STAGING_DIRECTORY,
    parsed_note,
)
from commitlake.pipelines.brokers.broker_files.queue_files import CONSUME_QUEUE as QUEUES
from commitlake.pipelines.brokers.export_store.cancelled import expect_nothing_revived
from commitlake.pipelines.brokers.export_store.config import (
    CHECKPOINT,
    OFFSET_FILES,
    broker_conf,
    checkpoint,
    config_files,
    offsets_digest,
    subscriptions_by_tag,
)
from commitlake.pipelines.brokers.export_store.directory import (
    LOCK,
    ExportDirectory,
    expect_outside_store,
    locked,
)
from commitlake.pipelines.brokers.export_store.index import KnownIndex, write_index
from commitlake.pipelines.brokers.export_store.long_properties import TrimmedRecords, trimmed_records
from commitlake.pipelines.brokers.export_store.queues import topics_without_files, write_queues
from commitlake.pipelines.brokers.export_store.segments import gap, segment_path, write_segments
from commitlake.pipelines.brokers.export_store.settled import ResumeOffsets, read_settled
from commitlake.pipelines.brokers.export_store.timer import write_timer
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.maintenance.recovery.backup import REFER_TO_LOG
from commitlake.pipelines.storage.log.one_row import is_same_record, last_row
from commitlake.pipelines.storage.log.redactions import last_redaction, may_have_redactions
from commitlake.pipelines.storage.log.whole_import import expect_exportable
from commitlake.pipelines.storage.rocketmq.imported import deleted_topics
from commitlake.pipelines.storage.rocketmq.redaction import is_redacted
from commitlake.pipelines.storage.store.holes import holes_of_log, lost_at
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, CUTS

ABORT = "abort"


@dataclass(frozen=True)
class ExportManifest:
    """Describes the contents of an export. Fields that an earlier version did not record are 0 or empty.

    Attributes:
        log_id: Delta table id of the source commit log.
        append_seq: The last exported append.
        end_offset: The export's log end offset.
        index: The exported index files.
        under_way_to: The target end offset of an unfinished run; 0 once it completes.
        last_record: The `RECORD_IDENTITY` columns of the last record, also during an unfinished run.
        queue_file_bytes: The size of each queue file.
        timer: The time at which the broker's timer resumes, and the time slot of the earliest overdue message, both in
            epoch milliseconds.
        subscriptions: Tag subscriptions as (group, topic, expression).
        offsets_digest: Digest of the exported consumer offsets.
        deleted_topics: The topic deletions of an imported broker that the queue files reflect.
    """

    log_id: str
    append_seq: int
    end_offset: int
    index: KnownIndex = field(default_factory=KnownIndex)
    under_way_to: int = 0
    last_record: list[Any] = field(default_factory=list)
    queue_file_bytes: int = 0
    timer: list[int] = field(default_factory=list)
    subscriptions: list[list[str]] = field(default_factory=list)
    offsets_digest: str = ""
    deleted_topics: dict[str, int] = field(default_factory=dict)

    @classmethod
    def of(cls, content: bytes, directory_uri: str) -> ExportManifest:
        """Parse a manifest. Raises BadInput if it is malformed or was written by a newer version."""
        found = parsed_note(content, directory_uri, _ALWAYS_NOTED)
        unknown = sorted(found.keys() - {*_ALWAYS_NOTED, *_NOTED_BY_NOW})
        if unknown:
            raise BadInput(
                f"{directory_uri.rstrip('/')}/{NOTE} has {', '.join(unknown)}, which this version does not know "
                "as export manifest fields. Export "
                "with the newer version that wrote it, or into an empty directory.",
                code="EXPORT_MANIFEST_TOO_NEW",
            )
        files = {int(number): (name, items) for number, (name, items) in found.pop("index_files").items()}
        # Earlier versions did not record index_segments.
        segments = {int(segment): items for segment, items in found.pop("index_segments", {}).items()}
        index = KnownIndex(files, segments, found.pop("index_timestamp"), found.pop("index_slots", 0))
        return cls(**found, index=index)

    def content(self) -> bytes:
        """Serialize the manifest as JSON."""
        found = asdict(self)
        index = found.pop("index")
        if not self.deleted_topics:  # earlier versions reject unknown keys
            del found["deleted_topics"]
        return json.dumps(
            {
                **found,
                "index_files": index["files"],
                "index_segments": index["segments"],
                "index_timestamp": index["last_full_timestamp"],
                "index_slots": index["slots"],
            }
        ).encode()


# The keys that every version writes, and the keys added later.
_ALWAYS_NOTED = ("log_id", "append_seq", "end_offset", "index_files", "index_timestamp")
_NOTED_BY_NOW = {each.name for each in fields(ExportManifest)} - {"index"} | {"index_segments", "index_slots"}


@dataclass(frozen=True)
class ExportSummary:
    """The outcome of an export: how many messages, log segments and files it wrote.

    Attributes:
        next_offset: The export's log end offset, in bytes.
        settled: The queue offsets at which a broker will resume delayed deliveries and transaction checks.
    """

    messages: int
    segments: int
    files: int
    next_offset: int
    settled: ResumeOffsets


class Export:
    """Exports one snapshot of a store to an empty directory, or updates an earlier export of the same store.

    Raises:
        BadInput: If the directory contains anything else, or a broker would deliver a cancelled message.
    """

    def __init__(self, store: StoreTables, to: str, now_ms: int) -> None:
        self.to = ExportDirectory.of(store.spark, to)
        self._snapshot = store.snapshot()
        for table in REFER_TO_LOG:  # pin these first, so that they are never newer than the log
            self._snapshot.version(table)
        self._now_ms = now_ms
        self.log_offsets = read_log_offsets(self._snapshot)
        self._log_id = self._snapshot.table_id(COMMITLOG)
        expect_outside_store(self._snapshot, to)
        expect_exportable(self._snapshot, self.log_offsets.next_offset)
        self._note_found = self.to.found.read(NOTE)
        self._note = self._read_note()
        self._settled = read_settled(self._snapshot, self.log_offsets)
        expect_nothing_revived(self._snapshot, self._settled)

    @cached_property
    def from_offset(self) -> int:
        """The first physical offset to write: the end of the earlier export, or the log's start."""
        return (
            self.log_offsets.min_offset
            if self._note is None
            else max(self.log_offsets.min_offset, self._note.end_offset)
        )

    @property
    def topics_without_files(self) -> list[str]:
        """The topics for which the export cannot write consume queue files."""
        return topics_without_files(self._snapshot, self.log_offsets)

    @property
    def trimmed(self) -> TrimmedRecords:
        """The records that are exported without some properties, because they exceed a broker's limit."""
        return trimmed_records(self._snapshot)

    @property
    def blank_records(self) -> int:
        """The number of records that are exported without content, because they were erased or expired early."""
        if not may_have_redactions(self._snapshot):
            return 0
        return self._snapshot.read(COMMITLOG).where(is_redacted()).count()

    @property
    def size(self) -> int:
        """The log bytes to write, counted from the start of the first new or extended segment."""
        return (
            self.log_offsets.next_offset - self._first_segment
            if self.log_offsets.next_offset > self.from_offset
            else 0
        )

    @property
    def _first_segment(self) -> int:
        return self.from_offset - self.from_offset % self._snapshot.store.settings.segment_bytes

    @property
    def _queue_file_bytes(self) -> int:
        return self._snapshot.store.settings.queue_file_bytes

    def write(self, advance: Callable[[int], None]) -> ExportSummary:
        """Write the files that are missing or outdated, resuming an interrupted export.

        Raises:
            StoreError: If another export or a broker is using the directory, or has changed it concurrently.
        """
        with locked(self._snapshot.store.spark, self.to.uri):
            if self.to.found.read(NOTE) != self._note_found:
                raise StoreError(
                    f"Another export has written to {self.to.uri} concurrently. Nothing was written; it is safe to retry.",
                    code="EXPORT_IN_USE",
                )
            return self._write(advance)

    def _write(self, advance: Callable[[int], None]) -> ExportSummary:
        snapshot, to = self._snapshot, self.to
        self._expect_no_hole()
        messages, segments, files = 0, 0, 0
        last_record = self._last_record(self.log_offsets.next_offset)
        to.write(ABORT, [])
        to.delete(CHECKPOINT)  # if it reappears, a broker was started on the incomplete export
        index = KnownIndex() if self._note is None else self._note.index
        if self._note is not None:
            begun = replace(self._note, under_way_to=self.log_offsets.next_offset, last_record=last_record)
            self._write_note(replace(begun, offsets_digest=""))
        else:
            # Start over after an interrupted first export or a log truncation. Delete the manifest first, because it is
            # about to become invalid.
            to.delete(NOTE)
            for directory in ("commitlog", QUEUES, "index"):
                to.delete(directory)
        if self.log_offsets.next_offset > self.from_offset:
            # One summary row per segment.
            missing = {
                *range(
                    self._first_segment, self.log_offsets.next_offset, snapshot.store.settings.segment_bytes
                )
            }
            for row in write_segments(snapshot, to, self.log_offsets, self._first_segment).toLocalIterator():
                messages, segments, files = messages + row.messages, segments + 1, files + 1
                missing.discard(row.segment)
                advance(row.bytes)
            if missing:
                raise gap(min(missing), min(missing) + snapshot.store.settings.segment_bytes)
            files += write_queues(snapshot, to, self.log_offsets, self.from_offset, self._now_ms)
        # Even without new messages, the index files must match the settings in the rewritten broker.conf.
        if self.log_offsets.next_offset > self.from_offset or not index.holds(to, snapshot.store.settings):
            written, index = write_index(snapshot, to, index, self.from_offset)
            files += written.count()
        config = dict(config_files(snapshot, self.log_offsets, self._settled, self._now_ms))
        for path, content in config.items():
            to.write(path, [content])
            files += 1
        timer = write_timer(snapshot, to, self.log_offsets, self._now_ms)
        to.write(SETTINGS_FILE, [broker_conf(snapshot)])
        log_offsets = self.log_offsets
        self._write_note(
            ExportManifest(
                self._log_id,
                log_offsets.append_seq,
                log_offsets.next_offset,
                index,
                0,
                last_record,
                self._queue_file_bytes,
                timer.times,
                subscriptions_by_tag(snapshot),
                offsets_digest(config),
                deleted_topics(snapshot),
            )
        )
        to.write(CHECKPOINT, [checkpoint(self.log_offsets, index.last_full_timestamp)])
        to.delete(ABORT)
        to.delete(STAGING_DIRECTORY)
        return ExportSummary(
            messages, segments, files + timer.files + 3, self.log_offsets.next_offset, self._settled
        )

    def _expect_no_hole(self) -> None:
        """Raise BadInput if records to export were lost to file damage, because a broker's log must be contiguous."""
        lost = [
            row for row in holes_of_log(self._snapshot) if self.size and row.to_offset > self._first_segment
        ]
        if lost:
            raise BadInput(
                f"The log has lost bytes {lost[0].from_offset} to {lost[0].to_offset} ({lost[0].reason}), and a broker "
                f"stops reading at a gap. Nothing was written. Export the remaining messages with `commitlake export_store "
                f"--store {shlex.quote(self._snapshot.store.uri)} --to DIR --format jsonl`.",
                code="EXPORT_LOG_GAP",
            )

    def _read_note(self) -> ExportManifest | None:
        found = self.to.found
        content = self._note_found
        if content is None:
            names = [entry.name for entry in found.entries("") if entry.name != LOCK]
            # An interrupted first export has no manifest yet, but has the staging directory.
            if names and STAGING_DIRECTORY not in names:
                raise BadInput(
                    f"{self.to.uri} is not empty and holds no export of this store (found {', '.join(names[:5])}). Use an "
                    "empty directory or an earlier export.",
                    code="EXPORT_TARGET_NOT_EMPTY",
                )
            self._expect_no_broker_has_begun()
            return None
        note = ExportManifest.of(content, self.to.uri)
        if note.log_id != self._log_id:
            raise BadInput(
                f"{self.to.uri} holds an export of another store. Use an empty directory.",
                code="EXPORT_TARGET_NOT_EMPTY",
            )
        if note.append_seq > self.log_offsets.append_seq:
            raise BadInput(
                f"{self.to.uri} holds append {note.append_seq} of the log, but the store ends at append "
                f"{self.log_offsets.append_seq}, so the store was restored to an earlier state after that export. "
                "Export into an empty directory.",
                code="EXPORT_DIVERGED",
            )
        self._expect_untouched(note)
        if note.under_way_to:
            self._expect_no_broker_has_begun()
        # Truncated rows have entries in many queue and index files, so a truncation forces a full export.
        is_truncated = any(
            row.append_seq > note.append_seq and row.physical_offset < max(note.end_offset, note.under_way_to)
            for row in self._snapshot.rows(CUTS)
        )
        if is_truncated:
            return None
        self._expect_same_log(note)
        return note if self._can_update(note) else None

    def _can_update(self, note: ExportManifest) -> bool:
        """Return whether the earlier export described by `note` can be extended instead of rewritten.

        It must be rewritten if it lacks a segment or predates an erasure, or if its consume queue files are outdated
        because retention has deleted segments, a topic was deleted, or the queue file size has changed.
        """
        if note.append_seq < last_redaction(self._snapshot):
            return False
        if note.deleted_topics != deleted_topics(self._snapshot):
            return False
        if note.queue_file_bytes not in (0, self._queue_file_bytes):
            return False
        segment_bytes = self._snapshot.store.settings.segment_bytes
        found = self._segments_found()
        first = self.log_offsets.min_offset - self.log_offsets.min_offset % segment_bytes
        return min(found, default=first) >= first and found >= {*range(first, note.end_offset, segment_bytes)}

    def _segments_found(self) -> set[int]:
        return {int(entry.name) for entry in self.to.found.entries("commitlog") if entry.name.isdigit()}

    def _write_note(self, note: ExportManifest) -> None:
        self.to.write(NOTE, [note.content()])

    def _last_record(self, before: int) -> list[Any]:
        row = last_row(self._snapshot, before)
        return [] if row is None else list(row)

    def _expect_same_log(self, note: ExportManifest) -> None:
        """Raise BadInput if the last exported record differs from the log's, as after a restore and new appends."""
        if not note.last_record:
            return
        end = max(note.end_offset, note.under_way_to)
        found = self._last_record(end)
        differs = found and not is_same_record(found, note.last_record)
        if differs and lost_at(self._snapshot, note.last_record[0]) is None:
            raise BadInput(
                f"The last record in {self.to.uri}, before byte {end}, differs from the store's, so the store was restored "
                "to an earlier state and appended to. Export into an empty directory.",
                code="EXPORT_DIVERGED",
            )

    def _expect_no_broker_has_begun(self) -> None:
        """Raise BadInput if a broker ran on an interrupted export, because overwriting it would lose that broker's appends.

        An interrupted export has an empty `abort` file and no checkpoint. A broker creates the checkpoint, and removes
        `abort` on a clean shutdown. RocketMQ 5 also writes its process id into `abort`.
        """
        found = self.to.found
        if found.exists("commitlog") and (found.read(ABORT) != b"" or found.exists(CHECKPOINT)):
            raise BadInput(
                f"{self.to.uri} holds an interrupted export, and its files {ABORT} and {CHECKPOINT} show that a broker has "
                "been started on it. Continuing would lose that broker's messages. Import the directory, or export into an "
                "empty one.",
                code="EXPORT_USED_BY_BROKER",
            )

    def _expect_untouched(self, note: ExportManifest) -> None:
        """Raise BadInput if a broker has added messages or changed consumer offsets, which an update would overwrite."""
        segment_bytes = self._snapshot.store.settings.segment_bytes
        found = self.to.found
        offsets = {path: found.read(path) for path in OFFSET_FILES}
        if note.offsets_digest and any(offsets.values()) and offsets_digest(offsets) != note.offsets_digest:
            raise BadInput(
                f"A broker has changed the consumer offsets in {' or '.join(OFFSET_FILES)} of {self.to.uri}, and an export "
                "would overwrite them. Import the directory into a new store, or export into an empty directory.",
                code="EXPORT_USED_BY_BROKER",
            )
        end = max(note.end_offset, note.under_way_to)
        later = [segment for segment in self._segments_found() if segment >= end]
        if later:
            raise BadInput(
                f"{segment_path(min(later))} in {self.to.uri} begins after byte {end}, where the export ends: a broker has "
                "appended to it. Import the directory to keep those messages, or export into an empty one.",
                code="EXPORT_USED_BY_BROKER",
            )
        position = end % segment_bytes
        path = segment_path(end - position)
        if not found.exists(path):
            return
        with found.open(path) as file:
            file.seek(position)
            trailing_bytes = bytes(file.read(8))
        if any(trailing_bytes):
            raise BadInput(
                f"{path} in {self.to.uri} continues after byte {end}, where the export ends: a broker has "
                "appended to it. Import the directory to keep those messages, or export into an empty one.",
                code="EXPORT_USED_BY_BROKER",
            )
