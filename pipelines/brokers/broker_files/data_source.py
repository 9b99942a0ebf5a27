"""A Spark data source that reads a broker's commit log in place, without importing it.

    spark.dataSource.register(RocketmqStore)
    spark.read.format("rocketmq_store").load("broker/store").where("physical_offset >= 65536")

Each segment file is one partition, and corrupt ranges are skipped. `register_data_source` registers a variant that also
prunes segments by `physical_offset`, if the session allows it.

Unlike `import_store`, the data source does not apply the broker's crash recovery or compute due times.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

import pyarrow as pa
from pyspark.sql import SparkSession
from pyspark.sql.datasource import (
    DataSource,
    DataSourceReader,
    EqualTo,
    Filter,
    GreaterThan,
    GreaterThanOrEqual,
    InputPartition,
    LessThan,
    LessThanOrEqual,
)
from pyspark.sql.pandas.types import from_arrow_schema
from pyspark.sql.types import StructType

from commitlake.pipelines.brokers.broker_files.columns import SCHEMA, LogColumns
from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.rows import SegmentSplit, piece_rows
from commitlake.pipelines.brokers.broker_files.segments import read_segments
from commitlake.pipelines.errors import BadInput

FILTER_PUSHDOWN = "spark.sql.python.filterPushdown.enabled"
LAST_OFFSET = 2**63 - 1
SEGMENT_SIZE = "mappedFileSizeCommitLog"


class RocketmqStore(DataSource):
    """Reads the commit log below the path given to `load()`, a broker's storePathRootDir, as one row per record.

    The option `mappedFileSizeCommitLog` sets the segment size in bytes, which defaults to the size of the files. A Python
    data source cannot read the session's `fs.s3a.*` settings, so S3 paths use the AWS environment variables.
    """

    @classmethod
    def name(cls) -> str:
        return "rocketmq_store"

    def schema(self) -> StructType:
        return from_arrow_schema(SCHEMA)

    def reader(self, schema: StructType) -> RocketmqStoreReader:
        return RocketmqStoreReader(self.options)


@dataclass(frozen=True)
class PhysicalRange:
    """Physical offsets [from_offset, to_offset) that a query needs."""

    from_offset: int = 0
    to_offset: int = LAST_OFFSET

    def narrowed(self, condition: Filter) -> PhysicalRange:
        """Intersect the range with a predicate on `physical_offset`. Other predicates leave it unchanged."""
        if getattr(condition, "attribute", None) != ("physical_offset",):
            return self
        match condition:
            case EqualTo(value=value):
                return replace(
                    self, from_offset=max(self.from_offset, value), to_offset=min(self.to_offset, value + 1)
                )
            case GreaterThan(value=value):
                return replace(self, from_offset=max(self.from_offset, value + 1))
            case GreaterThanOrEqual(value=value):
                return replace(self, from_offset=max(self.from_offset, value))
            case LessThan(value=value):
                return replace(self, to_offset=min(self.to_offset, value))
            case LessThanOrEqual(value=value):
                return replace(self, to_offset=min(self.to_offset, value + 1))
        return self

    def meets(self, piece: SegmentSplit) -> bool:
        return self.from_offset < piece.to_offset and piece.from_offset < self.to_offset


class RocketmqStoreReader(DataSourceReader):
    """Plans one task per segment. Each task parses a few megabytes at a time."""

    def __init__(self, options: Mapping[str, str]) -> None:
        if not options.get("path"):
            raise BadInput(
                'No path was given. Call .load("DIR") with a broker\'s storePathRootDir.',
                code="BROKER_LOG_NOT_FOUND",
            )
        self._directory = BrokerDirectory(options["path"])
        self._options = options
        self._range = PhysicalRange()

    def partitions(self) -> list[InputPartition]:
        return [
            replace(piece, to_offset=min(piece.to_offset, self._range.to_offset))
            for piece in self._pieces()
            if self._range.meets(piece)
        ]

    def _pieces(self) -> list[SegmentSplit]:
        conf = {SEGMENT_SIZE: self._options[SEGMENT_SIZE]} if SEGMENT_SIZE in self._options else {}
        segments, _ = read_segments(self._directory, conf)
        return [
            SegmentSplit(one, one.start_offset, one.end_offset, skip_damage=True, is_surveyed=False)
            for one in segments
        ]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        if isinstance(partition, SegmentSplit):  # Spark passes None if there are no partitions
            yield from piece_rows(self._directory, partition, LogColumns())


class PruningReader(RocketmqStoreReader):
    """Skips the segments that the predicates on `physical_offset` exclude."""

    def pushFilters(self, filters: list[Filter]) -> Iterable[Filter]:
        for condition in filters:
            self._range = self._range.narrowed(condition)
        return filters  # only whole segments are pruned, so Spark must still apply every filter


class PruningRocketmqStore(RocketmqStore):
    """RocketmqStore with filter pushdown. A separate class, because Spark rejects its reader if pushdown is disabled."""

    def reader(self, schema: StructType) -> PruningReader:
        return PruningReader(self.options)


def register_data_source(spark: SparkSession) -> None:
    """Register `rocketmq_store`, with segment pruning if `spark.sql.python.filterPushdown.enabled` is true."""
    has_pushdown = str(spark.conf.get(FILTER_PUSHDOWN, "false")).lower() == "true"
    spark.dataSource.register(PruningRocketmqStore if has_pushdown else RocketmqStore)
