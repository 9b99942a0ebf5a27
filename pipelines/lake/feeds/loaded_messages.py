"""Read the messages of loads from the log. They are not surveyed, so only the write of a table needs them."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from pyspark import StorageLevel
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.query_size import SMALL_ROWS
from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.lake.feeds.feed_messages import read_messages
from commitlake.pipelines.lake.feeds.formats.loads import IS_LOADED_ROW, LOAD_ID_SQL, loaded_rows
from commitlake.pipelines.lake.feeds.model.events import Event, RowEvent
from commitlake.pipelines.storage.store.snapshot import Snapshot


def is_small_load(event: Event) -> bool:
    return isinstance(event, RowEvent) and event.load is not None and event.load.rows <= SMALL_ROWS


@dataclass(frozen=True)
class LoadedMessages:
    """The messages of a round's loads. If `small` is given, it has those of all small loads."""

    snapshot: Snapshot
    small: DataFrame | None = None

    def of(self, event: RowEvent, spark: SparkSession) -> DataFrame:
        """Return a load's rows, with the columns of parsed messages."""
        cached = self.small if is_small_load(event) else None
        messages = _read(self.snapshot, [event]) if cached is None else cached
        return loaded_rows(moved(messages, spark), event)


@contextmanager
def loaded_messages(
    snapshot: Snapshot, spark: SparkSession, events: Iterable[RowEvent]
) -> Iterator[LoadedMessages]:
    """Cache the messages of small loads. They share ranges of the log, so each table would scan those of the others."""
    small = list(filter(is_small_load, events))
    if len(small) < 2:
        yield LoadedMessages(snapshot)
        return
    ids = ", ".join(str(each.load.id) for each in small if each.load)
    # Sorted, so that the query of one table skips the cached batches of the others.
    messages = (
        moved(_read(snapshot, small), spark).where(f"load_id IN ({ids})").sortWithinPartitions("load_id")
    )
    try:
        yield LoadedMessages(snapshot, messages.persist(StorageLevel.MEMORY_AND_DISK_DESER))
    finally:
        messages.unpersist()


def _read(snapshot: Snapshot, events: Sequence[RowEvent]) -> DataFrame:
    start, end = min(each.span.first_offset for each in events), max(each.span.last_offset for each in events)
    messages = read_messages(snapshot, IS_LOADED_ROW, start, end)
    return messages.select("physical_offset", "body_text", F.expr(LOAD_ID_SQL).alias("load_id"))
