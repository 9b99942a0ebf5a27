"""Read Canal's flat messages, which have several rows of one table and every value as a string."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from pyspark.sql import DataFrame

from commitlake.pipelines.lake.feeds.formats.mysql_types import parse_type
from commitlake.pipelines.lake.feeds.formats.reader import (
    IMAGE,
    LOAD,
    ROWS,
    STATEMENT,
    UNREADABLE,
    DecodedValue,
)
from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.column_types import BINARY, UNBOUNDED_DECIMAL
from commitlake.pipelines.lake.feeds.model.events import Shape, ShapeField, Span
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC
from commitlake.pipelines.lake.feeds.model.source_table import SourceColumn
from commitlake.pipelines.lake.feeds.model.stamps import STAMP_SQL
from commitlake.pipelines.storage.store.sql_text import text_literal

# MariaDB's types whose bytes Canal sends as if they were text, and how their real text looks.
_PACKED = {
    "uuid": "^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}$",
    "inet4": "^[0-9]{1,3}([.][0-9]{1,3}){3}$",
    "inet6": "^[0-9a-fA-F]*:[0-9a-fA-F]*:[0-9a-fA-F:.]*$",
}
_HEADER = (
    "database string, table string, type string, isDdl boolean, sql string, es bigint, mysqlType string, "
    "id string, ts string, pkNames string, corrupt string"
)
_BODY = f"data array<{IMAGE}>, old array<{IMAGE}>"
# The `type` of the marker that ends a snapshot.
LOAD_END = "INIT_END"
_IS_LOAD_END = f"h.type = '{LOAD_END}' AND topic = '{LOADS_TOPIC}'"
_CHANGES_ROWS = r"(?is)^\s*(/\*.*?\*/\s*)*+(insert|replace|update|delete|load|with|select|call)\b"
_STAMP = STAMP_SQL.format(ts="try_cast(h.ts AS bigint)", id="try_cast(h.id AS bigint)")
# A repeated message has another `id` and `ts`, and may spell its types differently.
_CHANGE = "h.es, h.type, get_json_object(text, '$.data'), get_json_object(text, '$.old')"
_KIND = f"""CASE
    WHEN text = '' THEN NULL
    WHEN h.corrupt IS NOT NULL THEN '{UNREADABLE}'
    WHEN {_IS_LOAD_END} THEN '{LOAD}'
    WHEN h.type = 'XAROLLBACK' OR h.type = 'QUERY' AND startswith(h.sql, 'XA ROLLBACK') THEN '{problems.ROLLBACK}'
    WHEN h.isDdl AND h.sql IS NOT NULL THEN IF(h.sql RLIKE {text_literal(_CHANGES_ROWS)}, '{problems.AS_SQL}', '{STATEMENT}')
    WHEN h.type IN ('INSERT', 'UPDATE', 'DELETE') AND h.sql != '' AND h.mysqlType IS NULL THEN '{problems.AS_SQL}'
    WHEN h.type IN ('INSERT', 'UPDATE', 'DELETE', 'INIT') AND h.database != '' AND h.table != '' THEN '{ROWS}'
    WHEN h.type IN ('QUERY', 'GTID', 'XACOMMIT', 'MHEARTBEAT') AND NOT h.isDdl THEN NULL
    ELSE '{UNREADABLE}' END"""


def parse(messages: DataFrame) -> DataFrame:
    """Only a message that does not fit as a whole is parsed again, so that its header still names its table."""
    header = ", ".join(f"whole.{field.split()[0]}" for field in _HEADER.split(", "))
    rows = messages.selectExpr("*", f"{_from_json(f'{_HEADER}, {_BODY}')} AS whole").selectExpr(
        "*",
        f"IF(whole.corrupt IS NULL, struct({header}), {_from_json(_HEADER)}) AS h",
        f"IF(whole.corrupt IS NULL, struct(whole.data, whole.old), {body_sql('text')}) AS body",
    )
    return rows.selectExpr(
        "offset",
        "topic",
        "may_be_copy",
        f"{_KIND} AS kind",
        "h.database",
        "CAST(NULL AS STRING) AS namespace",
        "h.table",
        "'canal' AS source",
        "topic AS origin",
        "h.mysqlType AS shape",
        "h.pkNames AS key",
        f"CASE WHEN h.isDdl THEN h.sql WHEN {_IS_LOAD_END} THEN text END AS statement",
        "offset AS place",
        "'' AS transaction",
        "coalesce(h.es, 0) AS time_ms",
        f"{_STAMP} AS stamp",
        f"IF(coalesce(h.pkNames, '[]') = '[]', shiftrightunsigned(xxhash64({_CHANGE}), 2), 0) AS digest",
        "concat(topic, ' ', queue) AS lane",
        "coalesce(h.type IN ('INIT', 'INIT_DDL'), false) AS is_read",
        "0 AS markers",
        "false AS has_positions",
        "false AS has_placeholders",
        "h.type AS op",
        "body",
    )


def body_sql(text: str) -> str:
    """Return SQL for the column `body` of a parsed message."""
    return f"from_json({text}, '{_BODY}')"


def _from_json(fields: str) -> str:
    return f"from_json(text, '{fields}', map('columnNameOfCorruptRecord', 'corrupt'))"


def shape(shape_id: int, source: str, text: str | None, key: str | None) -> Shape | None:
    try:
        fields = tuple(_field(name, kind) for name, kind in json.loads(text or "{}").items())
        names = tuple(map(str, json.loads(key or "[]")))
    except ValueError, TypeError, AttributeError:
        return None
    return Shape(shape_id, "canal", fields, names) if fields else None


def _field(name: str, text: str) -> ShapeField:
    """Canal leaves out a size only if the statement did, but other producers of its format always do."""
    kind = parse_type(text)
    if text.lower() in _PACKED:
        return ShapeField(name, kind, text.lower())
    if "(" in text or not (kind.family == "decimal" or (kind.family == "binary" and kind.scale)):
        return ShapeField(name, kind)
    return ShapeField(name, UNBOUNDED_DECIMAL if kind.family == "decimal" else BINARY, is_sized=False)


def statement_id(group: Mapping[str, Any], span: Span) -> object:
    return span.first_ms


def has_skipped_statement(database: str | None) -> bool:
    return not database


def images(parsed: DataFrame, key: Sequence[str], kept: Sequence[str], shapes: Sequence[Shape]) -> DataFrame:
    # Paired first, or each row would carry the `old` of all rows in its message.
    pairs = "slice(arrays_zip(data, old), 1, greatest(0, size(data)))"
    rows = parsed.selectExpr(*kept, "op", "body.data", "coalesce(body.old, array()) AS old")
    rows = rows.selectExpr(*kept, "op", f"posexplode_outer({pairs}) AS (number, pair)")
    # `old` has only the changed columns, and NULL there is a value.
    moves = " OR ".join(f"map_contains_key(pair.old, {text_literal(name)})" for name in key) or "true"
    rows = rows.selectExpr(
        *kept, "op", "number", "pair.*", f"op = 'UPDATE' AND coalesce({moves}, false) AS moves"
    )
    rows = rows.selectExpr("*", "explode(IF(moves, array(true, false), array(false))) AS is_former")
    former = "transform_values(data, (name, value) -> IF(map_contains_key(old, name), old[name], value))"
    return rows.selectExpr(
        *kept,
        f"CASE WHEN NOT is_former THEN data WHEN old IS NOT NULL THEN {former} END AS image",
        "is_former OR op = 'DELETE' AS is_deletion",
        "is_former AS is_move",
        "is_former OR op NOT IN ('INSERT', 'INIT') AND NOT moves AS expects_row",
        "2 * coalesce(number, 0) + IF(is_former, 0, 1) AS sequence",
    )


def decode(text: str, shown: ShapeField, column: SourceColumn, shape: Shape, zone: str) -> DecodedValue:
    value = _converted(text, shown, column, zone)
    return replace(value, doubts=value.doubts | _damage(text, shown, column, value.is_null))


def _damage(text: str, shown: ShapeField, column: SourceColumn, is_null: str) -> dict[str, str]:
    """Return the conditions under which a text does not give the source's value. A load has its texts from the server."""
    if shown.encoding:
        return {problems.PACKED: f"NOT {text} RLIKE '{_PACKED[shown.encoding]}'"}
    match shown.type.family:
        case "text" if not column.is_unicode:
            return {problems.GARBLED: f"NOT is_snapshot AND contains({text}, '\\uFFFD')"}
        case "json":  # a partial update is a call such as JSON_REPLACE(doc, ...), or only the column's name
            is_invalid = f"{text} NOT IN ('', 'null') AND get_json_object({text}, '$') IS NULL"
            return {problems.BAD_JSON: f"NOT is_snapshot AND {is_invalid}"}
        case "date" | "datetime":
            return {problems.PARTIAL_DATE: f"({is_null}) AND {text} RLIKE '[1-9]'"}
    return {}


