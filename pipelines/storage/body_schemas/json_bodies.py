"""Parse schemas of JSON bodies, and generate the SQL that decodes such bodies."""

import json
import re
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.conversion import (
    bind,
    convert_sql,
    failure,
    scalar_types,
    shortened,
)
from commitlake.pipelines.storage.body_schemas.json_references import (
    hides_reference_sql,
    reference_error_sql,
    resolved_sql,
)
from commitlake.pipelines.storage.body_schemas.json_schema import from_json_schema
from commitlake.pipelines.storage.body_schemas.json_text import (
    MARK,
    charset_error_sql,
    has_emoji_sql,
    lone_surrogate_sql,
    marked_sql,
    separated_sql,
    shown_sql,
    syntax_error_sql,
    text_sql,
    unescaped_sql,
    unmarked_sql,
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
    schema = text_literal(f"bodies ARRAY<{_ddl(parsed_type(fields))}>, last STRING, corrupt STRING")
    text, values = "text", "parsed"
    if any(isinstance(each, t.StringType) for each in scalar_types(fields)):
        # Parsing such bodies twice is slower than unescaping each string, but keeps a view's SQL short.
        has_emoji = has_emoji_sql("text")
        text = f"IF({has_emoji}, {separated_sql('text')}, text)"
        values = f"IF({has_emoji}, from_json({unescaped_sql('parsed')}, {schema}, {_OPTIONS}), parsed)"
    # Parsing the body as an array's element reveals text after the object, which `from_json` would ignore.
    document = """concat('{"bodies":[', marked, '],"last":""}')"""
    is_one_object = (
        "parsed.last IS NOT NULL AND size(parsed.bodies) = 1 AND get(parsed.bodies, 0) IS NOT NULL"
    )
    is_unparsed = f"parsed.corrupt IS NOT NULL OR NOT ({is_one_object})"
    unparsed = (
        f"coalesce({header_error}, IF(text IS NULL, {charset_error_sql(body, options.charset)}, NULL), "
        f"{_shape_error_sql(fields, 'marked')}, {syntax_error_sql('text', options)})"
    )
    # Spark replaces half of a surrogate pair with a question mark.
    surrogate = lone_surrogate_sql("text")
    lost_surrogate = (
        f"contains(text, concat(chr(92), 'u')) AND {surrogate} != '' AND contains(STRING(parsed), '?')"
    )
    converted = convert_sql("r", fields, fields, partial(convert_value, options), shown_sql)
    errors = {
        f"{is_unparsed} OR {hides_reference_sql(version, 'marked')}": (
            f"concat_ws('; ', IF({is_unparsed}, {unparsed}, NULL), {reference_error_sql('marked')})"
        ),
        f"contains(text, '{MARK}')": f"'the body contains {MARK}, which the decoder reserves'",
        lost_surrogate: f"concat('a string has half of a surrogate pair, which is not a character: ', {surrogate})",
    }
    branches = " ".join(f"WHEN {test} THEN {failure(error)}" for test, error in errors.items())
    outcome = f"CASE {branches} ELSE {bind('r', f'get({values}.bodies, 0)', converted)} END"
    parsed = f"from_json({document}, {schema}, {_OPTIONS})"
    marked = resolved_sql(version, marked_sql(text, options), "text")
    return bind(
        "text", text_sql(body, options.charset), bind("marked", marked, bind("parsed", parsed, outcome))
    )


def _ddl(data_type: t.DataType) -> str:
    """Return a type as DDL, which is shorter than JSON. Metastores limit the length of a view's SQL."""
    if isinstance(data_type, t.StructType):
        return (
            f"STRUCT<{', '.join(f'{quoted_name(field.name)} {_ddl(field.dataType)}' for field in data_type)}>"
        )
    if isinstance(data_type, t.ArrayType):
        return f"ARRAY<{_ddl(data_type.elementType)}>"
    if isinstance(data_type, t.MapType):
        return f"MAP<{_ddl(data_type.keyType)}, {_ddl(data_type.valueType)}>"
    return data_type.simpleString()


def _shape_error_sql(fields: t.StructType, text: str) -> str:
    """Return SQL that names a field of a JSON object that should be an object or array but is not, or NULL."""
    if not (problems := list(_shape_problems(fields, "root", ""))):
        return "NULL"
    error = f"concat('the field ', problem[0], ': ', {shortened(unmarked_sql('problem[1]'))})"
    return bind("root", f"try_parse_json({text})", bind("problem", f"coalesce({', '.join(problems)})", error))


def _shape_problems(data_type: t.DataType, variant: str, path: str) -> Iterator[str]:
    if not isinstance(data_type, t.StructType | t.ArrayType | t.MapType):
        return
    is_array = isinstance(data_type, t.ArrayType)
    children = f"try_cast({variant} AS {'ARRAY<VARIANT>' if is_array else 'MAP<STRING, VARIANT>'})"
    if path:
        problem = text_literal(f"{path} is not of type {'array' if is_array else 'object'}")
        yield f"IF({children} IS NULL AND to_json({variant}) != 'null', array({problem}, to_json({variant})), NULL)"
    if isinstance(data_type, t.StructType):
        for field in data_type:
            child = f"try_element_at({children}, {text_literal(field.name)})"
            yield from _shape_problems(field.dataType, child, f"{path}.{field.name}" if path else field.name)
        return
    item_type = data_type.elementType if isinstance(data_type, t.ArrayType) else data_type.valueType
    if problems := list(_shape_problems(item_type, "x", path)):
        items = children if is_array else f"map_values({children})"
        yield f"array_min(transform({items}, x -> coalesce({', '.join(problems)})))"
