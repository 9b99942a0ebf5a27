"""Generate SQL that tests the values of given types at any depth of a decoded body."""

from collections.abc import Iterator, Mapping

from pyspark.sql import types as t

from commitlake.pipelines.storage.store.sql_text import quoted_name

# SQL predicates by the type that they apply to. `{}` stands for the value.
Predicates = Mapping[type[t.DataType], str]


def any_value_sql(data_type: t.DataType, value: str, predicates: Predicates) -> str:
    """Return SQL that is true if any value within the expression `value` satisfies the predicate for its type.

    The result is empty if `data_type` contains none of those types.
    """
    return " OR ".join(_conditions(data_type, value, predicates))


def _conditions(data_type: t.DataType, value: str, predicates: Predicates) -> Iterator[str]:
    if type(data_type) in predicates:
        yield predicates[type(data_type)].format(value)
    elif isinstance(data_type, t.StructType):
        for field in data_type:
            yield from _conditions(field.dataType, f"{value}.{quoted_name(field.name)}", predicates)
    elif isinstance(data_type, t.MapType):
        yield from _conditions(t.ArrayType(data_type.valueType), f"map_values({value})", predicates)
    elif isinstance(data_type, t.ArrayType):
        for condition in _conditions(data_type.elementType, "item", predicates):
            yield f"exists({value}, item -> {condition})"
