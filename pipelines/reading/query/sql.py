"""Run one read-only statement over a store or a cluster."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from fnmatch import fnmatchcase
from functools import partial

from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.reading.query.cluster import ClusterSpec
from commitlake.pipelines.reading.query.lake_references import (
    DATABASE,
    BoundQuery,
    LakeTables,
    bind_lake_tables,
)
from commitlake.pipelines.reading.query.sources import resolve_as_of, stores_to_read
from commitlake.pipelines.storage.body_schemas.topic_views import TopicViews
from commitlake.pipelines.storage.body_schemas.upstream_field import names_upstream
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import PYTHON_ONLY, OperationResult
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.views.read import VIEWS
from commitlake.pipelines.storage.views.read_only_sql import QuerySession
from commitlake.schemas import TABLES

# These are answered here, because Spark would answer them from the session's catalog instead of the store.
_SHOW = re.compile(
    rf"(?i)SHOW\s+(?P<kind>TABLES|VIEWS)(?P<lake>\s+(?:IN|FROM)\s+`?{DATABASE}`?)?"
    r"""(?:\s+(?:LIKE\s+)?['"](?P<pattern>[^'"]*)['"])?"""
)
_DESCRIBE_RELATION = re.compile(
    r"(?i)(?:DESC(?:RIBE)?(?:\s+(?:TABLE|VIEW))?(?:\s+(?:EXTENDED|FORMATTED))?|SHOW\s+COLUMNS\s+(?:IN|FROM))\s+(\S+)"
)
_DESCRIBE_QUERY = re.compile(r"(?is)DESC(?:RIBE)?(?:\s+QUERY)?\s+((?:SELECT|WITH|VALUES|TABLE|FROM)\b.*)")
_LEADING_COMMENTS = re.compile(r"(?s)\A(?:\s|--[^\n]*|/\*.*?\*/)*+")


@dataclass(frozen=True)
class SqlResult(OperationResult):
    """The outcome of a SQL statement.

    Attributes:
        rows: A lazy DataFrame over one version of each table. Unlike the command, it has no row limit.
    """

    rows: DataFrame = field(metadata=PYTHON_ONLY)


def sql(
    context: JobContext,
    statement: str,
    *,
    as_of: int | str | datetime | None = None,
    replica: str | None = None,
    cluster: ClusterSpec | None = None,
    decompress: bool = False,
    lake: LakeTables | None = None,
) -> SqlResult:
    """Run one read-only SQL statement. `lake.sql.sql` documents the arguments, and supplies the `lake`."""
    stores = stores_to_read(context, cluster, replica)
    as_of_ms = resolve_as_of(context, next(iter(stores.values())), as_of)
    if as_of_ms is not None:
        stores = {broker: StoreTables(context.spark, store.uri, as_of_ms) for broker, store in stores.items()}
    snapshots = {broker: store.snapshot() for broker, store in stores.items()}
    topic_views = TopicViews(snapshots)
    read_typed = partial(topic_views.read_view, upstream=names_upstream(statement))
    bare = _LEADING_COMMENTS.sub("", statement).rstrip("; \t\r\n")

    def lake_comments() -> Mapping[str, str]:
        return {} if lake is None or as_of_ms is not None else lake.comments()

    def run(text: str) -> DataFrame:
        lake_views: dict[str, DataFrame] = {}
        session = QuerySession(
            context.spark,
            snapshots,
            lambda name: lake_views[name] if name in lake_views else read_typed(name),
            decompress,
            lambda: [*topic_views.comments(), *lake_comments()],
        )
        bound = BoundQuery(text) if lake is None else bind_lake_tables(session.spark, text, lake)
        if bound.views and as_of_ms is not None:
            raise BadInput(
                "--as-of does not apply to the lake's tables, whose earlier versions may be deleted after an hour. "
                "Leave it out, or query the messages instead.",
                code="CONFLICTING_OPTIONS",
            )
        lake_views.update(bound.views)
        return session.rows(bound.statement)

    if show := _SHOW.fullmatch(bare):
        is_tables = show["kind"].lower() == "tables"
        relations = [] if show["lake"] else _store_relations(topic_views, with_tables=is_tables)
        relations += (
            [(name, "table", comment) for name, comment in lake_comments().items()] if is_tables else []
        )
        pattern = (show["pattern"] or "*").lower().replace("%", "*")
        globs = [f"{DATABASE}.{each}" if show["lake"] else each for each in pattern.split("|")]
        return SqlResult(_list_relations(context.spark, relations, globs))
    if relation := _DESCRIBE_RELATION.fullmatch(bare):
        return SqlResult(_describe(run(f"TABLE {relation[1]}")))
    if query := _DESCRIBE_QUERY.fullmatch(bare):
        return SqlResult(_describe(run(query[1])))
    return SqlResult(run(statement))


def _store_relations(topic_views: TopicViews, with_tables: bool) -> list[tuple[str, str, str]]:
    views = {view.name: view.comment for view in VIEWS.values()} | topic_views.comments()
    tables = [(table.name, "table", table.comment) for table in TABLES if with_tables]
    return [*((name, "view", comment) for name, comment in views.items()), *tables]


def _list_relations(
    spark: SparkSession, relations: list[tuple[str, str, str]], globs: list[str]
) -> DataFrame:
    rows = [row for row in sorted(relations) if any(fnmatchcase(row[0], glob) for glob in globs)]
    return frame_of(spark, rows, "tableName string, kind string, comment string")


def _describe(rows: DataFrame) -> DataFrame:
    columns = [
        (each.name, each.dataType.simpleString(), each.metadata.get("comment")) for each in rows.schema
    ]
    return frame_of(rows.sparkSession, columns, "col_name string, data_type string, comment string")
