"""Read everything that a message's page shows: its state, body, consumer groups and timeline."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from pyspark.sql import Row
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.monitoring.ui.bodies import BodyDisplay, TypedBody, display_body, typed_body
from commitlake.pipelines.monitoring.ui.history import Status
from commitlake.pipelines.monitoring.ui.positions import ReadPositions
from commitlake.pipelines.monitoring.ui.records import RECORD_COLUMNS, LogRecord
from commitlake.pipelines.monitoring.ui.related import read_histories
from commitlake.pipelines.monitoring.ui.states import awaiting_groups, group_statuses, message_status
from commitlake.pipelines.monitoring.ui.timeline import TimelineEvent, timeline
from commitlake.pipelines.storage.rocketmq.message_ids import message_id
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, ERASURES

MAX_EVENTS = 500


@dataclass(frozen=True)
class MessageDetails:
    """The content of a message's page.

    Attributes:
        record: The record that the page's address names. `message_id`, `born_host` and `body` are its own.
        groups: The message's state in each consumer group.
        awaited_by: The groups that have yet to receive the message.
        body: None if the record was erased or has expired.
        typed: The decoded body, if the message's topic has a schema.
        events: The latest MAX_EVENTS events of the message, oldest first.
        has_full_history: False if earlier events are not in the log or exceed that limit.
    """

    record: LogRecord
    message_id: str
    born_host: str
    status: Status
    groups: Mapping[str, Status]
    awaited_by: Sequence[str]
    body: BodyDisplay | None
    typed: TypedBody | None
    events: Sequence[TimelineEvent]
    has_full_history: bool


def message_details(snapshot: Snapshot, physical_offset: int) -> MessageDetails:
    """Read the message that has a record at a physical offset. Raises BadInput if there is none."""
    positions = ReadPositions.read(snapshot)
    row = _row_at(snapshot, physical_offset)
    record = LogRecord.of(row, positions.pop_groups)
    history = read_histories(snapshot, positions, [record])[physical_offset]
    first = (history.copies or history.records)[0]
    body = _display(snapshot, row) if record.has_content else None
    typed = None
    if body is not None and not record.is_control:
        # A retry has the schema version of its message's arrival in the topic, not of its own store time.
        arrival = next((copy for copy in history.copies if copy.topic == record.home_topic), first)
        stored_ms = (record if record.topic == record.home_topic else arrival).store_timestamp
        typed = typed_body(snapshot, record.home_topic, body.content, stored_ms)
    erasure = _erasure(snapshot, record) if record.is_erased else None
    events = timeline(history, positions.delay_levels_ms, erasure)
    return MessageDetails(
        record,
        row.message_id,
        row.born_host,
        message_status(history),
        group_statuses(history),
        awaiting_groups(history),
        body,
        typed,
        events[-MAX_EVENTS:],
        first.origin_offset is None and first.group is None and len(events) <= MAX_EVENTS,
    )


def body_download(snapshot: Snapshot, physical_offset: int) -> tuple[str, bytes]:
    """Return the file name and whole content of a record's body. Raises BadInput if there is none."""
    row = _row_at(snapshot, physical_offset)
    if not LogRecord.of(row, {}).has_content:
        raise BadInput(
            f"The message at physical offset {physical_offset} was erased or has expired, so it has no body.",
            code="MESSAGE_NOT_FOUND",
        )
    body = _display(snapshot, row)
    return f"{row.message_id or physical_offset}.{body.extension}", body.content


def _row_at(snapshot: Snapshot, physical_offset: int) -> Row:
    """Read a row of the raw log, which unlike the `messages` view has erased records."""
    segment = physical_offset - physical_offset % snapshot.store.settings.segment_bytes
    is_at = (F.col("segment") == segment) & (F.col("physical_offset") == physical_offset)
    columns = (*RECORD_COLUMNS, "body", "born_host")
    rows = snapshot.read(COMMITLOG).where(is_at).select(*columns, message_id().alias("message_id")).collect()
    if not rows:
        raise BadInput(
            f"No message starts at physical offset {physical_offset}. It may have expired; search by key or topic.",
            code="MESSAGE_NOT_FOUND",
        )
    return rows[0]


def _display(snapshot: Snapshot, row: Row) -> BodyDisplay:
    return display_body(bytes(row.body), row.sys_flag, snapshot.store.settings["maxUnpackedBytes"])


def _erasure(snapshot: Snapshot, record: LogRecord) -> Row | None:
    """Find the erasure of a record. There is none if the record was imported in its erased form."""
    if snapshot.is_empty(ERASURES):
        return None
    is_listed = (F.col("physical_offset") == record.physical_offset) & (
        F.col("append_id") == record.append_id
    )
    return snapshot.read(ERASURES).where(is_listed).orderBy("requested_ms").first()
