"""Find the rows of a target that a new version of the body schema makes wrong."""

import re
from collections.abc import Iterator
from functools import reduce

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.lake.targets.columns import only_adds_fields
from commitlake.pipelines.lake.targets.position import Position, schema_hashes
from commitlake.pipelines.lake.targets.remainders import topic_remainders
from commitlake.pipelines.lake.topics.rows import stored_messages
from commitlake.pipelines.storage.body_schemas.decoding import decode_payload_sql
from commitlake.pipelines.storage.body_schemas.jars import enable_decoding
from commitlake.pipelines.storage.body_schemas.names import MESSAGE
from commitlake.pipelines.storage.body_schemas.versions import SchemaHistory, read_histories
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import quoted_name

_LONG_MAX = 2**63 - 1


def first_reinterpreted(snapshot: Snapshot, topic: str, position: Position, log_start: int) -> int | None:
    """Return the offset of the first materialized message that the latest schema decodes differently, if any.

    A body may now fit, no longer fit, have more exact values, or have a value for an added field. An erased message
    with a remainder always counts, because its body is gone. The position's schema must be in the topic's history.
    """
    hashes = schema_hashes(snapshot, topic)
    if position.body_schema == hashes[-1]:
        return None
    history = read_histories(snapshot)[topic]
    earlier = history[: len(hashes) - hashes[::-1].index(position.body_schema)]
    old, new = earlier[-1], history[-1]
    added_from = [each.inferred_from for each in history[len(earlier) :] if each.inferred_from is not None]
    is_inferred = len(earlier) + len(added_from) == len(history)
    if not (is_inferred and old.options == new.options and only_adds_fields(old.fields, new.fields)):
        return _first_different(snapshot, earlier, history, range(log_start, position.offset))
    # An inferred version records the first message with a value for a new field, which saves decoding the topic again.
    # Earlier ones can only have values that show no type, such as `[]`.
    start = max(min(added_from), log_start)
    offsets, pattern = range(log_start, min(start, position.offset)), untyped_pattern(old.fields, new.fields)
    untyped = _first_different(snapshot, earlier, history, offsets, pattern) if offsets else None
    return untyped if untyped is not None else start if start < position.offset else None


def untyped_pattern(old: t.StructType, new: t.StructType) -> str:
    """Return a regular expression that finds at least the bodies with an object or array in a field that `new` adds."""
    names = sorted(set(_added_names(old, new)))
    # Other names can be escaped, unquoted or in another character set.
    is_literal = all(
        re.fullmatch(r"(?!true$|false$|null$|NaN$|Infinity$)[A-Za-z_]\w*", name, re.ASCII) for name in names
    )
    key = f'"(?:{"|".join(names)})"' if is_literal else ""
    return rf'{key}\s*:\s*[\[{{]|"[$]ref"'


def _added_names(old: t.DataType, new: t.DataType) -> Iterator[str]:
    if isinstance(old, t.StructType) and isinstance(new, t.StructType):
        known = {field.name: field.dataType for field in old}
        for field in new:
            yield from (
                _added_names(known[field.name], field.dataType) if field.name in known else [field.name]
            )
    elif isinstance(old, t.ArrayType) and isinstance(new, t.ArrayType):
        yield from _added_names(old.elementType, new.elementType)
    elif isinstance(old, t.MapType) and isinstance(new, t.MapType):
        yield from _added_names(old.valueType, new.valueType)


def _first_different(
    snapshot: Snapshot,
    earlier: SchemaHistory,
    history: SchemaHistory,
    offsets: range,
    pattern: str | None = None,
) -> int | None:
    """Return the first of `offsets` whose message the two histories decode differently, among those with `pattern`."""
    messages = stored_messages(snapshot, history[-1].topic, offsets.start, offsets.stop)
    if pattern is not None:
        messages = messages.where(F.decode("payload", "ISO-8859-1").rlike(pattern))
    remainders = topic_remainders(snapshot, history, offsets.start, offsets.stop)
    if pattern is not None and remainders is None and messages.isEmpty():
        return None  # saves planning the decoders
    enable_decoding(messages.sparkSession, history[-1])
    decoded = messages.select(
        "physical_offset",
        F.expr(decode_payload_sql(messages.sparkSession, earlier)).alias("old"),
        F.expr(decode_payload_sql(messages.sparkSession, history)).alias("new"),
    )
    # As in the target, the old values are widened and the added fields are NULL.
    latest = t.StructType().add("fields", history[-1].fields.toNullable()).add("error", "string")
    comparable = decoded.to(
        t.StructType().add("physical_offset", "long").add("old", latest).add("new", latest)
    )
    # Maps cannot be compared, but their JSON can.
    differs = F.to_json("old") != F.to_json("new")
    changed = comparable.where(differs).select("physical_offset")
    if remainders is not None:
        changed = changed.union(remainders.select(F.col(MESSAGE)["physical_offset"]))
    first: int | None = changed.agg(F.min("physical_offset")).collect()[0][0]
    return first


def rounded_columns(rows: DataFrame, schema: t.StructType) -> list[str]:
    """Name the columns of `rows` that have an integer which converting them to `schema` would round."""
    checks = {
        field.name: check
        for field in rows.schema
        if (check := _rounds(F.col(quoted_name(field.name)), field.dataType, schema[field.name].dataType))
        is not None
    }
    if not checks:
        return []
    found = rows.agg(*map(F.bool_or, checks.values())).collect()[0]
    return [name for name, is_rounded in zip(checks, found, strict=True) if is_rounded]


def _rounds(value: Column, old: t.DataType, new: t.DataType) -> Column | None:
    """Test whether widening a value rounds it. Returns None if the types rule that out."""
    checks = list(_rounding_checks(value, old, new))
    return reduce(Column.__or__, checks) if checks else None


def _rounding_checks(value: Column, old: t.DataType, new: t.DataType) -> Iterator[Column]:
    if isinstance(old, t.StructType) and isinstance(new, t.StructType):
        for field in old:
            yield from _rounding_checks(value[field.name], field.dataType, new[field.name].dataType)
    elif isinstance(old, t.ArrayType) and isinstance(new, t.ArrayType):
        items = (old.elementType, new.elementType)
        if _rounds(value, *items) is not None:
            yield F.exists(value, lambda item: reduce(Column.__or__, _rounding_checks(item, *items)))
    elif isinstance(old, t.MapType) and isinstance(new, t.MapType):
        yield from _rounding_checks(F.map_keys(value), t.ArrayType(old.keyType), t.ArrayType(new.keyType))
        yield from _rounding_checks(
            F.map_values(value), t.ArrayType(old.valueType), t.ArrayType(new.valueType)
        )
    elif (old, new) == (t.LongType(), t.DoubleType()):
        # The largest long rounds up, and converts back to itself.
        yield (value.cast("double").try_cast("long") != value) | (value == _LONG_MAX)
