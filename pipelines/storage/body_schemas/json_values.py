"""Generate SQL that converts the text of a JSON value to its column type, and checks that nothing was lost or guessed."""

from collections.abc import Iterator

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.conversion import ROUNDING_ADVICE, Check, Scalar, Slot
from commitlake.pipelines.storage.body_schemas.json_text import (
    HALF_PAIR,
    MARK,
    matches,
    replaced,
    unmarked_sql,
)
from commitlake.pipelines.storage.body_schemas.options import BodyOptions, EpochUnit

_FROM_TEXT = (
    t.StringType,
    t.BooleanType,
    t.NumericType,
    t.BinaryType,
    t.DateType,
    t.TimestampType,
    t.TimestampNTZType,
    t.AnsiIntervalType,
)
# The patterns have no backslash or dollar sign, which keeps them short in SQL. (?!.) is the end of the text.
# Java takes minutes to scale a number with millions of digits, or with such an exponent.
_DECIMAL = f"^({MARK})?[-+]?[0-9.]{{1,999}}([eE][-+]?[0-9]{{1,3}})?(?!.)"
# The strings that `quoted_numbers` accepts. Text such as "007", "-0" or "12e3" is more likely to be a code.
QUOTED_NUMBER = "(?:0|-?[1-9][0-9]*|-0(?=[.]))(?:[.][0-9]+)?"
_NOT_FINITE = "'NaN', 'Infinity', '+Infinity', '-Infinity', '+INF', '-INF'"
# Spark itself would complete "2026" or "10:30", and read the abbreviation CST as Chicago.
_DATE = "^[-+]?[0-9]{4,5}-[0-9]{1,2}-[0-9]{1,2}"
_TIME = "[T ][0-9]{1,2}(:[0-9]{1,2}){1,2}([.][0-9]*)?"
_ZONE = " ?(Z|UTC|GMT|(UTC|GMT)?[-+][0-9:]+|[A-Za-z]+/[-+/A-Za-z0-9_]+)"
LOCAL_TIME, ZONED_TIME = f"{_DATE}({_TIME})?(?!.)", f"{_DATE}{_TIME}{_ZONE}(?!.)"
_MIDNIGHT = f"{_DATE}([T ]00:00[0:.]*({_ZONE})?)?(?!.)"
_BELOW_MICROSECONDS = "[.][0-9]{6}0*[1-9]"
FRACTION_DIGITS: dict[str, int] = {
    EpochUnit.seconds: 6,
    EpochUnit.milliseconds: 3,
    EpochUnit.microseconds: 0,
}
_DAY_US = 86400 * 10**6


def parsed_type(data_type: t.DataType) -> t.DataType:
    """Return the type for `from_json`, with STRING for each value that `convert_value` converts from its text."""
    if isinstance(data_type, t.StructType):
        return t.StructType([t.StructField(field.name, parsed_type(field.dataType)) for field in data_type])
    if isinstance(data_type, t.ArrayType):
        return t.ArrayType(parsed_type(data_type.elementType))
    if isinstance(data_type, t.MapType):
        return t.MapType(data_type.keyType, parsed_type(data_type.valueType))
    return t.StringType() if isinstance(data_type, _FROM_TEXT) else data_type


def convert_value(options: BodyOptions, slot: Slot) -> Scalar:
    """Convert one value that was parsed as `parsed_type`."""
    raw, target = slot.raw, slot.target
    name = target.simpleString()
    match target:
        case t.StringType():
            return _string(slot)
        case t.BooleanType():
            return _typed(slot, f"CASE {raw} WHEN '{MARK}true' THEN true WHEN '{MARK}false' THEN false END")
        case t.IntegralType():
            return _typed(slot, f"try_cast({_number(raw, options)} AS {name})")
        case t.FloatType() | t.DoubleType():
            return _floating_point(slot, options)
        case t.DecimalType():
            return _decimal(slot, target.scale, options)
        case t.BinaryType():
            return _typed(slot, f"try_to_binary({raw}, 'base64')")
        case t.DateType():
            return _typed(slot, f"try_cast(IF({matches(raw, _MIDNIGHT)}, {raw}, NULL) AS DATE)")
        case t.TimestampNTZType():
            sql = f"try_cast(IF({matches(raw, LOCAL_TIME)}, {raw}, NULL) AS TIMESTAMP_NTZ)"
            return _typed(slot, sql, *_truncation(slot, matches(raw, _BELOW_MICROSECONDS), options))
        case t.TimestampType():
            return _timestamp(slot, options)
        case t.AnsiIntervalType():
            return _typed(slot, f"try_cast({raw} AS {name})")
        case t.VariantType():
            text = f"to_json({raw})"
            sql = f"IF(contains({text}, '{HALF_PAIR}'), NULL, try_parse_json({unmarked_sql(text)}))"
            return _typed(slot, sql, found=text)
    return Scalar(raw)


