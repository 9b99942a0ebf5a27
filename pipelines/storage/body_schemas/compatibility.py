"""Decide whether a new schema version keeps existing messages readable and existing queries valid."""

from collections.abc import Iterator

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.protobuf_bodies import wire_incompatibilities
from commitlake.pipelines.storage.body_schemas.versions import BodyFormat, SchemaVersion

_INTEGER_DIGITS: dict[t.DataType, int] = {
    t.ByteType(): 3,
    t.ShortType(): 5,
    t.IntegerType(): 10,
    t.LongType(): 19,
}


def incompatibilities(old: SchemaVersion, new: SchemaVersion) -> list[str]:
    """Describe every change between two versions other than adding optional fields and widening numbers."""
    if old.format != new.format:
        return [f"the format changed from {old.format} to {new.format}"]
    changes = list(type_incompatibilities(old.fields, new.fields))
    if not changes and new.format == BodyFormat.protobuf:
        return list(wire_incompatibilities(old, new))
    return changes


def type_incompatibilities(old: t.DataType, new: t.DataType, path: str = "") -> Iterator[str]:
    """Describe the removed, newly required and retyped fields between two Spark types, at any depth."""
    if isinstance(old, t.StructType) and isinstance(new, t.StructType):
        prefix = f"{path}." if path else ""
        yield from (f"{prefix}{name} was removed" for name in old.names if name not in new.names)
        for field in new:
            is_added = field.name not in old.names
            if not field.nullable and (is_added or old[field.name].nullable):
                yield f"{prefix}{field.name} is newly required"
            if not is_added:
                yield from type_incompatibilities(
                    old[field.name].dataType, field.dataType, prefix + field.name
                )
    elif isinstance(old, t.ArrayType) and isinstance(new, t.ArrayType):
        yield from type_incompatibilities(old.elementType, new.elementType, path)
    elif isinstance(old, t.MapType) and isinstance(new, t.MapType) and old.keyType == new.keyType:
        yield from type_incompatibilities(old.valueType, new.valueType, path)
    elif old != new and not _is_widening(old, new):
        yield f"{path} changed from {old.simpleString()} to {new.simpleString()}"


def _is_widening(old: t.DataType, new: t.DataType) -> bool:
    if isinstance(new, t.DoubleType):
        return isinstance(old, t.IntegralType | t.FloatType)
    if isinstance(old, t.IntegralType):
        if isinstance(new, t.IntegralType):
            return _INTEGER_DIGITS[new] > _INTEGER_DIGITS[old]
        old = t.DecimalType(_INTEGER_DIGITS[old], 0)
    return (
        isinstance(old, t.DecimalType)
        and isinstance(new, t.DecimalType)
        and new.scale >= old.scale
        and new.precision - new.scale >= old.precision - old.scale
    )
