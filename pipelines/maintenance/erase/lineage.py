"""Find every log row that holds the same message as a given one, and the trace messages that quote it.

Each row has a few *links*, and rows that share one are erased together. A re-append made by this store is linked by its
`origin_offset`. A broker's has none, so imported and archived rows are linked by their unique key and the ids that they
refer to. The members of a batch share their unique key and born timestamp, so those two alone link only where no batch
can be involved. A published message describes the record that it was sent from, which the log may no longer have.
"""

from collections.abc import Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.maintenance.erase.records import is_bookkeeping
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.imported import is_from_broker, is_imported
from commitlake.pipelines.storage.rocketmq.message_ids import message_id, message_id_sql
from commitlake.pipelines.storage.rocketmq.names import (
    DEAD_LETTER_PREFIX,
    HOLDING_TOPICS,
    RETRY_PREFIX,
    TIMER_TOPIC,
    TRACE_TOPIC,
)
from commitlake.pipelines.storage.rocketmq.properties import NAME_END, PROPERTY_END, stored_property
from commitlake.pipelines.storage.rocketmq.published import (
    GENERATED_KEY,
    offset_in_name,
    origin_name,
    record_name,
    source_records,
)
from commitlake.pipelines.storage.rocketmq.queue_slots import slots_taken
from commitlake.pipelines.storage.rocketmq.redaction import has_content, is_erased
from commitlake.pipelines.storage.rocketmq.upstream import upstream_message_id
from commitlake.pipelines.storage.views.bodies import is_compressed
from commitlake.pipelines.storage.views.traces import traced_ids_sql

# Each is parsed once into a column, because a copy of the parser in each link would take seconds to plan.
_PROPERTIES = (
    "UNIQ_KEY", "KEYS", "TAGS", "REAL_TOPIC", "TIMER_DEL_UNIQKEY", "ORIGIN_MESSAGE_ID", "DLQ_ORIGIN_MESSAGE_ID",
    "RETRY_TOPIC",
)  # fmt: skip
_SOURCES = "_commitlake_sources"


def described(log: DataFrame) -> DataFrame:
    """Reduce log rows to what an erasure needs to know about them. Reads no bodies.

    `seeks` are the links that lead from a row to others, and `links` those of them that `erasures` may keep. `words` are
    the row's keys. `cancel_name` is the `TOPIC+UNIQUE_KEY` by which a request to cancel names the row's message.
    """
    return log.select("*", *_parsed_properties()).select(*_description())


@per_application
def _description() -> list[Column]:
    unique_key = _property("UNIQ_KEY")
    traced = _link("trace", F.coalesce(unique_key, F.when(has_content(), message_id())))
    # A broker's retry of a batch member keeps only the batch's key, but names the member's id.
    has_own_key = _origin_id().isNull() & ~_is_batch_member()
    stored = (
        F.when(has_own_key, _key_link("key")),
        F.when(is_from_broker() | unique_key.isNull() | unique_key.rlike(GENERATED_KEY), traced),
        # A later retry names either id as its ORIGIN_MESSAGE_ID.
        F.when(is_imported(), _link("id", message_id())),
        _upstream_link("retry", upstream_message_id()),
        _upstream_link("original", _origin_id()),
        record_name(),
        origin_name(),
        F.when(is_from_broker(), _link("id", F.when(has_own_key, unique_key).otherwise(_origin_id()))),
    )
    seeks = (
        *_shared_links(),
        traced,
        F.when(is_compressed(), _key_link("key")),
        _key_link("compressed"),
        _upstream_link("retry", upstream_message_id()),
        _upstream_link("original", _origin_id()),
        record_name(),
        origin_name(),
    )
    return [
        *map(F.col, (*IDENTITY, "topic", "queue_id", "queue_offset")),
        F.coalesce("origin_offset", "physical_offset").alias("origin_offset"),
        slots_taken().alias("messages"),
        is_erased().alias("is_erased"),
        _with_sources(seeks).alias("seeks"),
        _with_sources(stored).alias("links"),
        F.array_remove(F.split(F.concat_ws(" ", unique_key, _property("KEYS")), " "), "").alias("words"),
        _cancel_name().alias("cancel_name"),
    ]


def _cancel_name() -> Column:
    topic = F.col("topic")
    target = F.when(topic.isin(*HOLDING_TOPICS), _property("REAL_TOPIC")).otherwise(topic)
    is_retry = target.startswith(RETRY_PREFIX) | target.startswith(DEAD_LETTER_PREFIX)
    home = F.coalesce(F.when(is_retry, _property("RETRY_TOPIC")), target)
    cancels = F.when(topic == TIMER_TOPIC, _property("TIMER_DEL_UNIQKEY"))
    return F.coalesce(cancels, F.concat(home, F.lit("+"), _property("UNIQ_KEY")))


