"""Parse Avro schemas, and compare how two of them read the same bytes."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from commitlake.pipelines.storage.body_schemas.versions import InvalidSchemaError

# An int and a long have the same encoding, as do strings and bytes.
_ENCODINGS = {"int": "long", "enum": "long", "string": "bytes"}


@dataclass(frozen=True)
class _Type:
    """An Avro type with its named references resolved, reduced to what determines the values that it reads.

    Attributes:
        kind: A primitive type, `record`, `enum`, `array`, `map`, `union` or `fixed`.
        meaning: The logical type, with a decimal's scale.
        names: The names of a record's fields, or an enum's symbols.
        children: The types of a record's fields, of a union's branches, or of the items of an array or map.
    """

    kind: str
    meaning: str = ""
    size_bytes: int = 0
    names: tuple[str, ...] = ()
    children: tuple[_Type, ...] = ()


_NULL = _Type("null")


def normalize_avro_schema(text: str) -> str:
    """Return an Avro record schema as compact JSON. Raises InvalidSchemaError if it is not one, or is recursive."""
    try:
        document = json.loads(text, object_hook=_without_java_classes)
    except (ValueError, RecursionError) as failure:
        raise InvalidSchemaError(
            f"The Avro schema is not JSON ({failure}); expected an .avsc file."
        ) from failure
    if not isinstance(document, dict) or document.get("type") != "record":
        raise InvalidSchemaError('The Avro schema must have "type": "record" at its top level.')
    _expanded(document)
    return json.dumps(document, separators=(",", ":"), sort_keys=True)


def _without_java_classes(node: dict[str, Any]) -> dict[str, Any]:
    """Drop the schema properties that ask Avro to instantiate Java classes, which Spark cannot convert."""
    return {name: value for name, value in node.items() if name not in ("java-class", "java-key-class")}


def with_plain_times(schema: str) -> str:
    """Drop the annotations for times of day and nanoseconds, so that such fields are plain numbers on every Spark version.

    Spark would map them to types that are disabled by default, or that PySpark lacks.
    """

    def plain(node: dict[str, Any]) -> dict[str, Any]:
        if node.get("logicalType") in (
            "time-millis",
            "time-micros",
            "timestamp-nanos",
            "local-timestamp-nanos",
        ):
            del node["logicalType"]
        return node

    return json.dumps(json.loads(schema, object_hook=plain), separators=(",", ":"))


def reinterpretations(old: str, new: str) -> Iterator[str]:
    """Describe the changes after which a body is valid in both schemas, but has other values in the new one."""
    return _reinterpretations(_expanded(json.loads(old)), _expanded(json.loads(new)), "")


def reads_all_of(new: str, old: str) -> bool:
    """Return whether schema `new` reads every body of schema `old` with the same values."""
    return _reads_all_of(_expanded(json.loads(new)), _expanded(json.loads(old)))


def extends(new: str, old: str) -> bool:
    """Return whether `new` is `old` with fields appended to the top-level record. No body then has two readings."""
    after, before = _expanded(json.loads(new)), _expanded(json.loads(old))
    count = len(before.names)
    return _reads_all_of(replace(after, names=after.names[:count], children=after.children[:count]), before)


def _reads_all_of(new: _Type, old: _Type) -> bool:
    if (new.meaning, new.size_bytes) != (old.meaning, old.size_bytes):
        return False
    if new.kind != old.kind:
        return (old.kind, new.kind) == ("int", "long")
    names = new.names[: len(old.names)] if new.kind == "enum" else new.names
    return (
        names == old.names
        and len(new.children) >= len(old.children)
        and all(map(_reads_all_of, new.children, old.children, strict=False))
    )


def _reinterpretations(old: _Type, new: _Type, path: str) -> Iterator[str]:
    if old.kind == new.kind == "record":
        if tuple(name for name in new.names if name in old.names) != old.names:
            yield f"the fields of {path or 'the record'} changed their order"
        fields = dict(zip(new.names, new.children, strict=True))
        for name, child in zip(old.names, old.children, strict=True):
            yield from _reinterpretations(child, fields.get(name, child), f"{path}.{name}" if path else name)
    elif "union" in (old.kind, new.kind):
        before, after = (each.children if each.kind == "union" else (each,) for each in (old, new))
        nulls = {each.index(_NULL) if _NULL in each else None for each in (before, after)}
        if old.kind != new.kind:
            yield f"{path} changed to or from a union, whose branch number looks like a value"
        elif len(nulls) > 1 and nulls != {None, len(before)}:
            yield f"the branches of the union {path} changed their order"
        values = ([branch for branch in each if branch != _NULL] for each in (before, after))
        for was, now in zip(*values, strict=False):
            yield from _reinterpretations(was, now, path)
    elif old.kind == new.kind == "enum":
        if new.names[: len(old.names)] != old.names:
            yield f"the enum {path} changed other than by appending symbols"
    elif old.children and old.kind == new.kind:
        yield from _reinterpretations(old.children[0], new.children[0], path)
    elif _encoding(old) == _encoding(new) and _reading(old) != _reading(new):
        yield f"{path} changed from {old.meaning or old.kind} to {new.meaning or new.kind}"


def _encoding(avro_type: _Type) -> tuple[str, int]:
    return _ENCODINGS.get(avro_type.kind, avro_type.kind), avro_type.size_bytes


def _reading(avro_type: _Type) -> str:
    return avro_type.meaning or ("long" if avro_type.kind == "int" else avro_type.kind)


def _expanded(document: Any) -> _Type:
    try:
        return _expand(document, "", {}, "")
    except (KeyError, TypeError, AttributeError) as failure:
        detail = (
            f"a type or field lacks {failure}"
            if isinstance(failure, KeyError)
            else "a part has the wrong JSON type"
        )
        raise InvalidSchemaError(
            f"The Avro schema is malformed: {detail}; expected an .avsc file."
        ) from failure


def _expand(node: Any, namespace: str, named: dict[str, _Type | None], path: str) -> _Type:
    """Resolve a schema. `named` holds the types defined so far by full name, with None for the enclosing records."""
    if isinstance(node, list):
        return _Type("union", children=tuple(_expand(each, namespace, named, path) for each in node))
    if isinstance(node, str):
        name = f"{namespace}.{node}" if f"{namespace}.{node}" in named else node
        if (found := named.get(name, _Type(node))) is None:
            raise InvalidSchemaError(
                f"The field {path} has the recursive type {name}, which cannot be a column. Read this topic's bodies "
                "from the view `messages`, or change the type so that it does not contain itself."
            )
        return found
    kind = node["type"]
    if kind in ("array", "map"):
        return _Type(
            kind, children=(_expand(node["items" if kind == "array" else "values"], namespace, named, path),)
        )
    if kind not in ("record", "error", "enum", "fixed"):
        expanded = _expand(kind, namespace, named, path)
        return replace(expanded, meaning=_meaning(node) or expanded.meaning)
    namespace = node["name"].rpartition(".")[0] or node.get("namespace", namespace) or ""
    name = f"{namespace}.{node['name'].rpartition('.')[2]}".lstrip(".")
    named[name] = None
    fields = node["fields"] if kind in ("record", "error") else []
    names = tuple(node["symbols"] if kind == "enum" else (field["name"] for field in fields))
    children = tuple(
        _expand(field["type"], namespace, named, f"{path}.{field['name']}".lstrip(".")) for field in fields
    )
    kind = "record" if kind == "error" else kind
    named[name] = expanded = _Type(kind, _meaning(node), node.get("size", 0), names, children)
    return expanded


def _meaning(node: dict[str, Any]) -> str:
    logical = node.get("logicalType", "")
    if logical == "decimal":
        return f"decimal with scale {node.get('scale', 0)}"
    # A UUID string is the same text with or without the annotation.
    return "" if logical == "uuid" else logical
