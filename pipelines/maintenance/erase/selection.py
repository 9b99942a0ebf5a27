"""Evaluate the predicate of an erasure over the log, the truncated records and the rejected input rows."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import reduce

from pyspark.errors import AnalysisException, ParseException
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.maintenance.erase.lineage import described, with_copies
from commitlake.pipelines.maintenance.erase.records import is_bookkeeping
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.reading.materialize.columns import OFFSET
from commitlake.pipelines.reading.materialize.registry import owned_targets
from commitlake.pipelines.reading.materialize.target import Target
from commitlake.pipelines.storage.body_schemas.decoding import typed_rows
from commitlake.pipelines.storage.body_schemas.names import MESSAGE
from commitlake.pipelines.storage.body_schemas.topic_views import TopicViews
from commitlake.pipelines.storage.body_schemas.versions import SchemaHistory
from commitlake.pipelines.storage.dispatch.entries import message_index_entries
from commitlake.pipelines.storage.log.redactions import IDENTITY, may_have_redactions
from commitlake.pipelines.storage.rocketmq.names import (
    DEAD_LETTER_PREFIX,
    DISCARD_TOPIC,
    HALF_TOPIC,
    RETRY_PREFIX,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.rocketmq.record import property_pair, property_pairs
from commitlake.pipelines.storage.rocketmq.redaction import ERASED_TEXT, has_content, is_expired_early
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets, read_unverified_log_offsets
from commitlake.pipelines.storage.store.progress import followed_rows, last_derived_append
from commitlake.pipelines.storage.store.replicas import has_followed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.bodies import with_payload
from commitlake.pipelines.storage.views.read import STANDALONE, ViewReader, as_messages
from commitlake.pipelines.storage.views.read_only_sql import as_bad_input, expect_predicate, sql_errors
from commitlake.schemas import COMMITLOG, CUT_ROWS, MESSAGE_INDEX, REJECTED_MESSAGES

# A shorter key could equal an unrelated value in a rejected row, such as an amount.
MIN_SEARCHED_KEY_CHARS = 6
REJECTED_KEY = ("batch_id", "arrival")

_WAITING_TOPICS = (SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC, DISCARD_TOPIC)
# The columns of `messages` that are the same in every record of a message.
_CONTENT_COLUMNS = (
    "topic", "body", "body_text", "payload", "properties", "tags", "keys", "unique_key", "flag", "sys_flag",
    "born_timestamp", "born_time", "born_host",
)  # fmt: skip
_ROW_ID = "commitlake_row_id"
_INPUT_ROW = (
    "topic string, body string, body_base64 string, tags string, keys string, unique_key string, "
    "properties map<string,string>, properties_raw string"
)
_WORD_SEPARATORS = r"""[\s\p{Cntrl}"',;|=\\\[\]{}()]+"""


@dataclass(frozen=True)
class Predicate:
    """A condition over the `messages` view or, with `history`, over a topic's typed view.

    Attributes:
        is_by_content: Whether it names only columns that are the same in every record of a message. Otherwise it says
            nothing about a message that has no record in its own topic.
    """

    where: str
    history: SchemaHistory | None
    is_by_content: bool = False

    @classmethod
    def parse(cls, snapshot: Snapshot, where: str, topic: str | None) -> "Predicate":
        """Raises BadInput if `where` has side effects or reads other tables, or if the topic has no body schema."""
        expect_predicate(snapshot.store.spark, "--where", where)
        predicate = cls(where, None if topic is None else TopicViews({STANDALONE: snapshot}).history(topic))
        columns = ViewReader(snapshot).with_payload("messages").schema
        # A new frame, because a filter can still read the columns that `drop` or `select` has removed.
        content = snapshot.store.spark.createDataFrame(
            [], StructType([each for each in columns if each.name in _CONTENT_COLUMNS])
        )
        try:
            predicate.matches(content.withColumn(_ROW_ID, F.struct("topic")))
        except BadInput:
            return predicate
        return replace(predicate, is_by_content=True)

    def matches(self, messages: DataFrame) -> DataFrame:
        """Return the fields of _ROW_ID for the matching rows. `messages` has the view's columns, `payload` and _ROW_ID."""
        history = self.history
        rows = messages.drop("payload") if history is None else typed_rows(messages, history, keep=[_ROW_ID])
        try:
            return rows.where(F.expr(self.where)).select(f"{_ROW_ID}.*")
        except (AnalysisException, ParseException) as failure:
            columns = ", ".join(name for name in rows.columns if name != _ROW_ID)
            raise BadInput(
                f"--where is not a valid predicate: {str(as_bad_input(failure)).removesuffix('.')} "
                f"(columns: {columns}). Nothing was erased.",
                code="INVALID_PREDICATE",
            ) from failure

    def matching_records(self, messages: DataFrame, *row_id: str) -> DataFrame:
        """Return the columns `row_id` of the matching records, possibly repeated.

        A message that waits in a system, retry or dead-letter topic also matches as a message of its own topic. It may
        have no record there, because it is not due yet or the record has expired.
        """
        stored = messages.withColumn(_ROW_ID, F.struct(*row_id))
        if not self.is_by_content:
            return self.matches(stored)
        topic, properties = F.col("topic"), F.col("properties")
        is_waiting = topic.isin(*_WAITING_TOPICS)
        target = F.when(is_waiting, properties["REAL_TOPIC"])
        own_topic = F.when(~_is_of_a_group(target), target).otherwise(
            F.coalesce(properties["RETRY_TOPIC"], properties["DLQ_ORIGIN_TOPIC"])
        )
        elsewhere = stored.where(is_waiting | _is_of_a_group(topic)).withColumn("topic", own_topic)
        return self.matches(stored).union(self.matches(_content_only(elsewhere.where(topic.isNotNull()))))


@dataclass(frozen=True)
class Selection:
    """The rows that an erasure removes.

    Attributes:
        matched: The number of log rows that the predicate selected.
        log: Those rows with their copies and traces, as `described` returns them.
        cut_rows: Truncated records of the store and its slaves, in the same form. None if there are no such records.
        rejected: The `batch_id` and `arrival` of rejected input rows. None if there are no such rows.
        materialized: The `topic` and `physical_offset` of matching messages that have expired in a store but not in its
            materialized tables. None if no such table was searched.
    """

    matched: int
    log: RowSet
    cut_rows: DataFrame | None
    rejected: DataFrame | None
    materialized: DataFrame | None


def select(snapshot: Snapshot, predicate: Predicate, slaves: Sequence[Snapshot]) -> Selection:
    """Find what the predicate selects in a master and its slaves.

    A slave may keep messages longer than its master. If it was once a master, it has truncated and rejected rows of its own.

    Raises:
        BadInput: If the predicate is invalid or fails on a row.
    """
    snapshot.version(MESSAGE_INDEX)  # pinned first, so that it is never ahead of the log
    searched = [snapshot, *(each for each in slaves if _has_older_messages(each, snapshot))]
    log = reduce(DataFrame.unionByName, (each.read(COMMITLOG) for each in searched))
    with sql_errors():
        messages = reduce(
            DataFrame.unionByName, (ViewReader(each).with_payload("messages") for each in searched)
        )
        matches = RowSet.of(predicate.matching_records(messages, *IDENTITY).distinct())
        records = described(matches.among(log, IDENTITY).where(has_content() & ~is_bookkeeping()))
        seeds = RowSet.of(records.dropDuplicates(list(IDENTITY)))
        found = with_copies(log, seeds)
        found = RowSet.of(found.rows.where(~F.col("is_erased")))
        stores = (snapshot, *slaves)
        cut = _union([_cut_rows(each, predicate) for each in stores if has_cut_rows(each)])
        rejected = [each.read(REJECTED_MESSAGES) for each in stores if not each.is_empty(REJECTED_MESSAGES)]
        return Selection(
            seeds.count,
            found,
            cut,
            _union([_rejected(snapshot, rows, predicate, found) for rows in rejected]),
            _union([rows for each in stores for rows in _materialized(each, predicate)]),
        )


def slaves_may_differ(master: Snapshot) -> bool:
    """Return whether a slave may hold messages that its master does not, because of retention or a failover."""
    return has_expired_messages(master) or len(read_epochs(master)) > 1


def has_expired_messages(snapshot: Snapshot) -> bool:
    """Return whether retention has removed messages from the log, which a predicate therefore cannot see."""
    head = read_unverified_log_offsets(snapshot)
    return head.min_offset > 0 or any(head.min_queue_offsets.values())


def _has_older_messages(slave: Snapshot, master: Snapshot) -> bool:
    """Return whether a slave, whose log is known to be a part of the master's, keeps messages that have expired there."""
    own, masters = read_unverified_log_offsets(slave), read_log_offsets(master)
    return has_followed(slave, master.store.uri) and (
        own.min_offset < masters.min_offset
        or any(
            start < masters.min_queue_offsets.get(queue, 0) for queue, start in own.min_queue_offsets.items()
        )
    )


def has_cut_rows(snapshot: Snapshot) -> bool:
    """Return whether the store may hold truncated records. The first format had no table for them."""
    return snapshot.store.delta(CUT_ROWS).newest().exists and not snapshot.is_empty(CUT_ROWS)


def expired_rows(snapshot: Snapshot) -> Iterator[tuple[Target, DataFrame]]:
    """Yield the store's materialized tables that may have rows of messages which its log has lost, with those rows."""
    if not has_expired_messages(snapshot):
        return
    head = read_unverified_log_offsets(snapshot)
    early = snapshot.read(COMMITLOG).where(is_expired_early()).select(F.col("physical_offset").alias(OFFSET))
    for target in owned_targets(snapshot):
        rows = target.rows.where(F.col(OFFSET) < head.min_offset)
        if may_have_redactions(snapshot):
            rows = rows.unionByName(target.rows.join(early, OFFSET, "left_semi"))
        yield target, rows


def is_searchable(target: Target) -> bool:
    """Return whether a target has the columns of `messages`. After `--select`, a column may mean anything."""
    return target.definition is not None and not target.definition.select


def _materialized(snapshot: Snapshot, predicate: Predicate) -> Iterator[DataFrame]:
    for target, rows in expired_rows(snapshot):
        if is_searchable(target):
            messages = with_payload(rows.select(f"{MESSAGE}.*"), snapshot.store.settings["maxUnpackedBytes"])
            yield predicate.matching_records(messages, "topic", "physical_offset")


def _cut_rows(snapshot: Snapshot, predicate: Predicate) -> DataFrame:
    """Select the matching truncated records, and their copies in the same truncation."""
    rows = snapshot.read(CUT_ROWS).where(has_content() & ~is_bookkeeping())
    messages = with_payload(as_messages(rows), snapshot.store.settings["maxUnpackedBytes"])
    matches = rows.join(predicate.matching_records(messages, *IDENTITY), list(IDENTITY), "left_semi")
    family = F.struct("cut_seq", F.coalesce("origin_offset", "physical_offset").alias("origin")).alias(
        "family"
    )
    return described(rows.select("*", family).join(matches.select(family), "family", "left_semi"))


def _rejected(snapshot: Snapshot, rejected: DataFrame, predicate: Predicate, erased: RowSet) -> DataFrame:
    """Select the rejected rows that match as the message they would have been, or that name an erased message's key."""
    rows = rejected.where(~F.col("raw").eqNullSafe(ERASED_TEXT))
    default_topic = None if predicate.history is None else predicate.history[-1].topic
    messages = as_messages(_as_log_rows(rows, default_topic)).withColumns(
        {
            "payload": F.col("body"),
            _ROW_ID: F.struct(F.col("append_id").alias("batch_id"), F.col("append_seq").alias("arrival")),
        }
    )
    words = F.array_distinct(F.split(F.concat_ws(" ", "raw", "reason"), _WORD_SEPARATORS))
    keys = erased.rows.select(F.explode("words").alias("key")).where(
        F.length("key") >= MIN_SEARCHED_KEY_CHARS
    )
    naming = rows.select(*REJECTED_KEY, F.explode(words).alias("key")).join(
        erased.joinable(keys), "key", "left_semi"
    )
    # A key that a remaining message also has, such as a region, does not identify the person.
    entries = followed_rows(snapshot, MESSAGE_INDEX).unionByName(
        message_index_entries(snapshot.read_after(COMMITLOG, last_derived_append(snapshot, MESSAGE_INDEX)))
    )
    remaining = entries.join(
        erased.joinable(erased.rows.select("physical_offset")), "physical_offset", "left_anti"
    )
    naming = naming.localCheckpoint()
    matches = predicate.matches(_content_only(messages).where(F.lit(predicate.is_by_content)))
    if naming.isEmpty():
        return matches
    shared = remaining.join(naming.select("key").distinct(), "key", "left_semi").select("key").distinct()
    return matches.union(naming.join(shared, "key", "left_anti").select(*REJECTED_KEY))


def _as_log_rows(rejected: DataFrame, default_topic: str | None) -> DataFrame:
    """Read rejected rows leniently as log rows, with their key in `append_id` and `append_seq`.

    If a row has no readable body, its whole text stands for the body.
    """
    row = F.from_json("raw", _INPUT_ROW)
    encoded = F.try_to_binary(row["body_base64"], F.lit("base64"))
    values = {
        "topic": F.coalesce(row["topic"], F.lit(default_topic)),
        "body": F.coalesce(row["body"].cast("binary"), encoded, F.col("raw").cast("binary")),
        "properties": F.concat_ws(
            "",
            property_pairs(row["properties"]),
            property_pair("TAGS", row["tags"]),
            property_pair("KEYS", F.regexp_replace(row["keys"], r'^\["|","|"\]$', " ")),
            property_pair("UNIQ_KEY", row["unique_key"]),
            row["properties_raw"],
        ),
        "append_id": F.col("batch_id"),
        "append_seq": F.col("arrival"),
    }
    return rejected.select(
        *(
            values.get(each.name, F.lit(None)).cast(each.dataType).alias(each.name)
            for each in COMMITLOG.columns
        )
    ).withColumn("sys_flag", F.lit(0))


def _content_only(messages: DataFrame) -> DataFrame:
    """Set the columns to null that differ between the records of one message, such as offsets and store times."""
    return messages.withColumns(
        {
            each.name: F.lit(None).cast(each.dataType)
            for each in messages.schema
            if each.name not in (*_CONTENT_COLUMNS, _ROW_ID)
        }
    )


def _is_of_a_group(topic: Column) -> Column:
    return topic.startswith(RETRY_PREFIX) | topic.startswith(DEAD_LETTER_PREFIX)


def _union(frames: Sequence[DataFrame]) -> DataFrame | None:
    """Evaluate the distinct rows of all frames, or return None if there are no frames."""
    return reduce(DataFrame.unionByName, frames).distinct().localCheckpoint() if frames else None
