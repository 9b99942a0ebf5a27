"""Convert a JSON Schema document to a Spark schema."""

from collections.abc import Mapping
from typing import Any

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.versions import InvalidSchemaError

_SCALARS = {
    "string": t.StringType(),
    "integer": t.LongType(),
    "number": t.DoubleType(),
    "boolean": t.BooleanType(),
}
_STRING_FORMATS = {"date-time": t.TimestampType(), "date": t.DateType()}


def from_json_schema(document: Mapping[str, Any]) -> t.DataType:
    """Return the Spark type of a JSON Schema, ignoring value constraints such as `minimum` and `pattern`.

    A required property that cannot be null becomes NOT NULL. A value without a single type becomes a STRING with its JSON.

    Raises:
        InvalidSchemaError: If a type is unknown, a `$ref` is recursive or external, or `allOf` combines schemas.
    """
    return _convert(document, document, ())[0]


def _convert(node: Any, document: Mapping[str, Any], references: tuple[str, ...]) -> tuple[t.DataType, bool]:
    """Return a subschema's Spark type and whether it allows null. `references` are the `$ref`s that led to it."""

    def convert(child: Any) -> tuple[t.DataType, bool]:
        return _convert(child, document, references)

    if isinstance(node, bool):
        return t.StringType(), True
    if reference := node.get("$ref"):
        return _convert(_resolve(reference, document, references), document, (*references, reference))
    if "allOf" in node:
        if len(node["allOf"]) != 1 or "properties" in node:
            raise InvalidSchemaError(
                "JSON Schema's allOf is not supported; list all properties in one object."
            )
        return convert(node["allOf"][0])
    kind = node.get("type", "object" if "properties" in node else None)
    if kind is None or isinstance(kind, list):
        options = (
            [{**node, "type": each} for each in kind] if kind else node.get("anyOf", node.get("oneOf", []))
        )
        typed = [option for option in options if option.get("type") != "null"]
        return (convert(typed[0])[0], len(options) > 1) if len(typed) == 1 else (t.StringType(), True)
    if kind == "array":
        return t.ArrayType(convert(node.get("items", True))[0]), False
    if kind == "object" and not node.get("properties"):
        return t.MapType(t.StringType(), convert(node.get("additionalProperties", True))[0]), False
    if kind == "object":
        fields = t.StructType()
        for name, child in node["properties"].items():
            data_type, nullable = convert(child)
            fields.add(name, data_type, nullable or name not in node.get("required", ()))
        return fields, False
    if kind == "null":
        return t.StringType(), True
    if kind == "string" and node.get("format") in _STRING_FORMATS:
        return _STRING_FORMATS[node["format"]], False
    if kind not in _SCALARS:
        hint = " For an Avro schema, pass --format avro." if kind == "record" else ""
        raise InvalidSchemaError(
            f"The JSON Schema has the type {kind!r}; expected object, array, null, {', '.join(_SCALARS)}.{hint}"
        )
    return _SCALARS[kind], False


def _resolve(reference: str, document: Mapping[str, Any], enclosing: tuple[str, ...]) -> Any:
    if reference in enclosing or not reference.startswith("#/"):
        raise InvalidSchemaError(
            f"The JSON Schema's $ref {reference!r} is recursive or points to another file. Inline it, or replace it "
            "with {} to read the value as JSON text."
        )
    target: Any = document
    for key in reference.split("/")[1:]:
        target = target[key.replace("~1", "/").replace("~0", "~")]
    return target
