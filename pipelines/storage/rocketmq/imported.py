"""Recognize the rows that were imported from a broker's files, and read the import watermarks in the `floors` table.

A broker's own deliveries, retries and commits have no `source_offset`, `origin_offset` or `claim`. The watermarks say
what it had completed instead. They apply only to imported rows: a queue that the import lacked starts again at offset 0.
"""

import json
from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Protocol

from pyspark.sql import Column, Row
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC, OP_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC
from commitlake.pipelines.storage.rocketmq.upstream import IS_ARCHIVED_SQL, is_archived
from commitlake.schemas import FLOORS, Table

# Prefix of an import's append id. The imported byte range of the broker's log follows it.
IMPORT_PREFIX = "import:"
IS_IMPORTED_SQL = f"startswith(append_id, '{IMPORT_PREFIX}')"
IS_FROM_BROKER_SQL = f"({IS_IMPORTED_SQL} OR {IS_ARCHIVED_SQL})"
# The queue offsets of the half messages that a record in the op topic marks as ended.
MARKED_OFFSETS_SQL = "transform(split(CAST(body AS STRING), ','), word -> try_cast(word AS BIGINT))"

# Watermark `schedule:LEVEL`: the next queue offset of that 1-based delay level.
SCHEDULE_PREFIX = "schedule:"
SCHEDULE_WATERMARK_SQL = f"concat('{SCHEDULE_PREFIX}', CAST(queue_id AS BIGINT) + 1)"
# Watermark `deleted:TOPIC`: the topic's rows before this physical offset predate its deletion on the broker.
DELETED_PREFIX = "deleted:"


class RowSource(Protocol):
    def rows(self, table: Table, /) -> Iterable[Row]: ...  # as in Snapshot, which is a layer above


class ImportWatermark(StrEnum):
    """The watermarks that have a fixed name."""

    LOG_END = "log"  # end of the broker's log, in bytes
    DISPATCH = "dispatch"  # physical offset up to which the broker's consume queues cover its log
    EXPORT = "export"  # end of the range written by export_store, whose due times are trusted
    HALF = "half"  # next queue offsets of the transaction check
    OP = "op"
    TIMER_OFFSET = "timer:queue_offset"  # next queue offset of rmq_sys_wheel_timer
    TIMER_SLOT_MS = "timer:read_time_ms"  # next slot that the timer reads
    TIMER_LOG = "timer:log_position"  # flushed bytes of the timer log

    def read(self, snapshot: RowSource) -> int:
        return read_watermarks(snapshot).get(self, 0)

    @property
    def sql(self) -> str:
        """Like `read`, for a view's template."""
        return f"coalesce((SELECT max(position) FROM {{floors}} AS floor WHERE follower = '{self}'), 0)"


def is_import_id(append_id: str) -> bool:
    return append_id.startswith(IMPORT_PREFIX)


def is_imported(append_id: str = "append_id") -> Column:
    return F.col(append_id).startswith(IMPORT_PREFIX)


@per_application
def is_from_broker() -> Column:
    """Match the rows that a RocketMQ broker wrote, whether they were imported or archived."""
    return is_imported() | is_archived()


def read_watermarks(snapshot: RowSource) -> Mapping[str, int]:
    return {row.follower: row.position for row in snapshot.rows(FLOORS)}


def has_imports(snapshot: RowSource) -> bool:
    return bool(read_watermarks(snapshot))


def watermark_queue(name: str) -> tuple[str, int] | None:
    """Return the topic and queue id of a watermark that is a queue offset.

    >>> watermark_queue("schedule:3")
    ('SCHEDULE_TOPIC_XXXX', 2)
    """
    if name.startswith(SCHEDULE_PREFIX):
        return SCHEDULE_TOPIC, int(name.removeprefix(SCHEDULE_PREFIX)) - 1
    topics = {
        ImportWatermark.HALF: HALF_TOPIC,
        ImportWatermark.OP: OP_TOPIC,
        ImportWatermark.TIMER_OFFSET: TIMER_TOPIC,
    }
    return (topics[ImportWatermark(name)], 0) if name in topics else None


def deleted_topics(snapshot: RowSource) -> dict[str, int]:
    """Return, for each topic that the imported broker deleted, the physical offset at which its deleted rows end."""
    return {
        name.removeprefix(DELETED_PREFIX): position
        for name, position in read_watermarks(snapshot).items()
        if name.startswith(DELETED_PREFIX)
    }


def in_deleted_queue(snapshot: RowSource) -> Column:
    """Return a predicate for imported log rows whose topic the broker had deleted. They belong to no queue."""
    ends = deleted_topics(snapshot)
    if not ends:
        return F.lit(False)
    end = F.try_element_at(F.from_json(F.lit(json.dumps(ends)), "map<string,bigint>"), F.col("topic"))
    return F.coalesce(F.col("physical_offset") < end, F.lit(False))
