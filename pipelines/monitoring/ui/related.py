"""Read the full histories of a few messages, given any of their records."""

from collections.abc import Collection, Iterable, Sequence

from pyspark.sql import Column, DataFrame, Row
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.monitoring.ui.history import MessageHistory, group_by_message
from commitlake.pipelines.monitoring.ui.order import BY_OFFSET, ResultOrder
from commitlake.pipelines.monitoring.ui.positions import ReadPositions
from commitlake.pipelines.monitoring.ui.records import RECORD_COLUMNS, LogRecord
from commitlake.pipelines.monitoring.ui.states import with_statuses
from commitlake.pipelines.reading.query.lookup import rows_with_key, rows_with_keys
from commitlake.pipelines.storage.rocketmq.imported import (
    MARKED_OFFSETS_SQL,
    has_imports,
    is_from_broker,
    is_imported,
)
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC, HALF_TOPIC, OP_TOPIC, TIMER_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.redaction import is_erased
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.histories import CANCELS
from commitlake.schemas import ARCHIVE_POSITIONS, COMMITLOG, FAILURES, SKIPS, Table

# The most rows that one query collects. The newest are kept, because they decide a message's state.
MAX_RELATED_ROWS = 10_000


def read_histories(
    snapshot: Snapshot, positions: ReadPositions, records: Sequence[LogRecord]
) -> dict[int, MessageHistory]:
    """Return the history of each record's message, by the record's physical offset. Records of one message share it."""
    if not records:
        return {}
    known = [*records, *_cancelled_timers(snapshot, positions, records)]
    known += _written_by_brokers(snapshot, positions, known)
    known += newest_records(snapshot.read(COMMITLOG).where(_is_related(known)), positions, MAX_RELATED_ROWS)
    known += _broker_markers(snapshot, positions, known)
    origins = {record.origin for record in known}
    failures = _newest_rows(snapshot, FAILURES, origins, "failed_ms")
    skips = _newest_rows(snapshot, SKIPS, origins, "skipped_ms")
    histories = []
    for message in group_by_message(known):
        own = {record.origin for record in message}
        own_failures = [row for row in failures if row.origin_offset in own]
        histories.append(
            MessageHistory(message, own_failures, [row for row in skips if row.origin_offset in own])
        )
    histories = with_statuses(snapshot, histories)
    by_offset = {record.physical_offset: history for history in histories for record in history.records}
    return {record.physical_offset: by_offset[record.physical_offset] for record in records}


def newest_records(
    rows: DataFrame, positions: ReadPositions, limit: int = MAX_RELATED_ROWS, order: ResultOrder = BY_OFFSET
) -> list[LogRecord]:
    """Collect the newest rows of the log or of a view, newest first and without bodies."""
    newest = rows.select(*RECORD_COLUMNS).orderBy(*order.newest_first()).limit(limit)
    return [LogRecord.of(row, positions.pop_groups) for row in newest.collect()]


def is_among(column: str, numbers: Iterable[int | None]) -> Column:
    """Match a column against integers. SQL text needs one call to the JVM, whereas `isin` needs one per value."""
    listed = ", ".join(f"{number:d}" for number in sorted({each for each in numbers if each is not None}))
    # The null test lets Delta skip the files in which the column is always null.
    return F.expr(f"{column} IS NOT NULL AND {column} IN ({listed})") if listed else F.lit(False)


def _cancelled_timers(
    snapshot: Snapshot, positions: ReadPositions, records: Sequence[LogRecord]
) -> list[LogRecord]:
    """Find the timed messages that the cancellations among `records` name."""
    cancellations = [record for record in records if record.is_cancellation]
    if not cancellations:
        return []
    unique_key = property_value(F.col("properties"), "UNIQ_KEY")
    name = F.concat(property_value(F.col("properties"), "REAL_TOPIC"), F.lit("+"), unique_key)
    names = sorted({record.properties[CANCELS] for record in cancellations})
    is_named = _in_timer_slots(cancellations) & (name.isin(names) | unique_key.isin(names))
    return newest_records(snapshot.read(COMMITLOG).where(is_named), positions)


