"""The columns of a target: those that identify a row's message, portable names, and schema changes."""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence

from pyspark.sql import types as t

from commitlake.pipelines.errors import BadInput

# The physical offset of the row's message, and the UTC date on which it was stored.
OFFSET, DATE = "message_offset", "message_date"
# In an upsert target, the offset by which the changes to a key are ordered.
VERSION = "message_version"
# In a table of a change feed, by column, the offset of an earlier message from which the row has kept a large value.
ORIGINS = "message_origins"
RESERVED = (OFFSET, DATE, VERSION)

# Metadata of a renamed field: its name in the typed view or in --select.
ORIGINAL_NAME = "commitlake.originalName"

_PORTABLE = (
    t.NumericType, t.StringType, t.BinaryType, t.BooleanType, t.DateType, t.TimestampType, t.TimestampNTZType,
)  # fmt: skip


def portable_schema(
    source: t.StructType,
    existing: t.StructType | None = None,
    reserved: Collection[str] = (),
    field_names: Mapping[str, str] | None = None,
) -> t.StructType:
    """Return `source` with nullable fields whose names every engine accepts, at any depth.

    Characters other than letters, digits and underscores become underscores. A name that is reserved or taken, ignoring
    case, gets the suffix `_2`, `_3` and so on. Fields of the `existing` schema keep their names and comments, so that an
    added field never takes over the column of another. A renamed field gets a comment with its name.

    >>> names = ["unit price", "unit_price", "a.b", "金额"]
    >>> portable_schema(t.StructType([t.StructField(name, t.LongType()) for name in names])).names
    ['unit_price_2', 'unit_price', 'a_b', '金额']

    Args:
        field_names: By column of `source`, the body's field if the typed view has already renamed that.

    Raises:
        BadInput: If a field has a type that other engines cannot read.
    """
    known = {original_name(field): field for field in existing or () if field.name not in reserved}
    names = {name: known[name].name for name in source.names if name in known}
    taken = {name.lower() for name in (*reserved, *names.values())}
    # Names that need no change are assigned first.
    for name in sorted((name for name in source.names if name not in names), key=lambda n: _safe(n) != n):
        candidate, number = _safe(name), 1
        while candidate.lower() in taken:
            number += 1
            candidate = f"{_safe(name)}_{number}"
        names[name] = candidate
        taken.add(candidate.lower())
    fields = []
    for field in source:
        before = known.get(field.name)
        renamed = {} if names[field.name] == field.name else {ORIGINAL_NAME: field.name}
        if (in_body := (field_names or {}).get(field.name, field.name)) != names[field.name]:
            renamed["comment"] = f"The field {in_body!r}"
        data_type = _portable_type(field.name, field.dataType, None if before is None else before.dataType)
        fields.append(
            t.StructField(names[field.name], data_type, True, before.metadata if before else renamed)
        )
    return t.StructType(fields)


def _safe(name: str) -> str:
    return re.sub(r"\W", "_", name) or "_"


def _portable_type(name: str, source: t.DataType, existing: t.DataType | None) -> t.DataType:
    if isinstance(source, t.StructType) and 0 < len(source) == len(set(source.names)):
        return portable_schema(source, existing if isinstance(existing, t.StructType) else None)
    if isinstance(source, t.ArrayType):
        return t.ArrayType(_portable_type(name, source.elementType, getattr(existing, "elementType", None)))
    if isinstance(source, t.MapType):
        return t.MapType(
            _portable_type(name, source.keyType, getattr(existing, "keyType", None)),
            _portable_type(name, source.valueType, getattr(existing, "valueType", None)),
        )
    if isinstance(source, t.StringType):
        return t.StringType()  # without a collation
    if isinstance(source, _PORTABLE):
        return source
    raise BadInput(
        f"The field {name} has the type {source.simpleString()}, which other Delta readers cannot read. Cast it or "
        "leave it out with --select.",
        code="INVALID_TARGET_COLUMN",
    )


def original_name(field: t.StructField) -> str:
    """Return the name that a field had before `portable_schema`."""
    return str(field.metadata.get(ORIGINAL_NAME, field.name))


def with_original_names(data_type: t.DataType) -> t.DataType:
    """Undo the renaming of `portable_schema`."""
    if isinstance(data_type, t.StructType):
        return t.StructType(
            [t.StructField(original_name(each), with_original_names(each.dataType)) for each in data_type]
        )
    if isinstance(data_type, t.ArrayType):
        return t.ArrayType(with_original_names(data_type.elementType))
    if isinstance(data_type, t.MapType):
        return t.MapType(data_type.keyType, with_original_names(data_type.valueType))
    return data_type


def renamed_fields(
    data_type: t.DataType, field_names: Mapping[str, str], prefix: str = ""
) -> Iterator[tuple[str, str]]:
    """Yield the path and the original name of each renamed field. `field_names` is as for `portable_schema`."""
    if isinstance(data_type, t.StructType):
        for field in data_type:
            if (name := field_names.get(original_name(field), original_name(field))) != field.name:
                yield prefix + field.name, name
            yield from renamed_fields(field.dataType, {}, f"{prefix}{field.name}.")
    elif isinstance(data_type, t.ArrayType):
        yield from renamed_fields(data_type.elementType, {}, prefix)
    elif isinstance(data_type, t.MapType):
        yield from renamed_fields(data_type.valueType, {}, prefix)


def only_adds_fields(old: t.StructType, new: t.StructType) -> bool:
    """Return whether files written with the `old` schema can be read with the `new` one."""
    return set(_leaves(old, ())) <= set(_leaves(new, ()))


def _leaves(data_type: t.DataType, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], t.DataType]]:
    if isinstance(data_type, t.StructType):
        for field in data_type:
            yield from _leaves(field.dataType, (*path, field.name))
    elif isinstance(data_type, t.ArrayType):
        yield from _leaves(data_type.elementType, (*path, "[]"))
    elif isinstance(data_type, t.MapType):
        yield from _leaves(data_type.keyType, (*path, "[key]"))
        yield from _leaves(data_type.valueType, (*path, "[value]"))
    else:
        yield path, data_type


def named_columns(schema: t.StructType, option: str, names: Sequence[str]) -> list[str]:
    """Return the schema's spelling of lowercase column names. Raises BadInput unless each is a column of single values."""
    by_name = {field.name.lower(): field for field in schema}
    for name in names:
        if name not in by_name or not isinstance(by_name[name].dataType, t.AtomicType):
            found = f"a {by_name[name].dataType.typeName()}" if name in by_name else "not a column"
            usable = ", ".join(field.name for field in schema if isinstance(field.dataType, t.AtomicType))
            raise BadInput(
                f"{option}: {name!r} is {found}; expected one of {usable}. To use a nested field or an expression, make "
                "it a column with --select.",
                code="INVALID_TARGET_COLUMN",
            )
    return [by_name[name].name for name in names]
