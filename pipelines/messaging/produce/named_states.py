"""Look up the states of the messages with some `TOPIC+UNIQUE_KEY` names.

The key index and the undispatched rows lead to the messages, and `message_states` is evaluated over their records alone.
Timers that have not been delivered need no view, because `delay/cancellable.py` finds the pending ones.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.bitmap import Bitmap
from commitlake.pipelines.engine.runtime.query_size import QuerySize, session_for
from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.engine.spark_internals.jvm import per_application, per_application_by
from commitlake.pipelines.engine.spark_internals.prepared import PreparedQuery
from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.messaging.unique.holders import covering, rows_at
from commitlake.pipelines.messaging.unique.keys import indexed_word, real_topic, topic_and_key
from commitlake.pipelines.reading.query.lookup import key_hash
from commitlake.pipelines.storage.log.claims import Span, at_offsets, spans_of, spans_of_offsets
from commitlake.pipelines.storage.rocketmq.imported import is_imported
from commitlake.pipelines.storage.rocketmq.names import (
    DEAD_LETTER_PREFIX,
    HALF_TOPIC,
    HOLDING_TOPICS,
    RETRY_PREFIX,
    TIMER_TOPIC,
    belongs_to_group,
)
from commitlake.pipelines.storage.rocketmq.properties import stored_property
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.progress import followed_rows, last_derived_append, undispatched
from commitlake.pipelines.storage.store.row_filter import RowFilter, between, one_of
from commitlake.pipelines.storage.store.scratch import Scratch, in_bulk
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import POSITION_TABLES, ViewReader, tables_under
from commitlake.pipelines.storage.views.states import MESSAGE_STATES, STATE_FACTS, State
from commitlake.schemas import COMMITLOG, MESSAGE_INDEX

# Up to this many messages, the driver gives their records to a plan of the view that is analyzed only once.
FEW_MESSAGES = 500
# The driver computes the index hashes of up to this many names, by which files are skipped.
_MAX_HASHED_NAMES = 1_000
_FACTS = (
    "record_origin", "physical_offset", "topic", "group", "state", "detail", "is_open", "records", "parked_offset",
)  # fmt: skip
_FACT_COLUMNS = (
    "record_origin long, physical_offset long, topic string, `group` string, state string, detail string, "
    "is_open boolean, records array<struct<source_offset long, origin_offset long>>, parked_offset long"
)
_commit_offsets: ContextVar[Callable[[], None]] = ContextVar("commit_offsets", default=lambda: None)


@contextmanager
def committing_offsets(commit: Callable[[], None]) -> Iterator[None]:
    """In this thread, call `commit` before each lookup. A consumed message whose offset is deferred would look waiting."""
    token = _commit_offsets.set(commit)
    try:
        yield
    finally:
        _commit_offsets.reset(token)


def named_states(
    scratch: Scratch,
    names: pa.Table | DataFrame,
    end_offset: int = LONG_MAX,
    timers_end_offset: int = LONG_MAX,
) -> DataFrame:
    """Return the current `name` and _FACTS of the messages, per group. The rows can be read again cheaply.

    Args:
        names: Rows with the column `name`. A DataFrame should come from `scratch`.
        end_offset: Messages that were first appended from here on are left out.
        timers_end_offset: The undelivered timers that were first appended before this offset are given as cancelled.
    """
    _commit_offsets.get()()
    snapshot, spark = scratch.store.snapshot(), scratch.store.spark
    for table in POSITION_TABLES:
        snapshot.version(table)
    origin, is_timer = (
        F.col("record_origin"),
        F.col("is_timer") & (F.col("record_origin") < timers_end_offset),
    )
    records = _named_records(snapshot, names).where(origin < end_offset)
    messages = records.groupBy("name", origin).agg(F.bool_and(is_timer).alias("is_timer"))
    origins: np.ndarray | None = None
    if isinstance(names, DataFrame):
        messages = scratch.kept(messages)
    else:
        found = messages.toArrow().combine_chunks()
        messages = spark.createDataFrame(found)
        origins = np.unique(found.filter(~pc.field("is_timer"))["record_origin"].to_numpy())
    timers = messages.where("is_timer").selectExpr(
        "name", "record_origin AS physical_offset", f"'{State.CANCELLED}' AS state", "false AS is_open"
    )
    others = messages.where("NOT is_timer").drop("is_timer")
    if origins is not None and len(origins) <= FEW_MESSAGES:
        facts = _few_facts(snapshot, origins)
    else:
        facts = _many_facts(snapshot, others, scratch)
    states = others.join(facts, "record_origin").unionByName(timers, allowMissingColumns=True)
    if isinstance(names, DataFrame):
        return scratch.kept(states)
    return spark.createDataFrame(states.toArrow().combine_chunks())


def open_origins(scratch: Scratch, names: pa.Table | DataFrame) -> Bitmap:
    """Return the origins of the named messages that a group could still get, except for undelivered timers."""
    records = named_states(scratch, names).where("is_open").select(F.inline("records"))
    return Bitmap.collected(records, F.col("origin_offset"))


def _named_records(snapshot: Snapshot, names: pa.Table | DataFrame) -> DataFrame:
    """Return `name`, `record_origin` and `is_timer` of the log rows with the names, retries and dead letters included."""
    later, within = undispatched(snapshot, MESSAGE_INDEX), between("key_hash")
    if isinstance(names, DataFrame):
        wanted = names.select("name")
    else:
        distinct = names["name"].unique()
        wanted = F.broadcast(snapshot.store.spark.createDataFrame(pa.table({"name": distinct})))
        if len(distinct) <= _MAX_HASHED_NAMES:
            topics, within = _index_ranges(snapshot, distinct.to_pylist())
            later &= topics
    rows = snapshot.read(COMMITLOG, later)
    if last_derived_append(snapshot, MESSAGE_INDEX) >= 0:
        words = wanted.select(indexed_word(topic_and_key(F.col("name"))[1]).alias("key"))
        entries = followed_rows(snapshot, MESSAGE_INDEX, within).join(words, "key", "left_semi")
        if isinstance(names, DataFrame):
            rows = rows.unionByName(
                snapshot.read(COMMITLOG, at_offsets(spans_of(in_bulk(entries), "physical_offset")))
            )
        elif len(offsets := np.unique(entries.select("physical_offset").toArrow()[0].to_numpy())):
            rows = rows.unionByName(rows_at(snapshot, offsets))
    is_message, columns = _record_columns()
    return rows.where(is_message).select(*columns).join(wanted, "name", "left_semi")


def _index_ranges(snapshot: Snapshot, names: list[str]) -> tuple[RowFilter, RowFilter]:
    """Match the topics in which the log can have records with the names, and the hashes of their index entries."""
    used = {topic for (topic, _), end in read_log_offsets(snapshot).next_queue_offsets.items() if end}
    shared = {topic for topic in used if topic in HOLDING_TOPICS or belongs_to_group(topic)}
    words = {
        (topic, word) for topic, _, key in (name.partition("+") for name in names) for word in key.split(" ")
    }
    hashes = [key_hash(each, word) for topic, word in words for each in (topic, *shared)]
    return one_of("topic", shared | {topic for topic, _ in words}), covering(np.unique(hashes))


@per_application
def _record_columns() -> tuple[Column, list[Column]]:
    topic, target = F.col("topic"), real_topic()
    is_retry = target.startswith(RETRY_PREFIX) | target.startswith(DEAD_LETTER_PREFIX)
    home = F.coalesce(F.when(is_retry, stored_property("RETRY_TOPIC")), target)
    is_request = (topic == TIMER_TOPIC) & stored_property("TIMER_DEL_UNIQKEY").isNotNull()
    # The marker that ends a broker's half message has no key, so the view could not tell whether it is open.
    is_message = has_content() & ~is_request & ~((topic == HALF_TOPIC) & is_imported())
    return is_message, [
        F.concat(home, F.lit("+"), stored_property("UNIQ_KEY")).alias("name"),
        F.coalesce("origin_offset", "physical_offset").alias("record_origin"),
        ((topic == TIMER_TOPIC) & ~is_retry).alias("is_timer"),
    ]


def _log_rows(snapshot: Snapshot, origins: list[Span]) -> DataFrame:
    """Read the originals in some offset ranges and their later records, without bodies."""
    originals = snapshot.read(COMMITLOG, at_offsets(origins)).where("origin_offset IS NULL")
    rows = originals.unionByName(snapshot.read(COMMITLOG, RowFilter({"origin_offset": origins})))
    return rows.withColumn("body", F.lit(b"")).select(*COMMITLOG.names)


def _many_facts(snapshot: Snapshot, messages: DataFrame, scratch: Scratch) -> DataFrame:
    [(first, last)] = messages.agg(F.min("record_origin"), F.max("record_origin")).collect()
    if first is None:
        return _few_facts(snapshot, np.zeros(0, np.int64))
    is_wanted = F.coalesce("origin_offset", "physical_offset") == F.col("record_origin")
    log = scratch.kept(_log_rows(snapshot, [(first, last)]).join(messages, is_wanted, "left_semi"))
    views = ViewReader(snapshot, {COMMITLOG.name: moved(log, snapshot.store.spark)})
    return views.evaluate(STATE_FACTS).select(*_FACTS)


def _few_facts(snapshot: Snapshot, origins: np.ndarray) -> DataFrame:
    spark, spans = snapshot.store.spark, spans_of_offsets(origins)
    if not spans:
        return frame_of(spark, [], _FACT_COLUMNS)
    is_wanted = search(origins, F.coalesce("origin_offset", "physical_offset")) >= 0
    tables = {COMMITLOG.name: _log_rows(snapshot, spans).where(is_wanted)}
    for table in tables_under(MESSAGE_STATES.name):
        if "origin_offset" not in table.names:
            if rows := [row.asDict() for row in snapshot.rows(table)]:
                tables[table.name] = frame_of(spark, rows, table.columns)
        elif table is not COMMITLOG and snapshot.may_have(
            table, within := RowFilter({"origin_offset": spans})
        ):
            of_messages = snapshot.read(table, within).where(search(origins, F.col("origin_offset")) >= 0)
            tables[table.name] = of_messages.select(*table.names)
    facts = _prepared_facts(session_for(spark, QuerySize.SMALL)).collect(tables)
    return frame_of(spark, [row.asDict(recursive=True) for row in facts], _FACT_COLUMNS)


# Each drain has a session of its own, and analyzing the view takes longer than all its other steps.
@per_application_by(lambda _: None)
def _prepared_facts(spark: SparkSession) -> PreparedQuery:
    under = tables_under(MESSAGE_STATES.name)
    tables: dict[str, Any] = {table.name: frame_of(spark, [], table.columns) for table in under}
    return PreparedQuery(spark.sql(STATE_FACTS.text, **tables).select(*_FACTS), tables)
