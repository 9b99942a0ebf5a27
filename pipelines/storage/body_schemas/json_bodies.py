"""Parse schemas of JSON bodies, and generate the SQL that decodes such bodies."""

import json
import re
from collections.abc import Mapping
from functools import partial
from typing import Any

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.conversion import (
    bind,
    convert_sql,
    failure,
    scalar_types,
)
from commitlake.pipelines.storage.body_schemas.json_references import (
    hides_reference_sql,
    reference_error_sql,
    resolved_sql,
)
from commitlake.pipelines.storage.body_schemas.json_schema import from_json_schema
from commitlake.pipelines.storage.body_schemas.json_shapes import (
    has_containers,
    noted_sql,
    problems_sql,
    with_string_signs_sql,
    without_notes_sql,
)
from commitlake.pipelines.storage.body_schemas.json_text import (
    MARK,
    charset_error_sql,
    has_emoji_sql,
    marked_sql,
    separated_sql,
    shown_sql,
    syntax_error_sql,
    text_sql,
    unescaped_sql,
    with_half_pairs_sql,
)
from commitlake.pipelines.storage.body_schemas.json_values import convert_value, parsed_type
from commitlake.pipelines.storage.body_schemas.versions import InvalidSchemaError, SchemaVersion
from commitlake.pipelines.storage.store.sql_text import quoted_name, text_literal

# The field `corrupt` is set if parsing fails. Without the other options, unmarked tokens would parse.
_OPTIONS = "map('columnNameOfCorruptRecord', 'corrupt', 'allowSingleQuotes', 'false', 'allowNonNumericNumbers', 'false')"
_OPTIONS_LINE = re.compile(r"--\s*options:(.*)")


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


def with_options_line(ddl: str, options: Mapping[str, Any]) -> str:
    """Precede Spark DDL with a comment that holds the options it needs, if there are any."""
    return f"-- options: {json.dumps(options)}\n{ddl}" if options else ddl


def options_in_ddl(ddl: str) -> dict[str, Any]:
    """Return the options in the comment that `with_options_line` wrote. Raises InvalidSchemaError if it is malformed."""
    if not (line := _OPTIONS_LINE.match(ddl)):
        return {}
    try:
        options = json.loads(line[1])
    except ValueError:
        options = None
    if not isinstance(options, dict):
        raise InvalidSchemaError(
            f'The schema starts with {line[0].strip()!r}; expected a JSON object, as in -- options: {{"charset": "gbk"}}.'
        )
    return options


def decode_json_sql(version: SchemaVersion, body: str, header_error: str) -> str:
    """Return SQL for the outcome of decoding the JSON bytes in the variable `body`.

    `header_error` is SQL for an error that, unless it is NULL, explains a body that is not JSON.
    """
    fields, options = version.fields, version.options
    body_type = _ddl(parsed_type(fields))
    text, values = "t", "j.parsed"
    if any(isinstance(each, t.StringType) for each in scalar_types(fields)):
        # Parsing such bodies twice is slower than unescaping each string, but keeps a view's SQL short.
        has_emoji = has_emoji_sql("text")
        text = f"IF({has_emoji}, {separated_sql('t')}, t)"
        values = f"IF({has_emoji}, {_parsed_sql(unescaped_sql(values), body_type)}, {values})"
    unparsed = (
        f"coalesce({header_error}, IF(text IS NULL, {charset_error_sql(body, options.charset)}, NULL), "
        f"{syntax_error_sql('text', options)})"
    )
    is_unparsed, hides_reference = _is_unparsed_sql("j.parsed"), hides_reference_sql(version, "marked")
    is_nested = has_containers(fields)
    errors = {
        is_unparsed if is_nested else f"{is_unparsed} OR {hides_reference}": (
            f"concat_ws('; ', IF({is_unparsed}, {unparsed}, NULL), {reference_error_sql('marked')})"
        ),
        f"contains(text, '{MARK}')": f"'the body contains {MARK}, which the decoder reserves'",
    }
    branches = " ".join(f"WHEN {test} THEN {failure(error)}" for test, error in errors.items())
    misshapen = f"IF(j.noted = '', array(), {problems_sql('j.noted')})" if is_nested else None
    converted = convert_sql("r", fields, fields, partial(convert_value, options), shown_sql, misshapen)
    outcome = f"CASE {branches} ELSE {bind('r', f'get({values}.bodies, 0)', converted)} END"
    parsed = f"struct({_parsed_sql(_document_sql('marked'), body_type)} parsed, '' noted)"
    if is_nested:
        again = f"IF({is_unparsed} OR {hides_reference}, {_parsed_again_sql(version, body_type)}, j)"
        # Spark analyzes the two functions at once. Nested, they would exceed spark.sql.analyzer.maxIterations sooner.
        outcome = f"aggregate(array(1), {parsed}, (j, b) -> {again}, j -> {outcome})"
    else:
        outcome = bind("j", parsed, outcome)
    marked = resolved_sql(version, bind("t", with_half_pairs_sql("text"), marked_sql(text, options)), "text")
    return bind("text", text_sql(body, options.charset), bind("marked", marked, outcome))


def _parsed_again_sql(version: SchemaVersion, body_type: str) -> str:
    """Return SQL for a body's `noted_sql` and its other values, or for the first attempt `j` if it is invalid JSON."""
    as_text = _parsed_sql(_document_sql(with_string_signs_sql("marked")), "STRING")
    parsed = _parsed_sql(_document_sql(without_notes_sql("noted")), body_type)
    again = bind("noted", noted_sql(version, "whole.bodies[0]"), f"struct({parsed} parsed, noted noted)")
    return bind("whole", as_text, f"IF({_is_unparsed_sql('whole')}, j, {again})")


def _document_sql(body: str) -> str:
    """Make a body an array's element. That reveals text after the object, which `from_json` would ignore."""
    return f"""concat('{{"bodies":[', {body}, '],"last":""}}')"""


def _parsed_sql(document: str, body_type: str) -> str:
    schema = text_literal(f"bodies ARRAY<{body_type}>, last STRING, corrupt STRING")
    return f"from_json({document}, {schema}, {_OPTIONS})"


def _is_unparsed_sql(parsed: str) -> str:
    is_one_value = (
        f"{parsed}.last IS NOT NULL AND size({parsed}.bodies) = 1 AND get({parsed}.bodies, 0) IS NOT NULL"
    )
    return f"{parsed}.corrupt IS NOT NULL OR NOT ({is_one_value})"


def _ddl(data_type: t.DataType) -> str:
    """Return a type as DDL, which is shorter than JSON. Metastores limit the length of a view's SQL."""
    if isinstance(data_type, t.StructType):
        return (
            f"STRUCT<{','.join(f'{quoted_name(field.name)} {_ddl(field.dataType)}' for field in data_type)}>"
        )
    if isinstance(data_type, t.ArrayType):
        return f"ARRAY<{_ddl(data_type.elementType)}>"
    if isinstance(data_type, t.MapType):
        return f"MAP<{_ddl(data_type.keyType)}, {_ddl(data_type.valueType)}>"
    return data_type.simpleString()
