"""Convert input values to their target types. A value is converted exactly or rejected, never rounded or guessed."""

from collections.abc import Mapping
from typing import NamedTuple

from pyspark.sql import Column
from pyspark.sql import functions as F
from pyspark.sql.types import (
    ArrayType,
    DataType,
    DoubleType,
    FloatType,
    FractionalType,
    MapType,
    NullType,
    NumericType,
    StringType,
    StructField,
    StructType,
    TimestampType,
    VariantType,
)

from commitlake.pipelines.times import JSON_TIME_FORMATS

NESTED_TYPES = (ArrayType, MapType, StructType, VariantType)

# `3.0` and `3.00` are 3, but `3.000` may have a thousands separator.
_ZERO_FRACTION = r"\A\s*([+-]?\d{1,15})\.00?\s*\z"
_EXPONENT = r"\A\s*[+-]?\d+(?:\.\d*)?[eE]\+?\d+\s*\z"
# `5.000E+03` shows every digit of 5000, but `5.00E+03` may be a rounded 5004. A spreadsheet keeps only 15 digits.
_EXACT_EXPONENT = r"\A\s*[+-]?(?:\d{{1,15}}(?:\.0*)?[eE]\+?0+|{})\s*\z".format(
    "|".join(rf"\d{{1,{15 - power}}}\.\d{{{power}}}0*[eE]\+?0*{power}" for power in range(1, 15))
)
_ISO_TIME = (
    r"\A\s*(\d{4}-\d\d-\d\d)(?:[T ](\d\d:\d\d)(:\d\d(?:\.\d{1,9})?)? ?(Z|UTC|[+-]\d\d(?::?\d\d)?)?)?\s*\z"
)
_JSON_OPTIONS = {"ignoreNullFields": "false", **JSON_TIME_FORMATS}


class ConvertedValue(NamedTuple):
    """A converted column, and an error message that is null for the rows in which the conversion succeeded."""

    value: Column
    problem: Column


def valid(value: Column) -> ConvertedValue:
    """Pair a column with a null error message, for a conversion that cannot fail."""
    return ConvertedValue(value, F.lit(None).cast("string"))


def plain_type(kind: DataType) -> DataType:
    """Replace each collated string and each untyped null, which Parquet cannot store, with a plain string.

    A collation would apply to the put's own comparisons and hashes, whereas the store compares bytes.
    """
    match kind:
        case NullType() | StringType():
            return StringType()
        case ArrayType():
            return ArrayType(plain_type(kind.elementType), kind.containsNull)
        case MapType():
            return MapType(plain_type(kind.keyType), plain_type(kind.valueType), kind.valueContainsNull)
        case StructType():
            return StructType(
                [
                    StructField(each.name, plain_type(each.dataType), each.nullable, each.metadata)
                    for each in kind
                ]
            )
    return kind


def whole_number(name: str, column: Column, kind: DataType, target: str) -> ConvertedValue:
    """Convert numbers or text to the integer type `target`. Fractions and overflows are errors."""
    if isinstance(kind, StringType):
        plain = F.when(column.contains("."), F.regexp_replace(column, _ZERO_FRACTION, "$1")).otherwise(column)
        scientific = F.when(column.rlike(_EXACT_EXPONENT), column.try_cast("double"))
        value = F.coalesce(plain.try_cast(target), scientific.try_cast(target))
    elif isinstance(kind, FractionalType):
        # A truncated fraction shows when the result is cast back.
        value = F.when(column.try_cast(target).try_cast(kind) == column, column.try_cast(target))
    else:
        value = (column if isinstance(kind, NumericType) else F.lit(None)).try_cast(target)
    found = column.cast("string") if isinstance(kind, NumericType) else quoted(column)
    expected = f"expected a whole number of type {target}"
    advice = _number_advice(column, expected) if isinstance(kind, StringType) else F.lit(expected)
    message = F.format_string(f"{name} is %s; %s", found, advice)
    return ConvertedValue(value, F.when(column.isNotNull() & value.isNull(), message))


def _number_advice(text: Column, expected: str) -> Column:
    """Return the advice for text that is not a valid whole number."""
    rounded = f"{expected}. Its exponent may hide rounded digits, so save the column with all digits and no exponent"
    return F.when(text.rlike(_EXPONENT) & ~text.rlike(_EXACT_EXPONENT), rounded).otherwise(expected)


