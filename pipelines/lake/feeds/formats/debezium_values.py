"""The Delta type of each field in a Debezium schema, and SQL that decodes its values."""

import base64
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from commitlake.pipelines.lake.feeds.formats.reader import DecodedValue
from commitlake.pipelines.lake.feeds.model import column_types as types
from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.column_types import ColumnType
from commitlake.pipelines.lake.feeds.model.events import Shape, ShapeField
from commitlake.pipelines.lake.feeds.model.source_table import SourceColumn
from commitlake.pipelines.storage.store.sql_text import text_literal

Schema = Mapping[str, Any]

_UNAVAILABLE = "__debezium_unavailable_value"
_IN_BASE64 = base64.b64encode(_UNAVAILABLE.encode()).decode()
_AS_NUMBERS = ",".join(map(str, _UNAVAILABLE.encode()))
_AS_UUID = "b68a35a7-17ad-35b3-af2a-ae46edb4545a"  # Java's UUID.nameUUIDFromBytes of the text
# A record has one of these if PostgreSQL has left out a large value that did not change.
PLACEHOLDERS = (_UNAVAILABLE, _IN_BASE64, _AS_NUMBERS, _AS_UUID)

_PRIMITIVES = {
    "int8": ColumnType("tinyint", "integer"),
    "int16": ColumnType("smallint", "integer"),
    "int32": ColumnType("int", "integer"),
    "int64": ColumnType("bigint", "integer"),
    "float": types.FLOAT,
    "float32": types.FLOAT,
    "double": types.DOUBLE,
    "float64": types.DOUBLE,
    "boolean": types.BOOLEAN,
    "string": types.TEXT,
    "bytes": types.BINARY,
}
# The digits after the second's point of each unit.
_UNITS = {"": 3, "Micro": 6, "Nano": 9}
_TIMES = {
    **{f"{unit}Timestamp": ColumnType("timestamp_ntz", "datetime", scale) for unit, scale in _UNITS.items()},
    **{f"{unit}Time": ColumnType("string", "time", scale) for unit, scale in _UNITS.items()},
    "ZonedTimestamp": ColumnType("timestamp", "instant", 6),
    "Date": types.DATE,
}
# RocketMQ Connect has logical types of its own, with the names and encodings of Kafka Connect's.
_LOGICAL_PACKAGES = ("io.debezium.", "org.apache.kafka.", "io.openmessaging.connector.")
_NUMBER = "#"
# The years 1 to 9999. PostgreSQL's infinities are beyond them.
_DAYS, _MICROS = "-719162 AND 2932896", "-62135596800000000 AND 253402300799999999"


def _logical_name(schema: Schema) -> str:
    name = str(schema.get("name", ""))
    return name.rpartition(".")[2] if name.startswith(_LOGICAL_PACKAGES) else ""


def with_marked_numbers(image: str, fields: Sequence[ShapeField]) -> str:
    """Return SQL that turns the decimals that are numbers in a row's JSON into marked strings. 1500 is also valid Base64."""
    decimals = (
        each for each in fields if "Decimal" in each.encoding and each.type.family in ("decimal", "other")
    )
    names = sorted({re.escape(json.dumps(each.name, ensure_ascii=False)) for each in decimals})
    if not names:
        return image
    pattern = text_literal(f"([{{,](?:{'|'.join(names)}):)(-?[0-9][^,}}]*)")
    return f"""regexp_replace({image}, {pattern}, concat('$', '1"{_NUMBER}', '$', '2"'))"""


def field_type(schema: Schema) -> ColumnType:
    """Return the type of a field. Structures that Delta has no type for, such as geometries, are kept as JSON."""
    name, parameters = _logical_name(schema), schema.get("parameters") or {}
    if name in _TIMES:
        return _TIMES[name]
    if name == "Decimal":
        precision = parameters.get("connect.decimal.precision", types.MAX_PRECISION)
        return types.decimal_type(int(precision), int(parameters["scale"]))
    if name == "VariableScaleDecimal":
        return types.UNBOUNDED_DECIMAL
    if name == "Bits":
        return types.bits_type(int(parameters["length"]))
    if name == "Json":
        return ColumnType("string", "json")
    if schema["type"] == "array":
        return ColumnType(f"array<{field_type(schema['items']).sql}>", "other")
    return _PRIMITIVES.get(schema["type"], ColumnType("string", "other"))


