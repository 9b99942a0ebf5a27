"""The export operation: write a store as a RocketMQ store directory, or selected messages as rows."""

import shlex
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum

from commitlake.pipelines.brokers.export_store.export import Export
from commitlake.pipelines.brokers.export_store.rows import MessageSelection, count_cancelled, write_rows
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.reading.query.fronts import count_finished
from commitlake.pipelines.storage.encodings.retry_positions import retry_positions
from commitlake.pipelines.storage.log.cancelled import read_cancellations
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.metadata.unique_windows import format_window, unique_windows
from commitlake.pipelines.storage.rocketmq.names import LIGHT_PREFIX
from commitlake.pipelines.storage.rocketmq.properties import LONGEST
from commitlake.pipelines.storage.store.context import JobContext, resolve_time
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, OperationResult
from commitlake.pipelines.storage.store.stray_spaces import warn_of_stray_space
from commitlake.schemas import CONSUMER_OFFSETS


class ExportFormat(StrEnum):
    """The output format of an export."""

    BROKER = "broker"
    JSONL = "jsonl"
    PARQUET = "parquet"


@dataclass(frozen=True)
class ExportStoreResult(OperationResult):
    """The outcome of an export.

    Attributes:
        messages: Messages written.
        files: Files written.
        segments: Commit log files written. None for the row formats.
        next_offset: Log end offset of the export. None for the row formats.
        properties_trimmed: Messages in a broker export that lack some properties, because those exceeded a broker's
            size limit. None if there are none.
        cancelled: Cancelled messages that a row export has left out. None if there are none.
    """

    messages: int
    files: int
    segments: int | None = field(default=None, metadata=OMIT_IF_NONE)
    next_offset: int | None = field(default=None, metadata=OMIT_IF_NONE)
    properties_trimmed: int | None = field(default=None, metadata=OMIT_IF_NONE)
    cancelled: int | None = field(default=None, metadata=OMIT_IF_NONE)


def export_store(
    context: JobContext,
    to: str,
    *,
    format: str = "broker",
    topics: str | Sequence[str] = (),
    from_offset: int | None = None,
    to_offset: int | None = None,
    begin: int | str | datetime | None = None,
    end: int | str | datetime | None = None,
) -> ExportStoreResult:
    """Export the store as a RocketMQ store directory, or selected messages as JSON Lines or Parquet.

    The `broker` format is incremental and always covers the whole log. The filters apply only to the row formats.
    Without a range of offsets or times, the rows include delayed messages and open transactions, which a put holds back.
    Rows omit messages that are cancelled for all groups, and retries and dead letters that are cancelled in their group.

    Args:
        to: An empty directory or, for the `broker` format, an earlier export of this store.
        format: `broker` for files that RocketMQ opens; `jsonl` or `parquet` for rows that `put_messages` accepts.
        topics: Export only these topics.
        from_offset: First physical offset to export.
        to_offset: Physical offset to stop at, exclusive.
        begin: Earliest store time, inclusive.
        end: Latest store time, inclusive.

    Raises:
        BadInput: If an argument is invalid, the directory has other data, or a broker would deliver a cancelled message.
        StoreError: If another export or a broker is using the directory.
    """
    if format not in tuple(ExportFormat):
        raise BadInput(
            f"Unknown export format {format!r}; expected one of {', '.join(ExportFormat)}.",
            code="INVALID_OPTION",
        )
    selection = MessageSelection(
        (topics,) if isinstance(topics, str) else tuple(topics),
        from_offset,
        to_offset,
        resolve_time(context, "--begin", begin),
        resolve_time(context, "--end", end),
    )
    warn_of_stray_space(context, str(to))
    if format != ExportFormat.BROKER:
        return _export_rows(context, selection, str(to), format)
    if selection != MessageSelection():
        raise BadInput(
            "The broker format always exports the whole log. Use --topic, --from-offset, --to-offset, --begin and "
            "--end with --format jsonl or parquet.",
            code="CONFLICTING_OPTIONS",
        )
    return _export_broker_directory(context, str(to))


