"""Generate SQL that replaces with null each JSON value that should be an object or array, but is something else.

`from_json` fails on such a value, and its partial results lose the values that follow. A body that has failed is therefore
taken apart one level at a time, and put together again. Each replaced value leaves a note in the text, between control
characters, which valid JSON cannot contain.
"""

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.conversion import bind
from commitlake.pipelines.storage.body_schemas.json_references import (
    KEY,
    UNRESOLVED,
    is_reference_sql,
    reads_key_as_data,
)
from commitlake.pipelines.storage.body_schemas.json_text import STRING_SIGN, replaced
from commitlake.pipelines.storage.body_schemas.versions import SchemaVersion
from commitlake.pipelines.storage.store.sql_text import text_literal

_CONTAINERS = (t.StructType, t.ArrayType, t.MapType)
_BEFORE_BRACKET = r'"(?=[{\[]|\\u00[57][bB])'
# The expected type, the value in hexadecimal and its path, with a space between them.
_NOTE = r"\x01([^\x01]*)\x01"


def has_containers(fields: t.StructType) -> bool:
    """Return whether a schema has a field that must be an object or array."""
    return any(isinstance(each.dataType, _CONTAINERS) for each in fields)


def with_string_signs_sql(text: str) -> str:
    """Return SQL that puts STRING_SIGN into each string that would look like an object or array without its quotes."""
    return replaced(text, _BEFORE_BRACKET, f'"{STRING_SIGN}')


def noted_sql(version: SchemaVersion, body: str) -> str:
    """Return SQL for the text of a body with its notes. It has only a note and null if the body is not an object.

    Args:
        body: SQL for valid JSON after `marked_sql` and `with_string_signs_sql`.
    """
    return bind("x", body, _noted(version.fields, "", version.inferred_from is not None))


def without_notes_sql(noted: str) -> str:
    """Return SQL that turns the result of `noted_sql` into JSON."""
    return f"replace({replaced(noted, _NOTE, '')}, '{STRING_SIGN}')"


def problems_sql(noted: str) -> str:
    """Return SQL for the notes in the result of `noted_sql`, as the problems of an outcome."""
    found = "STRING(unhex(note[1]))"
    reference = text_literal(f"is a fastjson {KEY} that {UNRESOLVED}")
    cause = f"IF({is_reference_sql(found)}, {reference}, concat('is not of type ', note[0]))"
    notes = f"transform(regexp_extract_all({noted}, {text_literal(_NOTE)}, 1), note -> split(note, ' ', 3))"
    return f"transform({notes}, note -> array(note[2], {cause}, {found}))"


def _noted(kind: t.DataType, path: str, is_inferred: bool) -> str:
    """Return SQL for the JSON of the variable `x`, which `from_json` has read as a STRING."""
    if isinstance(kind, t.ArrayType):
        name, is_other = "array", "left(x, 1) != '['"
    else:
        name, is_other = "object", "left(x, 1) != '{'"
        if not reads_key_as_data(kind, is_inferred):
            is_other += f" OR {is_reference_sql('x')}"
    note = f"concat(chr(1), '{name} ', hex(x), {text_literal(f' {path}')}, chr(1), 'null')"
    return f"IF(x IS NULL, 'null', IF({is_other}, {note}, {_with_noted_children(kind, path, is_inferred)}))"


def _with_noted_children(kind: t.DataType, path: str, is_inferred: bool) -> str:
    match kind:
        case t.ArrayType(elementType=item) if isinstance(item, _CONTAINERS):
            items = f"transform(from_json(x, 'ARRAY<STRING>'), x -> {_noted(item, path, is_inferred)})"
            return f"concat('[', array_join({items}, ','), ']')"
        case t.MapType(valueType=item) if isinstance(item, _CONTAINERS):
            return _object(_noted(item, path, is_inferred))
        case t.StructType() if has_containers(kind):
            prefix = f"{path}." if path else ""
            cases = " ".join(
                f"WHEN {text_literal(each.name)} THEN {_noted(each.dataType, prefix + each.name, is_inferred)}"
                for each in kind
                if isinstance(each.dataType, _CONTAINERS)
            )
            return _object(f"CASE k {cases} ELSE IF(left(x, 1) IN ('{{', '['), x, {_quoted('x')}) END")
    return "x"


def _object(value: str) -> str:
    """Return SQL that writes the object `x` again, given SQL for the JSON of its value `x` at the key `k`."""
    entries = f"transform_values(from_json(x, 'MAP<STRING, STRING>'), (k, x) -> concat({_quoted('k')}, ':', {value}))"
    return f"concat('{{', array_join(map_values({entries}), ','), '}}')"


def _quoted(text: str) -> str:
    return f"btrim(to_json(array({text})), '[]')"
