"""Compare one table with MySQL while both change, without a lock or a binlog position.

A row that does not match is usually a change on its way, so a first pass over all rows only finds the suspects. Each later
pass pins the lake's table, reads the suspects from MySQL, waits until the table has every change up to that read, and pins
it again. A row that matches either version is equal. One that the feed has not touched between them differs.

The exception is a row that both versions lack, because it may have been inserted and deleted between them. If the table
has changed at all, such a row must stay the same in MySQL, and absent from the lake, for several passes.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import reduce

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.query_size import (
    SMALL_ROWS,
    QuerySize,
    session_for,
)
from commitlake.pipelines.engine.spark_internals.jdbc import JdbcConnection
from commitlake.pipelines.engine.spark_internals.sessions import make_active, moved
from commitlake.pipelines.errors import StoreError, describe_failure, with_period
from commitlake.pipelines.formatting import listed
from commitlake.pipelines.lake.feeds.formats.loads import LoadedTable
from commitlake.pipelines.lake.feeds.writing.tables import stored_state
from commitlake.pipelines.lake.targets.feed_directory import TableName, state_uri, table_uri
from commitlake.pipelines.lake.targets.resumption import rebuild_command
from commitlake.pipelines.lake.targets.rewriting import is_small
from commitlake.pipelines.lake.targets.sessions import target_session
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows.mysql.catalog import dated_changes, describe, garbled_label_column
from commitlake.pipelines.workflows.mysql.charsets import unconvertible_columns
from commitlake.pipelines.workflows.mysql.source import MysqlSource, connected, query_errors
from commitlake.pipelines.workflows.mysql.visibility import await_visibility
from commitlake.pipelines.workflows.snapshots.erasures import may_lack_erased_rows
from commitlake.pipelines.workflows.verify.columns import pair_columns
from commitlake.pipelines.workflows.verify.sides import Sides, Suspects, kept
from commitlake.pipelines.workflows.verify.structures import Structures, has_several_servers, read_structures
from commitlake.pipelines.workflows.verify.verdicts import RowExample, TableVerdict
from commitlake.pipelines.workflows.verify.waiting import STALLED, FeedWatch, Reading

PASSES, PASSES_FOR_ABSENCE = 5, 3
EXAMPLES_PER_KIND = 5
_BUCKETS = 2**14
_DIGEST = "xxhash64(hashes) AS digest"
# All rows of one key on one side. A key has several if the table has none, or in the lake by mistake.
_ROWS = "struct(count(*) AS n, sum(CAST(xxhash64(hashes) AS DECIMAL(20))) AS digest, max(hashes) AS hashes)"
_SURPLUS = "coalesce(source.n, 0) - coalesce(lake.n, 0)"
_KIND = f"""CASE WHEN is_settled THEN CASE sign({_SURPLUS}) WHEN 1 THEN 'missing' WHEN -1 THEN 'extra' ELSE 'different' END
    WHEN is_untouched THEN 'unsettled' ELSE 'changing' END"""
_COLUMNS = ("key", "source", "lake", "is_untouched", "strikes", "is_settled")
_UNCONVERTIBLE = "it has characters that MySQL cannot convert to Unicode"
# The hash and text of each of a row's values.
_Cells = Sequence[tuple[int, str | None]]


class EndedError(Exception):
    """The run is ending, so the comparison is dropped."""


@dataclass(frozen=True)
class Comparer:
    """Compares tables of the feed at `uri` with one database.

    Attributes:
        check: Called between reads. It may raise EndedError.
        shows_values: Whether the examples get their values.
    """

    context: JobContext
    uri: str
    source: MysqlSource
    connections: int
    watch: FeedWatch
    check: Callable[[], None] = lambda: None
    shows_values: bool = False

    def compare(self, name: TableName) -> TableVerdict:
        """Raises StoreError if MySQL cannot be reached. Other failures are in the verdict."""
        verdict, spark = TableVerdict(".".join(name), self.uri), target_session(self.context.spark)
        with connected(self.context.spark, self.source) as (connection, secured):
            try:
                make_active(spark)
                with query_errors(secured):
                    return self._compare(spark, connection, secured, name, verdict)
            except Exception as failure:
                if isinstance(failure, EndedError) or self.context.is_interruption(failure):
                    raise
                error = failure if isinstance(failure, StoreError) else self._unreadable(failure, name)
                return replace(verdict, problem=str(error), code=error.code)
            finally:
                make_active(self.context.spark)

    def _unreadable(self, failure: Exception, name: TableName) -> StoreError:
        self.context.spark.range(1).collect()  # raises if Spark itself has died
        return StoreError(
            f"Reading it failed: {with_period(describe_failure(failure))} If its files are missing or damaged, delete "
            f"{table_uri(self.uri, name)} and run {rebuild_command(self.context.store.uri, self.uri)}.",
            code="FEED_TABLE_UNREADABLE",
        )

    def _compare(
        self,
        spark: SparkSession,
        connection: JdbcConnection,
        source: MysqlSource,
        name: TableName,
        verdict: TableVerdict,
    ) -> TableVerdict:
        feed = Target(spark, state_uri(self.uri))
        if has_several_servers(feed):
            return replace(verdict, problem="Its feed has tables of several servers (--source).")
        found = read_structures(connection, feed, name)
        if found.differs:  # a statement may be on its way
            await_visibility(connection.rows)
            try:
                self.watch.wait(spark, name, _reading(connection, name))
            except StoreError as stall:
                absent = "MySQL has no such table. " * found.is_only_in_lake
                return replace(
                    verdict, skipped_columns=found.differences, problem=f"{absent}{stall}", code=stall.code
                )
            earlier, found = found, read_structures(connection, Target(spark, feed.uri), name)
            if found.table != earlier.table:
                raise _columns_changed()
        if found.state is None:
            return replace(verdict, problem="The lake has no such table.")
        if found.is_only_in_lake:
            return replace(verdict, is_only_in_lake=True)
        if found.table is None:
            return replace(verdict, problem="MySQL has no such table, or the account may not read it.")
        verdict = replace(verdict, different_structure=found.differences)
        return self._compare_rows(spark, connection, source, found, verdict)

    def _compare_rows(
        self,
        spark: SparkSession,
        connection: JdbcConnection,
        source: MysqlSource,
        found: Structures,
        verdict: TableVerdict,
    ) -> TableVerdict:
        assert found.table is not None
        assert found.state is not None
        table, name, is_converted = found.table, found.table.name, found.is_converted
        garbled = _garbled(connection, table)
        columns, skipped = pair_columns(table, found.state, garbled, is_converted)
        doubts = dict.fromkeys(unconvertible_columns(connection, table), _UNCONVERTIBLE) | skipped
        verdict = replace(
            verdict,
            skipped_columns={each: why for each, why in doubts.items() if each not in found.differences},
        )
        if not columns or skipped.keys() & {*table.key}:
            target = Target(spark, table_uri(self.uri, name))
            return replace(
                verdict,
                problem=f"Its rows cannot be matched without {listed(table.key or [*skipped])}.",
                may_be_erased=bool(found.differences)
                and may_lack_erased_rows(self.context.store.snapshot(), self.uri, target, name),
            )

        def pin() -> Target:
            """Return the latest version, unless a statement has changed either side's columns."""
            target = Target(spark, table_uri(self.uri, name))
            now = stored_state(target)
            if (
                describe(connection, name) != table
                or not now
                or pair_columns(table, now, garbled, is_converted)[0] != columns
            ):
                raise _columns_changed()
            return target

        sides = Sides(self.context, spark, connection, source, self.connections, table, columns, self.check)
        rows, count = sides.of_source(["key", _DIGEST, "1 AS sign"])
        first = pin()
        if count <= SMALL_ROWS and is_small(first):
            spark = session_for(spark, QuerySize.SMALL)
            sides = replace(sides, spark=spark)
        rows = moved(rows, spark).union(sides.of_lake(first).selectExpr("key", _DIGEST, "-1"))
        suspects = Suspects.of(kept(unmatched_keys(rows)))
        if suspects.keys == []:
            return replace(verdict, equal=count)
        rows, stall = self._settle(sides, pin, suspects)
        verdict = _summed_up(sides, pin, rows, count, verdict, self.shows_values)
        if stall is not None:
            verdict = replace(verdict, problem=str(stall), code=stall.code)
        if not is_converted:
            verdict = replace(verdict, timestamp_columns=_timestamp_columns(sides, verdict))
        is_lacking = bool(verdict.missing or verdict.unsettled)
        return replace(
            verdict,
            may_be_erased=is_lacking
            and may_lack_erased_rows(self.context.store.snapshot(), self.uri, pin(), name),
        )

    def _settle(
        self, sides: Sides, pin: Callable[[], Target], suspects: Suspects
    ) -> tuple[DataFrame, StoreError | None]:
        """Return the keys that never matched, and the error if the feed did not advance."""
        name, settled, stall = (sides.table.database, sides.table.table), [], None
        rows = suspects.rows.selectExpr("key", "NULL AS source", "0 AS strikes")
        for _ in range(PASSES):
            before = pin()
            await_visibility(sides.connection.rows)  # the lake must not be ahead of a replica
            read = sides.of_source(["key", "hashes"], suspects)[0]
            reading = _reading(sides.connection, name)
            rows = with_read(rows, read, sides.of_lake(before, suspects))
            suspects = Suspects.of(rows := kept(rows))
            try:
                if suspects.keys != []:
                    self.watch.wait(sides.spark, name, reading)
            except StoreError as failure:
                if failure.code != STALLED:
                    raise
                stall = failure
            if stall or suspects.keys == []:
                break
            after = pin()
            is_idle = after.version.version == before.version.version
            rows = kept(judged(rows, sides.of_lake(after, suspects), is_idle))
            settled.append(rows.where("is_settled"))
            suspects = Suspects.of(rows := rows.where("NOT is_settled"))
            if suspects.keys == []:
                break
        return reduce(DataFrame.union, settled, rows.select(*_COLUMNS)), stall


