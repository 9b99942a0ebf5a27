"""What a Delta table's schema implies: table features, and the names of its fields in data files. Needs no JVM.

With column mapping, which only another tool enables, a field's metadata holds its physical name and id.
"""

from collections.abc import Iterator

from pyspark.sql import types as t

_MAPPING_PREFIX = "delta.columnMapping."
_PHYSICAL_NAME = f"{_MAPPING_PREFIX}physicalName"


def feature_properties(schema: t.StructType) -> dict[str, str]:
    """Return the properties that request a schema's table features, except those that Delta adds to a table by itself."""
    has_local_times = any(isinstance(kind, t.TimestampNTZType) for _, kind in stored_fields(schema))
    return {"delta.feature.timestampNtz": "supported"} if has_local_times else {}


def physical_name(field: t.StructField) -> str:
    """Return a field's name in data files."""
    return str(field.metadata.get(_PHYSICAL_NAME, field.name))


def physical_schema(schema: t.StructType) -> t.StructType:
    """Return the schema with which to read a table's data files as plain Parquet."""
    return t.StructType([t.StructField(physical_name(each), _physical(each.dataType)) for each in schema])


def _physical(kind: t.DataType) -> t.DataType:
    match kind:
        case t.StructType():
            return physical_schema(kind)
        case t.ArrayType():
            return t.ArrayType(_physical(kind.elementType))
        case t.MapType():
            return t.MapType(_physical(kind.keyType), _physical(kind.valueType))
    return kind


def stored_fields(
    kind: t.DataType, path: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], t.DataType]]:
    """Yield the path and type of each value that is not a struct, array or map. A path has both names of each field."""
    match kind:
        case t.StructType():
            for field in kind:
                yield from stored_fields(field.dataType, (*path, field.name, physical_name(field)))
        case t.ArrayType():
            yield from stored_fields(kind.elementType, (*path, "[]"))
        case t.MapType():
            yield from stored_fields(kind.keyType, (*path, "[key]"))
            yield from stored_fields(kind.valueType, (*path, "[value]"))
        case _:
            yield path, kind


def with_mapping_of(stored: t.StructType, schema: t.StructType) -> t.StructType:
    """Copy the physical names and ids of `stored` to the same fields of `schema`. Delta would assign new ones."""
    known, fields = {field.name: field for field in stored}, []
    for field in schema:
        if (before := known.get(field.name)) is not None:
            mapping = {
                key: value for key, value in before.metadata.items() if key.startswith(_MAPPING_PREFIX)
            }
            kind = _mapped(before.dataType, field.dataType)
            field = t.StructField(field.name, kind, field.nullable, field.metadata | mapping)
        fields.append(field)
    return t.StructType(fields)


def _mapped(stored: t.DataType, kind: t.DataType) -> t.DataType:
    if isinstance(stored, t.StructType) and isinstance(kind, t.StructType):
        return with_mapping_of(stored, kind)
    if isinstance(stored, t.ArrayType) and isinstance(kind, t.ArrayType):
        return t.ArrayType(_mapped(stored.elementType, kind.elementType), kind.containsNull)
    if isinstance(stored, t.MapType) and isinstance(kind, t.MapType):
        keys, values = _mapped(stored.keyType, kind.keyType), _mapped(stored.valueType, kind.valueType)
        return t.MapType(keys, values, kind.valueContainsNull)
    return kind
