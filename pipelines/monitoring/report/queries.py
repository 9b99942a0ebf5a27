"""Run the report's queries the way `commitlake sql` does, so that readers can reproduce every number."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, replace
from inspect import cleandoc
from typing import Any

from pyspark.sql import DataFrame

from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.threads import spark_thread_pool
from commitlake.pipelines.storage.views.read_only_sql import QuerySession

# The row limit of each table in the report.
ROWS_SHOWN = 200
# Most queries are short, so running several overlaps their planning and reading.
CONCURRENT_QUERIES = 4


@dataclass(frozen=True)
class ReportQuery:
    """A query of the report.

    Attributes:
        name: Its unique name and HTML anchor.
        sql: The exact text that is run and displayed. It must return a bounded number of rows.
    """

    name: str
    sql: str


@dataclass(frozen=True)
class ReportRows:
    """A query and its collected rows."""

    query: ReportQuery
    rows: Sequence[Mapping[str, Any]]

    @property
    def first(self) -> Mapping[str, Any]:
        return self.rows[0]

    @property
    def is_truncated(self) -> bool:
        """Whether the row limit may have truncated the result."""
        return len(self.rows) >= ROWS_SHOWN

    def split_by(self, name: str) -> tuple[ReportRows, ReportRows]:
        """Separate the two aggregations of a GROUPING SETS query by whether the column `name` is null.

        Returns the rows that have a value, then up to ROWS_SHOWN of the others.
        """
        having = [row for row in self.rows if row[name] is not None]
        others = [row for row in self.rows if row[name] is None]
        return replace(self, rows=having), replace(self, rows=others[:ROWS_SHOWN])

    def total(self, name: str) -> int:
        return sum(row[name] or 0 for row in self.rows)


def report_query(name: str, sql: str) -> ReportQuery:
    """Create a query from an indented SQL string."""
    return ReportQuery(name, cleandoc(sql))


def run_queries(
    snapshot: Snapshot, queries: Iterable[ReportQuery], pause: Callable[[], object] | None = None
) -> dict[str, ReportRows]:
    """Run the queries on one snapshot and return their rows by query name.

    With `pause`, they run one at a time and it is called before each, so that other work can take priority.
    """
    session = QuerySession(snapshot.store.spark, snapshot)

    def rows_of(frame: DataFrame) -> list[dict[str, Any]]:
        return [row.asDict(recursive=True) for row in frame.collect()]  # aggregates, bounded by the query

    with spark_thread_pool(snapshot.store.spark, CONCURRENT_QUERIES) as threads:
        running: dict[ReportQuery, Future[list[dict[str, Any]]]] = {}
        for query in queries:
            if pause is not None:
                wait(running.values())
                pause()
            running[query] = threads.submit(rows_of, session.rows(query.sql))
        return {query.name: ReportRows(query, rows.result()) for query, rows in running.items()}
