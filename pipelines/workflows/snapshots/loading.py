"""Load one table: read all of it, then put its rows and the end marker."""

import hashlib
import secrets
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from itertools import islice

from pyspark.sql import DataFrame, Observation
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.files import hadoop_path, length_of
from commitlake.pipelines.engine.spark_internals.jdbc import JdbcConnection
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.lake.feeds.events import Load
from commitlake.pipelines.lake.feeds.loads import MARKERS_QUEUE, LoadedTable
from commitlake.pipelines.lake.targets.feed_state import LOADS_TOPIC
from commitlake.pipelines.lake.targets.rows import target_session
from commitlake.pipelines.messaging.inputs.files import InputListing
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.produce.put_input import PutOptions, put_input
from commitlake.pipelines.messaging.produce.staging import stage, staged_files
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.role import expect_master
from commitlake.pipelines.workflows.mysql.catalog import describe
from commitlake.pipelines.workflows.mysql.ranges import estimate, key_ranges
from commitlake.pipelines.workflows.mysql.reading import read_texts
from commitlake.pipelines.workflows.mysql.source import MysqlSource
from commitlake.pipelines.workflows.snapshots.messages import as_messages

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
    """

    context: JobContext
    connection: JdbcConnection
    source: MysqlSource
    connections: int
    appending: Callable[[], AbstractContextManager[object]]

    def load(self, table: LoadedTable, described: LoadedTable, barrier: int) -> tuple[int, int]:
        """Return the number of rows, and the offset after the end marker.

        Nothing is put until all rows are read, so a table that keeps failing does not fill the log.

        Args:
            described: The table with all its columns, as it was after the barrier.
            barrier: An offset of the log. Readers must already see every change before it.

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
            load = Load(load_id, barrier, int(now or 0), sum(rows for _, rows in parts))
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
            hashlib.sha256(repr((table.database, table.table)).encode()).hexdigest(),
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
        context, settings = self.context, self.context.store.settings
        limit_bytes = min(settings["maxMessageSize"], settings.segment_bytes - _RECORD_BYTES)
        expected, per_range = estimate(self.connection, table)
        ranges, parts = key_ranges(self.connection, table, per_range), []
        spark = target_session(context.spark)
        try:
            with context.progress(f"reading {table.database}.{table.table}", expected or None) as advance:
                while wave := list(islice(ranges, self.connections)):
                    make_active(spark)
                    counted = Observation()
                    texts = read_texts(spark, self.source, table, wave)
                    messages = as_messages(texts, table, load_id, limit_bytes)
                    listing = self._stage(
                        messages.observe(counted, F.sum("count").alias("rows")).drop("count"), staged
                    )
                    parts.append((listing, counted.get["rows"] or 0))
                    advance(parts[-1][1])
        finally:
            make_active(context.spark)
        return parts

    def _stage(self, messages: DataFrame, staged: str) -> InputListing:
        stage(messages, directory := f"{staged}/{uuid.uuid4().hex}", _PUT.input)
        return staged_files(self.context, directory, _PUT.input)

    def _put(self, listing: InputListing, batch_id: str) -> int:
        with self.appending():
            expect_master(self.context.store.snapshot())
            return put_input(self.context, listing, _PUT, batch_id).next_offset or 0
