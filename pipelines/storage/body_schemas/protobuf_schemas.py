"""Parse Protobuf descriptor sets, check their evolution, and adapt them for Spark's decoder."""

import base64
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.versions import InvalidSchemaError, SchemaVersion

# Type changes that keep the wire encoding.
_WIDENINGS = {(f"TYPE_{kind}32", f"TYPE_{kind}64") for kind in ("INT", "UINT", "SINT")}


def normalize_descriptors(content: bytes, message: str | None) -> tuple[str, str]:
    """Return a FileDescriptorSet in base64 without its comments, and the full name of the body's message type.

    Raises:
        InvalidSchemaError: If `content` is not a descriptor set, `message` does not identify one type in it, or that
            type is recursive.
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
    name = matches.pop()
    _expect_imports(descriptors)
    _expect_not_recursive(_types(descriptors), (f".{name}",), "")
    return _encode(descriptors), name


def wire_incompatibilities(old: SchemaVersion, new: SchemaVersion) -> Iterator[str]:
    """Describe the changes, such as renumbered fields, that keep the columns but would misread existing bodies."""
    if old.message_name != new.message_name:
        yield f"the message type changed from {old.message_name} to {new.message_name}"
        return
    old_set, new_set = (_parse(base64.b64decode(version.schema)) for version in (old, new))
    before, after = _types(old_set), _types(new_set)
    was_proto3, is_proto3 = (_types(each, syntax="proto3") for each in (old_set, new_set))
    pairs = [(f".{old.message_name}", f".{new.message_name}")]
    for old_name, new_name in pairs:  # grows with the types that the fields refer to
        was, now = before[old_name], after[new_name]
        if hasattr(was, "value"):  # an enum
            # A number with aliases reads as its first name.
            old_names, names = (
                {value.number: value.name for value in each.value[::-1]} for each in (was, now)
            )
            changed = [name for number, name in old_names.items() if names.get(number) != name]
            yield from (f"the enum value {name} was removed or renumbered" for name in reversed(changed))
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
            elif _if_absent(earlier, old_name in was_proto3) != _if_absent(field, new_name in is_proto3):
                yield f"{path} changed the value that it has when it is absent"
            elif earlier.type_name in before and field.type_name in after:
                pairs += {(earlier.type_name, field.type_name)} - set(pairs)


def message_index(version: SchemaVersion) -> int:
    """Return the position of the body's message type among the top-level types of its file."""
    return next(
        index
        for file in _parse(base64.b64decode(version.schema)).file
        for index, message in enumerate(file.message_type)
        if f"{file.package}.{message.name}".lstrip(".") == version.message_name
    )


def with_fixed_types(
    fields: t.DataType, schema: str, message_name: str | None, fixed32: t.DataType, fixed64: t.DataType
) -> t.DataType:
    """Give a message's `fixed32` and `fixed64` fields other types, at any depth. Spark wrongly reads them as signed."""
    types = _types(_parse(base64.b64decode(schema)))

    def of_message(data_type: t.DataType, name: str) -> t.DataType:
        declared = {field.name: field for field in getattr(types.get(name), "field", ())}
        if isinstance(data_type, t.MapType):
            key, value = (
                of_field(data_type.keyType, declared["key"]),
                of_field(data_type.valueType, declared["value"]),
            )
            return t.MapType(key, value)
        if isinstance(data_type, t.StructType):
            return t.StructType(
                [t.StructField(each.name, of_field(each.dataType, declared[each.name])) for each in data_type]
            )
        return data_type

    def of_field(data_type: t.DataType, field: Any) -> t.DataType:
        if isinstance(data_type, t.ArrayType):
            return t.ArrayType(of_field(data_type.elementType, field))
        if field.type in (field.TYPE_FIXED32, field.TYPE_FIXED64):
            return fixed32 if field.type == field.TYPE_FIXED32 else fixed64
        return of_message(data_type, field.type_name)

    return of_message(fields, f".{message_name}")