def _converted(text: str, shown: ShapeField, column: SourceColumn, zone: str) -> DecodedValue:
    kind = column.type if not shown.is_sized and column.type.family == shown.type.family else shown.type
    labels = list(map(text_literal, kind.labels))
    is_zero = f"startswith({text}, '0000') OR contains(left({text}, 10), '-00')"
    match kind.family:
        case "date" | "datetime":
            return DecodedValue(f"IF({is_zero}, NULL, try_cast({text} AS {kind.sql}))", kind.sql, is_zero)
        case "instant":
            # A snapshot writes UTC with the suffix Z, so that no value falls into a repeated hour.
            wall = f"IF({is_zero}, NULL, try_cast({text} AS timestamp))"
            return _instant(wall, f"endswith({text}, 'Z')", zone, is_zero)
        case "time":
            padded = f"concat({text}, IF(contains({text}, '.'), '', '.'), '000000')"
            sql = f"nullif(regexp_extract({padded}, '^-?[0-9]{{2,3}}:[0-9]{{2}}:[0-9]{{2}}[.][0-9]{{6}}', 0), '')"
        case "enum":  # 0 is the index of MySQL's error value, the empty string
            sql = f"get(array({', '.join(['space(0)', *labels])}), try_cast({text} AS int))"
        case "set":
            mask = f"try_cast(conv({text}, 10, -10) AS bigint)"
            members = "".join(
                f", IF(getbit({mask}, {bit}) = 1, {label}, NULL)" for bit, label in enumerate(labels)
            )
            sql = f"IF({text} RLIKE '^-?[0-9]{{1,20}}$', concat_ws(','{members}), NULL)"
            sql = f"IF(try_cast({text} AS decimal(20,0)) < {2 ** len(labels)}, {sql}, NULL)"
        case "binary":  # one character per byte, without the trailing zeros of BINARY(n)
            content = f"encode({text}, 'ISO-8859-1')"
            content = f"rpad({content}, {kind.scale}, X'00')" if kind.scale else content
            content = f"IF(length({text}) > {kind.scale}, NULL, {content})" if kind.scale else content
            sql = f"IF({text} RLIKE concat('[^', chr(0), '-', chr(255), ']'), NULL, {content})"
            if not (shown.is_sized or kind.scale):
                return DecodedValue(sql, kind.sql, doubts={problems.NO_SIZE: f"{text} = ''"})
        case "decimal" if kind.sql != "string":  # a cast would round
            sql = f"IF({_has_more_places(text, kind.scale)}, NULL, try_cast({text} AS {kind.sql}))"
        case _:
            sql = text if kind.sql == "string" else f"try_cast({text} AS {kind.sql})"
    return DecodedValue(sql, kind.sql)


