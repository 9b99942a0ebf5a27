"""The columns with which a put collects the keys of unique topics, and leaves out the rows that those topics refuse."""

from dataclasses import dataclass, field

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.bitmap import Bitmap
from commitlake.pipelines.engine.runtime.method_size import split_method
from commitlake.pipelines.engine.spark_internals.jvm import per_application_by
from commitlake.pipelines.messaging.inputs.messages import MessageInput
from commitlake.pipelines.messaging.inputs.values import quoted
from commitlake.pipelines.messaging.produce.accept import own_unique_key
from commitlake.pipelines.messaging.produce.divert import cancelled_name, cancels_by_key, may_divert
from commitlake.pipelines.messaging.unique.keys import content_hash, indexed_word, key_columns
from commitlake.pipelines.storage.log.count import CARRIED, SKIPPED, CountedSplit
from commitlake.pipelines.storage.log.offset_columns import input_row
from commitlake.pipelines.storage.metadata.unique_windows import Windows
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED
from commitlake.pipelines.storage.rocketmq.limits import RECALLED_DUE_MS
from commitlake.pipelines.storage.rocketmq.names import TIMER_TOPIC


@dataclass(frozen=True)
class Refusals:
    """The numbers of the input rows that unique topics do not accept.

    Attributes:
        conflicts: Those of the `rows` that are invalid. The others are repeats.
    """

    rows: Bitmap = field(default_factory=Bitmap)
    conflicts: Bitmap = field(default_factory=Bitmap)

    def __bool__(self) -> bool:
        return bool(self.rows)

    def __or__(self, other: Refusals) -> Refusals:
        return Refusals(self.rows | other.rows, self.conflicts | other.conflicts)


@dataclass(frozen=True)
class Uniqueness:
    """How unique topics apply to one input.

    Attributes:
        are_sends: Whether the rows are an application's sends, which need no key of their own.
        splits: The input's splits, by which its rows are numbered.
    """

    windows: Windows = field(default_factory=dict)
    are_sends: bool = False
    refused: Refusals = field(default_factory=Refusals)
    splits: tuple[CountedSplit, ...] = ()


def with_uniqueness(
    messages: DataFrame, source: MessageInput, unique: Uniqueness, is_whole: bool
) -> DataFrame:
    """Add the key columns in CARRIED to the rows of `accepted`, and give each refused row a `reason`.

    Args:
        is_whole: Whether the input is completely stored, perhaps from before its topic became unique.
    """
    if unique.windows:
        key, word, carried, keyless = _key_columns(source, tuple(sorted(unique.windows)))
        messages = messages.withColumn("own_key", key).withColumn("own_content", _own_content(source))
        messages = split_method(messages).withColumn("own_word", word)
        added = {CARRIED: carried}
        if not unique.are_sends and not is_whole:
            added["reason"] = F.coalesce("reason", keyless)
        messages = messages.withColumns(added)
    if not unique.refused:
        return messages
    row = F.col("row_of_verdict")
    conflict = F.format_string(
        "topic %s is unique, and already has the unique_key %s with another body, tag or due time; to replace a "
        "message that is not consumed yet, cancel it just before: with cancel_unique_key in the same input, or for a "
        "send with `cancel`",
        "topic",
        quoted(own_unique_key(source)),
    )
    is_refused, is_conflict = unique.refused.rows.contains(row), unique.refused.conflicts.contains(row)
    reason = F.when(~is_refused, F.col("reason")).when(is_conflict, conflict).otherwise(SKIPPED)
    # A refused row leaves its message batch, which would otherwise be invalid as a whole.
    batch = {"batch": F.when(~is_refused, F.col("batch"))} if "batch" in source.columns else {}
    numbered = messages.withColumn("row_of_verdict", input_row(unique.splits))
    return numbered.withColumns({"reason": reason, **batch}).drop("row_of_verdict")


def content_of(source: MessageInput, plain_body: Column) -> Column:
    """Return the `content_hash` that a row of `accepted` will have in the log."""
    properties = F.concat("stored_properties", *["diverting_pairs"] * may_divert(source))
    return content_hash(plain_body, properties)


@per_application_by(may_divert)
def _own_content(source: MessageInput) -> Column:
    return F.when(F.col("own_key").isNotNull(), content_of(source, F.col("plain_body")))


@per_application_by(lambda source, topics: (source.columns, may_divert(source), topics))
def _key_columns(source: MessageInput, topics: tuple[str, ...]) -> tuple[Column, Column, Column, Column]:
    """Build `own_key`, `own_word`, the struct by which each key is decided, and the reason for lacking a key.

    The `own_key` of a cancellation is that of its message, and its `due_ms` is the time that it names.
    """
    has = source.columns.__contains__
    topic, key, own = F.col("topic"), F.col("own_key"), own_unique_key(source)
    cancels, by_key, is_half, due_ms = F.lit(False), F.lit(False), F.lit(False), F.lit(None).cast("long")
    if may_divert(source):
        named, by_key, is_half = cancelled_name(source), cancels_by_key(source), F.col("is_half")
        cancels = named.isNotNull() & (F.col("parked_topic") == TIMER_TOPIC)
        own = F.when(cancels, F.substr(named, F.length(topic) + 2)).otherwise(own)
        recalled_ms = F.col("properties")[RECALLED_DUE_MS] if has("properties") else F.lit(None)
        due_ms = F.when(by_key, recalled_ms.try_cast("long")).when(
            F.col("parked_topic") == TIMER_TOPIC, F.col("due_at_ms")
        )
    is_compressed = F.col("sys_flag").bitwiseAND(COMPRESSED) != 0 if has("sys_flag") else F.lit(False)
    fields = key_columns(topic, key, F.col("own_word")) | {
        "content": F.col("own_content"),
        "is_compressed": is_compressed,
        "is_half": is_half,
        "cancels": cancels,
        "by_key": by_key,
        "due_ms": due_ms,
        "sent_ms": F.col("born_timestamp") if has("born_timestamp") else F.lit(None).cast("long"),
    }
    # Arrow refuses a null struct that has a field which is not nullable.
    carried = F.struct(*(F.when(key.isNotNull(), value).alias(name) for name, value in fields.items()))
    keyless = F.format_string(
        "topic %s is unique, so each row needs its own unique_key; add that column, or pass --column unique_key=SOURCE",
        "topic",
    )
    is_unique = topic.isin(*topics)
    return (
        F.when(is_unique & (F.trim(own) != ""), own),
        indexed_word(key),
        F.when(key.isNotNull(), carried),
        F.when(is_unique & key.isNull(), keyless),
    )