def _columns_changed() -> StoreError:
    return StoreError(
        "Its columns changed during the comparison. It is safe to retry.", code="FEED_SCHEMA_CHANGED"
    )


def _timestamp_columns(sides: Sides, verdict: TableVerdict) -> tuple[str, ...]:
    """A wrong time zone in a key makes each row both missing and extra."""
    unmatched = sides.table.key if verdict.missing and verdict.extra else ()
    names = {*verdict.different_columns, *unmatched}
    return tuple(each.name for each in sides.columns if each.kind.family == "instant" and each.name in names)


def unmatched_keys(rows: DataFrame) -> DataFrame:
    """Return the keys of the rows that only one side has. Each row has a `digest`, and its side as the `sign` 1 or -1.

    Checksums of buckets come first, so that only the rows of unequal buckets are shuffled.
    """
    rows = rows.withColumn("bucket", F.expr(f"digest & {_BUCKETS - 1}"))
    # The sums cannot overflow below 8 million rows per bucket.
    sums = rows.groupBy("bucket").agg(
        F.expr("sum(sign) != 0 OR sum(sign * shiftright(digest, 24)) != 0 AS differs")
    )
    rows = rows.join(F.broadcast(sums.where("differs")), "bucket", "left_semi")
    unmatched = rows.groupBy("key", "digest").agg(F.sum("sign").alias("sum")).where("sum != 0")
    return unmatched.select("key").distinct()