def _written_by_brokers(
    snapshot: Snapshot, positions: ReadPositions, records: Sequence[LogRecord]
) -> list[LogRecord]:
    """Find the imported and archived records that have the unique key of one of `records`."""
    has_broker_rows = has_imports(snapshot) or not snapshot.is_empty(ARCHIVE_POSITIONS)
    keys = {
        record.unique_key
        for record in records
        if record.unique_key is not None
        and (record.is_from_broker or (has_broker_rows and record.origin_offset is not None))
    }
    if not keys:
        return []
    if len(keys) == 1:
        rows = rows_with_key(snapshot, keys.pop(), None)
    else:
        wanted = frame_of(snapshot.store.spark, [(key,) for key in sorted(keys)], "key string")
        rows = rows_with_keys(snapshot, wanted, None)
    return newest_records(rows.where(is_from_broker()), positions)


def _is_related(records: Sequence[LogRecord]) -> Column:
    """Match `records`, their originals, this store's re-appends of them, and the records that may settle them."""
    origins = {record.origin for record in records}
    related = is_among("physical_offset", origins) | is_among("origin_offset", origins)
    if timers := [each for each in records if each.topic == TIMER_TOPIC and each.unique_key is not None]:
        names = {name for each in timers for name in (each.unique_key, f"{each.target}+{each.unique_key}")}
        related |= _in_timer_slots(timers) & property_value(F.col("properties"), CANCELS).isin(*names)
    # A broker's records that have no unique key, or have lost it, have weaker links.
    keyless = [record for record in records if record.is_from_broker and record.unique_key is None]
    if erased := [record.born_timestamp for record in keyless if record.is_erased]:
        related |= is_erased() & is_among("born_timestamp", erased)
    if halves := [record.physical_offset for record in keyless if record.topic == HALF_TOPIC]:
        related |= is_imported() & is_among("prepared_transaction_offset", halves)
    return related


def _broker_markers(
    snapshot: Snapshot, positions: ReadPositions, records: Sequence[LogRecord]
) -> list[LogRecord]:
    """Find a broker's markers for the transactions that have no commit. A marker lists queue offsets in its body."""
    halves = [
        record
        for message in group_by_message(records)
        if all(each.topic in (HALF_TOPIC, DISCARD_TOPIC) for each in message)
        for record in message
        if record.is_imported and record.topic == HALF_TOPIC
    ]
    if not halves:
        return []
    wanted = F.array(*(F.lit(record.queue_offset).cast("long") for record in halves))
    is_later = F.col("physical_offset") > min(record.physical_offset for record in halves)
    markers = (
        snapshot.read(COMMITLOG)
        .where((F.col("topic") == OP_TOPIC) & is_imported() & is_later)
        .select(*RECORD_COLUMNS, F.array_intersect(F.expr(MARKED_OFFSETS_SQL), wanted).alias("ends"))
        .where(F.size("ends") > 0)
    )
    return [
        LogRecord.of(row, positions.pop_groups, frozenset(row.ends))
        for row in markers.limit(MAX_RELATED_ROWS).collect()
    ]


def _newest_rows(snapshot: Snapshot, table: Table, origins: Collection[int], time_column: str) -> list[Row]:
    """Collect the failures or skips of some messages."""
    if snapshot.is_empty(table):
        return []
    rows = snapshot.read(table).where(is_among("origin_offset", origins))
    return rows.orderBy(F.desc(time_column)).limit(MAX_RELATED_ROWS).collect()


def _in_timer_slots(records: Iterable[LogRecord]) -> Column:
    return (F.col("topic") == TIMER_TOPIC) & is_among("due_ms", (record.due_ms for record in records))
