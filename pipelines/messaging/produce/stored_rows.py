"""Compare an input with the messages that earlier batches have in the commit log, by topic, keys, tags and body.

This reads both sides in full, so a put does it only if the journal gives a reason to suspect a repeat.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.inputs.files import InputListing
from commitlake.pipelines.messaging.inputs.messages import MessageInput, open_input, reporting_read_errors
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.produce.accepted_input import AcceptedInput
from commitlake.pipelines.messaging.produce.violations import AcceptRules
from commitlake.pipelines.storage.log.append_ids import near_batches
from commitlake.pipelines.storage.log.park import is_parking_topic, target_queue
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.metadata.unique_windows import unique_windows
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.redaction import is_redacted
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.row_filter import EVERY_ROW
from commitlake.pipelines.storage.views.bodies import decompressed_body, may_be_compressed
from commitlake.schemas import COMMITLOG

# Beyond this many batch ids, scanning the log's append ids is cheaper than planning one predicate per id.
_MAX_PREDICATES = 32


@dataclass(frozen=True)
class Overlap:
    """The numbers of distinct messages in a group of files, in the retained part of a batch, and in both."""

    given: int
    stored: int
    shared: int


def overlaps(
    context: JobContext,
    listing: InputListing,
    options: InputOptions,
    groups: Mapping[str, int],
    batch_ids: Collection[str],
) -> dict[tuple[int, str], Overlap]:
    """Measure each pair of a group of files and a batch id that have a message in common.

    Messages within the window of a unique topic are left out, because that topic recognizes their repeats itself.

    Args:
        groups: The number of each listed file's group, by URI.
    """
    source = open_input(context.spark, listing, options)
    numbers = [groups[source.files[index].uri] for index in source.hashes.values()]
    grouping = context.spark.createDataFrame(pa.table({"file_hash": list(source.hashes), "number": numbers}))
    given = _given(context, source).join(F.broadcast(grouping), "file_hash").drop("file_hash").distinct()
    stored = _stored(context, batch_ids, without_held=True).distinct()
    counts = (
        given.join(stored, "content")
        .groupBy("number", "batch_id")
        .agg(F.count("*").alias("shared"))
        .join(given.groupBy("number").agg(F.count("*").alias("given")), "number")
        .join(stored.groupBy("batch_id").agg(F.count("*").alias("stored")), "batch_id")
    )
    with reporting_read_errors(source):
        rows = counts.collect()
    return {(row.number, row.batch_id): Overlap(row.given, row.stored, row.shared) for row in rows}


def shared_messages(
    context: JobContext, listing: InputListing, options: InputOptions, batch_ids: Collection[str]
) -> set[tuple[str, str]]:
    """Return each pair of a listed file's URI and a batch id that have a message in common."""
    source = open_input(context.spark, listing, options)
    pairs = _given(context, source).join(_stored(context, batch_ids).distinct(), "content")
    with reporting_read_errors(source):
        found = pairs.select("file_hash", "batch_id").distinct().collect()
    return {(source.files[source.hashes[file_hash]].uri, batch_id) for file_hash, batch_id in found}


def retained_batches(context: JobContext, batch_ids: Collection[str]) -> set[str]:
    """Return the batches that still have a message to compare with."""
    return {row[0] for row in _stored(context, batch_ids).select("batch_id").distinct().collect()}


def matches_batch(
    context: JobContext, listing: InputListing, options: InputOptions, batch_id: str, rows: int
) -> bool:
    """Return whether the input has this many rows, and among them each retained message of the batch."""
    given = _given(context, open_input(context.spark, listing, options)).select("content")
    return given.count() == rows and _stored(context, [batch_id]).select("content").exceptAll(given).isEmpty()


def _given(context: JobContext, source: MessageInput) -> DataFrame:
    rules = AcceptRules(context.store.settings, context.now_ms)
    rows = AcceptedInput(context.spark, source, rules).messages()
    body = F.col("plain_body")
    if "sys_flag" in source.columns:
        rows, body = rows.fillna({"sys_flag": 0}), _decompressed(context, body)
    return rows.select("file_hash", _content(F.col("topic"), F.col("stored_properties"), body))


def _stored(context: JobContext, batch_ids: Collection[str], without_held: bool = False) -> DataFrame:
    snapshot = context.store.snapshot()
    near = near_batches(*batch_ids) if len(batch_ids) <= _MAX_PREDICATES else EVERY_ROW
    batch_id = F.regexp_extract("append_id", r"\A(.*):[0-9]+-[0-9]+\z", 1)
    rows = snapshot.read(COMMITLOG, near).where(batch_id.isin(*batch_ids) & ~is_redacted())
    topic, properties, body = F.col("topic"), F.col("properties"), F.col("body")
    real_topic = F.when(is_parking_topic(topic), target_queue(properties)[0]).otherwise(topic)
    for unique, window_ms in unique_windows(read_topics(snapshot)).items() if without_held else ():
        arrives_ms = F.greatest("store_timestamp", "due_ms")
        rows = rows.where(~real_topic.eqNullSafe(unique) | (arrives_ms <= context.now_ms - window_ms))
    plain_body = _decompressed(context, body) if may_be_compressed(snapshot) else body
    return rows.select(batch_id.alias("batch_id"), _content(real_topic, properties, plain_body))


def _decompressed(context: JobContext, body: Column) -> Column:
    return F.coalesce(decompressed_body(body, context.store.settings["maxUnpackedBytes"]), body)


def _content(topic: Column, properties: Column, body: Column) -> Column:
    # xxhash64 skips nulls, so a missing value would let the next one take its place.
    keys, tags = (F.coalesce(property_value(properties, name), F.lit("")) for name in ("KEYS", "TAGS"))
    return F.xxhash64(topic, keys, tags, F.coalesce(body, F.lit(b""))).alias("content")
