"""The order of search results, and the cursor that pages through them."""

from dataclasses import dataclass
from typing import Self

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.monitoring.ui.records import LogRecord
from commitlake.pipelines.storage.rocketmq.upstream import first_stored_ms
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import ARCHIVE_POSITIONS, COMMITLOG

# A time in epoch milliseconds, or 0 if the order ignores time, and a physical offset.
SortKey = tuple[int, int]


@dataclass(frozen=True)
class ResultOrder:
    """Orders records by offset. In a store that archives, the log is not in time order, so the time comes first."""

    is_by_time: bool

    @classmethod
    def of(cls, snapshot: Snapshot) -> Self:
        return cls(not snapshot.is_empty(ARCHIVE_POSITIONS))

    def key(self, record: LogRecord) -> SortKey:
        return record.first_stored_ms if self.is_by_time else 0, record.physical_offset

    def key_at(self, snapshot: Snapshot, physical_offset: int) -> SortKey:
        """Return the key of a cursor. If its record is gone, no time is before it."""
        if not self.is_by_time:
            return 0, physical_offset
        rows = snapshot.read(COMMITLOG).where(F.col("physical_offset") == physical_offset)
        found = rows.select(first_stored_ms()).collect()
        return found[0][0] if found else 0, physical_offset

    def newest_first(self) -> list[Column]:
        return [*([first_stored_ms().desc()] if self.is_by_time else []), F.desc("physical_offset")]

    def is_before(self, key: SortKey) -> Column:
        is_lower = F.col("physical_offset") < key[1]
        if not self.is_by_time:
            return is_lower
        return (first_stored_ms() < key[0]) | ((first_stored_ms() == key[0]) & is_lower)

    def newest(self, rows: DataFrame, records: int) -> DataFrame:
        """Narrow `rows` to the newest `records`, by sorting only their keys."""
        keys = rows.select(first_stored_ms() if self.is_by_time else F.lit(0), "physical_offset").toDF(
            "time_ms", "at"
        )
        by = ["time_ms", "at"] if self.is_by_time else ["at"]
        edge = keys.orderBy(*map(F.desc, by)).offset(records - 1).limit(1).collect()
        return rows.where(~self.is_before((edge[0].time_ms, edge[0].at))) if edge else rows


BY_OFFSET = ResultOrder(is_by_time=False)
