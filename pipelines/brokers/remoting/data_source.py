"""A Spark data source that reads the topics of a running cluster, in batches or as a stream.

    spark.dataSource.register(RocketmqSource)
    spark.read.format("rocketmq").option("namesrv", "mq:9876").load("Orders")

Each queue is one partition. The source commits nothing to the cluster: a stream's offsets are in its checkpoint.
"""

from collections.abc import Iterator, Sequence

import pyarrow as pa
from pyspark.sql.datasource import DataSource, DataSourceReader, InputPartition
from pyspark.sql.pandas.types import from_arrow_schema
from pyspark.sql.types import StructType

from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.brokers.remoting.errors import codes_in_messages
from commitlake.pipelines.brokers.remoting.source_bounds import (
    expect_all_brokers,
    first_bounds,
    resolve_boundary,
)
from commitlake.pipelines.brokers.remoting.source_options import (
    FIRST,
    LAST,
    SourceOptions,
)
from commitlake.pipelines.brokers.remoting.source_rows import SCHEMA, QueuePartition, read_partition
from commitlake.pipelines.brokers.remoting.source_stream import RocketmqStreamReader


class RocketmqSource(DataSource):
    """Reads a running cluster's topics, as format `rocketmq`. The options are `namesrv` and `topic`, among others."""

    @classmethod
    def name(cls) -> str:
        return "rocketmq"

    def schema(self) -> StructType:
        return from_arrow_schema(SCHEMA)

    @codes_in_messages()
    def reader(self, schema: StructType) -> RocketmqBatchReader:
        return RocketmqBatchReader(SourceOptions.parse(self.options, is_stream=False))

    @codes_in_messages()
    def streamReader(self, schema: StructType) -> RocketmqStreamReader:
        return RocketmqStreamReader(SourceOptions.parse(self.options, is_stream=True))


class RocketmqBatchReader(DataSourceReader):
    """Reads from `startingOffsets` or `startingTime` up to `endingOffsets` or `endingTime`."""

    def __init__(self, options: SourceOptions) -> None:
        self._options = options

    @codes_in_messages()
    def partitions(self) -> Sequence[InputPartition]:
        options = self._options
        with Client(options.access, options.group) as client:
            found = first_bounds(client, options)
            expect_all_brokers(client, options, found)
            bounds = found.queues
            starts = resolve_boundary(client, bounds, options.start, FIRST)
            ends = resolve_boundary(client, bounds, options.end, LAST)
        return [
            QueuePartition(each._replace(start=starts[queue], end=ends[queue]), starts[queue] == each.start)
            for queue, each in bounds.items()
            if starts[queue] < ends[queue]
        ]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        return read_partition(self._options, partition)
