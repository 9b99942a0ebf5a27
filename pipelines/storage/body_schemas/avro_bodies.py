"""Parse Avro schemas, and generate the SQL that decodes bodies in Avro's binary encoding.

A body does not say which schema version wrote it, and Avro decodes a prefix of almost any bytes without complaint. A marker
is therefore appended to each body: a version fits only if its decoder stops exactly at that marker.
"""

import json
from itertools import pairwise
from typing import Any

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.versions import (
    InvalidSchemaError,
    SchemaHistory,
    SchemaVersion,
)
from commitlake.pipelines.storage.store.sql_text import quoted_name, text_literal

# Each byte is a small negative length, so a decoder that runs into the marker fails instead of allocating memory.
_END_MARKER = bytes.fromhex("6b3d551779214f63")


def normalize_avro_schema(text: str) -> str:
    """Return an Avro record schema as compact JSON. Raises InvalidSchemaError if it is not one."""
    try:
        document = json.loads(text, object_hook=_without_java_classes)
    except (ValueError, RecursionError) as failure:
        raise InvalidSchemaError(
            f"The Avro schema is not JSON ({failure}); expected an .avsc file."
        ) from failure
    if not isinstance(document, dict) or document.get("type") != "record":
        raise InvalidSchemaError('The Avro schema must have "type": "record" at its top level.')
    return json.dumps(document, separators=(",", ":"), sort_keys=True)


def _without_java_classes(node: dict[str, Any]) -> dict[str, Any]:
    """Drop the schema properties that ask Avro to instantiate Java classes, which Spark cannot convert."""
    return {name: value for name, value in node.items() if name not in ("java-class", "java-key-class")}


def from_avro_sql(schema: str, body: str) -> str:
    """Return SQL that decodes the binary expression `body` with `from_avro`. A malformed body yields NULL fields."""
    return f"from_avro({body}, {text_literal(schema)}, map('mode', 'PERMISSIVE'))"


def avro_fields_sql(history: SchemaHistory, body: str, stored_ms: str) -> str:
    """Return SQL that decodes `body` into a struct of the latest version's fields, or NULL if no version fits.

    The version that was current at the time `stored_ms` is tried first, then all versions from newest to oldest.
    """
    attempts = {version: _attempt_sql(version, history[-1].fields, body) for version in reversed(history)}
    superseded = " ".join(
        f"WHEN {stored_ms} < {successor.from_timestamp} THEN {attempts[version]}"
        for version, successor in pairwise(history)
    )
    first = [f"CASE {superseded} END"] if superseded else []
    return f"coalesce({', '.join([*first, *attempts.values()])})"


def _attempt_sql(version: SchemaVersion, latest: t.StructType, body: str) -> str:
    marker_type = {"type": "fixed", "name": "CommitlakeEndMarker", "size": len(_END_MARKER)}
    envelope = {
        "type": "record",
        "name": "CommitlakeEnvelope",
        "fields": [
            {"name": "content", "type": json.loads(version.schema)},
            {"name": "marker", "type": marker_type},
        ],
    }
    marker = f"X'{_END_MARKER.hex()}'"
    decoded = from_avro_sql(json.dumps(envelope), f"concat({body}, {marker})")
    fields = _with_added_fields("envelope.content", version.fields, latest)
    return f"transform(array({decoded}), envelope -> IF(envelope.marker = {marker}, {fields}, NULL))[0]"


def _with_added_fields(value: str, old: t.DataType, new: t.DataType) -> str:
    """Return SQL that gives `value` the fields of type `new`, with NULL for those that type `old` lacks."""
    if old == new:
        return value
    if isinstance(old, t.StructType) and isinstance(new, t.StructType):
        values = dict.fromkeys(new.names, "NULL")
        for field in old:
            child = f"{value}.{quoted_name(field.name)}"
            values[field.name] = _with_added_fields(child, field.dataType, new[field.name].dataType)
        arguments = ", ".join(f"{text_literal(name)}, {child}" for name, child in values.items())
        return f"IF({value} IS NULL, NULL, named_struct({arguments}))"
    if isinstance(old, t.ArrayType) and isinstance(new, t.ArrayType):
        return f"transform({value}, item -> {_with_added_fields('item', old.elementType, new.elementType)})"
    if isinstance(old, t.MapType) and isinstance(new, t.MapType):
        return f"transform_values({value}, (name, item) -> {_with_added_fields('item', old.valueType, new.valueType)})"
    return f"CAST({value} AS {new.simpleString()})"
