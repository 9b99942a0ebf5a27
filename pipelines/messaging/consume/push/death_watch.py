"""Find a message that gets the whole job killed, as at a container's memory limit.

1. A run that takes over the leases of a killed one calls at full speed. Until it has passed the place of that death, it
   records the positions of each series in a file before it starts the series.
2. If that run is killed too, its file stays. The next run calls the recorded messages one at a time, without any other
   call in the job, and records each.
3. Such a record of a dead run counts as an attempt of its message. A run deletes its file when it is told to stop.
"""

import hashlib
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

from commitlake.pipelines.engine.spark_internals.files import names_in, read_bytes, write_bytes
from commitlake.pipelines.engine.spark_internals.process import boot_id
from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.messaging.consume.push.pool import MessagePool
from commitlake.pipelines.messaging.consume.push.suspects import CallRecord, find_suspects
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.held import HeldQueues
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.leases import RENEWALS

# A killed run had committed its offsets about ten seconds earlier. A queue that still advances after this time is past that.
WATCH_SECONDS = 30.0


class DeathWatch:
    """Reads the records of a group's killed runs, and keeps this run's own. Any thread may call `record`."""

    def __init__(self, context: JobContext, group: str, pool: MessagePool) -> None:
        self._context = context
        self._group = group
        self._pool = pool
        self._own_name = f"{context.run_id}.json"
        self._boot_id = boot_id()
        self._seen: tuple[frozenset[Queue], int] = frozenset(), 0
        # By file name, the records that have unsettled ranges of this run's queues.
        self._records: dict[str, CallRecord] = {}
        # For each queue that is watched, its first offset and its end when the watch began.
        self._watched: dict[Queue, tuple[int, int]] = {}
        self._began = 0.0
        self._is_recording = False
        self._writing = threading.Lock()
        self._written: CallRecord | None = None

    def update(self, locks: HeldQueues | None) -> None:
        """Begin or end the watch, and mark the suspects in the buffers. Only a change of the leases reads the store."""
        if locks is None:
            return
        pool, (held, takeovers) = self._pool, self._seen
        if locks.held - held or locks.takeovers != takeovers:
            self._records = self._read_records(locks.held)
        elif not (self._records or self._watched):
            self._seen = locks.held, takeovers
            return
        queues = pool.queues()
        spans = {name: (each.buffer.settled_entries, each.end) for name, each in queues.items()}
        offsets = {name: offset for name, (offset, _) in spans.items()}
        self._forget_settled({name: each.buffer.settled_to for name, each in queues.items()})
        if locks.takeovers != takeovers:
            self._watched = spans
            self._began = time.monotonic()
        is_late = time.monotonic() - self._began >= WATCH_SECONDS
        self._watched = {
            name: (first, end)
            for name, (first, end) in self._watched.items()
            if name in offsets and offsets[name] < end and not (is_late and offsets[name] > first)
        }
        self._is_recording = bool(self._watched or self._records)
        generations = {name: each.generation for name, each in queues.items()}
        pool.mark_suspects(
            find_suspects(self._records.values(), self._boot_id, generations), self._is_recording
        )
        self._seen = locks.held, locks.takeovers
        self.record()

    def record(self) -> None:
        """Bring this run's file up to date with the messages that its processes have."""
        pool = self._pool
        if not self._is_recording and self._written is None:
            return
        with self._writing:
            is_recording = self._is_recording and not pool.is_stopping
            chunks = pool.chunks() if is_recording else []
            continues = is_recording and pool.has_calls_left
            ranges = frozenset(each for chunk in chunks for each in chunk.ranges)
            record = CallRecord(self._boot_id, ranges)
            if chunks and chunks[0].alone is not None:
                record = replace(record, alone=chunks[0].alone, generation=chunks[0].queues[0].generation)
            written = self._written
            # A range whose calls have ended may stay until the next write, because it blames no message.
            is_covered = (
                written is not None
                and written.alone is None
                and record.alone is None
                and ranges <= written.ranges
            )
            if not (continues and is_covered):
                self._write_own(record if ranges else None)

    def close(self) -> None:
        """Delete this run's file, because its calls are ended on purpose."""
        with self._writing:
            self._is_recording = False
            self._write_own(None)

    @property
    def _directory(self) -> str:
        name = hashlib.sha256(self._group.encode()).hexdigest()[:16]
        return f"{self._context.store.path_of(RENEWALS)}/calls-{name}"

    def _read_records(self, held: frozenset[Queue]) -> dict[str, CallRecord]:
        """Read the records that name a held queue. Their runs have lost its lease."""
        spark, records = self._context.spark, {}
        for name in names_in(spark, self._directory):
            if name.endswith(".json") and name != self._own_name:
                with suppress(OSError):  # deleted meanwhile, or its write was interrupted
                    text = read_bytes(spark, f"{self._directory}/{name}").decode(errors="replace")
                    if (record := CallRecord.parse(text)) and any(
                        each.name in held for each in record.ranges
                    ):
                        records[name] = record
        return records

    def _forget_settled(self, offsets: Mapping[Queue, int]) -> None:
        for name, record in list(self._records.items()):
            left = self._records[name] = record.without_settled(offsets)
            if left != record:
                self._write(name, left if left.ranges else None)
            if not any(each.name in offsets for each in left.ranges):
                del self._records[name]

    def _write_own(self, record: CallRecord | None) -> None:
        if record != self._written and self._write(self._own_name, record):
            self._written = record

    def _write(self, name: str, record: CallRecord | None) -> bool:
        """Write or delete a file, and return whether that has succeeded. A failure must not stop the calls."""
        path = f"{self._directory}/{name}"
        try:
            if record is None:
                self._context.store.remove(path)
            else:
                write_bytes(self._context.spark, path, record.as_json().encode())
        except Exception as failure:
            self._context.warn_once(
                f"Group {self._group} cannot record its running calls, so it may not find a message that gets the "
                f"job killed. {describe_failure(failure)}",
                key=f"call record of {self._group}",
            )
            return False
        return True
