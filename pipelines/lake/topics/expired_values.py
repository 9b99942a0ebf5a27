"""Summarize the rows of expired messages as if they were bodies, so that an inferred schema can hold them too."""

from collections import Counter
from collections.abc import Iterator
from decimal import Decimal

from pyspark.sql import Column
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.lake.targets.columns import (
    OFFSET,
    RESERVED,
    VERSION,
    only_adds_fields,
    with_original_names,
)
from commitlake.pipelines.lake.targets.position import ABSENT
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR, MESSAGE, column_names
from commitlake.pipelines.storage.body_schemas.shapes import Shape
from commitlake.pipelines.storage.body_schemas.widening import IS_STORED
from commitlake.pipelines.storage.store.sql_text import quoted_name

# A double holds every decimal number with this many digits.
_DOUBLE_DIGITS = 15


def expired_shape(target: Target, fields: t.StructType, log_start: int) -> Shape | None:
    """Return the shape of a target's rows below `log_start`. None if it has none, or if `fields` keep all of its columns."""
    if not log_start or target.position.body_schema == ABSENT or not target.position.has_started:
        return None
    schema = target.rows.schema
    columns = t.StructType([each for each in schema if each.name not in (MESSAGE, BODY_ERROR, *RESERVED)])
    in_view = with_original_names(columns)
    assert isinstance(in_view, t.StructType)
    names = {column: name for name, column in column_names(fields.names).items()}
    in_bodies = t.StructType(
        [t.StructField(names.get(each.name, each.name), each.dataType) for each in in_view]
    )
    if only_adds_fields(in_bodies, fields):
        return None
    expired = target.rows.where(F.col(VERSION if VERSION in schema.names else OFFSET) < log_start)
    magnitudes = [
        F.max(magnitude)
        for each in columns
        for magnitude in _magnitudes(F.col(quoted_name(each.name)), each.dataType)
    ]
    count, *largest = expired.agg(F.count("*"), *magnitudes).collect()[0]
    return shape_of(in_bodies, iter(largest)) if count else None


def _magnitudes(value: Column, data_type: t.DataType) -> list[Column]:
    """Return a value's greatest magnitude at each position that has an exact numeric type."""
    if isinstance(data_type, t.StructType):
        return [found for each in data_type for found in _magnitudes(value[each.name], each.dataType)]
    if isinstance(data_type, t.MapType):
        return _magnitudes(F.map_values(value), t.ArrayType(data_type.valueType))
    if isinstance(data_type, t.ArrayType):
        item_type = data_type.elementType

        def greatest(position: int) -> Column:
            return F.array_max(F.transform(value, lambda item: _magnitudes(item, item_type)[position]))

        return [greatest(position) for position in range(len(_magnitudes(value, item_type)))]
    if isinstance(data_type, t.IntegralType):
        return [F.abs(value.cast("decimal(19,0)"))]  # the least long has no positive counterpart
    return [F.abs(value)] if isinstance(data_type, t.DecimalType) else []


def shape_of(data_type: t.DataType, largest: Iterator[Decimal | None]) -> Shape:
    """Return the shape of a column's values, given the greatest magnitude of each integer or decimal in it."""
    shape = _shape_of_values(data_type, largest)
    shape.traits.update(f"{IS_STORED} {kind}" for kind in shape.kinds)
    return shape


def _shape_of_values(data_type: t.DataType, largest: Iterator[Decimal | None]) -> Shape:
    match data_type:
        case t.StructType():
            fields = {each.name: shape_of(each.dataType, largest) for each in data_type}
            return Shape(Counter(["object"]), fields=fields)
        case t.MapType():
            return Shape(Counter(["object"]), overflow=shape_of(data_type.valueType, largest))
        case t.ArrayType():
            return Shape(Counter(["array"]), items=shape_of(data_type.elementType, largest))
        case t.DecimalType() if data_type.scale:
            digits = len(str(int(next(largest) or 0)))
            traits = Counter({"beyond double": int(digits + data_type.scale > _DOUBLE_DIGITS)})
            return Shape(Counter(["fraction"]), traits, digits, data_type.scale)
    shape = Shape()
    if isinstance(data_type, t.IntegralType | t.DecimalType):
        shape.add(int(next(largest) or 0))
    elif isinstance(data_type, t.FractionalType):
        shape.add(float("inf"))  # no DECIMAL holds every double
    else:
        shape.add(True if isinstance(data_type, t.BooleanType) else "")
    return shape