def with_copies(log: DataFrame, seeds: RowSet, known_links: DataFrame | None = None) -> RowSet:
    """Extend `seeds`, which are `described` rows, with the rows of `log` that are linked to them, transitively.

    Args:
        known_links: Further links to follow, in a column `link`.
    """
    if not seeds.count and known_links is None:
        return seeds
    found, followed = seeds, None
    while True:
        links = found.rows.select(F.explode("seeks").alias("link"))
        links = (links if known_links is None else links.union(known_links)).distinct()
        new = links if followed is None else links.exceptAll(followed).localCheckpoint()
        if followed is not None and new.isEmpty():
            return found
        # An original that was put here has no link but its offset, so most of the log needs no parsing.
        linked = _originals(log, found, new).union(_with_link(log, found.joinable(new)))
        added = RowSet.of(found.without(linked))
        if not added.count:
            return found
        records = described(added.among(log, IDENTITY))
        # A record that has expired on a master may come from its slave too, with its keys and so with more links.
        fullest = F.max_by(F.struct(*records.columns), F.size("seeks") + F.size("words")).alias("record")
        merged = found.rows.unionByName(records).groupBy(*IDENTITY).agg(fullest).select("record.*")
        found, followed = RowSet.of(merged), links


def trace_links(messages: DataFrame) -> DataFrame:
    """Return the links, in a column `link`, that lead to the traces of the messages with the given `unique_key`."""
    return messages.select(_link("trace", F.col("unique_key")).alias("link"))


def offsets_with_link(log: DataFrame, links: DataFrame) -> DataFrame:
    """Return the `physical_offset` of each row of `log` that has one of the `links`, possibly repeated."""
    return _with_link(log, links).select("physical_offset")


def _originals(log: DataFrame, found: RowSet, links: DataFrame) -> DataFrame:
    """Identify the log rows that are the origin of a found row, or that one of the `links` names as a published record."""
    origins = found.rows.select(F.col("origin_offset").alias("physical_offset"), F.lit(None).alias("link"))
    named = links.select(offset_in_name(F.col("link")).alias("physical_offset"), "link").dropna()
    wanted = RowSet.of(origins.union(named).distinct())
    is_wanted = (F.col("physical_offset") == F.col("wanted")) & (
        F.col("link").isNull() | F.col("link").isin(record_name(), origin_name())
    )
    rows = log.where(wanted.near() & ~is_bookkeeping())
    originals = rows.join(wanted.joinable(wanted.rows.toDF("wanted", "link")), is_wanted, "left_semi")
    return originals.select(*IDENTITY)


def _with_link(log: DataFrame, links: DataFrame) -> DataFrame:
    """Identify the log rows that have one of the `links`. A row appears once per matching link."""
    topic, log = F.col("topic"), log.where(~is_bookkeeping())
    may_be_linked = (
        F.col("origin_offset").isNotNull() | is_from_broker() | topic.isin(TIMER_TOPIC, TRACE_TOPIC)
    )
    parsed = log.where(may_be_linked).select("*", *_parsed_properties(only_for_links=True))
    messages = parsed.select(*IDENTITY, F.explode_outer(_own_links()).alias("link"))
    # A trace is erased with its message, but not the other way round. Its keys include the ids in a compressed body.
    ids = F.when(~is_compressed(), F.expr(traced_ids_sql("CAST(body AS STRING)")))
    traces = log.where(topic == TRACE_TOPIC).select(
        *IDENTITY, F.explode(F.coalesce(ids, F.split(stored_property("KEYS"), " "))).alias("link")
    )
    rows = messages.union(traces.withColumn("link", _link("trace", F.col("link"))))
    return rows.join(links, "link", "left_semi").select(*IDENTITY)


@per_application
def _own_links() -> Column:
    """Return the links that lead to a row."""
    # A broker may decompress a body when it copies it. A batch is never compressed.
    own = (
        *_shared_links(),
        _key_link("key"),
        F.when(is_compressed(), _key_link("compressed")),
        _upstream_link("original", upstream_message_id()),
        _upstream_link("retry", _origin_id()),
        F.when(F.col("origin_offset").isNotNull(), origin_name()),
    )
    return F.concat(_with_sources(own), F.flatten(F.transform(_SOURCES, _inherited_links)))


