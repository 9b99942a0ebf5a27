"""The types of source columns, their Delta types, and which changes of type keep every value."""

import re
from dataclasses import dataclass
from typing import Literal

Family = Literal[
    "integer", "bits", "decimal", "float", "boolean", "text", "json", "enum", "set", "binary",
    "date", "datetime", "instant", "time", "other",
]  # fmt: skip

MAX_PRECISION = 38
_NUMBER = re.compile(r"(tiny|small|big)?int|decimal\(.*\)|float|double|boolean")
_LOSSLESS = {
    ("integer", "decimal"), ("integer", "text"), ("boolean", "integer"), ("enum", "text"), ("set", "text"),
    ("date", "datetime"),
}  # fmt: skip


@dataclass(frozen=True)
class ColumnType:
    """The type of a source column.

    Attributes:
        sql: The Delta type that holds all its values.
        scale: The digits after the point of a decimal or time, or the length of a padded binary. For other
            types, a rank that drops if a conversion can change values, as from DOUBLE to FLOAT.
        labels: The members of an ENUM or SET.
    """

    sql: str
    family: Family
    scale: int = 0
    labels: tuple[str, ...] = ()


TEXT = ColumnType("string", "text", 1)
BOOLEAN = ColumnType("boolean", "boolean")
BINARY = ColumnType("binary", "binary")
DATE = ColumnType("date", "date")
FLOAT, DOUBLE = ColumnType("float", "float", 1), ColumnType("double", "float", 2)
UNSIGNED_BIGINT = ColumnType("decimal(20,0)", "integer")
# PostgreSQL's `numeric` without a precision has up to this many digits after the point.
UNBOUNDED_DECIMAL = ColumnType("string", "decimal", 16_383)


def decimal_type(precision: int, scale: int) -> ColumnType:
    """Return the type of DECIMAL(precision, scale). One that exceeds Delta's decimals is stored as text.

    >>> [decimal_type(*each).sql for each in ((10, 2), (65, 30), (3, -2), (2, 5))]
    ['decimal(10,2)', 'string', 'decimal(5,0)', 'decimal(5,5)']
    """
    digits, kept = max(precision - min(scale, 0), scale), max(scale, 0)
    return ColumnType(f"decimal({digits},{kept})" if digits <= MAX_PRECISION else "string", "decimal", scale)


def bits_type(length: int) -> ColumnType:
    """Return the type of BIT(length), whose values are unsigned integers."""
    if length == 1:
        return BOOLEAN
    return ColumnType("bigint" if length < 64 else UNSIGNED_BIGINT.sql if length == 64 else "string", "bits")


def keeps_values(old: ColumnType, new: ColumnType) -> bool:
    """Return whether the database and `converted` agree on every value when a column changes its type."""
    if old.family != new.family:
        return (old.family, new.family) in _LOSSLESS
    match old.family:
        case "enum":
            return set(old.labels) <= set(new.labels)
        case "set":
            return tuple(label for label in new.labels if label in old.labels) == old.labels
        case "binary":
            return new.scale in (0, old.scale)
        case "other":
            return old.sql == new.sql
    return new.scale >= old.scale


def converted(value: str, old: str, new: str) -> str:
    """Return SQL that converts a value between two Delta types, or to NULL if it does not fit."""
    if old == new:
        return value
    if new.startswith("array"):
        return f"CAST(NULL AS {new})"
    if not (_NUMBER.fullmatch(old) and _NUMBER.fullmatch(new)):
        value = f"try_validate_utf8(CAST({value} AS STRING))"
    return f"try_cast({value} AS {new})"
