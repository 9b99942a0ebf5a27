"""Load one table: read all of it, then put its rows and the end marker."""

import hashlib
import secrets
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import TypeVar

from pyspark.sql import DataFrame, Observation, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.files import hadoop_path, length_of
from commitlake.pipelines.engine.spark_internals.jdbc import JdbcConnection
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.lake.feeds.formats.loads import MARKERS_QUEUE, LoadedTable
from commitlake.pipelines.lake.feeds.model.events import Load
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC
from commitlake.pipelines.lake.feeds.model.units import Offset, SourceMs
from commitlake.pipelines.lake.targets.sessions import target_session
from commitlake.pipelines.messaging.inputs.files import InputListing
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.produce.put_input import PutOptions, put_input
from commitlake.pipelines.messaging.produce.staging import stage, staged_files
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.role import expect_master
from commitlake.pipelines.workflows.mysql.catalog import describe
from commitlake.pipelines.workflows.mysql.ranges import count_rows, estimate, key_ranges
from commitlake.pipelines.workflows.mysql.reading import read_texts
from commitlake.pipelines.workflows.mysql.source import MysqlSource
from commitlake.pipelines.workflows.snapshots.messages import as_messages

T = TypeVar("T")

_PUT = PutOptions(InputOptions("parquet"))
# More than a record's header and properties.
_RECORD_BYTES = 1024
# A file that is gone if a concurrent load of the table has deleted any of this one's.
_CLAIM = "claim"


@dataclass(frozen=True)
class Loader:
    """Loads tables of one database.

    Attributes:
        connections: How many ranges are read at once.
        appending: Held during each put, so that this process's `archive` does not make it start again.
        feed_id: The feed that is to apply the loads. Other lakes of the store ignore them.
    """

    context: JobContext
    connection: JdbcConnection
    source: MysqlSource
    connections: int
    appending: Callable[[], AbstractContextManager[object]]
    feed_id: str

    def load(
        self, table: LoadedTable, described: LoadedTable, barrier: int, legacy_text: tuple[str, ...] | None
    ) -> tuple[int, int]:
        """Return the number of rows, and the offset after the end marker.

        Nothing is put until all rows are read, so a table that keeps failing does not fill the log.

        Args:
            described: The table with all its columns, as it was after the barrier.
            barrier: An offset of the log. Readers must already see every change before it.
            legacy_text: The columns whose character set is not UTF-8, if that is known.

        Raises:
            StoreError: If the table's columns changed during the read.
        """
        context, name = self.context, (table.database, table.table)
        load_id = 10**14 + secrets.randbelow(10**14)
        with self._staging(table, load_id) as staged:
            parts = self._read(table, load_id, staged)
            now = self.connection.rows("SELECT CEILING(UNIX_TIMESTAMP(NOW(3)) * 1000) AS ms")[0]["ms"]
            if describe(self.connection, name) != described:
                raise StoreError(
                    "Its columns changed during the read. It is safe to retry.", code="FEED_SCHEMA_CHANGED"
                )
            load = Load(
                load_id,
                Offset(barrier),
                SourceMs(int(now or 0)),
                sum(rows for _, rows in parts),
                self.feed_id,
                legacy_text,
            )
            marker = context.spark.range(1, numPartitions=1).select(
                F.lit(LOADS_TOPIC).alias("topic"),
                F.lit(MARKERS_QUEUE).alias("queue_id"),
                F.lit(table.marker(load)).alias("body"),
            )
            with context.progress(f"storing {'.'.join(name)}", load.rows) as advance:
                for number, (listing, rows) in enumerate(parts):
                    if rows:
                        self._put(listing, f"snapshot-{load_id}-{number}")
                    advance(rows)
                if length_of(context.spark, f"{staged}/{_CLAIM}") is None:
                    raise StoreError(
                        "Another run has begun to load it. It is safe to retry.", code="COMMIT_CONFLICT"
                    )
                return load.rows, self._put(self._stage(marker, staged), f"snapshot-{load_id}-end")

    @contextmanager
    def _staging(self, table: LoadedTable, load_id: int) -> Iterator[str]:
        """Yield a directory for a load's messages, after deleting the copies of the table that killed loads have left."""
        store, name = (
            self.context.store,
            hashlib.sha256(repr((self.feed_id, table.database, table.table)).encode()).hexdigest(),
        )
        directory = f"{store.path_of('_staging')}/snapshot-{name[:32]}"
        store.remove(directory)
        claim, files = hadoop_path(self.context.spark, f"{directory}/{load_id}/{_CLAIM}")
        files.create(claim).close()
        try:
            yield f"{directory}/{load_id}"
        finally:
            store.remove(directory if files.exists(claim) else f"{directory}/{load_id}")

    def _read(self, table: LoadedTable, load_id: int, staged: str) -> list[tuple[InputListing, int]]:
        """Stage the messages, a few ranges at a time. Return each part's files and number of rows."""
        context = self.context
        expected, per_range = estimate(self.connection, table)
        ranges, parts = key_ranges(self.connection, table, per_range), []
        spark = target_session(context.spark)
        try:
            with context.progress(f"reading {table.database}.{table.table}", expected or None) as advance:
                while wave := list(islice(ranges, self.connections)):
                    count = partial(count_rows, self.connection, table, wave)
                    # Finding a range's end has counted its rows, but the last range has no end.
                    before = len(wave) * per_range if len(wave) == self.connections else count()
                    read = partial(self._read_wave, spark, table, wave, load_id, staged)
                    parts.append(read_completely(read, before, count))
                    advance(parts[-1][1])
        finally:
            make_active(context.spark)
        return parts

    def _read_wave(
        self, spark: SparkSession, table: LoadedTable, ranges: Sequence[str], load_id: int, staged: str
    ) -> tuple[InputListing, int]:
        settings, counted = self.context.store.settings, Observation()
        limit_bytes = min(settings["maxMessageSize"], settings.segment_bytes - _RECORD_BYTES)
        make_active(spark)
        messages = as_messages(read_texts(spark, self.source, table, ranges), table, load_id, limit_bytes)
        listing = self._stage(messages.observe(counted, F.sum("count").alias("rows")).drop("count"), staged)
        return listing, counted.get["rows"] or 0

    def _stage(self, messages: DataFrame, staged: str) -> InputListing:
        stage(messages, directory := f"{staged}/{uuid.uuid4().hex}", _PUT.input)
        return staged_files(self.context, directory, _PUT.input)

    def _put(self, listing: InputListing, batch_id: str) -> int:
        with self.appending():
            expect_master(self.context.store.snapshot())
            return put_input(self.context, listing, _PUT, batch_id).next_offset or 0


def read_completely(
    read: Callable[[], tuple[T, int]], before: int, count: Callable[[], int]
) -> tuple[T, int]:
    """Return the result of `read` and its number of rows, unless something such as a proxy limits that number.

    Concurrent writes can also make a read smaller than the counts before and after it, but not twice by the same limit.

    Raises:
        StoreError: If two reads have the same number of rows, and all counts around them are greater.
    """
    first = read()
    if first[1] >= before or first[1] >= count():
        return first
    second = read()
    if second[1] == first[1] and (counted := count()) > second[1]:
        raise StoreError(
            f"MySQL returned {second[1]:,} rows of key ranges in which it counts {counted:,}. Connect without any "
            "proxy that limits results.",
            code="DATABASE_QUERY_FAILED",
        )
    return second
