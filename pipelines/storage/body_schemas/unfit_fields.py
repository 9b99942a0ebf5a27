"""Find the body fields on which SQL depends, and the rows of a typed view in which one of them does not fit.

Such a field is NULL although the producer sent a value, so no identity, order or erasure may be decided from it.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import reduce

from pyspark.sql import Column
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.engine.spark_internals.column_uses import ColumnUse
from commitlake.pipelines.storage.body_schemas.conversion import FIELD_PREFIX, SEPARATOR
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR, column_names


@dataclass(frozen=True)
class FieldRead:
    """A field or column that SQL reads.

    Attributes:
        path: Its name, after those of the structs around it. Empty for all of them.
        reads_inside: False if only the number of its items matters, and not their fields.
    """

    path: tuple[str, ...]
    reads_inside: bool = True


def fields_behind(
    uses: Sequence[ColumnUse], outputs: Collection[FieldRead], fields: t.StructType
) -> set[FieldRead]:
    """Return the `columns_behind` a query of a typed view that are fields of the body, spelled as in `body_error`."""
    return {field for each in columns_behind(uses, outputs) for field in _in_body(each, fields)}


def columns_behind(uses: Sequence[ColumnUse], outputs: Collection[FieldRead] = ()) -> set[FieldRead]:
    """Return the columns that decide which rows a query or predicate selects, and the values of some of its columns.

    It may include more columns than necessary, such as aliases, but never fewer.

    Args:
        outputs: The columns whose values matter, in lowercase.
    """
    reads = [*outputs, *(FieldRead(each.path, not each.is_plain) for each in uses if each.decides_rows)]
    # Spark generates the name of an expression without an alias, so it may be any of the outputs.
    reads += [FieldRead(each.path) for each in uses if outputs and not (each.names or each.is_plain)]
    definitions = frozenset(each for each in uses if each.names or (each.is_plain and each.path))
    return {each for read in reads for each in _origins(read, definitions)}


def _origins(read: FieldRead, definitions: frozenset[ColumnUse]) -> Iterator[FieldRead]:
    """Yield a column, and each one from which the aliases may derive it."""
    yield read
    for each in definitions if read.path else ():
        if not each.names:
            path = each.path + read.path
        elif read.path[0] in each.names:
            path = each.path + read.path[1:] if each.is_plain else each.path
        else:
            continue
        yield from _origins(FieldRead(path, read.reads_inside or not each.is_plain), definitions - {each})


def _in_body(read: FieldRead, fields: t.StructType) -> Iterator[FieldRead]:
    """Spell a column of the typed view as `body_error` does. Yields nothing if it is not a body's field."""
    if not read.path:
        yield from (FieldRead((name,)) for name in fields.names)
        return
    by_column = {column.lower(): name for name, column in column_names(fields.names).items()}
    if (name := by_column.get(read.path[0])) is None:
        return
    path, kind = [name], fields[name].dataType
    for part in read.path[1:]:
        while isinstance(kind, t.ArrayType):
            kind = kind.elementType
        if not isinstance(kind, t.StructType):  # the next part may be a map's key, which errors leave out
            yield FieldRead(tuple(path))
            return
        if (field := next((each for each in kind if each.name.lower() == part), None)) is None:
            return
        path, kind = [*path, field.name], field.dataType
    yield FieldRead(tuple(path), read.reads_inside)


def is_unreadable() -> Column:
    """Test whether a row's body could not be read at all, so that all of its fields are NULL."""
    return F.coalesce(~F.col(BODY_ERROR).startswith(FIELD_PREFIX), F.lit(False))


def has_unfit(reads: Iterable[FieldRead]) -> Column:
    """Test whether `body_error` concerns one of the fields, or a struct, array or map around it. Never NULL."""
    starts = set()
    for read in reads:
        starts |= {".".join(read.path[:size]) + " " for size in range(1, len(read.path) + 1)}
        if read.reads_inside:
            starts.add(".".join(read.path) + ".")
    if not starts:
        return F.lit(False)
    error = F.concat(F.lit(SEPARATOR), BODY_ERROR)
    named = (error.contains(SEPARATOR + FIELD_PREFIX + start) for start in sorted(starts))
    return F.coalesce(reduce(Column.__or__, named, is_unreadable()), F.lit(False))