def epoch_time(
    name: str, column: Column, kind: DataType, zone: str | None, *, in_micros: bool = False
) -> ConvertedValue:
    """Convert a timestamp or ISO 8601 text to epoch milliseconds, or to microseconds with `in_micros`.

    A value that is already a whole number is kept unchanged.

    Args:
        zone: The time zone of values without an offset. If None, they are errors.
    """
    since_epoch = F.unix_micros if in_micros else F.unix_millis
    if isinstance(kind, TimestampType):
        return valid(since_epoch(column))
    text = column.cast("string")

    def part(group: int, default: str | None) -> Column:
        found = F.regexp_extract(text, _ISO_TIME, group)
        return F.when(found != "", found).otherwise(default)

    iso = F.concat(part(1, None), F.lit("T"), part(2, "00:00"), part(3, ":00"), F.lit(" "), part(4, zone))
    number = whole_number(name, text, StringType(), "long").value
    value = F.when(F.substring(text, 5, 1) == "-", since_epoch(iso.try_cast("timestamp"))).otherwise(number)
    expected = "expected a whole number of milliseconds, or an ISO time such as 2026-09-21T14:13:20Z"
    advice = F.when(
        text.rlike(_ISO_TIME) & part(4, zone).isNull(),
        "it has no time zone, so add an offset or pass --time-zone",
    ).otherwise(_number_advice(text, expected))
    message = F.format_string(f"{name} is %s; %s", quoted(text), advice)
    return ConvertedValue(value, F.when(text.isNotNull() & value.isNull(), message))


def quoted(value: Column) -> Column:
    """Quote a value for an error message, so that surrounding spaces show and it fits on one line. Null stays null."""
    escaped = value.cast("string")
    for character, escape in (("\n", r"\n"), ("\r", r"\r"), ("\t", r"\t")):
        escaped = F.replace(escaped, F.lit(character), F.lit(escape))
    return F.concat(F.lit('"'), escaped, F.lit('"'))


def as_text(column: Column, kind: DataType) -> Column:
    """Render a value as text: nested values as JSON, and floats without `.0` or a needless exponent.

    pandas stores integers as floats if any is missing, and marks the missing ones as NaN, which becomes null.
    """
    if isinstance(kind, ArrayType | MapType | StructType):
        return F.to_json(column, _JSON_OPTIONS)
    text = column.cast("string")
    if not isinstance(kind, FloatType | DoubleType):
        return text
    plain = F.regexp_replace(text.try_cast("decimal(38,21)").cast("string"), r"\.?0+\z", "")
    is_ordinary = (column == 0) | F.abs(column).between(1e-4, 1e16)
    return F.when(is_ordinary, plain).when(~F.isnan(column), text)


def has_lost_digits(column: Column, kind: DataType) -> Column:
    """Test whether a float is so large that an integer id stored in it may have been rounded."""
    if not isinstance(kind, FloatType | DoubleType):
        return F.lit(False)
    return ~F.isnan(column) & (F.abs(column) >= float(2**24 if isinstance(kind, FloatType) else 2**53))


def identifier(name: str, column: Column, kind: DataType) -> ConvertedValue:
    """Render an id as text, rejecting a float that may already have been rounded."""
    return ConvertedValue(as_text(column, kind), F.when(has_lost_digits(column, kind), _lost_digits(name)))


def _lost_digits(name: str) -> str:
    return f"{name} is a floating-point number too large to be exact; write the column as strings or integers"


def key_words(keys: Column, kind: DataType) -> ConvertedValue:
    """Convert one key or a list of keys to RocketMQ's space-separated form."""
    if isinstance(kind, VariantType):
        words = F.try_variant_get(keys, "$", "array<string>")
        return valid(F.coalesce(F.array_join(words, " "), F.try_variant_get(keys, "$", "string")))
    if not isinstance(kind, ArrayType):
        return identifier("keys", keys, kind)
    element = kind.elementType
    if not isinstance(element, FloatType | DoubleType):
        return valid(F.array_join(keys.cast("array<string>"), " "))
    return ConvertedValue(
        F.array_join(F.transform(keys, lambda key: as_text(key, element)), " "),
        F.when(F.exists(keys, lambda key: has_lost_digits(key, element)), _lost_digits("keys")),
    )


def single_tag(tags: Column) -> ConvertedValue:
    """Take the only element of a list of tags."""
    return ConvertedValue(
        F.get(tags, 0), F.when(F.size(tags) > 1, "tags is a list of several values; a message has one tag")
    )


def row_as_json(fields: Mapping[str, Column]) -> Column:
    """Serialize columns as a JSON object, including nulls. Binary values become base64."""
    return F.to_json(F.struct(*[value.alias(name) for name, value in fields.items()]), _JSON_OPTIONS)
