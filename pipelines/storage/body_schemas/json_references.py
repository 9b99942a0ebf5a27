"""Resolve fastjson's references, in SQL for decoding and in Python for inference.

fastjson writes an object that it has already written as `{"$ref":"$.billing"}`. Such a reference is replaced by the value
at its path. One that remains, such as `$` or `..` for an enclosing object, does not fit wherever a column would hide it.
Any other `$ref`, such as those of JSON Schema, is data.
"""

import re
from typing import Any

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.conversion import bind
from commitlake.pipelines.storage.body_schemas.versions import SchemaVersion
from commitlake.pipelines.storage.store.sql_text import quoted_name, text_literal

KEY = "$ref"
PRODUCER_SETTING = "SerializerFeature.DisableCircularReferenceDetect"
UNRESOLVED = f"cannot be resolved; serialize with {PRODUCER_SETTING}, or leave out fields that form a cycle"
_TARGET = r'(?:[$](?:[.\[][^"]*+)?|@|[.][.])'
# The paths that mean the same to fastjson and to `get_json_object`.
_STEP = r'[.]([^.\[\]\\"*\s]++)|\[(\d{1,9})\]'
_PATH = f"[$](?>{_STEP})++"
_REFERENCE, _RESOLVABLE = rf'[{{,]\s*"[$]ref"\s*:\s*"({_TARGET})"', rf'\{{\s*"[$]ref"\s*:\s*"{_PATH}"\s*\}}'
# References to references grow exponentially, and SQL parses a body once per distinct one.
_MAX_PATHS, _MAX_BYTES, _MAX_COPIED_VALUES = 256, 8 * 1024**2, 1_000_000


def is_reference(value: dict[str, Any]) -> bool:
    """Return whether a parsed object is one of fastjson's references."""
    target = value.get(KEY)
    return isinstance(target, str) and re.fullmatch(_TARGET, target) is not None


def resolve_references(document: dict[str, Any]) -> None:
    """Replace the references of a parsed body by the earlier objects and arrays that they name.

    >>> body = {"a": [{"b": 1}], "c": {"$ref": "$.a[0]"}, "d": {"$ref": "$"}}
    >>> resolve_references(body)
    >>> body["c"], body["d"]
    ({'b': 1}, {'$ref': '$'})
    """
    sizes: dict[int, int] = {}  # of the containers that have ended, by their id
    budget = _MAX_COPIED_VALUES

    def visit(container: Any) -> int:
        nonlocal budget
        size = 1
        for key, item in container.items() if isinstance(container, dict) else enumerate(container):
            if isinstance(item, dict) and is_reference(item):
                target = _value_at(document, item[KEY])
                if len(item) == 1 and (copied := sizes.get(id(target), budget + 1)) <= budget:
                    container[key], size, budget = target, size + copied, budget - copied
            else:
                size += visit(item) if isinstance(item, dict | list) else 1
        sizes[id(container)] = size
        return size

    visit(document)


def _value_at(value: Any, path: str) -> Any:
    if not re.fullmatch(_PATH, path):
        return None
    for name, index in re.findall(_STEP, path):
        if name:
            value = value.get(name) if isinstance(value, dict) else None
        else:
            value = value[int(index)] if isinstance(value, list) and int(index) < len(value) else None
    return value


def resolved_sql(version: SchemaVersion, marked: str, text: str) -> str:
    """Return SQL that resolves the references in `marked`, which is the variable `text` after `marked_sql`.

    A recorded schema with a field `$ref` reads them as they are.
    """
    if version.inferred_from is None and _declares_key(version.fields):
        return marked
    found = f"array_distinct(regexp_extract_all({text}, {text_literal(_RESOLVABLE)}, 0))"
    # Last first, because a copy brings along references that first occur before it.
    references = f"IF({_mentions_key(text)}, reverse(slice({found}, 1, {_MAX_PATHS})), array())"
    path = """get(split(ref, '"'), 3)"""
    count = "(octet_length(json) - octet_length(replace(json, ref))) / octet_length(ref)"
    fits = f"octet_length(json) + {count} * octet_length(copy) <= {_MAX_BYTES}"
    # For a string, the result is its text, which may look like an object. No string does in this form of the body.
    plain = """replace(replace(json, '"{', '"_'), '"[', '"_')"""
    is_container = f"left(get_json_object({plain}, {path}), 1) IN ('{{', '[')"
    step = bind(
        "copy",
        f"get_json_object(json, {path})",
        f"IF({is_container} AND {fits}, replace(json, ref, copy), json)",
    )
    return f"aggregate({references}, {marked}, (json, ref) -> {step})"


def hides_reference_sql(version: SchemaVersion, marked: str) -> str:
    """Return SQL that tests the variable `marked` for a reference in the place of a struct or map."""
    outline = text_literal(_outline(version.fields, version.inferred_from is not None) or "STRUCT<none INT>")
    return f"{_mentions_key(marked)} AND to_json(from_json({marked}, {outline})) RLIKE {text_literal(_REFERENCE)}"


def reference_error_sql(marked: str) -> str:
    """Return SQL that describes the first reference in the variable `marked`, or NULL."""
    target = f"get(regexp_extract_all({marked}, {text_literal(_REFERENCE)}, 1), 0)"
    return f"concat({text_literal(f'the fastjson {KEY} to ')}, left({target}, 60), ' {UNRESOLVED}')"


def is_reference_sql(json: str) -> str:
    """Return SQL that is true if the text of a JSON object is a reference, and otherwise false or NULL."""
    target = f"from_json({json}, {text_literal(f'`{KEY}` STRING')}).{quoted_name(KEY)}"
    return f"{target} RLIKE {text_literal(rf'^{_TARGET}\z')}"


def reads_key_as_data(kind: t.DataType, is_inferred: bool) -> bool:
    """Return whether a type is a struct that declares the field `$ref`."""
    # Release 0.4 inferred the key as a field, next to those that it left NULL.
    return isinstance(kind, t.StructType) and KEY in kind.names and (not is_inferred or len(kind) == 1)


def _mentions_key(text: str) -> str:
    return f"contains({text}, {text_literal(KEY)})"


def _declares_key(kind: t.DataType) -> bool:
    match kind:
        case t.StructType():
            return KEY in kind.names or any(_declares_key(field.dataType) for field in kind)
        case t.ArrayType():
            return _declares_key(kind.elementType)
    return isinstance(kind, t.MapType) and _declares_key(kind.valueType)


def _outline(kind: t.DataType, is_inferred: bool) -> str | None:
    """Return the DDL of a type that reads only the references which `kind` would hide, or None if it can hide none."""
    match kind:
        case t.StructType():
            inner = {
                each.name: _outline(each.dataType, is_inferred) for each in kind if each.name.lower() != KEY
            }
            fields = inner if reads_key_as_data(kind, is_inferred) else inner | {KEY: "STRING"}
            listed = ",".join(f"{quoted_name(name)} {ddl}" for name, ddl in fields.items() if ddl)
            return f"STRUCT<{listed}>" if listed else None
        case t.ArrayType():
            return (element := _outline(kind.elementType, is_inferred)) and f"ARRAY<{element}>"
        case t.MapType():
            return f"MAP<STRING,{_outline(kind.valueType, is_inferred) or 'STRING'}>"
    return None
