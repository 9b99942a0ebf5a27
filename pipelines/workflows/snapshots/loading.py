"""Load a table, or several small ones: read all rows, then put them and the end markers."""

import secrets
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

from pyspark.sql import Observation, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.query_size import QuerySize
from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.engine.spark_internals.jdbc import JdbcConnection
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.formatting import listed
from commitlake.pipelines.lake.feeds.formats.loads import MARKERS_QUEUE, LoadedTable
from commitlake.pipelines.lake.feeds.model.events import Load
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC
from commitlake.pipelines.lake.feeds.model.units import Offset, SourceMs
from commitlake.pipelines.lake.targets.sessions import target_session
from commitlake.pipelines.messaging.inputs.files import InputListing
from commitlake.pipelines.messaging.produce.put_input import PutOptions, put_input
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.role import expect_master
from commitlake.pipelines.workflows.mysql.catalog import describe
from commitlake.pipelines.workflows.mysql.ranges import ALL_KEYS, count_rows, estimate, key_ranges
from commitlake.pipelines.workflows.mysql.reading import read_texts
from commitlake.pipelines.workflows.mysql.source import MysqlSource
from commitlake.pipelines.workflows.snapshots.messages import as_messages, size_errors
from commitlake.pipelines.workflows.snapshots.staging import STAGED, Staging, staging

# Staged messages, and the number of rows that they have of each table.
_Part = tuple[InputListing, list[int]]

# More than a record's header and properties.
_RECORD_BYTES = 1024


@dataclass(frozen=True)
class TableLoad:
    """A table to load.

    Attributes:
        table: The table with the columns to read.
        described: The table with all its columns, as it was after the barrier.
        legacy_text: The columns whose character set is not UTF-8, if that is known.
    """

    table: LoadedTable
    described: LoadedTable
    legacy_text: tuple[str, ...] | None
    id: int = field(default_factory=lambda: 10**14 + secrets.randbelow(10**14))

    @property
    def label(self) -> str:
        return ".".join(self.table.name)


