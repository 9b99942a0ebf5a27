"""Convert the offsets of Delta's streaming source, which the checkpoints of 0.10.0 and earlier have, to positions.

Such an offset names a table version and the last file that was read of it. The files are either those of the whole version,
for the initial snapshot, or those that its commit has appended. The statistics in the Delta log have their offsets.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

from commitlake.pipelines.engine.spark_internals.delta_commits import DeltaCommit
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.delta_transaction import DataFiles
from commitlake.pipelines.errors import StoreError, is_missing_file
from commitlake.pipelines.reading.streaming.branches import branch_of
from commitlake.pipelines.reading.streaming.position import StreamPosition, checkpoint_mismatch, of_topic
from commitlake.pipelines.reading.streaming.selection import TopicSelection, offset_ranges
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.store.holes import joined
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.row_filter import equal_to
from commitlake.pipelines.storage.store.snapshot import Snapshot, app_id
from commitlake.schemas import COMMITLOG


def from_delta_offset(
    snapshot: Snapshot, selection: TopicSelection, stored: Mapping[str, Any]
) -> StreamPosition:
    """Return the position up to which Delta's source had read a topic.

    Raises:
        StoreError: If the offset is not one of this log, or the log's history no longer shows which messages it covers.
    """
    store, topic = snapshot.store, selection.topic
    log, version, count = store.delta(COMMITLOG), stored["reservoirVersion"], max(stored["index"] + 1, 0)
    newest = log.newest()
    is_before_commit = not count and not stored["isStartingVersion"]
    if stored["reservoirId"] != newest.table_id or version - is_before_commit > newest.version:
        raise checkpoint_mismatch(
            f"The checkpoint is of another store than {store.uri}, or of a later state of it."
        )
    files: Sequence[AddAction] = ()
    if not is_before_commit or (table := log.at_version(version - 1)) is None:
        if version > newest.version or (table := log.at_version(version)) is None:
            raise _not_convertible(f"the log's history no longer has its version {version}")
        files = _in_reading_order(table, stored["isStartingVersion"])
    has_topic = equal_to(topic=topic).may_match
    read, unread = (offset_ranges(filter(has_topic, part)) for part in (files[:count], files[count:]))
    if any(later[0] < earlier[1] for earlier, later in pairwise(sorted([*joined(read), *joined(unread)]))):
        raise _not_convertible("it stopped between files whose offsets overlap")
    offset = unread[0][0] if unread else max((end for _, end in offset_ranges(table.all_files())), default=0)
    append_seq = table.transaction_version(app_id(COMMITLOG))
    read_ahead = tuple(each for each in read if each[0] >= offset)
    # The releases that wrote these offsets recorded no branches, so they can only have read the log's first one.
    branch = branch_of(store, min(append_seq, 0))
    position = StreamPosition(
        newest.table_id, topic, append_seq, offset, read_ahead=read_ahead, branch=branch
    )
    return replace(position, queues=_queues_read(snapshot, selection, position, table))


def _queues_read(
    snapshot: Snapshot, selection: TopicSelection, position: StreamPosition, table: DeltaSnapshot
) -> Mapping[int, int] | None:
    """Return the `queues` of a position in the version `table`, if retention has passed it and the history shows them.

    Delta's source recorded no queue offsets. If no unread message has expired, it had read each queue up to its start.
    """
    offsets, spark = read_unverified_log_offsets(snapshot), snapshot.store.spark
    if (first := max(position.offset, selection.from_offset)) >= offsets.min_offset:
        return None
    log, expired = snapshot.store.delta(COMMITLOG), selection.within(first, offsets.min_offset)
    files = list(filter(expired.may_match, table.all_files()))
    for version in range(table.version + 1, snapshot.version(COMMITLOG) + 1):
        if (commit := log.commit(version)) is None:
            return None
        files += filter(expired.may_match, _new_files(commit))
    rows = DataFiles(spark, log.newest()).read(spark, files)
    try:
        is_lost = not rows.where(expired.condition() & has_queue_entry() & ~position.has_read()).isEmpty()
    except Exception as failure:
        if is_missing_file(failure):  # an expired file stays only until it is vacuumed
            return None
        raise
    return {} if is_lost else of_topic(offsets.min_queue_offsets, position.topic)


def _in_reading_order(table: DeltaSnapshot, is_initial: bool) -> list[AddAction]:
    if is_initial:
        return sorted(
            table.all_files(), key=lambda file: (file.fields["modificationTime"], file.fields["path"])
        )
    if table.last_commit is None:
        raise _not_convertible(f"the log's history no longer has its version {table.version}")
    # With skipChangeCommits, the source ignored every commit that replaces files.
    return [] if table.last_commit.removed_names else _new_files(table.last_commit)


def _new_files(commit: DeltaCommit) -> list[AddAction]:
    added = (action["add"] for action in commit.actions if "add" in action)
    return [AddAction(fields) for fields in added if fields["dataChange"]]


def _not_convertible(reason: str) -> StoreError:
    return StoreError(
        f"The checkpoint was written by commitlake 0.10.0 or earlier, and cannot be continued because {reason}. Start the "
        "query with a new checkpoint, and set from_offset to the highest physical_offset in its sink plus one. If it had "
        "max_files_per_trigger, start earlier and deduplicate on physical_offset.",
        code="STREAM_CHECKPOINT_TOO_OLD",
    )