def _inherited_links(source: Column) -> Column:
    """Return the links that lead to a published copy from a broker's records of the message that was sent."""
    unique_key = _property("UNIQ_KEY")
    # Two originals in tiered storage can share both their id and a key that a user chose.
    generated_key = F.when(unique_key.rlike(GENERATED_KEY), unique_key)
    by_id = (_link(kind, source["upstream_id"], generated_key) for kind in ("original", "retry"))
    return F.array_compact(F.array(_link("key", unique_key, source["born_timestamp"]), *by_id))


@per_application
def _shared_links() -> list[Column]:
    """Return the links that a row shares with the other records of its message. Those that do not apply are null."""
    unique_key, due_ms = _property("UNIQ_KEY"), F.col("due_ms")
    is_commit = F.col("sys_flag").bitwiseAND(TRANSACTION_BITS) == COMMITTED
    is_timer, cancels = F.col("topic") == TIMER_TOPIC, _property("TIMER_DEL_UNIQKEY")
    content = F.concat_ws(" ", "born_host", "body_crc", _property("KEYS"), _property("TAGS"))
    half_id = F.expr(message_id_sql("store_host", "prepared_transaction_offset"))
    # An archived row has other offsets than on its broker, so these would name unrelated rows.
    imported = (
        F.when(is_commit & _property("REAL_TOPIC").isNotNull(), _link("id", half_id)),
        _link("id", message_id()),
    )
    from_a_broker = (
        _link("id", _origin_id()),
        # A client that sends a message back itself gives it a new born timestamp.
        _link("body", unique_key, F.concat_ws(" ", "body_crc", _property("KEYS"), _property("TAGS"))),
        F.when(unique_key.isNull() & has_content(), _link("keyless", content, F.col("born_timestamp"))),
        # Before RocketMQ 5.3.2, a cancellation named only the unique key.
        F.when(is_timer, _link("timer", due_ms, F.coalesce(cancels, unique_key))),
    )
    # A cancellation quotes its message's unique key. Erasing only the cancellation would deliver the message after all.
    cancellable = F.coalesce(cancels, F.concat(_property("REAL_TOPIC"), F.lit("+"), unique_key))
    return [
        _link("offset", F.coalesce("origin_offset", "physical_offset")),
        F.when(is_timer, _link("timer", due_ms, cancellable)),
        *(F.when(is_imported(), link) for link in imported),
        *(F.when(is_from_broker(), link) for link in from_a_broker),
    ]


def _with_sources(links: Sequence[Column]) -> Column:
    """Return an array of the links that apply, and of the records from which a row was published."""
    sources = F.col(_SOURCES)
    return F.array_compact(F.concat(F.array(*links), sources["record_name"], sources["origin_name"]))


def _upstream_link(kind: str, message_id: Column) -> Column:
    """Link an archived message and its retries, in the direction of the `kind` of row.

    Tiered storage gives the messages of different queues the same ids. An id therefore never links two originals, and
    counts only together with the unique key, or else the born timestamp.
    """
    unique_key = _property("UNIQ_KEY")
    return F.when(
        is_from_broker(),
        _link(kind, message_id, F.coalesce(unique_key, F.col("born_timestamp").cast("string"))),
    )


def _key_link(kind: str) -> Column:
    """Link a broker's records of one send. The born timestamp tells apart sends that share a unique key."""
    return F.when(is_from_broker(), _link(kind, _property("UNIQ_KEY"), F.col("born_timestamp")))


def _origin_id() -> Column:
    return F.coalesce(_property("ORIGIN_MESSAGE_ID"), _property("DLQ_ORIGIN_MESSAGE_ID"))


def _is_batch_member() -> Column:
    """Match the records to whose properties the broker has appended those of their batch, with a second unique key."""
    entries = F.concat(F.lit(PROPERTY_END), "properties")
    return F.regexp_count(entries, F.lit(f"{PROPERTY_END}UNIQ_KEY{NAME_END}")) > 1


def _link(kind: str, *values: Column) -> Column:
    """Hash the values into a link of the given kind, or null if one of them is null."""
    parts = [part for value in values for part in (F.lit("\x02"), value.cast("string"))]
    return F.substring(F.sha2(F.concat(F.lit(kind), *parts), 256), 1, 32)


@per_application
def _parsed_properties(only_for_links: bool = False) -> list[Column]:
    """Return the columns that the links read. `only_for_links` leaves them null in rows that only an offset links."""
    is_needed = is_from_broker() | (F.col("topic") == TIMER_TOPIC) if only_for_links else F.lit(True)
    return [
        *(F.when(is_needed, stored_property(name)).alias(f"_commitlake_{name}") for name in _PROPERTIES),
        F.coalesce(F.when(is_from_broker(), source_records()), F.array()).alias(_SOURCES),
    ]


def _property(name: str) -> Column:
    return F.col(f"_commitlake_{name}")
