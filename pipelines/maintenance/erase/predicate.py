"""The condition by which an erasure selects messages."""

from dataclasses import dataclass, replace

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.body_schemas.decoding import typed_rows
from commitlake.pipelines.storage.body_schemas.topic_views import TopicViews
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
from commitlake.pipelines.storage.views.read import STANDALONE, ViewReader
from commitlake.pipelines.storage.views.read_only_sql import expect_predicate, matching_rows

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
            predicate.matches(content.withColumn(ROW_ID, F.struct("topic")))
        except BadInput:
            return predicate
        return replace(predicate, is_by_content=True)

    def may_match_in(self, topic: str) -> bool:
        """Return whether a record in the topic can match. A typed predicate reads one topic and its re-appended messages."""
        return (
            self.history is None
            or topic in (self.history[-1].topic, *_WAITING_TOPICS)
            or topic.startswith((RETRY_PREFIX, DEAD_LETTER_PREFIX))
        )

    def matches(self, messages: DataFrame) -> DataFrame:
        """Return the fields of ROW_ID for the matching rows. `messages` has the view's columns, `payload` and ROW_ID."""
        history = self.history
        rows = messages.drop("payload") if history is None else typed_rows(messages, history, keep=[ROW_ID])
        view = "messages" if history is None else history[-1].view_name
        return matching_rows(rows, "--where", self.where, f"the view {view}").select(f"{ROW_ID}.*")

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
