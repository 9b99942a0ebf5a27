"""Read MySQL's column types and definitions, in any of their spellings."""

import re
from dataclasses import replace

from commitlake.pipelines.lake.feeds.formats.mysql_tokens import MysqlSyntaxError, TokenReader, tokenize
from commitlake.pipelines.lake.feeds.model import column_types as types
from commitlake.pipelines.lake.feeds.model.column_types import ColumnType
from commitlake.pipelines.lake.feeds.model.statements import ColumnDefinition

# The Delta types of the signed and the unsigned form.
_INTEGERS = {
    name: pair
    for names, pair in {
        "TINYINT INT1 BOOL BOOLEAN": ("tinyint", "smallint"),
        "SMALLINT INT2": ("smallint", "int"),
        "MEDIUMINT MIDDLEINT INT3 YEAR": ("int", "int"),
        "INT INTEGER INT4": ("int", "bigint"),
        "BIGINT INT8": ("bigint", types.UNSIGNED_BIGINT.sql),
        "SERIAL": (types.UNSIGNED_BIGINT.sql,) * 2,
    }.items()
    for name in names.split()
}
_UNSIZED = dict.fromkeys(("DOUBLE", "REAL", "FLOAT8"), types.DOUBLE) | {
    "DATE": types.DATE,
    "JSON": ColumnType("string", "json"),
}
_BYTES = re.compile(
    "VARBINARY|.*BLOB|GEOMETRY|GEOM(ETRY)?COLLECTION|(MULTI)?(POINT|LINESTRING|POLYGON)|VECTOR"
)
_CHARACTERS = re.compile("N?(VAR)?CHAR(ACTER)?|.*TEXT|LONG")
# The defaults that mean the same to MySQL and to a cast in Spark.
_LITERALS = {
    "integer": r"-?\d+",
    "bits": r"\d+",
    "boolean": "[01]",
    "decimal": r"-?\d+(\.\d*)?",
    "float": r"-?\d+(\.\d*)?([eE][-+]?\d+)?",
    "date": r"\d{4}-\d\d-\d\d",
    "datetime": r"\d{4}-\d\d-\d\d( \d\d:\d\d:\d\d(\.0*)?)?",
    "text": ".*",
    "set": "",
}


def parse_type(text: str) -> ColumnType:
    """Return the type that MySQL text such as `INT(10) unsigned` names.

    >>> [parse_type(text).sql for text in ("INT(10) unsigned", "NUMERIC(7,3)", "tinyint(1)", "float(53)")]
    ['bigint', 'decimal(7,3)', 'tinyint', 'double']
    """
    return _read_type(TokenReader(tokenize(text)))


def _read_type(tokens: TokenReader) -> ColumnType:
    tokens.accept("NATIONAL")
    name = tokens.name().upper()
    if tokens.accept("VARYING", "VARCHAR"):
        name = "VARCHAR"
    elif tokens.accept("VARBINARY"):
        name = "VARBINARY"
    tokens.accept("PRECISION")
    arguments = [part.take().value for part in (tokens.group() or TokenReader(())).split()]
    if name in ("ENUM", "SET"):
        labels = tuple(label.rstrip(" ") for label in arguments)
        return ColumnType("string", "enum" if name == "ENUM" else "set", labels=labels)
    if not all(re.fullmatch("[0-9]{1,10}", each) for each in arguments):
        raise MysqlSyntaxError(f"the size of {name} is not a number")
    sizes = [int(each) for each in arguments]
    if name in _INTEGERS:
        is_unsigned = any(token.keyword in ("UNSIGNED", "ZEROFILL") for token in tokens.rest)
        return ColumnType(_INTEGERS[name][is_unsigned], "integer")
    if _CHARACTERS.fullmatch(name):
        if tokens.accept("CHARACTER SET BINARY", "CHARSET BINARY", "BYTE"):
            name = "BINARY" if name == "CHAR" else "VARBINARY"
        else:  # CHAR drops trailing spaces
            return replace(types.TEXT, scale=0) if name in ("CHAR", "NCHAR", "CHARACTER") else types.TEXT
    return _other_type(name, sizes)