def _string(slot: Slot) -> Scalar:
    raw = slot.raw
    text = (
        f"IF(contains({raw}, '{MARK}'), IF(contains({raw}, '{HALF_PAIR}'), NULL, {unmarked_sql(raw)}), {raw})"
    )
    sql = text if slot.target == t.StringType() else f"CAST({text} AS {slot.target.simpleString()})"
    return Scalar(sql, [Check(slot.is_rejected, "has half of a surrogate pair", raw, is_null=True)])


def _typed(slot: Slot, sql: str, *checks: Check, found: str | None = None) -> Scalar:
    """Build the conversion `sql`, which is NULL for a value of another type."""
    problem = f"is not of type {slot.target.simpleString()}"
    return Scalar(sql, [Check(slot.is_rejected, problem, found or slot.raw, is_null=True), *checks])


def _unquoted(raw: str, otherwise: str = "NULL") -> str:
    """Return SQL for the text of a number or boolean, and `otherwise` for any other value."""
    return f"IF(startswith({raw}, '{MARK}'), substr({raw}, {len(MARK) + 1}), {otherwise})"


def _number(raw: str, options: BodyOptions, otherwise: str = "NULL") -> str:
    """Like `_unquoted`, but also for a quoted number if the options allow that."""
    if options.quoted_numbers:
        is_number = matches(raw, rf"^{QUOTED_NUMBER}\z")
        otherwise = f"IF({is_number}, {raw}, {otherwise})"
    return _unquoted(raw, otherwise)


def _digits(number: str) -> str:
    """Return SQL for a number's significant digits. Rounding changes them, and a change of notation does not."""
    return f"btrim(replace(substring_index(upper({number}), 'E', 1), '.'), '+-0{MARK.upper()}')"


def _floating_point(slot: Slot, options: BodyOptions) -> Scalar:
    """Convert to the nearest binary number, as JSON libraries do, but never alter an integer or leave the type's range."""
    raw, value, name = slot.raw, slot.value, slot.target.simpleString()
    sql = f"try_cast({_number(raw, options, f'IF({raw} IN ({_NOT_FINITE}), {raw}, NULL)')} AS {name})"
    is_extreme = f"abs({value}) IN (0, DOUBLE('inf')) AND {matches(raw, '^[^eE]*[1-9]')}"
    checks = [Check(is_extreme, f"is beyond the range of {name}", raw)]
    if not options.allow_rounding:
        bits = 53 if isinstance(slot.target, t.DoubleType) else 24
        is_long_integer = f"abs({value}) >= {2**bits} AND NOT {matches(raw, '[.eEI]|NaN')}"
        written = f"try_cast({_number(raw, options)} AS BIGINT)"
        is_exact = f"abs({value}) < {2**63} AND try_cast({value} AS BIGINT) = {written}"
        problem = f"is an integer that {name} would round; use DECIMAL or --allow-rounding"
        checks.append(Check(f"{is_long_integer} AND ({is_exact}) IS NOT TRUE", problem, raw))
    return _typed(slot, sql, *checks)


