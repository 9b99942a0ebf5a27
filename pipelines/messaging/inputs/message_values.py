"""Give each message column its target type, whichever format and type it arrived in."""

from collections.abc import Mapping

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import (
    ArrayType,
    BinaryType,
    DataType,
    DateType,
    DayTimeIntervalType,
    FractionalType,
    IntegralType,
    MapType,
    NullType,
    NumericType,
    StringType,
    StructType,
    TimestampNTZType,
    TimestampType,
    VariantType,
)

from commitlake.pipelines.engine.spark_internals.jvm import per_application_by
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.column_names import MESSAGE_COLUMNS
from commitlake.pipelines.messaging.inputs.json_text import protect_decimals, restore_decimals
from commitlake.pipelines.messaging.inputs.kafka import (
    HEADERS_TYPE,
    TOMBSTONE_PROPERTY,
    as_property,
    header_properties,
    paired_headers,
)
from commitlake.pipelines.messaging.inputs.messages import MessageInput
from commitlake.pipelines.messaging.inputs.values import (
    NESTED_TYPES,
    ConvertedValue,
    as_text,
    epoch_time,
    has_lost_digits,
    identifier,
    key_words,
    single_tag,
    valid,
    whole_number,
)
from commitlake.pipelines.storage.rocketmq.record import java_hash

_NUMBERS = {
    "queue_id": "int", "flag": "int", "sys_flag": "int", "delay_level": "int",
    "born_timestamp": "long", "arrival": "long", "delay_ms": "long", "deliver_at_ms": "long",
}  # fmt: skip
_TIMES = ("born_timestamp", "deliver_at_ms", "arrival")


def with_typed_columns(rows: DataFrame, source: MessageInput) -> DataFrame:
    """Cast the message columns to their stored types, and add `shard` (the sharding key's hash) and `value_problem`.

    A value that cannot be converted becomes null, and `value_problem` describes the row's first one.

    Raises:
        BadInput: If a column's type cannot hold a valid value.
    """
    typed = rows.withColumns(_typed_columns(rows.schema, source))
    return _with_empty_tombstones(typed, source) if source.options.tombstones == "empty" else typed


@per_application_by(
    lambda schema, source: (schema.json(), source.columns, source.is_kafka, repr(source.options))
)
def _typed_columns(schema: StructType, source: MessageInput) -> dict[str, Column]:
    columns, problems = {}, []
    for name in (name for name in MESSAGE_COLUMNS.names if name in source.columns):
        column, kind = F.col(name), schema[name].dataType
        if isinstance(kind, NullType):
            column, kind = column.cast("string"), StringType()
        if name == "sharding_key":
            columns["shard"], problem = _shard(column, kind)
            # A selector receives the key as text.
            columns[name] = as_text(column, kind) if isinstance(kind, FractionalType) else column
        elif name == "keys" and source.is_kafka and isinstance(kind, StringType | BinaryType):
            columns[name], problem = valid(as_property(column))
        elif name == "properties":
            columns[name], problem = _properties(column, kind, source.is_kafka)
        else:
            columns[name], problem = _converted(name, column, kind, source.options.time_zone)
        problems.append(problem)
    if "cancel_unique_key" in columns:
        columns["cancel_unique_key"] = F.nullif(columns["cancel_unique_key"], F.lit(""))
    if source.options.topic_map:
        columns["topic"] = _mapped_topic(columns["topic"], source.options.topic_map)
    return {**columns, "value_problem": F.coalesce(*problems)}


def _mapped_topic(topic: Column, names: Mapping[str, str]) -> Column:
    """Rename the listed topics. In the others, replace each dot if `.` is listed."""
    others = F.replace(topic, F.lit("."), F.lit(names["."])) if "." in names else topic
    renamed = F.create_map(*[F.lit(name) for pair in names.items() for name in pair])
    return F.coalesce(F.try_element_at(renamed, topic), others)


def _with_empty_tombstones(rows: DataFrame, source: MessageInput) -> DataFrame:
    """Give rows without a body an empty one, and a property that tells them from messages that were empty."""
    body, properties = "body" if "body" in source.columns else "body_base64", F.col("properties")
    others = F.map_filter(
        F.coalesce(properties, F.create_map().cast("map<string,string>")),
        lambda name, _: name != TOMBSTONE_PROPERTY,
    )
    marked = F.map_concat(others, F.create_map(F.lit(TOMBSTONE_PROPERTY), F.lit("true")))
    return rows.withColumns(
        {
            body: F.when(source.is_tombstone, F.lit("").cast(rows.schema[body].dataType)).otherwise(
                F.col(body)
            ),
            "properties": F.when(source.is_tombstone, marked).otherwise(properties),
        }
    )


def _converted(name: str, column: Column, kind: DataType, zone: str | None) -> ConvertedValue:
    if name in _NUMBERS:
        return _number(name, column, kind, zone)
    if name == "keys":
        return key_words(column, kind)
    if name == "priority":  # whether it must be a number depends on the row's topic
        return valid(as_text(column, kind))
    if name == "deliver_through":
        if isinstance(kind, ArrayType):
            return valid(F.array_join(column.cast("array<string>"), ","))
        return valid(F.regexp_replace(as_text(column, kind), r"\A\s*\[|\]\s*\z", ""))
    if isinstance(kind, StringType) or (name == "body" and isinstance(kind, BinaryType)):
        return valid(column)
    if name == "body":
        if not isinstance(kind, NESTED_TYPES):
            raise _wrong_type(name, kind, "text or binary")
        return valid(as_text(column, kind))
    if name == "tags" and isinstance(kind, ArrayType):
        tag = single_tag(column)
        return tag._replace(value=as_text(tag.value, kind.elementType))
    if isinstance(kind, NESTED_TYPES):
        raise _wrong_type(name, kind, "text")
    return identifier(name, column, kind)


