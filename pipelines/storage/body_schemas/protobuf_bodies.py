"""Generate the SQL that decodes Protobuf bodies."""

import base64
from functools import partial
from itertools import pairwise

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.conversion import (
    Check,
    Scalar,
    Slot,
    bind,
    convert_sql,
    failure,
)
from commitlake.pipelines.storage.body_schemas.options import BodyOptions
from commitlake.pipelines.storage.body_schemas.protobuf_schemas import (
    message_index,
    reader_descriptors,
    with_fixed_types,
)
from commitlake.pipelines.storage.body_schemas.time_range import OUT_OF_RANGE
from commitlake.pipelines.storage.body_schemas.versions import SchemaHistory, SchemaVersion
from commitlake.pipelines.storage.store.sql_text import text_literal

# Without the last two options, Spark reads a proto3 zero as NULL and a large unsigned integer as negative.
_OPTIONS = "map('mode', 'PERMISSIVE', 'emit.default.values', 'true', 'upcast.unsigned.ints', 'true')"


class _Fixed32(t.IntegerType):
    """An unsigned integer that Spark has read as signed."""


class _Fixed64(t.LongType):
    """An unsigned integer that Spark has read as signed."""


def from_protobuf_sql(schema: str, message_name: str | None, body: str) -> str:
    """Return a `from_protobuf` call that is NULL for a malformed body. `schema` is a descriptor set in base64."""
    descriptors = f"X'{base64.b64decode(schema).hex()}'"
    return f"from_protobuf({body}, {text_literal(str(message_name))}, {descriptors}, {_OPTIONS})"


def decode_protobuf_sql(history: SchemaHistory, body: str, stored_ms: str, registry_id: str) -> str:
    """Return SQL for the outcome of decoding `body` into the latest version's fields, or NULL if it is malformed.

    proto3 does not encode zeros. An absent field therefore reads as zero, unless the writer's version lacks it. That is the
    version with the header's `registry_id`, or else the one that was current at the time `stored_ms`.
    """
    latest = history[-1]
    named = {
        f"{registry_id} = '{version.options.registry_id}'": version
        for version in history
        if version.options.registry_id is not None
    }
    if latest.options.framing is None:
        return _decode_sql(history, named, body, stored_ms)
    unnamed = [("true", version) for version in history if version.options.registry_id is None]
    branches = " ".join(
        f"WHEN {applies} AND substring({body}, 1, {len(index)}) = X'{index.hex()}' THEN substring({body}, {len(index) + 1})"
        for applies, version in (*named.items(), *unnamed)
        for index in _encoded_indexes(message_index(version))
    )
    other_type = failure(
        text_literal(f"the header names another Protobuf message type than {latest.message_name}")
    )
    decoded = _decode_sql(history, named, "record", stored_ms)
    return bind("record", f"CASE {branches} END", f"IF(record IS NULL, {other_type}, {decoded})")


def _decode_sql(history: SchemaHistory, named: dict[str, SchemaVersion], body: str, stored_ms: str) -> str:
    latest = history[-1]

    def parsed(writer: SchemaVersion) -> str:
        return from_protobuf_sql(reader_descriptors(latest, writer), latest.message_name, body)

    writers = list(named.items())
    if len(named) < len(history):
        writers += [(f"{stored_ms} < {new.from_timestamp}", old) for old, new in pairwise(history)]
    branches = "".join(f"WHEN {applies} THEN {parsed(writer)} " for applies, writer in writers)
    raw = f"CASE {branches}ELSE {parsed(latest)} END" if branches else parsed(latest)
    source = with_fixed_types(latest.fields, latest.schema, latest.message_name, _Fixed32(), _Fixed64())
    outcome = convert_sql("r", source, latest.fields, partial(_convert_value, latest.options))
    return bind("r", raw, f"IF(r IS NULL, NULL, {outcome})")


def _encoded_indexes(index: int) -> list[bytes]:
    """Return the ways in which Confluent's header names a file's top-level type.

    That is a list of one position, as zigzag varints with the length first. A single zero abbreviates the first type.
    """
    encoded, rest = bytearray([2]), 2 * index
    while rest >= 128:
        encoded.append(rest % 128 + 128)
        rest //= 128
    return [bytes([*encoded, rest]), *([b"\0"] if index == 0 else [])]


def _convert_value(options: BodyOptions, slot: Slot) -> Scalar:
    if isinstance(slot.source, _Fixed32 | _Fixed64):
        return _unsigned(slot, 32 if isinstance(slot.source, _Fixed32) else 64)
    if isinstance(slot.target, t.TimestampType | t.DayTimeIntervalType):
        return _time(slot, options)
    return Scalar(slot.raw)


def _unsigned(slot: Slot, bits: int) -> Scalar:
    number = f"IF({slot.raw} < 0, {slot.raw} + {2**bits}, {slot.raw})"
    # Release 0.2 recorded these fields with a signed type of the same size.
    problem = f"is too large for {slot.target.simpleString()}; record the schema again to widen it"
    is_too_large = Check(slot.is_rejected, problem, f"STRING({number})", is_null=True)
    return Scalar(f"try_cast({number} AS {slot.target.simpleString()})", [is_too_large])


def _time(slot: Slot, options: BodyOptions) -> Scalar:
    seconds, nanos = (f"coalesce({slot.raw}.{name}, 0)" for name in ("seconds", "nanos"))
    micros = (
        f"IF({slot.raw} IS NULL, NULL, try_add(try_multiply(BIGINT({seconds}), 1000000), {nanos} DIV 1000))"
    )
    found = f"concat({seconds}, ' s, ', {nanos}, ' ns')"
    is_timestamp = isinstance(slot.target, t.TimestampType)
    too_large = OUT_OF_RANGE if is_timestamp else "is too long for an interval"
    checks = [Check(slot.is_rejected, too_large, found, is_null=True)]
    if not options.allow_rounding:
        problem = "is more precise than microseconds, which needs --allow-rounding"
        checks.append(Check(f"{nanos} % 1000 != 0", problem, found))
    return Scalar(
        f"timestamp_micros({micros})"
        if is_timestamp
        else f"INTERVAL '0 0:0:0.000001' DAY TO SECOND * {micros}",
        checks,
    )
