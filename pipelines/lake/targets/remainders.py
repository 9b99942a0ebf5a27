"""Read the remainders of erased messages: the array elements that belong to other people.

Only targets read them, in place of the erased message. A remainder counts only if it accounts for every erasure that lists
its record, so an interrupted or concurrent erasure can never leave a person's element visible.
"""

import re
from collections.abc import Collection

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.decoding import typed_rows
from commitlake.pipelines.storage.body_schemas.versions import SchemaHistory
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.rocketmq.redaction import is_erased
from commitlake.pipelines.storage.store.row_filter import EVERY_ROW, RowFilter, between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import as_messages
from commitlake.pipelines.times import JSON_TIME_FORMATS
from commitlake.schemas import COMMITLOG, ERASURES, REMAINDERS

JSON_OPTIONS = {**JSON_TIME_FORMATS, "timeZone": "UTC"}
_CORRUPT = "_commitlake_corrupt"
# A generator's first argument, inside any calls such as `arrays_zip` or `filter`.
_GENERATOR = re.compile(
    r"\b(?:\w*explode|inline|stack)(?:_outer)?\s*\((?:\s*\w*\s*\()*\s*(?:(?:\w+|`[^`]+`)\s*\.\s*)*(\w+|`[^`]+`)?",
    re.IGNORECASE,
)


def exploded_names(select: str) -> list[str]:
    """Return the lowercase name of the field that each generator in a `select` reads, or "" if it starts with none.

    >>> exploded_names("SELECT * FROM t LATERAL VIEW posexplode(t.payload.`Rows`) AS n, item")
    ['rows']
    >>> exploded_names("inline(arrays_zip(data, old))"), exploded_names("id, exploded")
    (['data'], [])
    """
    return [name.strip("`").lower() for name in _GENERATOR.findall(select)]


def valid_remainders(snapshot: Snapshot, within: RowFilter = EVERY_ROW) -> DataFrame | None:
    """Return the rows of `remainders` that count, or None if metadata shows that there is none `within` the offsets."""
    snapshot.version(ERASURES)  # pinned first, because a remainder is written before its erasure
    if snapshot.is_empty(REMAINDERS) or not snapshot.may_have(REMAINDERS, within):
        return None
    listings = snapshot.read(ERASURES, within).groupBy(*IDENTITY)
    listed = listings.agg(F.array_sort(F.collect_set("erasure_id")).alias("erasure_ids"))
    stored = snapshot.read(REMAINDERS, within).withColumn("erasure_ids", F.array_sort("erasure_ids"))
    return stored.join(listed, [*IDENTITY, "erasure_ids"], "left_semi").dropDuplicates(list(IDENTITY))


def topic_remainders(snapshot: Snapshot, history: SchemaHistory, start: int, end: int) -> DataFrame | None:
    """Return the typed rows for a topic's erased messages at the physical offsets [start, end), if it may have any."""
    within = between("physical_offset", start, end - 1)
    if start >= end or (remainders := valid_remainders(snapshot, within)) is None:
        return None
    erased = snapshot.read(COMMITLOG, within).where(is_erased() & has_queue_entry()).select(*IDENTITY)
    return typed_remainders(remainder_messages(remainders.join(erased, list(IDENTITY), "left_semi")), history)


def remainder_messages(remainders: DataFrame) -> DataFrame:
    """Give the remainders that have not expired the columns of the view `messages`, and `payload`."""
    rows = remainders.where(F.col("body").isNotNull()).select(*COMMITLOG.names)
    return as_messages(rows).withColumn("payload", F.col("body"))


def typed_remainders(messages: DataFrame, history: SchemaHistory, *, keep: Collection[str] = ()) -> DataFrame:
    """Like `typed_rows`, for the result of `remainder_messages`. Their bodies are JSON whatever the topic's format."""
    fields = history[-1].fields
    readable = t.StructType([t.StructField(each.name, _with_text_keys(each.dataType)) for each in fields])
    options = {**JSON_OPTIONS, "mode": "PERMISSIVE", "columnNameOfCorruptRecord": _CORRUPT}
    parsed = F.from_json("body_text", readable.add(_CORRUPT, "string"), options)
    fits = parsed[_CORRUPT].isNull()
    decoded = F.struct(
        F.when(fits, _with_typed_keys(parsed.dropFields(_CORRUPT), fields)).alias("fields"),
        F.when(~fits, "the remainder of this erased message does not match the schema").alias("error"),
    )
    return typed_rows(messages, history, keep=keep, decoded=decoded)


def _with_text_keys(data_type: t.DataType) -> t.DataType:
    """Return a type in which all maps have string keys, as `from_json` requires."""
    if isinstance(data_type, t.StructType):
        return t.StructType([t.StructField(each.name, _with_text_keys(each.dataType)) for each in data_type])
    if isinstance(data_type, t.ArrayType):
        return t.ArrayType(_with_text_keys(data_type.elementType))
    if isinstance(data_type, t.MapType):
        return t.MapType(t.StringType(), _with_text_keys(data_type.valueType))
    return data_type


def _with_typed_keys(value: Column, wanted: t.DataType) -> Column:
    """Convert a value of the type `_with_text_keys(wanted)` back."""
    if _with_text_keys(wanted).simpleString() == wanted.simpleString():
        return value
    if isinstance(wanted, t.StructType):
        fields = (_with_typed_keys(value[each.name], each.dataType).alias(each.name) for each in wanted)
        return F.when(value.isNotNull(), F.struct(*fields))
    if isinstance(wanted, t.ArrayType):
        return F.transform(value, lambda item: _with_typed_keys(item, wanted.elementType))
    assert isinstance(wanted, t.MapType)
    values = F.transform_values(value, lambda _, item: _with_typed_keys(item, wanted.valueType))
    return F.transform_keys(values, lambda key, _: key.cast(wanted.keyType))
