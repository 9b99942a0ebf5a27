"""A stream's position in the log, and its JSON form in Spark's checkpoint."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.log.one_row import last_row
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.store.holes import in_ranges
from commitlake.pipelines.storage.store.log_offsets import Queue
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, CUTS

FORMAT = 1


@dataclass(frozen=True)
class StreamPosition:
    """The stream has read the messages below `offset` that the log had at `append_seq`.

    Attributes:
        table_id: The Delta table id of the commit log. A replica has another, and other transaction versions.
        append_seq: A transaction version of the log. Later truncations reuse offsets.
        last_record: The IDENTITY of the last record below `offset`, which reveals a restored log. Empty if unknown.
        queues: A lower bound of each queue's next offset, which shows whether retention has deleted unread messages.
            None if unknown.
        holes: The start offsets of the lost ranges ahead that preceded the stream, and so are no error.
        read_ahead: Half-open ranges above `offset` that Delta's source had read before an upgrade.
        branch: The id of the `LogBranch` that has `append_seq`, which reveals a restored log once `last_record` is gone.
    """

    table_id: str
    topic: str
    append_seq: int
    offset: int
    last_record: tuple[Any, ...] = ()
    queues: Mapping[int, int] | None = field(default_factory=dict)
    holes: tuple[int, ...] = ()
    read_ahead: tuple[tuple[int, int], ...] = ()
    branch: str = ""

    @property
    def end(self) -> int:
        """The offset from which nothing was read."""
        return max([self.offset, *(end for _, end in self.read_ahead)])

    def has_read(self) -> Column:
        """Match the log rows up to this position."""
        offset = F.col("physical_offset")
        is_below = offset < self.offset
        if self.read_ahead:
            is_below |= in_ranges(self.read_ahead, lambda first, end: (first <= offset) & (offset < end))
        return (F.col("append_seq") <= self.append_seq) & is_below

    def truncations(self, snapshot: Snapshot) -> Sequence[int]:
        """Return the offsets of the log truncations after this position, including one that is the log's next commit."""
        later = range(self.append_seq + 1, snapshot.transaction_version(COMMITLOG) + 2)
        return [row.physical_offset for row in snapshot.rows(CUTS) if row.append_seq in later]

    def first_unread(self, snapshot: Snapshot) -> int:
        """Return the lowest offset that an unread message can have."""
        return min([self.offset, *self.truncations(snapshot)])


def record_before(snapshot: Snapshot, offset: int) -> tuple[Any, ...]:
    """Return the IDENTITY of the log's last record below an offset, or nothing if there is none."""
    row = last_row(snapshot, offset) if offset else None
    return () if row is None else tuple(row[name] for name in IDENTITY)


def of_topic(offsets: Mapping[Queue, int], topic: str) -> dict[int, int]:
    """Return the offsets of one topic's queues, by queue id."""
    return {queue_id: offset for (name, queue_id), offset in offsets.items() if name == topic}


def to_json(position: StreamPosition, origin: StreamPosition | None = None) -> str:
    """Encode the end of a micro-batch. The first one also needs its `origin`, because Spark stores no start."""
    stored = {"format": FORMAT, **asdict(position)}
    return json.dumps(
        stored if origin is None else {**stored, "origin": asdict(origin)}, separators=(",", ":")
    )


def from_fields(stored: Mapping[str, Any]) -> StreamPosition:
    """Decode the object that `to_json` has written, or its `origin`."""
    queues = stored["queues"]
    return StreamPosition(
        table_id=stored["table_id"],
        topic=stored["topic"],
        append_seq=stored["append_seq"],
        offset=stored["offset"],
        last_record=tuple(stored["last_record"]),
        queues=None if queues is None else {int(queue_id): offset for queue_id, offset in queues.items()},
        holes=tuple(stored["holes"]),
        read_ahead=tuple((first, end) for first, end in stored["read_ahead"]),
        branch=stored.get("branch", ""),
    )


def checkpoint_mismatch(cause: str) -> StoreError:
    """Build the error for a checkpoint that does not describe this store's log."""
    return StoreError(
        f"{cause} Start the query with a new checkpoint. To skip the messages that its sink already has, set from_offset.",
        code="STREAM_CHECKPOINT_MISMATCH",
    )
