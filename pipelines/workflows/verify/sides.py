"""Read a table from MySQL and from the lake, as rows that Spark can compare.

Both sides have `key`, an array of texts, and `hashes` with a hash per column. A table without a key is a multiset, whose
rows have their own hash as their key. Columns are called `c0`, `c1` and so on, so that no name is an identifier in SQL.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial, reduce
from itertools import islice

from pyspark import StorageLevel
from pyspark.sql import DataFrame, Observation, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.jdbc import JdbcConnection
from commitlake.pipelines.lake.feeds.formats.loads import LoadedTable
from commitlake.pipelines.lake.targets.columns import OFFSET
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows.mysql.catalog import quoted
from commitlake.pipelines.workflows.mysql.charsets import converts_back, text_collations
from commitlake.pipelines.workflows.mysql.ranges import count_rows, estimate, key_ranges
from commitlake.pipelines.workflows.mysql.reading import read_texts
from commitlake.pipelines.workflows.mysql.source import MysqlSource
from commitlake.pipelines.workflows.snapshots.loading import read_completely
from commitlake.pipelines.workflows.verify.columns import ComparedColumn

Key = Sequence[str | None]

# Up to this many keys pass through the driver and are looked up. For more, the whole table is read again.
MAX_LOOKUPS, _LOOKUPS_PER_QUERY = 20_000, 1_000


@dataclass(frozen=True)
class Suspects:
    """Some keys, as the column `key` of `rows`. `keys` lists them, unless there are more than MAX_LOOKUPS."""

    rows: DataFrame
    keys: Sequence[Key] | None

    @classmethod
    def of(cls, rows: DataFrame) -> Suspects:
        keys = [row[0] for row in rows.select("key").limit(MAX_LOOKUPS + 1).collect()]
        return cls(rows, keys if len(keys) <= MAX_LOOKUPS else None)

    def among(self, rows: DataFrame) -> DataFrame:
        """Return at least the rows of these keys. If they are many, a filter would cost as much as the later join."""
        if self.keys is None:
            return rows
        return rows.join(F.broadcast(self.rows.select("key")), "key", "left_semi")


@dataclass(frozen=True)
class Sides:
    """One table on both sides. `check` is called between reads, and may raise to end the comparison."""

    context: JobContext
    spark: SparkSession
    connection: JdbcConnection
    source: MysqlSource
    connections: int
    table: LoadedTable
    columns: Sequence[ComparedColumn]
    check: Callable[[], None]

    @cached_property
    def key_indexes(self) -> list[int]:
        return [[each.name for each in self.columns].index(name) for name in self.table.key]

    def of_lake(self, target: Target, suspects: Suspects | None = None) -> DataFrame:
        """Return the rows of one version, with their `offset`, and the values as `texts`."""
        names = (*(each.stored_as for each in self.columns), OFFSET)
        rows = target.rows.select(*map(quoted, names)).toDF(*self._aliases, "offset")
        values = [(each.of_lake(alias), "false") for each, alias in self._named]
        texts = [_text(each, alias) for each, alias in self._named]
        return self._keyed(rows, values, texts, suspects, "offset")

    def of_source(self, projection: Sequence[str], suspects: Suspects | None = None) -> tuple[DataFrame, int]:
        """Read MySQL now, and keep a projection of its rows on the executors' disks. Also return the number of rows."""
        lookups = None if suspects is None else self._lookups(suspects.keys)
        expected, per_range = estimate(self.connection, self.table.name)
        conditions = key_ranges(self.connection, self.table, per_range) if lookups is None else iter(lookups)
        parts, title = [], f"comparing {self.table.database}.{self.table.table}"
        with self.context.progress(title, (expected or None) if lookups is None else None) as advance:
            while wave := list(islice(conditions, self.connections)):
                self.check()
                read = partial(self._read, wave, projection, suspects)
                count = partial(count_rows, self.connection, self.table, wave)
                is_counted = lookups is None and len(wave) == self.connections
                parts.append(read_completely(read, len(wave) * per_range if is_counted else count(), count))
                advance(parts[-1][1])
        return reduce(DataFrame.union, (rows for rows, _ in parts)), sum(count for _, count in parts)

    def _read(
        self, conditions: Sequence[str], projection: Sequence[str], suspects: Suspects | None
    ) -> tuple[DataFrame, int]:
        table = replace(
            self.table, columns={each.name: self.table.columns[each.name] for each in self.columns}
        )
        read, rows = (
            Observation(),
            read_texts(self.spark, self.source, table, conditions).toDF(*self._aliases),
        )
        values = [each.of_source(alias) for each, alias in self._named]
        texts = [
            f"IF({is_unfit}, {alias}, {_text(each, replace(each, source_form='VALUE').of_source(alias)[0])})"
            for (each, alias), (_, is_unfit) in zip(self._named, values, strict=True)
        ]
        rows = self._keyed(rows.observe(read, F.count("*").alias("rows")), values, texts, suspects)
        return kept(rows.selectExpr(*projection)), read.get["rows"]

    def _keyed(
        self,
        rows: DataFrame,
        values: Sequence[tuple[str, str]],
        texts: Sequence[str],
        suspects: Suspects | None,
        *more: str,
    ) -> DataFrame:
        hashes = f"array({', '.join(f'xxhash64({value}, {is_unfit})' for value, is_unfit in values)})"
        parts = [_text(self.columns[index], values[index][0]) for index in self.key_indexes]
        rows = rows.selectExpr("*", f"array({', '.join(parts) or f'string(xxhash64({hashes}))'}) AS key")
        rows = rows if suspects is None else suspects.among(rows)
        return rows.selectExpr("key", f"{hashes} AS hashes", f"array({', '.join(texts)}) AS texts", *more)

    def _lookups(self, keys: Sequence[Key] | None) -> list[str] | None:
        if keys is None or not self.table.key:
            return None
        collations = text_collations(self.connection, self.table)
        return key_conditions([self.columns[index] for index in self.key_indexes], collations, keys)

    @property
    def _aliases(self) -> list[str]:
        return [f"c{index}" for index in range(len(self.columns))]

    @property
    def _named(self) -> Iterator[tuple[ComparedColumn, str]]:
        return zip(self.columns, self._aliases, strict=True)