def decode(text: str, shown: ShapeField, column: SourceColumn, shape: Shape, zone: str) -> DecodedValue:
    schema, kind, is_mysql = json.loads(shown.encoding), shown.type, shape.is_mysql
    is_unsigned = is_mysql and column.is_unsigned and kind.family == "integer" and kind.sql == "bigint"
    is_optional, is_null, doubts = schema.get("optional", True), "false", {}

    def value(of: str) -> str:
        if not is_unsigned:
            return _value(of, schema)
        unsigned = types.UNSIGNED_BIGINT.sql
        return (
            f"try_cast(try_cast({of} AS {unsigned}) + IF(startswith({of}, '-'), {2**64}BD, 0) AS {unsigned})"
        )

    sql = value(text)
    if is_mysql and kind.family == "instant":  # MySQL's range starts a second later
        is_null = f"{sql} <=> timestamp_micros(0)"
        sql = f"nullif({sql}, timestamp_micros(0))"
    elif is_mysql and kind.family in ("date", "datetime") and not is_optional:
        doubts[problems.ZERO_DATE] = f"{text} = '0'"
    elif is_mysql and (kind.family, kind.sql) == ("integer", "bigint") and column.declared is None:
        doubts[problems.SIGN] = f"startswith({text}, '-')"
    default = schema.get("default") if is_optional else None
    if default is not None:
        mark = _NUMBER if kind.family == "decimal" and isinstance(default, int | float) else ""
        default = value(text_literal(default if isinstance(default, str) else mark + json.dumps(default)))
    placeholders = [] if is_mysql else list(map(text_literal, _placeholders(schema)))
    is_placeholder = f"{text} IN ({', '.join(placeholders)})" if placeholders else "false"
    result = types.UNSIGNED_BIGINT if is_unsigned else kind
    return DecodedValue(sql, result.sql, is_null, is_placeholder, doubts, default)


def _placeholders(schema: Schema) -> list[str]:
    as_map = f'{{"{_UNAVAILABLE}":"{_UNAVAILABLE}"}}'
    return {
        "string": [_UNAVAILABLE, as_map],
        "map": [as_map],
        "bytes": [_IN_BASE64],
        "array": [f'["{_UNAVAILABLE}"]', f'["{_IN_BASE64}"]', f"[{_AS_NUMBERS}]", f'["{_AS_UUID}"]'],
    }.get(schema["type"], [])


def _value(text: str, schema: Schema, depth: int = 0) -> str:
    kind, number = field_type(schema), f"try_cast({text} AS bigint)"
    micros = f"try_multiply({number}, 1000)" if kind.scale == 3 else number
    micros = f"IF({number} % 1000 = 0, {number} DIV 1000, NULL)" if kind.scale == 9 else micros
    match kind.family:
        case "date":
            return f"IF({number} BETWEEN {_DAYS}, date_from_unix_date(int({number})), NULL)"
        case "datetime":
            return f"IF({micros} BETWEEN {_MICROS}, CAST(timestamp_micros({micros}) AS timestamp_ntz), NULL)"
        case "time":
            parts = f"abs(us) DIV 3600000000, abs(us) DIV 60000000 % 60, abs(us) DIV 1000000 % 60, abs(us) % {10**6}"
            clock = f"format_string('%s%02d:%02d:%02d.%06d', IF(us < 0, '-', ''), {parts})"
            return _let("us", micros, f"IF(us IS NULL, NULL, {clock})")
        case "decimal" if kind != types.UNBOUNDED_DECIMAL:
            return f"IF(startswith({text}, '{_NUMBER}'), {_number(f'substr({text}, 2)', kind)}, {_decimal(text, kind)})"
        case "decimal":
            return _decimal(text, kind)
        case "bits":
            return f"try_cast({_unsigned_digits(_big_endian(_hex(text)))} AS {kind.sql})"
        case "binary":
            return f"try_to_binary({text}, 'base64')"
        case "boolean" if schema["type"] == "bytes":
            return f"{_hex(text)} RLIKE '[^0]'"
    if schema["type"] == "array":
        return _array(text, schema, depth)
    return text if kind.sql == "string" else f"try_cast({text} AS {kind.sql})"


