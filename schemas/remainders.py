"""The `remainders` table, which keeps other people's rows of erased messages for materialized tables."""

from pyspark.sql import types as t

from commitlake.schemas.commitlog import COMMITLOG
from commitlake.schemas.table import Table, columns

_CHANGED = columns(
    ("body", "binary", "the schema's fields as JSON, without the erased array elements; null once the message has expired"),
    ("properties", "string", "only the tags and the id of the original message"),
    ("first_due_ms", "long", "always null"),
    ("redriven_ms", "long", "always null"),
)  # fmt: skip
_ADDED = columns(
    ("erasure_ids", "strings", "the erasures whose elements were removed"),
    ("message_version", "long", "for a copy that came back through a broker, its place in upsert targets; otherwise null"),
)  # fmt: skip

REMAINDERS = Table(
    "remainders",
    "One row per erased message that also held other people's rows, with the part that materialized tables still read.",
    t.StructType(
        [
            *(_CHANGED[each.name] if each.name in _CHANGED.names else each for each in COMMITLOG.columns),
            *_ADDED,
        ]
    ),
    key=("physical_offset", "store_timestamp", "append_id"),
    statistics=("physical_offset",),
    optional=True,
    added_columns=COMMITLOG.added_columns,
)
