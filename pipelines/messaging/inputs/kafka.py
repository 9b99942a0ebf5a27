"""Encode Kafka's keys and headers, which are arbitrary bytes, as RocketMQ properties, which are non-blank text.

Ordinary text is unchanged. Any other value becomes `base64:` followed by its bytes in base64, and null becomes `base64:-`.
"""

from collections.abc import Callable

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.storage.rocketmq.properties import RESERVED_PROPERTIES

# Marks a message whose empty body stands for a null value.
TOMBSTONE_PROPERTY = "KAFKA_TOMBSTONE"
HEADERS_TYPE = "array<struct<key:string,value:string>>"

_PREFIX, _NULL = "base64:", "base64:-"
_NOT_TEXT = rf"\A{_PREFIX}|\A\s*+\z|[\x00-\x08\x0b\x0c\x0e-\x1f]"


def as_property(value: Column) -> Column:
    """Encode a string or binary value reversibly as property text. Null stays null."""
    text = value.cast("string")
    return F.when(_is_text(text), text).otherwise(_encoded(text))


def header_properties(headers: Column) -> Column:
    """Convert Kafka headers (HEADERS_TYPE) to a map of properties, in order.

    A reserved name is encoded like a binary one. So is a repeated name, which also gets its position, as in `#2`.
    """

    def entry(every: Column, header: Column, index: Column) -> Column:
        names = F.transform(every, lambda each: F.coalesce(each["key"], F.lit("")))
        name = F.coalesce(header["key"], F.lit(""))
        is_repeated = F.array_position(names, name) <= index
        key = (
            F.when(is_repeated, F.concat(_encoded(name), F.lit("#"), (index + 1).cast("string")))
            .when(name.isin(*RESERVED_PROPERTIES), _encoded(name))
            .otherwise(as_property(name))
        )
        return F.struct(key, F.coalesce(as_property(header["value"]), F.lit(_NULL)))

    entries = _let(
        headers, lambda every: F.transform(every, lambda header, index: entry(every, header, index))
    )
    return F.map_from_entries(entries)


def paired_headers(flat: Column) -> Column:
    """Convert kcat's `[name, value, name, value]` to HEADERS_TYPE."""

    def pairs(items: Column) -> Column:
        return F.transform(
            F.filter(items, lambda _, index: index % 2 == 0),
            lambda name, index: F.struct(name.alias("key"), F.get(items, index * 2 + 1).alias("value")),
        )

    return _let(flat, pairs)


def _let(value: Column, use: Callable[[Column], Column]) -> Column:
    """Evaluate `value` once. Spark would evaluate it for every element if a lambda in `use` referred to it directly."""
    return F.transform(F.array(value), use)[0]


def _is_text(text: Column) -> Column:
    return F.is_valid_utf8(text) & ~text.rlike(_NOT_TEXT)


def _encoded(text: Column) -> Column:
    # Spark breaks base64 into lines.
    return F.concat(F.lit(_PREFIX), F.translate(F.base64(text.cast("binary")), "\r\n", ""))
