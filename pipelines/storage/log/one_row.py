"""Look up single log records by offset, to detect whether two logs have diverged."""

from collections.abc import Callable, Collection, Sequence
from typing import Any

from pyspark.sql import Column, DataFrame, Row
from pyspark.sql import functions as F

from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX
from commitlake.pipelines.storage.store.holes import hole_at
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.role import settings_now
from commitlake.pipelines.storage.store.row_filter import RowFilter, between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

# Columns that distinguish two records at the same offset.
RECORD_IDENTITY = (
    "physical_offset",
    "size_bytes",
    "topic",
    "queue_id",
    "queue_offset",
    "body_crc",
    "store_timestamp",
    "append_id",
)
_RECORDS_KEPT = 1_000


def is_same_record(one: Sequence[Any] | None, other: Sequence[Any] | None) -> bool:
    """Compare two records' RECORD_IDENTITY. A redacted record has no body CRC, and may be intact in another replica.

    >>> record = [0, 99, "T", 0, 0, 1234, 5, "put"]
    >>> is_same_record(record, [0, 99, "T", 0, 0, None, 5, "put"]), is_same_record(record, [0, 99, "T", 0, 0, 1, 5, "put"])
    (True, False)
    """
    if one is None or other is None or len(one) != len(other):
        return one is other
    return all(
        left == right or (name == "body_crc" and None in (left, right))
        for name, left, right in zip(RECORD_IDENTITY, one, other, strict=False)
    )


def first_records_differ(snapshot: Snapshot, since: int, other: Snapshot) -> bool:
    """Return whether two logs differ in their first record at or after offset `since`.

    Offset ranges that either log has recorded as lost are skipped. If no record follows one, the logs count as equal.
    """
    own, others = _first_row(snapshot, since), _first_row(other, since)
    while not is_same_record(own, others):
        lost = [
            hole.to_offset
            for row, log in ((own, other), (others, snapshot))
            if row is not None and (hole := hole_at(log, row.physical_offset)) is not None
        ]
        if not lost:
            return True
        own, others = _first_row(snapshot, max(lost)), _first_row(other, max(lost))
        if own is None or others is None:
            return False
    return False


def _first_row(snapshot: Snapshot, since: int) -> Row | None:
    """Return the identifying columns of the first log record at or after offset `since`, or None."""
    # Unless data was lost here, the record is in this segment or the next.
    near = _one_row(snapshot, F.min_by, since, since + 2 * settings_now(snapshot).segment_bytes)
    return near or _one_row(snapshot, F.min_by, since)


def last_row(snapshot: Snapshot, before: int, after: int = 0) -> Row | None:
    """Return the identifying columns of the last log record that starts in [after, before), or None.

    To read few files, the search widens from one maximum record size to two segments and then to the whole range.
    """
    known: dict[tuple[int, int], Row | None] = snapshot.cached("last rows", (COMMITLOG,), dict)
    if (after, before) not in known:
        known[after, before] = _last_row(snapshot, before, after)
    return known[after, before]


def cache_last_rows(snapshot: Snapshot, ends: Collection[int]) -> None:
    """Find the records that end at these offsets in one query, so that `last_row` needs none for them."""
    known: dict[tuple[int, int], Row | None] = snapshot.cached("last rows", (COMMITLOG,), dict)
    if len(missing := [end for end in ends if (0, end) not in known]) < 2:
        return
    longest = settings_now(snapshot).max_record_bytes
    within = RowFilter({"physical_offset": [(end - longest, end - 1) for end in missing]})
    rows = snapshot.read_to_summarize(COMMITLOG, within).where(
        f"physical_offset + size_bytes IN ({', '.join(map(str, missing))})"
    )
    for row in _with_comparable_crc(rows).select(*RECORD_IDENTITY).collect():
        known[0, row.physical_offset + row.size_bytes] = row


def diverging_record(snapshot: Snapshot, point: int, other: Snapshot) -> Row | None:
    """Return this log's last record before offset `point` if the `other` log lacks it or differs there; otherwise None.

    If the other log has recorded that offset as lost, the last record before the lost range is compared instead. Returns
    None if retention has deleted that offset from the other log.
    """
    own = last_row(snapshot, point)
    while own is not None and (hole := hole_at(other, own.physical_offset)) is not None:
        own = last_row(snapshot, hole.from_offset)
    if own is None or own.physical_offset < read_unverified_log_offsets(other).min_offset:
        return None
    is_same = is_same_record(last_row(other, own.physical_offset + 1, own.physical_offset), own)
    return None if is_same else own


def _last_row(snapshot: Snapshot, before: int, after: int) -> Row | None:
    settings = settings_now(snapshot)
    # A file's greatest offset is that of a record, so the search need not start earlier.
    ends = (
        file.stats.get("maxValues", {}).get("physical_offset")
        for file in snapshot.listed_files(COMMITLOG) or ()
    )
    nearest = max(
        [before - settings.max_record_bytes, *(end for end in ends if end is not None and end < before)]
    )
    for least in (nearest, before - 2 * settings.segment_bytes, after):
        found = _one_row(snapshot, F.max_by, max(after, least), before)
        if found is not None or least <= after:
            break
    return found


def _one_row(
    snapshot: Snapshot, chosen: Callable[[Column, Column], Column], since: int, before: int = LONG_MAX
) -> Row | None:
    """Return the first (`min_by`) or last (`max_by`) record in [since, before)."""
    within = between("physical_offset", since, before - 1)
    # A round checks the record at which the previous one ended. A data file never changes, so neither does the answer.
    files = tuple(file.name for file in snapshot.listed_files(COMMITLOG) or () if within.may_match(file))
    known: dict[object, Row] = snapshot.store.cache.get_or_compute(
        ("records",), (snapshot.table_id(COMMITLOG),), dict
    )
    if (row := known.get(key := (chosen, since, before, files))) is None:
        rows = _with_comparable_crc(snapshot.read_to_summarize(COMMITLOG, within))
        row = rows.agg(chosen(F.struct(*RECORD_IDENTITY), F.col("physical_offset"))).collect()[0][0]
        if files and row is not None:
            if len(known) >= _RECORDS_KEPT:
                known.clear()
            known[key] = row
    return row


def _with_comparable_crc(rows: DataFrame) -> DataFrame:
    return rows.withColumn("body_crc", F.when(has_content(), F.col("body_crc")))
