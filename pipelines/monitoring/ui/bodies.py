"""Prepare a message body for display and download."""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass

from pyspark.sql import Column
from pyspark.sql import functions as F
from pyspark.sql import types as T

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.formatting import size
from commitlake.pipelines.reading.query.encoding import column_of
from commitlake.pipelines.storage.body_schemas.decoding import typed_rows
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR, MESSAGE
from commitlake.pipelines.storage.body_schemas.unfit_fields import is_unreadable
from commitlake.pipelines.storage.body_schemas.versions import read_histories
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.bodies import decompressor

MAX_TEXT_CHARS, MAX_HEX_BYTES, MAX_FIELD_CHARS = 200_000, 4_096, 10_000
# Bounds the indentation, which would otherwise make the text of a deeply nested body quadratically longer.
MAX_INDENT_LEVELS = 20

_JSON_TOKEN = re.compile(r'"(?>[^"\\]|\\.)*+"|\{\s*\}|\[\s*\]|[{}\[\],:]|[^\s"{}\[\],:]+')


@dataclass(frozen=True)
class BodyDisplay:
    """A message body as indented JSON, text or hex.

    Attributes:
        caption: Its size, and how it is shown.
        content: The bytes to download: decompressed if possible, otherwise as stored.
        extension: The download's file extension.
    """

    text: str
    caption: str
    content: bytes
    extension: str


@dataclass(frozen=True)
class TypedField:
    """A column of a topic's typed view, with its SQL type and its value as text."""

    name: str
    type: str
    value: str | None


@dataclass(frozen=True)
class TypedBody:
    """A body as the typed view `view` decodes it, and its `body_error`. An unreadable body has no `fields`."""

    view: str
    fields: Sequence[TypedField] = ()
    error: str | None = None


def display_body(body: bytes, sys_flag: int, max_unpacked_bytes: int) -> BodyDisplay:
    """Show a body as JSON or text if it is UTF-8 after any decompression, and otherwise in hex."""
    content, notes, text = body, [size(len(body))], _as_text(body)
    if sys_flag & COMPRESSED:
        unpacked = decompressor(max_unpacked_bytes)(body, sys_flag)
        if unpacked is None:
            text, notes = None, [*notes, "could not be decompressed"]
        else:
            content, text, notes = (
                unpacked,
                _as_text(unpacked),
                [size(len(unpacked)), f"{notes[0]} compressed"],
            )
    if text is None:
        notes.append(f"first {MAX_HEX_BYTES:,} bytes in hex" if len(content) > MAX_HEX_BYTES else "in hex")
        return BodyDisplay(content[:MAX_HEX_BYTES].hex(" "), ", ".join(notes), content, "bin")
    is_json = _is_json_container(text)
    if len(text) > MAX_TEXT_CHARS:
        text, notes = text[:MAX_TEXT_CHARS], [*notes, f"first {MAX_TEXT_CHARS:,} characters"]
    elif is_json:
        text, notes = _indented(text), [*notes, "JSON"]
    return BodyDisplay(text, ", ".join(notes), content, "json" if is_json else "txt")


def typed_body(snapshot: Snapshot, topic: str, content: bytes, stored_ms: int) -> TypedBody | None:
    """Decode a body with a topic's schema as of the store time `stored_ms`. Returns None if the topic has no schema."""
    history = read_histories(snapshot).get(topic)
    if history is None:
        return None
    view = history[-1].view_name
    message = frame_of(
        snapshot.store.spark,
        [(topic, stored_ms, content)],
        "topic string, store_timestamp long, payload binary",
    )
    try:
        decoded = typed_rows(message, history)
    except StoreError as missing_jar:
        return TypedBody(view, error=str(missing_jar))
    fields = [field for field in decoded.schema if field.name not in (MESSAGE, BODY_ERROR)]
    texts = F.when(~is_unreadable(), F.array(*map(_field_text, fields)))
    ((error, values),) = decoded.select(BODY_ERROR, texts).collect()
    if values is None:
        return TypedBody(view, error=error)
    return TypedBody(
        view,
        [
            TypedField(field.name, field.dataType.simpleString().partition("<")[0], _shortened(value))
            for field, value in zip(fields, values, strict=True)
        ],
        error,
    )


def _field_text(field: T.StructField) -> Column:
    value = column_of(field)
    if isinstance(field.dataType, T.ArrayType | T.MapType | T.StructType | T.VariantType):
        return F.to_json(value, {"ignoreNullFields": "false"})
    return F.hex(value) if isinstance(field.dataType, T.BinaryType) else value.cast("string")


def _shortened(value: str | None) -> str | None:
    return value if value is None or len(value) <= MAX_FIELD_CHARS else f"{value[:MAX_FIELD_CHARS]}…"


def _as_text(body: bytes) -> str | None:
    try:
        # Browsers drop NUL characters, which would make binary data look like shorter text.
        return None if b"\0" in body else body.decode()
    except UnicodeDecodeError:
        return None


def _is_json_container(text: str) -> bool:
    try:
        return isinstance(json.loads(text, parse_int=str, parse_float=str), dict | list)
    except ValueError, RecursionError:
        return False


def _indented(text: str) -> str:
    """Indent valid JSON by changing only whitespace. Parsing and printing would round numbers and drop repeated keys."""
    parts, depth = [], 0
    for token in _JSON_TOKEN.findall(text):
        depth += (token in ("{", "[")) - (token in ("}", "]"))
        line_break = "\n" + "  " * min(depth, MAX_INDENT_LEVELS)
        if token in ("{", "[", ","):
            parts.append(token + line_break)
        elif token in ("}", "]"):
            parts.append(line_break + token)
        else:
            parts.append(": " if token == ":" else token)
    return "".join(parts)