def kept(rows: DataFrame) -> DataFrame:
    """Evaluate rows once. Unlike a cache, a checkpoint is never computed again from a database that has changed since."""
    return rows.localCheckpoint(storageLevel=StorageLevel.DISK_ONLY)


def _text(column: ComparedColumn, value: str) -> str:
    return f"hex({value})" if column.kind.family == "binary" else f"CAST({value} AS STRING)"


def key_conditions(
    columns: Sequence[ComparedColumn], collations: Mapping[str, tuple[str, str]], keys: Sequence[Key]
) -> list[str] | None:
    """Return conditions in MySQL's SQL that match at least these keys. None if one of them cannot be looked up.

    Args:
        collations: The character set and collation of each text column.
    """
    terms = []
    for key in keys:
        literals = [_literal(each, collations, text) for each, text in zip(columns, key, strict=True)]
        if None in literals:
            return None
        terms.append(" AND ".join(f"{quoted(c.name)} = {v}" for c, v in zip(columns, literals, strict=True)))
    starts = range(0, len(terms), _LOOKUPS_PER_QUERY)
    return [f"({' OR '.join(terms[start : start + _LOOKUPS_PER_QUERY])})" for start in starts]


def _literal(
    column: ComparedColumn, collations: Mapping[str, tuple[str, str]], text: str | None
) -> str | None:
    if text is None:  # a zero date
        return None
    literal = f"_utf8mb4 X'{text.encode().hex()}'"
    match column.kind.family:
        case "integer" | "decimal" if re.fullmatch(r"-?[0-9]+(\.[0-9]+)?", text):
            return text
        case "binary":
            return f"X'{bytes.fromhex(text).hex()}'"
        case "date" | "datetime" | "instant":
            return literal
        # A lookup that misses its row would make the row look deleted.
        case "text" if column.name in collations and converts_back(text, collations[column.name][0]):
            # A damaged key need not fit the column's character set.
            charset, collation = map(quoted, collations[column.name])
            return f"CONVERT({literal} USING {charset}) COLLATE {collation}"
    return None
