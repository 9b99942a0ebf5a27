"""Let a query name the lake's tables as `lake.NAME`, without a catalog.

A temporary view cannot have a database in its name, and a real database would be shared with the caller's session and its
metastore. Each such name in the query is therefore replaced with that of a temporary view.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import count
from typing import Protocol

from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.spark_internals.parser import names_in_query
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import nearest
from commitlake.pipelines.storage.views.read import RELATIONS
from commitlake.pipelines.storage.views.read_only_sql import expect_query

DATABASE = "lake"
_GAP = r"(?:\s|--[^\n]*\n|/\*.*?\*/)*+"
_REFERENCE = re.compile(rf"(?is)(?:`{DATABASE}`|\b{DATABASE}){_GAP}\.{_GAP}(?:`\w+`|\w+)")


class LakeTables(Protocol):
    """The lake's tables, by their lowercase names with the database. It must open none before it is asked."""

    def comments(self) -> Mapping[str, str]:
        """Describe each table."""

    def read(self, name: str) -> DataFrame | None:
        """Return a table's rows, or None if there is no such table."""


@dataclass(frozen=True)
class BoundQuery:
    """A query that reads the lake's tables from temporary views, and the rows of each of those views."""

    statement: str
    views: Mapping[str, DataFrame] = field(default_factory=dict)


def may_name_lake(statement: str) -> bool:
    """Decide from a statement's text whether it may read a table of the lake.

    >>> may_name_lake("TABLE `Lake` . orders"), may_name_lake("SELECT snowflake.id FROM snowflake")
    (True, False)
    """
    return _REFERENCE.search(statement) is not None


def bind_lake_tables(spark: SparkSession, statement: str, lake: LakeTables) -> BoundQuery:
    """Open the lake's tables that a query reads, and replace their names.

    Raises:
        BadInput: If the query is not read-only, or the lake lacks one of the tables.
    """
    if not may_name_lake(statement):
        return BoundQuery(statement)
    relations = {name.lower() for name in expect_query(spark, statement)}
    names = names_in_query(spark, statement)
    taken, view_names, views = {*RELATIONS, *relations, *names.cte_names}, {}, {}
    for name in sorted(each for each in relations if each.startswith(f"{DATABASE}.")):
        if (rows := lake.read(name)) is None:
            raise BadInput(
                f"The lake has no table {name!r}{nearest(name, lake.comments()) or '.'} To list its tables, run "
                "`commitlake tables`.",
                code="SQL_UNKNOWN_TABLE",
            )
        # The table's own name, if it is free, lets the query write `orders.id` without an alias.
        short = name.removeprefix(f"{DATABASE}.")
        view = next(each for each in (f"{short}_{n}" if n else short for n in count()) if each not in taken)
        taken.add(view)
        view_names[name], views[view] = view, rows
    # From the end, so that the other positions stay valid.
    for start, parts in sorted(names.qualified.items(), reverse=True):
        replacement, found = view_names.get(".".join(parts[:2]).lower()), _REFERENCE.match(statement, start)
        if replacement is not None and found is not None:
            # Padded, so that Spark's errors have the positions of the user's text.
            statement = statement[:start] + f"`{replacement}`".rjust(len(found[0])) + statement[found.end() :]
    return BoundQuery(statement, views)