def _other_type(name: str, sizes: list[int]) -> ColumnType:
    size = sizes[0] if sizes else 0
    match name:
        case "DECIMAL" | "DEC" | "NUMERIC" | "FIXED":
            return types.decimal_type(size or 10, sizes[1] if len(sizes) > 1 else 0)
        case "FLOAT" | "FLOAT4":
            return types.DOUBLE if len(sizes) == 1 and size > 24 else types.FLOAT
        case "BIT":
            return types.bits_type(size or 1)
        case "BINARY":
            return replace(types.BINARY, scale=size or 1)
        case "DATETIME":
            return ColumnType("timestamp_ntz", "datetime", size)
        case "TIMESTAMP":
            return ColumnType("timestamp", "instant", size)
        case "TIME":
            return ColumnType("string", "time", size)
    return types.BINARY if _BYTES.fullmatch(name) else _UNSIZED.get(name, ColumnType("string", "other"))


def read_column(tokens: TokenReader) -> ColumnDefinition:
    """Read a column's name, type and attributes."""
    name = tokens.name()
    is_counter = tokens.keyword == "SERIAL"
    column = ColumnDefinition(name, _read_type(tokens))
    is_required = has_default = False
    while tokens.rest and not tokens.accept("AFTER", "REFERENCES"):
        if tokens.accept("NOT NULL"):
            is_required = True
        elif tokens.accept("UNIQUE KEY"):
            continue
        elif tokens.accept("PRIMARY KEY", "KEY"):
            column, is_required = replace(column, is_key=True), True
        elif tokens.accept("AUTO_INCREMENT", "SERIAL DEFAULT VALUE"):
            is_counter = True
        elif tokens.accept("AS"):
            column = replace(column, is_generated=True)
        elif tokens.accept("DEFAULT NULL"):
            continue
        elif tokens.accept("DEFAULT"):
            column, has_default = _with_fill(column, _read_literal(tokens, column.type)), True
        else:
            tokens.take()
    if is_counter or column.is_generated:
        return replace(column, fill=None, is_fill_known=False)
    return _with_fill(column, _implicit_default(column.type)) if is_required and not has_default else column


def _read_literal(tokens: TokenReader, kind: ColumnType) -> str | None:
    """Read a constant. Returns None for an expression."""
    sign = "-" if tokens.accept("-") else ""
    token = tokens.take()
    if token.kind == "word" and tokens.rest and tokens.rest[0].kind == "text":
        text = tokens.take().value
        if token.keyword == "B" and re.fullmatch("[01]+", text) and kind.family in ("bits", "boolean"):
            return str(int(text, 2))
        return text if token.keyword in ("N", "_UTF8", "_UTF8MB3", "_UTF8MB4") else None
    if token.kind == "text":
        is_continued = bool(tokens.rest) and tokens.rest[0].kind == "text"
        return None if sign or is_continued or kind.family == "bits" else token.value
    if token.keyword in ("TRUE", "FALSE"):
        return str(int(token.keyword == "TRUE"))
    is_number = token.kind == "word" and re.fullmatch(_LITERALS["float"], token.value)
    return sign + token.value if is_number and kind.family != "enum" else None


def _implicit_default(kind: ColumnType) -> str | None:
    if kind.family == "enum":
        return next(iter(kind.labels), None)
    return {"text": "", "set": "", "date": "0000-00-00", "datetime": "0000-00-00"}.get(kind.family, "0")


def _with_fill(column: ColumnDefinition, text: str | None) -> ColumnDefinition:
    kind = column.type
    if text is not None and kind.family in ("date", "datetime", "instant") and text.startswith("0000-00-00"):
        return column
    pattern = _LITERALS.get(kind.family)
    if text is None or not (
        text in kind.labels or (pattern is not None and re.fullmatch(pattern, text, re.S))
    ):
        return replace(column, is_fill_known=False)
    return replace(column, fill=text.rstrip(" ") if kind.family == "text" and not kind.scale else text)