@dataclass(frozen=True)
class Loader:
    """Loads tables of one database.

    Attributes:
        connections: How many ranges or small tables are read at once.
        appending: Held during each put, so that this process's `archive` does not make it start again.
        feed_id: The feed that is to apply the loads. Other lakes of the store ignore them.
    """

    context: JobContext
    connection: JdbcConnection
    source: MysqlSource
    connections: int
    appending: Callable[[], AbstractContextManager[object]]
    feed_id: str

    def load(self, loads: Sequence[TableLoad], barrier: int) -> tuple[list[int], int]:
        """Load all of the tables or none. Return the number of rows in each, and the offset after the end markers.

        Nothing is put until all rows are read, so a table that keeps failing does not fill the log.

        Args:
            loads: One table, or several that together fit one key range.
            barrier: An offset of the log. Readers must already see every change before it.

        Raises:
            StoreError: If a table's columns changed during the read.
        """
        context, first = self.context, loads[0]
        with staging(context, self.feed_id, first.table.name) as staged:
            try:
                parts = self._read(first, staged) if len(loads) == 1 else self._read_together(loads, staged)
            finally:
                make_active(context.spark)
            counts = list(map(sum, zip(*(rows for _, rows in parts), strict=True)))
            markers = self._markers(loads, counts, barrier)
            with context.progress(
                f"storing {listed([each.label for each in loads])}", sum(counts)
            ) as advance:
                for number, (listing, rows) in enumerate(parts):
                    staged.expect_intact()
                    if any(rows):
                        self._put(listing, f"snapshot-{first.id}-{number}")
                    advance(sum(rows))
                ending = staged.add(
                    frame_of(context.spark, markers, "topic string, queue_id int, body string")
                )
                staged.expect_intact()
                staged.delete_others()
                return counts, self._put(ending, f"snapshot-{first.id}-end")

    def _markers(
        self, loads: Sequence[TableLoad], counts: Sequence[int], barrier: int
    ) -> list[tuple[str, int, str]]:
        """Return the topic, queue and body of each table's end marker."""
        now = self.connection.rows("SELECT CEILING(UNIX_TIMESTAMP(NOW(3)) * 1000) AS ms")[0]["ms"]
        if any(describe(self.connection, each.table.name) != each.described for each in loads):
            raise StoreError(
                "Its columns changed during the read. It is safe to retry.", code="FEED_SCHEMA_CHANGED"
            )
        ended_ms = SourceMs(int(now or 0))
        bodies = (
            each.table.marker(Load(each.id, Offset(barrier), ended_ms, rows, self.feed_id, each.legacy_text))
            for each, rows in zip(loads, counts, strict=True)
        )
        return [(LOADS_TOPIC, MARKERS_QUEUE, body) for body in bodies]

    def _read(self, load: TableLoad, staged: Staging) -> list[_Part]:
        """Stage a table's messages, a few ranges at a time."""
        table, spark = load.table, target_session(self.context.spark)
        expected, per_range = estimate(self.connection, table.name)
        ranges, parts = key_ranges(self.connection, table, per_range), list[_Part]()

        def read(wave: Sequence[str]) -> tuple[InputListing, int]:
            listing, (rows,) = self._stage(spark, [load], wave, staged)
            return listing, rows

        with self.context.progress(f"reading {load.label}", expected or None) as advance:
            while wave := list(islice(ranges, self.connections)):
                count = partial(count_rows, self.connection, table, wave)
                # Finding a range's end has counted its rows, but the last range has no end.
                before = len(wave) * per_range if len(wave) == self.connections else count()
                listing, rows = read_completely(partial(read, wave), before, count)
                parts.append((listing, [rows]))
                advance(rows)
        return parts

    def _read_together(self, loads: Sequence[TableLoad], staged: Staging) -> list[_Part]:
        """Stage the messages of small tables with one query. Only a load of one table can tell why its read was short."""
        counts = [partial(count_rows, self.connection, each.table, [ALL_KEYS]) for each in loads]
        before, spark = [count() for count in counts], target_session(self.context.spark, QuerySize.SMALL)
        listing, read = self._stage(spark, loads, [ALL_KEYS], staged)
        for each, rows, counted, count in zip(loads, read, before, counts, strict=True):
            if rows < counted and rows < count():
                raise StoreError(
                    f"MySQL returned fewer rows of {each.label} than it counts.", code="DATABASE_QUERY_FAILED"
                )
        return [(listing, read)]

    def _stage(
        self, spark: SparkSession, loads: Sequence[TableLoad], ranges: Sequence[str], staged: Staging
    ) -> _Part:
        """Read the same ranges of each table."""
        settings, counted = self.context.store.settings, Observation()
        segment_limit_bytes = settings.segment_bytes - _RECORD_BYTES
        limit_bytes = min(settings["maxMessageSize"], segment_limit_bytes)
        make_active(spark)
        texts = [read_texts(spark, self.source, each.table, ranges) for each in loads]
        envelopes = [each.table.envelope(each.id) for each in loads]
        messages = as_messages(texts, envelopes, limit_bytes, self.connections)
        sums = (F.expr(f"sum(IF(source = {n}, count, 0)) AS rows{n}") for n in range(len(loads)))
        with size_errors(self.context.store.uri, limit_bytes, segment_limit_bytes):
            listing = staged.add(messages.observe(counted, *sums).drop("source", "count"))
        found = counted.get
        return listing, [found[f"rows{n}"] or 0 for n in range(len(loads))]

    def _put(self, listing: InputListing, batch_id: str) -> int:
        with self.appending():
            expect_master(self.context.store.snapshot())
            return (
                put_input(self.context, listing, PutOptions(STAGED, keeps_repeats=True), batch_id).next_offset
                or 0
            )


def read_completely[T](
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
