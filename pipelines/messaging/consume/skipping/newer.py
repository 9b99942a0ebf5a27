"""Find the messages that a newer one with the same keys has replaced, for `newest_only`."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.log.cancelled import read_cancellations
from commitlake.pipelines.storage.log.cancelled_origins import cancelled_among
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.row_filter import between, equal_to
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

# A broker's retry has no `first_due_ms`, nor has one of an earlier release. Its store time would make it look newer.
_DUE_SQL = (
    "coalesce(first_due_ms, IF(reconsume_times > 0, least(born_timestamp, store_timestamp), store_timestamp))"
)
_ORIGIN_SQL = "coalesce(origin_offset, physical_offset)"


def key_set(properties: str) -> Column:
    """Return a message's distinct keys as one sorted text, or null if it has none. `properties` names a column."""
    words = F.array_remove(F.split(property_value(F.col(properties), "KEYS"), " "), "")
    return F.nullif(F.array_join(F.sort_array(F.array_distinct(words)), " "), F.lit(""))


def key_hash(properties: str, topic: str) -> Column:
    """Return the column `key_hash`: a hash of the topic and `key_set`, or null without keys."""
    return F.transform(F.array(key_set(properties)), lambda keys: _hash(keys, topic))[0].alias("key_hash")


def search_columns(topic: str) -> list[Column]:
    """Select what `find_replaced` needs on the driver."""
    return [key_hash("properties", topic), F.expr(_DUE_SQL).alias("due_ms")]


def find_replaced(snapshot: Snapshot, selection: Selection, rows: DataFrame, known: pa.Table) -> np.ndarray:
    """Return the physical offsets of the fetched rows for which the topic, or another of them, has a newer message.

    A newer message was stored after the older one fell due, so only the log from that time on is searched.

    Args:
        known: The `search_columns` of the rows that need a decision.
    """
    known = known.filter(known["key_hash"].is_valid())
    if not known.num_rows:
        return np.empty(0, np.int64)
    own = selection.subscription
    later = equal_to(topic=own.topic) & between("store_timestamp", pc.min(known["due_ms"]).as_py())
    others = snapshot.read(COMMITLOG, later).where(has_content() & has_queue_entry() & selection.of_row())
    hashes = np.unique(known["key_hash"].to_numpy())
    rivals = _ranked(rows, is_fetched=True).union(_ranked(others, is_fetched=False))
    rivals = rivals.where(F.col("keys").isNotNull() & (search(hashes, _hash(F.col("keys"), own.topic)) >= 0))
    found = _replaced(rivals)
    # The join reads every cancellation, so it is left out unless one of them matters.
    if len(cancelled_among(snapshot, own.group, found["newest"].to_numpy())):
        cancellations = read_cancellations(snapshot)
        assert cancellations is not None, "one was found"
        of_group = cancellations.where(F.coalesce(F.col("group") == own.group, F.lit(True)))
        found = _replaced(rivals.join(of_group.hint("merge"), "origin_offset", "left_anti"))
    return found["physical_offset"].to_numpy()


def _hash(keys: Column, topic: str) -> Column:
    return F.when(keys.isNotNull(), F.xxhash64(keys, F.lit(topic)))


def _ranked(rows: DataFrame, is_fetched: bool) -> DataFrame:
    """Messages that fell due together rank in the order in which they were sent."""
    return rows.select(
        key_set("properties").alias("keys"),
        F.expr(_DUE_SQL).alias("due_ms"),
        F.expr(_ORIGIN_SQL).alias("origin_offset"),
        "physical_offset",
        F.lit(is_fetched).alias("is_fetched"),
    )


def _replaced(rivals: DataFrame) -> pa.Table:
    """Collect the fetched rows that are not the newest of their keys, with the origin of the `newest`."""
    by_keys = rivals.groupBy("keys").agg(
        F.max(F.struct("due_ms", "origin_offset", "physical_offset")).alias("newest"),
        F.collect_list(F.when(F.col("is_fetched"), F.col("physical_offset"))).alias("fetched"),
    )
    older = F.array_remove("fetched", F.col("newest.physical_offset"))
    return by_keys.select(
        F.explode(older).alias("physical_offset"), F.col("newest.origin_offset").alias("newest")
    ).toArrow()