def _export_rows(context: JobContext, selection: MessageSelection, to: str, format: str) -> ExportStoreResult:
    snapshot = context.store.snapshot()
    messages, files = write_rows(snapshot, selection, to, format)
    cancelled, partly_cancelled = count_cancelled(snapshot, selection)
    if partly_cancelled:
        context.warn(
            f"The export includes {plural(partly_cancelled, 'message')} cancelled only in some groups. Rows carry no "
            "state of a group, so repeat those cancellations after a put."
        )
    return ExportStoreResult(messages, files, cancelled=cancelled or None)


def _export_broker_directory(context: JobContext, to: str) -> ExportStoreResult:
    export = Export(context.store, to, context.now_ms)
    with context.progress("exporting", export.size, "bytes") as advance:
        exported = export.write(advance)
    for name in export.topics_without_files:
        context.warn(
            f"topic {name!r} has no queue files, because its queue.type is BatchCQ, it is a light queue ({LIGHT_PREFIX}) "
            "or its name is not a valid directory name. Its messages are in the log. To have the broker rebuild the "
            "queues, delete the file `checkpoint` and create an empty file `abort` before starting it."
        )
    for topic, window_ms in sorted(unique_windows(read_topics(context.store.snapshot())).items()):
        context.warn(
            f"Topic {topic} is unique, but a broker has no such setting, so it will accept repeated keys. If you import "
            f"this export, restore the setting with `commitlake topics update {shlex.quote(topic)} --unique-for "
            f"{shlex.quote(format_window(window_ms))}`."
        )
    if exported.settled.sooner:
        context.warn(
            f"{exported.settled.sooner} waiting messages have a due time that differs from their delay level, because "
            "of a level list, retryDelayLevel, or a retry whose delay counts from its failure. A broker uses only the "
            "level and may deliver them earlier or later."
        )
    if exported.settled.again:
        context.warn(
            f"{exported.settled.again} messages that this store has delivered or settled follow a pending message in "
            "their queue. A broker tracks one offset per queue, so it will process them again."
        )
    positions = retry_positions(context.store.snapshot().rows(CONSUMER_OFFSETS))
    for topic in sorted({topic for (topic, _), each in positions.items() if each.behind}):
        context.warn(
            f"{topic} has unread retries of some topics. A broker tracks one offset per queue, so it resumes at the "
            "first of them and also repeats any later retries that the group has consumed for its other topics."
        )
    repeated = Counter[str]()
    for (group, queue), messages in count_finished(context.store.snapshot()).items():
        if messages and not queue.client_id:
            repeated[group] += messages
    for group, messages in sorted(repeated.items()):
        context.warn(
            f"Group {group} has keys that are behind the others. A broker tracks one offset per queue, so it resumes at the "
            f"slowest key and repeats up to {plural(messages, 'message')} that the group has finished."
        )
    if read_cancellations(context.store.snapshot()) is not None:
        context.warn(
            "The exported offsets have passed the cancelled messages. In a broker, or after an import of this export, a "
            "new group, a reset or a redrive would get those that are in a topic."
        )
    if blank := export.blank_records:
        context.warn(
            f"{blank} erased or expired messages were exported as records with a body of zeros, because a broker's log "
            "and queues must be contiguous. A broker delivers them to consumers that have not passed them."
        )
    trimmed = export.trimmed
    if trimmed.count:
        context.warn(
            f"{trimmed.count} messages, the first at byte {trimmed.first_offset}, have more properties than a broker can "
            "read, so they were exported without their largest user properties. The store keeps them in full: "
            f"SELECT * FROM commitlog WHERE octet_length(properties) > {LONGEST}"
        )
    return ExportStoreResult(
        exported.messages, exported.files, exported.segments, exported.next_offset, trimmed.count or None
    )
