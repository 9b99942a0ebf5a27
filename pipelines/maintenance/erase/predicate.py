"""The condition by which an erasure selects messages."""

from collections.abc import Collection
from dataclasses import dataclass, replace

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.spark_internals.parser import reads_of_expression
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.targets.remainders import typed_remainders
from commitlake.pipelines.lake.topics.omitted_bodies import BODY_COLUMNS
from commitlake.pipelines.storage.body_schemas.decoding import typed_rows
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR, MESSAGE, column_names
from commitlake.pipelines.storage.body_schemas.topic_views import TopicViews
from commitlake.pipelines.storage.body_schemas.unfit_fields import FieldRead, fields_behind, has_unfit
from commitlake.pipelines.storage.body_schemas.versions import SchemaHistory
from commitlake.pipelines.storage.rocketmq.names import (
    DEAD_LETTER_PREFIX,
    DISCARD_TOPIC,
    HALF_TOPIC,
    RETRY_PREFIX,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import quoted_name
from commitlake.pipelines.storage.views.read import STANDALONE, ViewReader
from commitlake.pipelines.storage.views.read_only_sql import (
    expect_predicate,
    is_predicate_over,
    matching_rows,
)

_WAITING_TOPICS = (SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC, DISCARD_TOPIC)
# The columns of `messages` that are the same in every record of a message.
_CONTENT_COLUMNS = (
    "topic", "body", "body_text", "payload", "properties", "tags", "keys", "unique_key", "flag", "sys_flag",
    "born_timestamp", "born_time", "born_host",
)  # fmt: skip
ROW_ID = "_commitlake_row_id"


@dataclass(frozen=True)
class Predicate:
    """A condition over the `messages` view or, with `history`, over a topic's typed view.

    Attributes:
        is_by_content: Whether it names only columns that are the same in every record of a message. Otherwise it says
            nothing about a message that has no record in its own topic.
        reads_text: Whether it names `body_text`, which is NULL for a body that is not UTF-8.
        reads_fields: Whether it names a typed field, which is NULL if it does not fit the schema.
        reads_remainders: Whether the messages to search are remainders, whose bodies have another format.
        fields: The typed fields that it names.
    """

    where: str
    history: SchemaHistory | None
    is_by_content: bool = False
    reads_text: bool = False
    reads_fields: bool = False
    reads_remainders: bool = False
    fields: frozenset[FieldRead] = frozenset()

    @classmethod
    def parse(cls, snapshot: Snapshot, where: str, topic: str | None) -> Predicate:
        """Raises BadInput if `where` is invalid, has side effects or reads other tables, or if the topic has no schema."""
        spark = snapshot.store.spark
        expect_predicate(spark, "--where", where)
        predicate = cls(where, None if topic is None else TopicViews({STANDALONE: snapshot}).history(topic))
        columns = ViewReader(snapshot).with_payload("messages").schema

        def view_of(names: Collection[str]) -> DataFrame:
            # A new frame, because a filter can still read the columns that `drop` or `select` has removed.
            empty = spark.createDataFrame([], StructType([each for each in columns if each.name in names]))
            return predicate._view(empty.withColumn(ROW_ID, F.struct("topic")))

        whole = view_of(columns.names)
        name = "messages" if predicate.history is None else predicate.history[-1].view_name
        hint = " (add --topic to read the fields of a body)" if topic is None else ""
        matching_rows(whole, "--where", where, f"the view {name}{hint}")
        reads_fields = topic is not None and not is_predicate_over(
            spark.createDataFrame([], whole.select(MESSAGE, BODY_ERROR).schema), where
        )
        uses = reads_of_expression(spark, where).column_uses if reads_fields else []
        fields = fields_behind(uses, (), predicate.history[-1].fields) if predicate.history else set()
        return replace(
            predicate,
            fields=frozenset(fields),
            is_by_content=is_predicate_over(view_of(_CONTENT_COLUMNS), where),
            reads_text=not is_predicate_over(view_of({*columns.names} - {"body_text"}), where),
            reads_fields=reads_fields,
        )

    def may_match_in(self, topic: str) -> bool:
        """Return whether a record in the topic can match. A typed predicate reads one topic and its re-appended messages."""
        return (
            self.history is None
            or topic in (self.history[-1].topic, *_WAITING_TOPICS)
            or topic.startswith((RETRY_PREFIX, DEAD_LETTER_PREFIX))
        )

    def reads_body(self, messages: DataFrame) -> bool:
        """Return whether it names the body's bytes or text. `messages` has the view's columns and `payload`."""
        view = self._view(messages.withColumn(ROW_ID, F.struct("topic")))
        others = (
            view.drop(*BODY_COLUMNS)
            if self.history is None
            else view.withColumn(MESSAGE, F.col(MESSAGE).dropFields(*BODY_COLUMNS))
        )
        return not is_predicate_over(messages.sparkSession.createDataFrame([], others.schema), self.where)

    def matches(self, messages: DataFrame) -> DataFrame:
        """Return the fields of ROW_ID for the matching rows. `messages` has the view's columns, `payload` and ROW_ID.

        Raises:
            StoreError: If the outcome for a message is unknown, because its body cannot be decoded.
        """
        rows = self._view(messages)
        matching = matching_rows(rows, "--where", self.where, "the stored messages")
        if self.reads_text or self.reads_fields:
            self._expect_decided(rows)
        return matching.select(f"{ROW_ID}.*")

    def _view(self, messages: DataFrame) -> DataFrame:
        """Return the rows that the predicate reads. Bodies are decompressed, so that a search of their bytes works."""
        rows = messages.withColumn("body", F.coalesce("payload", "body"))
        if self.history is None:
            return rows.drop("payload")
        typed = (typed_remainders if self.reads_remainders else typed_rows)(rows, self.history, keep=[ROW_ID])
        # A function of a struct or array could otherwise pass over the NULL of a value that does not fit, and be false.
        names, hidden = column_names(self.history[-1].fields.names), {}
        for name in {each.path[0] for each in self.fields}:
            is_unfit = has_unfit(each for each in self.fields if each.path[0] == name)
            hidden[names[name]] = F.when(~is_unfit, F.col(quoted_name(names[name])))
        return typed.withColumns(hidden) if hidden else typed

    def _expect_decided(self, rows: DataFrame) -> None:
        prefix = "" if self.history is None else f"{MESSAGE}."
        is_unknown = has_unfit(self.fields)
        if self.reads_text:
            is_unknown |= F.col(f"{prefix}body_text").isNull()
        # A timer's cancellation has a placeholder for a body.
        has_body = f"length({prefix}body) > 0 AND {prefix}properties['TIMER_DEL_UNIQKEY'] IS NULL"
        undecided = rows.where(is_unknown).where(has_body).where(F.expr(self.where).isNull())
        if count := undecided.count():
            raise StoreError(
                f"--where cannot be evaluated for at least {plural(count, 'message')}, because a value that it reads "
                "does not fit the schema or is not text. Nothing was erased. To search the bytes of such bodies, write "
                f"the predicate as `coalesce(CONDITION, contains({prefix}body, binary('TEXT')))`, or to keep them as "
                "`coalesce(CONDITION, false)`.",
                code="BODIES_NOT_SEARCHED",
            )

    def matching_records(self, messages: DataFrame, *row_id: str) -> DataFrame:
        """Return the columns `row_id` of the matching records, possibly repeated.

        A message that waits in a system, retry or dead-letter topic also matches as a message of its own topic. It may
        have no record there, because it is not due yet or the record has expired.
        """
        stored = messages.withColumn(ROW_ID, F.struct(*row_id))
        if not self.is_by_content:
            return self.matches(stored)
        topic, properties = F.col("topic"), F.col("properties")
        is_waiting = topic.isin(*_WAITING_TOPICS)
        target = F.when(is_waiting, properties["REAL_TOPIC"])
        own_topic = F.when(~_is_of_a_group(target), target).otherwise(
            F.coalesce(properties["RETRY_TOPIC"], properties["DLQ_ORIGIN_TOPIC"])
        )
        elsewhere = stored.where(is_waiting | _is_of_a_group(topic)).withColumn("topic", own_topic)
        return self.matches(stored).union(self.matches(content_only(elsewhere.where(topic.isNotNull()))))


def content_only(messages: DataFrame) -> DataFrame:
    """Set the columns to null that differ between the records of one message, such as offsets and store times."""
    return messages.withColumns(
        {
            each.name: F.lit(None).cast(each.dataType)
            for each in messages.schema
            if each.name not in (*_CONTENT_COLUMNS, ROW_ID)
        }
    )


def _is_of_a_group(topic: Column) -> Column:
    return topic.startswith(RETRY_PREFIX) | topic.startswith(DEAD_LETTER_PREFIX)