def _array(text: str, schema: Schema, depth: int) -> str:
    item = f"item{depth}"
    items, decoded = f"from_json({text}, 'array<string>')", _value(item, schema["items"], depth + 1)
    if _logical_name(schema["items"]) == "Decimal":
        numbers = f"regexp_replace({text}, '(-?[0-9][-+.0-9E]*)', concat('\"{_NUMBER}', '$', '1\"'))"
        items = f"""from_json(IF(contains({text}, '"'), {text}, {numbers}), 'array<string>')"""
    is_unfit = f"exists({items}, {item} -> {item} IS NOT NULL AND ({decoded}) IS NULL)"
    return f"IF({is_unfit}, NULL, transform({items}, {item} -> {decoded}))"


def _let(name: str, value: str, body: str) -> str:
    """Evaluate `value` once, for a `body` that reads it as `name`."""
    return f"transform(array({value}), {name} -> {body})[0]"


def _hex(text: str) -> str:
    return f"hex(try_to_binary({text}, 'base64'))"


def _big_endian(digits: str) -> str:
    return f"concat('00', array_join(reverse(regexp_extract_all({digits}, '..', 0)), ''))"


def _number(text: str, kind: ColumnType) -> str:
    """Read a JSON number. One with an exponent, or with more digits than Spark's decimals, has passed through a double."""
    is_rounded = f"{text} RLIKE '[.][0-9]{{14,}}E'"
    if kind.sql == "string":
        return f"IF({text} RLIKE '^-?[0-9]+$' AND {kind.scale <= 0}, {text}, NULL)"
    return f"IF({is_rounded}, NULL, try_cast({text} AS {kind.sql}))"


def _decimal(text: str, kind: ColumnType) -> str:
    """Decode the Base64 of an unscaled value, which is big-endian two's complement."""
    scale = str(kind.scale)
    if kind == types.UNBOUNDED_DECIMAL:
        text, scale = (
            f"get_json_object({text}, '$.value')",
            f"try_cast(get_json_object({text}, '$.scale') AS int)",
        )
    is_negative = "left(bytes, 1) >= '8'"
    short = f"conv(lpad(bytes, 16, IF({is_negative}, 'F', '0')), 16, -10)"
    inverted = "translate(bytes, '0123456789ABCDEF', 'FEDCBA9876543210')"
    magnitude = _long_digits(f"IF({is_negative}, {inverted}, bytes)", f"IF({is_negative}, 1L, 0L)")
    long = f"concat(IF({is_negative}, '-', ''), {magnitude})"
    signed = _let("bytes", f"nullif({_hex(text)}, '')", f"IF(length(bytes) > 16, {long}, {short})")
    if kind.sql != "string":
        return f"try_cast(concat({signed}, 'E{-kind.scale}') AS {kind.sql})"
    digits = f"lpad(ltrim('-', n), greatest(length(ltrim('-', n)), {scale} + 1), '0')"
    with_point = f"concat(left({digits}, length({digits}) - {scale}), '.', right({digits}, {scale}))"
    plain = f"IF({scale} > 0, {with_point}, concat(ltrim('-', n), repeat('0', -({scale}))))"
    return _let("n", signed, f"concat(IF(startswith(n, '-'), '-', ''), {plain})")


def _unsigned_digits(digits: str) -> str:
    long = _long_digits("bytes", "0L")
    return _let("bytes", digits, f"IF(length(ltrim('0', bytes)) > 16, {long}, conv(bytes, 16, 10))")


def _long_digits(hexadecimal: str, addend: str) -> str:
    """Convert a hexadecimal number of any length to decimal text, by long multiplication in base one billion."""
    base, carry = 10**9, f"IF(place = 0, bigint(conv(byte, 16, 10)), get(limbs, place - 1) * 256 DIV {10**9})"
    # Each step carries only once, so a limb can exceed the base until the last pass.
    limbs = f"""aggregate(
        regexp_extract_all({hexadecimal}, '..', 0), array_repeat(0L, int(length({hexadecimal}) DIV 7 + 2)),
        (limbs, byte) -> transform(limbs, (limb, place) -> limb * 256 % {base} + {carry}))"""
    text = f"""aggregate({limbs}, named_struct('carry', {addend}, 'digits', ''), (done, limb) -> named_struct(
        'carry', (limb + done.carry) DIV {base},
        'digits', concat(lpad((limb + done.carry) % {base}, 9, '0'), done.digits))).digits"""
    return f"regexp_replace({text}, '^0+(?=.)', '')"
