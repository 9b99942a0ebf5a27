"""Table definitions: name, documented columns, key and file layout."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from pyspark.sql import types as t

CONSTRAINT_PREFIX = "delta.constraints."


@dataclass(frozen=True)
class Table:
    """One Delta table of a store.

    Attributes:
        name: Directory name under the store, and table name in SQL.
        comment: One sentence that describes a row.
        columns: The schema, with a comment on each column.
        key: Columns that identify a row.
        partition_by: Partition columns. Only set if readers prune by them.
        statistics: Columns with per-file minimum and maximum statistics. Empty for Delta's default.
        properties: Delta table properties in addition to the common ones.
        constraints: Delta CHECK constraints by name, with which the table refuses other tools' incomplete rows. A table of
            an earlier release gets them with its next write.
        numbered_by: Which concurrent writes share a Delta transaction version and therefore conflict: all writes to
            the table, those of one consumer group, or none if the rows are independent of each other.
        generation: Tables introduced together share a generation, starting at 1. A store that has a table of one
            generation has every required table of the earlier ones.
        optional: The table was introduced after version 2 of the store format, so a store may lack it. It then reads as
            empty, and the first write creates it.
        added_columns: Columns that a table of an earlier release may lack. They then read as null, and the next write
            adds them.
    """

    name: str
    comment: str
    columns: t.StructType
    key: tuple[str, ...]
    partition_by: tuple[str, ...] = ()
    statistics: tuple[str, ...] = ()
    properties: Mapping[str, str] = field(default_factory=dict)
    constraints: Mapping[str, str] = field(default_factory=dict)
    numbered_by: Literal["table", "group", "nothing"] = "table"
    generation: int = 1
    optional: bool = False
    added_columns: tuple[str, ...] = ()

    @property
    def names(self) -> list[str]:
        return list(self.columns.names)

    @property
    def constraint_properties(self) -> dict[str, str]:
        """The table properties in which Delta stores the constraints."""
        return {f"{CONSTRAINT_PREFIX}{name}": condition for name, condition in self.constraints.items()}


def columns(*described: tuple[str, str, str]) -> t.StructType:
    """Build a schema from (name, type, comment) tuples."""
    return t.StructType(
        [
            t.StructField(name, TYPES[type_name], True, {"comment": meaning})
            for name, type_name, meaning in described
        ]
    )


# Column types by their names in the documentation. Parsing DDL instead would need a Spark session.
TYPES: dict[str, t.DataType] = {
    "string": t.StringType(),
    "int": t.IntegerType(),
    "long": t.LongType(),
    "double": t.DoubleType(),
    "boolean": t.BooleanType(),
    "binary": t.BinaryType(),
    "map": t.MapType(t.StringType(), t.StringType()),
    "offsets": t.MapType(t.StringType(), t.LongType()),
    "strings": t.ArrayType(t.StringType()),
}