def with_read(earlier: DataFrame, source: DataFrame, lake: DataFrame) -> DataFrame:
    """Return the keys of `earlier` that a new read of MySQL does not find in the version that was pinned before it."""
    rows = earlier.selectExpr("key", "source AS last_source", "strikes")
    rows = rows.join(source.groupBy("key").agg(F.expr(_ROWS).alias("source")), "key", "left")
    rows = rows.join(_by_key(lake), "key", "left").where("NOT source <=> lake")
    strikes = "IF(source <=> last_source, strikes, 0) AS strikes"
    return rows.selectExpr(
        "key", "source", "lake", "true AS is_untouched", strikes, "false AS is_settled", "offset"
    )


def judged(read: DataFrame, lake: DataFrame, is_idle: bool) -> DataFrame:
    """Drop the keys of `with_read` that a later version matches, and settle those that the feed has not touched."""
    rows = read.selectExpr("key", "source", "strikes", "struct(lake, offset) AS before")
    rows = rows.join(_by_key(lake), "key", "left").where("NOT source <=> lake")
    rows = rows.withColumn("is_untouched", F.expr("before <=> struct(lake, offset)"))
    rows = rows.withColumn("strikes", F.expr("IF(is_untouched, strikes + 1, 0)"))
    is_settled = f"is_untouched AND ({_SURPLUS} <= 0 OR {is_idle} OR strikes >= {PASSES_FOR_ABSENCE})"
    return rows.withColumn("is_settled", F.expr(is_settled)).select(*_COLUMNS)