def reader_descriptors(latest: SchemaVersion, writer: SchemaVersion) -> str:
    """Return the latest descriptor set, in base64, adapted to read the bodies of version `writer` exactly.

    Fields added since then are NULL if absent, strings must be UTF-8, and a Timestamp or Duration is a struct of `seconds`
    and `nanos`.
    """
    descriptors = _parse(base64.b64decode(latest.schema))
    types = _types(descriptors)
    _make_additions_optional(types, _types(_parse(base64.b64decode(writer.schema))))
    for file in descriptors.file:
        file.options.java_string_check_utf8 = True
    # Spark recognizes these types by name. It would drop their nanoseconds, and let large seconds overflow.
    times = {name for name, each in types.items() if _is_time(each) and name != f".{latest.message_name}"}
    for name, each in types.items():
        each.name += "Parts" if name in times else ""
        for field in getattr(each, "field", ()):
            if field.type_name in times:
                field.type_name += "Parts"
    return _encode(descriptors)


def _is_time(message: Any) -> bool:
    names = [field.name for field in getattr(message, "field", ())]
    return message.name in ("Timestamp", "Duration") and names == ["seconds", "nanos"]


def _make_additions_optional(types: Mapping[str, Any], before: Mapping[str, Any]) -> None:
    for name, message in types.items():
        if not hasattr(message, "field") or not hasattr(before.get(name), "field"):
            continue
        known = {field.number for field in before[name].field}
        for field in message.field:
            is_singular = field.label == field.LABEL_OPTIONAL and not field.HasField("oneof_index")
            if field.number not in known and is_singular:
                field.ClearField("default_value")
                # A descriptor represents an optional field as the only member of a synthetic oneof.
                field.proto3_optional, field.oneof_index = True, len(message.oneof_decl)
                message.oneof_decl.add(name=f"_{field.name}")


def _if_absent(field: Any, is_proto3: bool) -> str | None:
    """Return what an absent field reads as: its declared default, "zero", or None for NULL."""
    if field.HasField("default_value"):
        return f"default {field.default_value}"
    is_implicit = is_proto3 and field.type != field.TYPE_MESSAGE and not field.HasField("oneof_index")
    return "zero" if is_implicit or field.label == field.LABEL_REPEATED else None


def _expect_imports(descriptors: Any) -> None:
    files = {file.name for file in descriptors.file}
    if missing := sorted({name for file in descriptors.file for name in file.dependency} - files):
        raise InvalidSchemaError(
            f"The descriptor set lacks the imported {', '.join(missing)}. Create it with `protoc --include_imports`."
        )


def _expect_not_recursive(types: Mapping[str, Any], enclosing: tuple[str, ...], path: str) -> None:
    """Reject a type that contains itself. `enclosing` are the types along `path`, starting with the body's own."""
    for field in getattr(types.get(enclosing[-1]), "field", ()):
        child = f"{path}.{field.name}" if path else field.name
        if field.type_name in enclosing:
            # Name the outermost field of that type, which is the one that the user can change.
            depth = enclosing.index(field.type_name) or len(enclosing)
            raise InvalidSchemaError(
                f"The field {'.'.join(child.split('.')[:depth])} has the recursive type {field.type_name[1:]}, which "
                "cannot be a column. In the schema that you record, declare it as `bytes`, which has the same "
                "encoding, or leave it out."
            )
        if field.type_name:
            _expect_not_recursive(types, (*enclosing, field.type_name), child)


def _types(descriptors: Any, syntax: str | None = None) -> dict[str, Any]:
    """Return the messages and enums of all files, or of those with this syntax, by full name with a leading dot."""

    def walk(scope: str, messages: Iterable[Any], enums: Iterable[Any]) -> Iterator[tuple[str, Any]]:
        yield from ((f"{scope}.{each.name}", each) for each in (*messages, *enums))
        for message in messages:
            yield from walk(f"{scope}.{message.name}", message.nested_type, message.enum_type)

    return {
        name: each
        for file in descriptors.file
        if syntax in (None, file.syntax)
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
