"""Parse schemas of JSON bodies, and generate the SQL that decodes such bodies."""

import json
import re
from collections.abc import Iterator

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.json_schema import from_json_schema
from commitlake.pipelines.storage.body_schemas.nested_values import any_value_sql
from commitlake.pipelines.storage.body_schemas.versions import InvalidSchemaError
from commitlake.pipelines.storage.store.sql_text import quoted_name, text_literal

# The field in which from_json returns the text of a body that it could not parse.
CORRUPT_RECORD = "_commitlake_corrupt_record"
# An explicit time zone keeps results independent of the session.
_OPTIONS = (
    f"map('columnNameOfCorruptRecord', '{CORRUPT_RECORD}', 'timeZone', 'UTC', 'allowSingleQuotes', 'false')"
)
_NOT_AN_OBJECT = "'the body is not a JSON object'"


def parse_json_schema(text: str) -> tuple[t.DataType, bool]:
    """Parse Spark DDL, a StructType in JSON or a JSON Schema. Return the type and whether it was a JSON Schema."""
    if not text.lstrip().startswith("{"):
        return t.DataType.fromDDL(text), False
    try:
        document = json.loads(text)
        if document.get("type") == "struct":
            return t.StructType.fromJson(document), False
        return from_json_schema(document), True
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as failure:
        raise InvalidSchemaError(
            f"The schema is neither a valid JSON Schema nor a Spark StructType ({type(failure).__name__}: {failure})."
        ) from failure


def decode_json_sql(fields: t.StructType, body: str) -> str:
    """Return SQL that decodes the JSON bytes `body` into a struct: `fields` is set on success, and `error` on failure."""
    text = f"try_validate_utf8(CAST({body} AS STRING))"
    checks = [
        (f"the required field {path} is missing", is_missing)
        for path, is_missing in _required_fields(fields, "parsed", "")
    ]
    if commas := any_value_sql(fields, "unparsed", {t.DecimalType: "contains({}, ',')"}):
        # from_json drops commas from quoted decimals, so it would read "12,50" as 1250.
        unparsed = _from_json(text, _decimals_as_strings(fields))
        has_comma = f"({text} RLIKE ',[0-9]' AND exists(array({unparsed}), unparsed -> {commas}))"
        checks.append(("a DECIMAL field contains a comma, which is ambiguous", has_comma))
    failed = "".join(f" WHEN {test} THEN {text_literal(reason)}" for reason, test in checks)
    error = (
        f"CASE WHEN parsed IS NULL THEN {_NOT_AN_OBJECT} "
        f"WHEN parsed.{CORRUPT_RECORD} IS NOT NULL THEN {_mismatch_sql(fields)}{failed} END"
    )
    is_bad = " OR ".join([f"parsed.{CORRUPT_RECORD} IS NOT NULL", *(test for _, test in checks)])
    parsed = _from_json(text, fields)
    # The lambda binds the parsed value. Spark would otherwise repeat from_json for each reference in a filter.
    return f"transform(array({parsed}), parsed -> named_struct('fields', IF({is_bad}, NULL, parsed), 'error', {error}))[0]"


def _from_json(text: str, fields: t.StructType) -> str:
    schema = t.StructType([*fields, t.StructField(CORRUPT_RECORD, t.StringType())])
    return f"from_json({text}, {text_literal(schema.json())}, {_OPTIONS})"


def _mismatch_sql(fields: t.StructType) -> str:
    """Return SQL that explains why from_json rejected a body, by parsing it again with every field as a string."""
    as_strings = t.StructType([t.StructField(name, t.StringType()) for name in fields.names])
    wrong_types = "".join(
        f" WHEN parsed.{quoted_name(field.name)} IS NULL AND strings.{quoted_name(field.name)} IS NOT NULL"
        f" THEN {text_literal(f'the field {field.name} is not of type {field.dataType.simpleString()}')}"
        for field in fields
    )
    return (
        f"transform(array({_from_json(f'parsed.{CORRUPT_RECORD}', as_strings)}), strings -> "
        f"CASE WHEN strings.{CORRUPT_RECORD} IS NOT NULL THEN {_NOT_AN_OBJECT}{wrong_types} "
        "ELSE 'a nested field has a different type than in the schema' END)[0]"
    )


def _required_fields(data_type: t.DataType, value: str, prefix: str) -> Iterator[tuple[str, str]]:
    """Yield the path of each NOT NULL field within the SQL expression `value`, and SQL that tests if it is missing."""
    if isinstance(data_type, t.StructType):
        for field in data_type:
            child, path = f"{value}.{quoted_name(field.name)}", prefix + field.name
            if not field.nullable:
                yield path, f"({value} IS NOT NULL AND {child} IS NULL)"
            yield from _required_fields(field.dataType, child, f"{path}.")
    elif isinstance(data_type, t.MapType):
        yield from _required_fields(t.ArrayType(data_type.valueType), f"map_values({value})", prefix)
    elif isinstance(data_type, t.ArrayType):
        for path, is_missing in _required_fields(data_type.elementType, "item", prefix):
            yield path, f"exists({value}, item -> {is_missing})"


def _decimals_as_strings(fields: t.StructType) -> t.StructType:
    """Return the schema with STRING instead of DECIMAL, at any depth."""
    retyped = re.sub(r'("(?:type|elementType|valueType)":)"decimal\(\d+,\d+\)"', r'\1"string"', fields.json())
    return t.StructType.fromJson(json.loads(retyped))
