"""Call the one-pass JSON decoder in java/, which is several times as fast as the SQL of `decode_sql`.

It returns either the same outcome as that SQL, or NULL: for every body that does not fit, and for rare spellings of values.
"""

import json
from collections.abc import Iterator

from pyspark.sql import SparkSession
from pyspark.sql import types as t

from commitlake.pipelines.engine.runtime.java_functions import java_function
from commitlake.pipelines.storage.body_schemas.framing import headers_of, unknown_id_sql
from commitlake.pipelines.storage.body_schemas.json_text import JAVA_CHARSETS, MARK, utf8_sign
from commitlake.pipelines.storage.body_schemas.json_values import FRACTION_DIGITS, QUOTED_NUMBER
from commitlake.pipelines.storage.body_schemas.options import BodyFormat
from commitlake.pipelines.storage.body_schemas.versions import SchemaHistory, SchemaVersion
from commitlake.pipelines.storage.store.connect import is_connect

_CLASS, _MATCHING_CLASS = "io.commitlake.json.DecodeJson", "io.commitlake.json.MatchJson"
_EXACT_CLASS = "io.commitlake.json.FitsExactly"
_SCALARS = (
    t.StringType(),
    t.BooleanType(),
    t.ByteType(),
    t.ShortType(),
    t.IntegerType(),
    t.LongType(),
    t.FloatType(),
    t.DoubleType(),
    t.BinaryType(),
    t.DateType(),
    t.TimestampType(),
    t.TimestampNTZType(),
)


def json_function_sql(spark: SparkSession, history: SchemaHistory, body: str) -> str | None:
    """Return SQL for the Java decoder's outcome in this session, or None if the session or the schema cannot use it.

    `body` is the column with the uncompressed bytes.
    """
    latest = history[-1]
    if latest.format != BodyFormat.json or is_connect(spark) or not _is_supported(latest.fields):
        return None
    outcome = t.StructType().add("fields", _column_type(latest.fields)).add("error", t.StringType())
    if (function := java_function(spark, _CLASS, outcome)) is None:
        return None
    if latest.options.framing is not None:
        header = headers_of(latest.format)[latest.options.framing]
        is_unknown = unknown_id_sql(history, header.id_sql(body))
        body = (
            f"CASE WHEN {header.matches_sql(body, header.valid)} "
            f"THEN IF({is_unknown}, NULL, {header.content_sql(body)}) END"
        )
    return f"{function}({body}, X'{_description(latest).encode().hex()}')"


def known_body_sql(spark: SparkSession, known: t.StructType, body: str) -> str | None:
    """Return SQL that is not NULL for a UTF-8 body without `unknown_parts`, or None if this session cannot tell.

    It is true if the body is also evidence of UTF-8, and may be NULL for any body.
    """
    if is_connect(spark) or (function := java_function(spark, _MATCHING_CLASS, t.BooleanType())) is None:
        return None
    return f"{function}({body}, X'{json.dumps(list(_type_items(known))).encode().hex()}')"


def fits_exactly_sql(spark: SparkSession, version: SchemaVersion, body: str) -> str | None:
    """Return SQL that tests whether a schema's fields give back a body's values and their JSON types, or None if it cannot.

    A NULL field stands for a missing key, and a time for a string. The spelling of numbers and times does not count. No
    field holds the id in a schema registry's header.
    """
    if version.format != BodyFormat.json or version.options.framing or not _is_supported(version.fields):
        return None
    function = java_function(spark, _EXACT_CLASS, t.BooleanType())
    return function and f"{function}({body}, X'{_description(version).encode().hex()}')"


def _is_supported(data_type: t.DataType) -> bool:
    match data_type:
        case t.StructType():
            return all(_is_supported(field.dataType) for field in data_type)
        case t.ArrayType():
            return _is_supported(data_type.elementType)
        case t.MapType():
            return data_type.keyType == t.StringType() and _is_supported(data_type.valueType)
    return isinstance(data_type, t.DecimalType) or data_type in _SCALARS


def _column_type(data_type: t.DataType) -> t.DataType:
    """Return the type that the SQL decoder gives a value: nullable at every depth, and without comments."""
    match data_type:
        case t.StructType():
            return t.StructType([t.StructField(each.name, _column_type(each.dataType)) for each in data_type])
        case t.ArrayType():
            return t.ArrayType(_column_type(data_type.elementType))
        case t.MapType():
            return t.MapType(data_type.keyType, _column_type(data_type.valueType))
    return data_type


def _description(version: SchemaVersion) -> str:
    """Return the options and the fields as a flat JSON array, in the order in which BodyDecoder.java reads them."""
    options = version.options
    charset, characters = JAVA_CHARSETS.get(options.charset, ("UTF-8", ""))
    text = [MARK, charset, f"(?:{characters})*+", utf8_sign(options.charset), options.unquoted_keys]
    values = [options.time_zone or "", FRACTION_DIGITS[options.epoch_unit], options.allow_rounding]
    quoted = QUOTED_NUMBER if options.quoted_numbers else "(?!)"
    return json.dumps([*text, *values, quoted, *_type_items(version.fields)], separators=(",", ":"))


def _type_items(data_type: t.DataType) -> Iterator[str | int | bool]:
    yield data_type.typeName()
    match data_type:
        case t.StructType():
            yield len(data_type)
            for field in data_type:
                yield from (field.name, field.nullable, *_type_items(field.dataType))
        case t.ArrayType():
            yield from _type_items(data_type.elementType)
        case t.MapType():
            yield from _type_items(data_type.valueType)
        case t.DecimalType():
            yield from (data_type.precision, data_type.scale)
