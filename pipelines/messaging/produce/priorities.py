"""Choose the queue of each row for a topic with priorities. Every put, send and drain of an inbox comes through here.

As in RocketMQ's SendMessageProcessor, the queue is `min(priority, writeQueueNums - 1)`. A delayed or transactional message
stores that queue as its target, so it keeps its priority, whereas a broker would drop it.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import StringType

from commitlake.pipelines.engine.runtime.method_size import split_method
from commitlake.pipelines.engine.spark_internals.jvm import per_application_by
from commitlake.pipelines.messaging.inputs.values import quoted, whole_number
from commitlake.pipelines.storage.log.priority import (
    INVALID_PRIORITY,
    NO_PRIORITIES,
    PRIORITY,
    QUEUE_FOLLOWS_PRIORITY,
    TWO_PRIORITIES,
)
from commitlake.pipelines.storage.log.priority_columns import priority_number, priority_queue
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.settings import Settings


@dataclass(frozen=True)
class PriorityRules:
    """How priorities apply to one input.

    Attributes:
        levels: The number of write queues of each topic with priorities that the input can have rows for.
        has_selector: Whether the put has another selector than round robin.
        is_extra_column: Whether other topics ignore the column `priority`, as they do unknown ones, instead of refusing it.
        are_sends: Whether a row with `properties_raw` comes from the gateway, whose clients always name some queue.
    """

    levels: Mapping[str, int] = field(default_factory=dict)
    has_selector: bool = False
    is_extra_column: bool = False
    are_sends: bool = False

    @property
    def applies(self) -> Column:
        """Whether a row's topic has priorities."""
        return F.col("topic").isin(*self.levels) if self.levels else F.lit(False)

    def concern(self, columns: Collection[str]) -> bool:
        """Return whether the rows of an input with these columns need `with_priority_columns`."""
        return bool(self.levels) or "priority" in columns


def with_priority_columns(rows: DataFrame, columns: frozenset[str], rules: PriorityRules) -> DataFrame:
    """Read and validate the priority of typed rows, from the column `priority` or from RocketMQ's property.

    Adds `priority_text`, the priority as its property has it; `added_priority`, the same if the properties lack it; and
    `priority_problem`, the row's violation.
    """
    if not rules.concern(columns):
        return rows
    for step in _priority_steps(columns, rules):
        rows = split_method(rows).withColumns(step)
    return rows


def with_priority_queues(
    messages: DataFrame, columns: Collection[str], rules: PriorityRules, settings: Settings
) -> DataFrame:
    """Set the `queue_id` of the rows of `with_priority_columns` whose topic has priorities."""
    if not rules.levels:
        return messages
    levels = F.create_map(*[F.lit(part) for pair in rules.levels.items() for part in pair])
    queue = priority_queue(F.col("priority_text"), F.try_element_at(levels, F.col("topic")), settings)
    given = F.col("queue_id") if "queue_id" in columns else None
    return messages.withColumn("queue_id", F.when(rules.applies, queue).otherwise(given))


def priority_property(columns: Collection[str]) -> Column:
    """Return the text of the priority property, from whichever of `properties_raw` and `properties` the input has."""
    texts = [property_value(F.col("properties_raw"), PRIORITY)] if "properties_raw" in columns else []
    if "properties" in columns:
        texts.append(F.col("properties")[PRIORITY])
    return F.coalesce(*texts, F.lit(None).cast("string"))


@per_application_by(lambda columns, rules: (columns, repr(rules)))
def _priority_steps(columns: frozenset[str], rules: PriorityRules) -> list[dict[str, Column]]:
    given = F.col("priority") if "priority" in columns else F.lit(None).cast("string")
    if rules.is_extra_column:
        given = F.when(rules.applies, given)
    number, stored, text = map(F.col, ("given_priority", "stored_priority", "priority_text"))
    refusals = [
        F.when(is_given, F.format_string(QUEUE_FOLLOWS_PRIORITY, "topic", F.lit(name)))
        for name, is_given in _other_choices(columns, rules).items()
    ]
    in_topic = F.coalesce(
        F.when(
            text.isNotNull() & priority_number(text).isNull(), F.format_string(INVALID_PRIORITY, quoted(text))
        ),
        F.when(
            given.isNotNull() & stored.isNotNull() & ~number.eqNullSafe(priority_number(stored)),
            TWO_PRIORITIES,
        ),
        *refusals,
    )
    elsewhere = F.when(given.isNotNull(), F.format_string(NO_PRIORITIES, "topic"))
    return [
        {
            "given_priority": whole_number("priority", given, StringType(), "int").value,
            "stored_priority": priority_property(columns),
        },
        {"priority_text": F.coalesce(stored, number.cast("string"), given)},
        {
            "added_priority": F.when(stored.isNull(), text),
            "priority_problem": F.when(rules.applies, in_topic).otherwise(elsewhere),
        },
    ]


def _other_choices(columns: Collection[str], rules: PriorityRules) -> dict[str, Column]:
    """Map each other way to choose a queue to the test of whether a row uses it."""
    choices = {"--selector": F.lit(True)} if rules.has_selector else {}
    if "sharding_key" in columns:
        choices["sharding_key"] = F.col("shard").isNotNull()
    if "queue_id" in columns:
        choices["queue_id"] = F.col("queue_id").isNotNull()
        if rules.are_sends and "properties_raw" in columns:
            choices["queue_id"] &= F.col("properties_raw").isNull()
    return choices