def _decimal(slot: Slot, scale: int, options: BodyOptions) -> Scalar:
    raw, name = slot.raw, slot.target.simpleString()
    typed = _typed(slot, f"try_cast(IF({matches(raw, _DECIMAL)}, replace({raw}, '{MARK}'), NULL) AS {name})")
    checks = [
        Check(f"{slot.is_rejected} AND {matches(raw, '^[-+0-9.]+,')}", "has a comma, which is ambiguous", raw)
    ]
    checks += typed.checks
    if not options.allow_rounding:
        may_be_rounded = matches(raw, f"[eE]|[.][0-9]{{{scale + 1}}}")
        is_rounded = f"{may_be_rounded} AND {_digits(raw)} != {_digits(f'STRING({slot.value})')}"
        checks.append(Check(is_rounded, f"has more decimal places than {name}; {ROUNDING_ADVICE}", raw))
    return Scalar(typed.sql, checks)


def _timestamp(slot: Slot, options: BodyOptions) -> Scalar:
    raw, zone, scale = slot.raw, options.time_zone, FRACTION_DIGITS[options.epoch_unit]
    is_number = f"startswith({raw}, '{MARK}')"
    number = f"try_cast(IF({matches(raw, _DECIMAL)}, {_unquoted(raw)}, NULL) AS DECIMAL(18, {scale}))"
    # .NET writes its unset time without an offset, and it is the same in every zone.
    zone_sql = "NULL" if zone is None else f"' {zone}'"
    suffix = "'Z'" if zone == "UTC" else f"IF(startswith({raw}, '0001-01-01'), 'Z', {zone_sql})"
    # Java omits zero seconds, and Spark accepts an offset only after the seconds.
    with_seconds = replaced(raw, "(?<=[T ][0-9]{2}:[0-9]{2})(?![0-9:])", ":00")
    text = (
        f"CASE WHEN {matches(raw, ZONED_TIME)} THEN {with_seconds} "
        f"WHEN {matches(raw, LOCAL_TIME)} THEN concat({_wall_clock(raw)}, {suffix}) END"
    )
    sql = f"IF({is_number}, timestamp_micros(BIGINT({number} * {10**scale})), try_cast({text} AS TIMESTAMP_LTZ))"
    is_finer = (
        f"IF({is_number}, {_digits(raw)} != {_digits(f'STRING(unix_micros({slot.value}))')}, "
        f"{matches(raw, _BELOW_MICROSECONDS)})"
    )
    too_large = f"is outside the years 1 to 9999 as epoch {options.epoch_unit}; see --epoch-unit"
    typed = _typed(slot, sql, *_truncation(slot, is_finer, options), *_clock_changes(slot, zone))
    is_too_large = f"{slot.is_rejected} AND {matches(raw, f'^{MARK}-?[0-9]')}"
    checks = [Check(is_too_large, too_large, raw)]
    if zone is None:
        is_local = f"{slot.is_rejected} AND {matches(raw, LOCAL_TIME)}"
        checks.append(Check(is_local, "has no UTC offset; record the schema with --time-zone", raw))
    return Scalar(sql, [*checks, *typed.checks])


def _wall_clock(raw: str) -> str:
    return f"STRING(try_cast({raw} AS TIMESTAMP_NTZ))"


def _truncation(slot: Slot, is_finer: str, options: BodyOptions) -> Iterator[Check]:
    if not options.allow_rounding:
        yield Check(is_finer, "is more precise than microseconds, which needs --allow-rounding", slot.raw)


def _clock_changes(slot: Slot, zone: str | None) -> Iterator[Check]:
    """Yield the check for a local time that a change of the zone's offset skips or repeats."""
    if zone is None or zone == "UTC" or zone.startswith(("+", "-")):
        return

    def local(micros: str) -> str:
        return f"unix_micros(from_utc_timestamp(timestamp_micros({micros}), '{zone}'))"

    instant = f"unix_micros({slot.value})"
    written = f"unix_micros(try_cast(concat({_wall_clock(slot.raw)}, 'Z') AS TIMESTAMP_LTZ))"
    # Spark chooses the first of two instants. The second would have the offset that applies a day later.
    second = f"({written} + {instant} + {_DAY_US} - {local(f'{instant} + {_DAY_US}')})"
    is_unclear = f"{local(instant)} != {written} OR {second} > {instant} AND {local(second)} = {written}"
    is_local = f"{matches(slot.raw, LOCAL_TIME)} AND NOT startswith({slot.raw}, '0001-01-01')"
    yield Check(f"{is_local} AND ({is_unclear})", f"is a time that {zone} skips or repeats", slot.raw)