def _number(name: str, column: Column, kind: DataType, zone: str | None) -> ConvertedValue:
    if kind.simpleString() == {"long": "bigint"}.get(_NUMBERS[name], "int"):
        return valid(column)
    if name in _TIMES and isinstance(kind, StringType | TimestampType | TimestampNTZType | DateType):
        if zone is None and isinstance(kind, TimestampNTZType | DateType):
            raise _wrong_type(name, kind, "a timestamp with a time zone. Pass the zone with --time-zone")
        # arrival only orders rows, so it keeps microseconds.
        return epoch_time(name, column, kind, zone, in_micros=name == "arrival")
    if name == "delay_ms" and isinstance(kind, DayTimeIntervalType):
        # Rounded up, so that the message is never early.
        return valid(F.ceil(column.cast("interval second").cast("decimal(19,6)") * 1_000).cast("long"))
    if not isinstance(kind, StringType | NumericType):
        raise _wrong_type(name, kind, "whole numbers")
    return whole_number(name, column, kind, _NUMBERS[name])


def _properties(column: Column, kind: DataType, is_kafka: bool) -> ConvertedValue:
    """Convert a map, JSON text, a struct (a pandas column of dicts) or Kafka headers to a map of strings."""
    if is_kafka and isinstance(kind, MapType) and isinstance(kind.valueType, StringType | BinaryType):
        return valid(header_properties(F.map_entries(column).cast(HEADERS_TYPE)))
    if isinstance(kind, MapType) and isinstance(kind.keyType, StringType):
        if isinstance(kind.valueType, StringType):
            return valid(column)
        return valid(F.transform_values(column, lambda _, value: as_text(value, kind.valueType)))
    if isinstance(kind, StringType):
        parsed = F.from_json(protect_decimals(column), "map<string,string>")
        parsed = F.transform_values(parsed, lambda _, value: restore_decimals(value))
        is_malformed = parsed.isNull()
        if is_kafka:
            is_list, items = column.startswith("["), F.from_json(column, "array<string>")
            is_malformed = F.when(is_list, F.coalesce(F.size(items) % 2, F.lit(1)) != 0).otherwise(
                is_malformed
            )
            parsed = header_properties(
                F.when(is_list, paired_headers(items)).otherwise(F.map_entries(parsed))
            )
        return ConvertedValue(
            parsed, F.when(column.isNotNull() & is_malformed, "properties: expected an object of strings")
        )
    if isinstance(kind, StructType):
        values = F.array(*[as_text(column[field.name], field.dataType) for field in kind])
        present = F.map_filter(
            F.map_from_arrays(F.lit(kind.names), values), lambda _, value: value.isNotNull()
        )
        return valid(F.when(column.isNotNull(), present))
    if (
        isinstance(kind, ArrayType)
        and isinstance(kind.elementType, StructType)
        and kind.elementType.names == ["key", "value"]
    ):
        return valid(header_properties(column.cast(HEADERS_TYPE)))
    raise _wrong_type("properties", kind, "a map of strings")


def _wrong_type(name: str, kind: DataType, expected: str) -> BadInput:
    return BadInput(
        f"Input column {name} has the type {kind.simpleString()}; expected {expected}.",
        code="INPUT_COLUMN_TYPE",
    )


def _shard(key: Column, kind: DataType) -> ConvertedValue:
    """Compute Java's `hashCode` of a string or integer sharding key (docs/rocketmq/consume-filter-ha.md 1.4)."""
    expected = "sharding_key: expected a string or a whole number"
    if isinstance(kind, IntegralType):
        return valid(_integer_hash(key.cast("long")))
    if isinstance(kind, StringType | BinaryType):  # a Kafka key is binary
        return valid(F.when(key.isNotNull(), java_hash(key.cast("string"))))
    if isinstance(kind, VariantType):
        actual, text = F.schema_of_variant(key), F.try_variant_get(key, "$", "string")
        number = text.try_cast("long")
        shard = F.when(actual == "STRING", java_hash(text)).otherwise(_integer_hash(number))
        return ConvertedValue(
            shard, F.when(~actual.isin("STRING", "BIGINT", "VOID") & number.isNull(), expected)
        )
    number = F.when(~has_lost_digits(key, kind), whole_number("sharding_key", key, kind, "long").value)
    return ConvertedValue(_integer_hash(number), F.when(key.isNotNull() & number.isNull(), expected))


def _integer_hash(number: Column) -> Column:
    """Hash as Java does: a number that fits an Integer to itself, and a Long to the XOR of its halves."""
    fits = number.between(-(2**31), 2**31 - 1)
    halves = number.bitwiseXOR(F.shiftrightunsigned(number, 32)).bitwiseAND(F.lit(0xFFFFFFFF).cast("long"))
    signed = F.when(halves > 2**31 - 1, halves - F.lit(2**32)).otherwise(halves)
    return F.when(fits, number).otherwise(signed).cast("int")
