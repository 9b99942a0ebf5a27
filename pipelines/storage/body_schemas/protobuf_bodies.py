"""Parse Protobuf descriptor sets, check their evolution, and generate the SQL that decodes Protobuf bodies."""

import base64
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Any

from commitlake.pipelines.storage.body_schemas.versions import (
    InvalidSchemaError,
    SchemaHistory,
    SchemaVersion,
)
from commitlake.pipelines.storage.store.sql_text import text_literal

# Without the last two options, Spark reads a proto3 zero as NULL and a large unsigned integer as negative.
_OPTIONS = "map('mode', 'PERMISSIVE', 'emit.default.values', 'true', 'upcast.unsigned.ints', 'true')"
# Type changes that keep the wire encoding.
_WIDENINGS = {(f"TYPE_{kind}32", f"TYPE_{kind}64") for kind in ("INT", "UINT", "SINT")}


def normalize_descriptors(content: bytes, message: str | None) -> tuple[str, str]:
    """Return a FileDescriptorSet in base64 without its comments, and the full name of the body's message type.

    Raises:
        InvalidSchemaError: If `content` is not a descriptor set, or `message` does not identify one type in it.
    """
    descriptors = _parse(content)
    for file in descriptors.file:
        file.ClearField("source_code_info")
    names = {
        f"{file.package}.{each.name}".lstrip(".")
        for file in descriptors.file
        if file.package != "google.protobuf"
        for each in file.message_type
    }
    matches = (names & {message}) or {
        name for name in names if message is None or name.endswith(f".{message}")
    }
    if len(matches) != 1:
        raise InvalidSchemaError(
            f"--message must name the Protobuf type of the body, one of: {', '.join(sorted(names))}."
        )
    return _encode(descriptors), matches.pop()


def from_protobuf_sql(schema: str, message_name: str | None, body: str) -> str:
    """Return a `from_protobuf` call that is NULL for a malformed body. `schema` is a descriptor set in base64."""
    descriptors = f"X'{base64.b64decode(schema).hex()}'"
    return f"from_protobuf({body}, {text_literal(str(message_name))}, {descriptors}, {_OPTIONS})"


def protobuf_fields_sql(history: SchemaHistory, body: str, stored_ms: str) -> str:
    """Return SQL that decodes `body` into a struct of the latest version's fields, or NULL if it is malformed.

    proto3 does not encode zeros. An absent field therefore reads as zero, unless it was added after the time `stored_ms`.
    """
    latest = history[-1]
    older = "".join(
        f"WHEN {stored_ms} < {successor.from_timestamp} "
        f"THEN {from_protobuf_sql(_with_optional_additions(latest, version), latest.message_name, body)} "
        for version, successor in pairwise(history)
    )
    current = from_protobuf_sql(latest.schema, latest.message_name, body)
    return f"CASE {older}ELSE {current} END" if older else current


def wire_incompatibilities(old: SchemaVersion, new: SchemaVersion) -> Iterator[str]:
    """Describe the changes, such as renumbered fields, that keep the columns but would misread existing bodies."""
    if old.message_name != new.message_name:
        yield f"the message type changed from {old.message_name} to {new.message_name}"
        return
    before, after = (_types(_parse(base64.b64decode(version.schema))) for version in (old, new))
    pairs = [(f".{old.message_name}", f".{new.message_name}")]
    for old_name, new_name in pairs:  # grows with the types that the fields refer to
        was, now = before[old_name], after[new_name]
        if hasattr(was, "value"):  # an enum
            numbers = {value.name: value.number for value in now.value}
            changed = [value.name for value in was.value if numbers.get(value.name) != value.number]
            yield from (f"the enum value {name} was removed or renumbered" for name in changed)
            continue
        previous = {field.name: field for field in was.field}
        for field in now.field:
            earlier, path = previous.get(field.name), f"{now.name}.{field.name}"
            if field.label == field.LABEL_REQUIRED and (earlier is None or earlier.label != field.label):
                yield f"{path} is newly required"
            if earlier is None:
                continue
            types = (field.Type.Name(earlier.type), field.Type.Name(field.type))
            if earlier.number != field.number or (types[0] != types[1] and types not in _WIDENINGS):
                yield f"{path} changed its number or encoding"
            elif earlier.type_name in before and field.type_name in after:
                pairs += {(earlier.type_name, field.type_name)} - set(pairs)


def _with_optional_additions(latest: SchemaVersion, since: SchemaVersion) -> str:
    """Return the latest descriptor set, in base64, with the fields added after version `since` marked optional.

    In a body that predates those fields, they then decode as NULL rather than as zero.
    """
    descriptors = _parse(base64.b64decode(latest.schema))
    before = _types(_parse(base64.b64decode(since.schema)))
    for name, message in _types(descriptors).items():
        if not hasattr(message, "field") or not hasattr(before.get(name), "field"):
            continue
        known = {field.number for field in before[name].field}
        for field in message.field:
            is_singular = field.label == field.LABEL_OPTIONAL and not field.HasField("oneof_index")
            if field.number not in known and is_singular:
                # A descriptor represents an optional field as the only member of a synthetic oneof.
                field.proto3_optional, field.oneof_index = True, len(message.oneof_decl)
                message.oneof_decl.add(name=f"_{field.name}")
    return _encode(descriptors)


def _types(descriptors: Any) -> dict[str, Any]:
    """Return all message and enum descriptors by full name, with the leading dot that field types use."""

    def walk(scope: str, messages: Iterable[Any], enums: Iterable[Any]) -> Iterator[tuple[str, Any]]:
        yield from ((f"{scope}.{each.name}", each) for each in (*messages, *enums))
        for message in messages:
            yield from walk(f"{scope}.{message.name}", message.nested_type, message.enum_type)

    return {
        name: each
        for file in descriptors.file
        for name, each in walk(f".{file.package}".rstrip("."), file.message_type, file.enum_type)
    }


def _parse(content: bytes) -> Any:
    # Imported here, so that commands that read no Protobuf start faster.
    from google.protobuf.descriptor_pb2 import FileDescriptorSet
    from google.protobuf.message import DecodeError

    try:
        descriptors = FileDescriptorSet.FromString(content)
    except DecodeError:
        descriptors = FileDescriptorSet()
    if not any(file.message_type for file in descriptors.file):
        raise InvalidSchemaError(
            "The schema is not a compiled Protobuf descriptor set. Create one with "
            "`protoc --include_imports --descriptor_set_out=schema.desc FILE.proto`."
        )
    return descriptors


def _encode(descriptors: Any) -> str:
    return base64.b64encode(descriptors.SerializeToString(deterministic=True)).decode()