def _has_more_places(text: str, scale: int) -> str:
    """Return SQL that tests whether a number needs more decimal places. Other producers than Canal may write exponents."""
    plain = f"instr({text}, '.') BETWEEN 1 AND length(rtrim('0', {text})) - {scale + 1}"
    digits, whole, exponent = (
        f"regexp_extract({text}, '{pattern}')" for pattern in ("^([^eE]*[1-9])", "^([^.eE]*)", "[eE](.*)")
    )
    places = f"nullif(length(replace({digits}, '.')), 0) - length({whole}) - try_cast({exponent} AS double)"
    return f"IF({text} RLIKE '[eE]', {places} > {scale}, {plain})"


def _instant(wall: str, is_utc: str, zone: str, is_zero: str) -> DecodedValue:
    name = text_literal(zone)
    instant = f"to_utc_timestamp({wall}, {name})"
    value = f"IF({is_utc}, {wall}, {instant})"
    if zone == "UTC" or zone.startswith(("+", "-")):
        return DecodedValue(value, "timestamp", is_zero)
    # Spark chooses the first of two instants. Clocks go back by half an hour, or by one or two.
    repeats = (
        f"from_utc_timestamp({instant} + INTERVAL {each} MINUTES, {name}) = {wall}" for each in (30, 60, 120)
    )
    is_unclear = " OR ".join([f"from_utc_timestamp({instant}, {name}) != {wall}", *repeats])
    return DecodedValue(
        value, "timestamp", is_zero, doubts={problems.CLOCK: f"NOT {is_utc} AND ({is_unclear})"}
    )
