"""Generate the SQL that decodes bodies in Avro's binary encoding.

Without a registry header, a body does not say which schema version wrote it, and Avro decodes a prefix of almost any bytes
without complaint. A marker is therefore appended to each body: a version fits only if its decoder stops exactly there.
"""

import json
from functools import partial
from itertools import pairwise

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.avro_schemas import extends, reads_all_of, with_plain_times
from commitlake.pipelines.storage.body_schemas.conversion import (
    Check,
    Scalar,
    Slot,
    bind,
    convert_sql,
    failure,
)
from commitlake.pipelines.storage.body_schemas.options import BodyOptions
from commitlake.pipelines.storage.body_schemas.versions import SchemaHistory, SchemaVersion
from commitlake.pipelines.storage.store.sql_text import text_literal

# Each byte is a small negative length, so a decoder that runs into the marker fails instead of allocating memory.
_END_MARKER = bytes.fromhex("6b3d551779214f63")
_OPTIONS = "map('mode', 'PERMISSIVE', 'datetimeRebaseMode', 'CORRECTED')"
_AMBIGUOUS = (
    "the body has different values in several versions of the Avro schema, and does not name its version"
)


def from_avro_sql(schema: str, body: str) -> str:
    """Return SQL that decodes the binary expression `body` with `from_avro`. A malformed body yields NULL fields."""
    return f"from_avro({body}, {text_literal(with_plain_times(schema))}, {_OPTIONS})"


def decode_avro_sql(history: SchemaHistory, body: str, stored_ms: str, registry_id: str) -> str:
    """Return SQL for the outcome of decoding `body` into the latest version's fields, or NULL if no version fits.

    The version that has the header's `registry_id` decodes it. Otherwise the versions without an id are tried.
    """
    by_id = {version.options.registry_id: version for version in history}
    branches = "".join(
        f"WHEN {registry_id} = '{number}' THEN {_attempt_sql(version, history[-1], body)} "
        for number, version in by_id.items()
        if number is not None
    )
    unnamed = _any_version_sql(history, body, stored_ms) if None in by_id else "NULL"
    return f"CASE {branches}ELSE {unnamed} END" if branches else unnamed


def can_be_ambiguous(history: SchemaHistory) -> bool:
    """Return whether a body might fit several versions, with different values."""
    return not all(extends(new.schema, old.schema) for old, new in pairwise(_candidates(history)))


def _candidates(history: SchemaHistory) -> list[SchemaVersion]:
    """Return the versions without a registry id, except those whose successor reads the same bodies and more."""
    # Besides being redundant, a version with an int would truncate its successor's long.
    unnamed = [version for version in history if version.options.registry_id is None]
    return [
        *(old for old, new in pairwise(unnamed) if not reads_all_of(new.schema, old.schema)),
        *unnamed[-1:],
    ]


def _any_version_sql(history: SchemaHistory, body: str, stored_ms: str) -> str:
    candidates = _candidates(history)
    attempts = [_attempt_sql(version, history[-1], body) for version in candidates]
    if can_be_ambiguous(history):
        # The store time does not decide: a delayed message or a producer that was not upgraded uses an older version.
        differ = "exists(fits, fit -> STRING(fit) != STRING(get(fits, 0)))"
        chosen = f"IF({differ}, {failure(repr(_AMBIGUOUS))}, get(fits, 0))"
        return bind("fits", f"filter(array({', '.join(attempts)}), fit -> fit IS NOT NULL)", chosen)
    # A failed attempt is slow, so the version that was current when the body was stored comes first.
    superseded = " ".join(
        f"WHEN {stored_ms} < {successor.from_timestamp} THEN {attempt}"
        for attempt, successor in zip(attempts, candidates[1:], strict=False)
    )
    first = [f"CASE {superseded} END"] if superseded else []
    return f"coalesce({', '.join([*first, *reversed(attempts)])})"


def _attempt_sql(version: SchemaVersion, latest: SchemaVersion, body: str) -> str:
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
    outcome = convert_sql("r.content", version.fields, latest.fields, partial(_convert_value, latest.options))
    return bind("r", decoded, f"IF(r.marker = {marker}, {outcome}, NULL)")


def _convert_value(options: BodyOptions, slot: Slot) -> Scalar:
    raw = slot.raw
    if isinstance(slot.target, t.StringType):
        return Scalar(raw, [Check(f"NOT is_valid_utf8({raw})", "is not UTF-8", f"hex({raw})")])
    if slot.source == slot.target:
        return Scalar(raw)
    widened = f"CAST({raw} AS {slot.target.simpleString()})"
    if (slot.source, slot.target) == (t.LongType(), t.DoubleType()) and not options.allow_rounding:
        is_rounded = f"{slot.value} >= {2**63} OR try_cast({slot.value} AS BIGINT) != {raw}"
        problem = "is an integer that double would round, which needs --allow-rounding"
        return Scalar(widened, [Check(is_rounded, problem, f"STRING({raw})")])
    return Scalar(widened)