def _by_key(lake: DataFrame) -> DataFrame:
    return lake.groupBy("key").agg(F.expr(_ROWS).alias("lake"), F.max("offset").alias("offset"))


def _reading(connection: JdbcConnection, name: TableName) -> Reading:
    changed_ms = dated_changes(connection, name[0])
    now = connection.rows("SELECT CEILING(UNIX_TIMESTAMP(NOW(3)) * 1000) AS ms")[0]["ms"]
    return Reading(int(now or 0), changed_ms)


def _garbled(connection: JdbcConnection, table: LoadedTable) -> list[str]:
    alone = (replace(table, columns={name: kind}) for name, kind in table.columns.items())
    return [name for each in alone if (name := garbled_label_column(connection, each)) is not None]


def _summed_up(
    sides: Sides,
    pin: Callable[[], Target],
    rows: DataFrame,
    count: int,
    verdict: TableVerdict,
    shows_values: bool,
) -> TableVerdict:
    """Count the keys that never matched. `count` is the number of MySQL's rows in the first pass."""
    rows, names = rows.withColumn("kind", F.expr(_KIND)), [each.name for each in sides.columns]
    differs = ", ".join(f"bool_or(source.hashes[{n}] != lake.hashes[{n}])" for n in range(len(names)))
    sums = F.expr(f"sum(IF({_SURPLUS} = 0, source.n, abs({_SURPLUS})))"), F.expr(f"array({differs})")
    counts, columns, examples = {}, tuple[str, ...](), []
    in_source = F.expr(f"sum(IF({_SURPLUS} = 0, source.n, greatest({_SURPLUS}, 0)))")
    for kind, number, flags, unequal in sorted(rows.groupBy("kind").agg(*sums, in_source).collect()):
        counts[kind], count = number, count - unequal
        if kind == "different":
            columns = tuple(name for name, flag in zip(names, flags, strict=True) if flag)
        if kind != "changing" and (sides.table.key or shows_values):
            first = rows.where(F.col("kind") == kind).orderBy("key").limit(EXAMPLES_PER_KIND)
            examples += _examples(sides, pin, kind, Suspects.of(first), shows_values)
    return replace(
        verdict, **counts, equal=max(count, 0), different_columns=columns, examples=tuple(examples)
    )


def _examples(
    sides: Sides, pin: Callable[[], Target], kind: str, few: Suspects, shows_values: bool
) -> list[RowExample]:
    """Values are read only now, so they may be newer than those that were compared."""
    source, lake = {}, {}
    if shows_values:
        source = _cells(sides.of_source(["key", "hashes", "texts"], few)[0])
        lake = _cells(sides.of_lake(pin(), few))

    def shown(own: _Cells | None, other: _Cells | None) -> dict[str, str | None] | None:
        if own is None:
            return None
        same = (
            []
            if other is None or kind in ("missing", "extra")
            else [a[0] == b[0] for a, b in zip(own, other, strict=True)]
        )
        return {each.name: own[n][1] for n, each in enumerate(sides.columns) if not (same and same[n])}

    pairs = ((key, source.get(tuple(key)), lake.get(tuple(key))) for key in few.keys or ())
    return [
        RowExample(kind, dict(zip(sides.table.key, key, strict=False)), shown(one, other), shown(other, one))
        for key, one, other in pairs
    ]


def _cells(rows: DataFrame) -> dict[tuple[str | None, ...], _Cells]:
    found = rows.groupBy("key").agg(F.first(F.arrays_zip("hashes", "texts"))).collect()
    return {tuple(key): cells for key, cells in found}
