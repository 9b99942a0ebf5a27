"""Choose the queue and the position of each redriven message, so that the messages of a key keep their order.

A message does not carry its sharding key, and a selector's choice is not recorded. Both show only in the queue that the
original message was put in. Messages that shared a queue therefore share one again, in the order of their originals.
"""

from collections.abc import Callable, Iterator, Sequence, Set
from dataclasses import dataclass

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.retry.redrive import REDRIVE
from commitlake.pipelines.storage.log.backlog import FEW_COPIES
from commitlake.pipelines.storage.log.staged_copies import BLOCK_BYTES
from commitlake.pipelines.storage.metadata.topics import TopicConfig, Topics
from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.row_filter import between, one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

# The columns by which the selected messages are appended, with their types.
_SEQUENCE = {"order": "long", "source_offset": "long", "claim": "string"}


@dataclass(frozen=True)
class Originals:
    """The originals of the messages that a redrive sends from one topic to one target.

    Attributes:
        unknown: Messages whose original queue is not known.
        first_offset, last_offset: The range of physical offsets at which their queues were chosen, inclusive.
        highest_queue: The highest of their queues.
        newest_queue: The queue of the newest original.
    """

    topic: str
    target: str
    messages: int
    unknown: int = 0
    first_offset: int = 0
    last_offset: int = 0
    highest_queue: int = 0
    newest_queue: int = 0

    def predate_change(self, source: TopicConfig | None) -> bool:
        """Return whether the topic's keys have moved to other queues since the oldest original was sent."""
        return source is not None and any(self.first_offset < change for change in source.queue_changes)

    def need_one_queue(self, source: TopicConfig | None) -> bool:
        """Return whether messages from different or unknown queues may have the same key."""
        if self.unknown or source is None:
            return bool(self.unknown)
        # An import notices a change late. In another topic, there is no key's queue to return to, so any doubt counts.
        if self.target != self.topic:
            return self.predate_change(source)
        return any(self.first_offset < change <= self.last_offset for change in source.queue_changes)


def in_key_order(
    snapshot: Snapshot,
    rows: DataFrame,
    topics: Topics,
    looked_up: Set[str],
    span: tuple[int, int],
    keep: Callable[[DataFrame], DataFrame],
) -> tuple[DataFrame, list[Originals]]:
    """Add `order` (the sort key), `original_queue` and `chosen_at` to selected messages, and summarize their originals.

    Args:
        rows: Rows from `RedriveSource`.
        topics: The store's topics.
        looked_up: The original topics of the rows that are not in that topic themselves, such as dead letters.
        span: Physical offsets that include every row and its `origin_offset`.
        keep: May cache the rows with these columns, so that the summary's search for the originals is the only one.
    """
    itself = F.struct(
        F.col("source_offset").alias("order"), "queue_id", F.col("origin_offset").alias("chosen_at")
    )
    found = rows.withColumn("original", F.when(F.col("topic") == F.col("original_topic"), itself))
    if looked_up:
        found = _joined(found, _by_lineage(snapshot, looked_up, span), "origin_offset")
    ordered = keep(_with_order(found))
    originals = _summarize(ordered)
    if missing := {each.topic for each in originals if each.unknown}:
        ordered = keep(_with_order(_with_brokers_originals(snapshot, found, missing)))
        originals = _summarize(ordered)
    shared = [
        F.lit(part)
        for each in originals
        if each.need_one_queue(topics.get(each.topic))
        for part in (f"{each.topic}\n{each.target}", each.newest_queue)
    ]
    if shared:
        one_queue = F.try_element_at(F.create_map(*shared), F.concat_ws("\n", "original_topic", "target"))
        ordered = ordered.withColumn("original_queue", F.coalesce(one_queue, "original_queue"))
    return ordered, originals


def oldest(rows: DataFrame, count: int, limit: int) -> DataFrame:
    """Return the first `limit` of `count` rows from `in_key_order`."""
    if limit >= count:
        return rows
    if limit <= FEW_COPIES:
        return rows.orderBy(*_SEQUENCE).limit(limit)
    # Spark's limit gathers its rows in one task, so apply it only to the block of the log that has the last original.
    block, key = F.floor(F.col("order") / BLOCK_BYTES), F.struct(*_SEQUENCE)
    blocks = iter(sorted(rows.groupBy(block).count().collect()))
    number, rows_of_block = next(blocks)
    while rows_of_block < limit:
        limit -= rows_of_block
        number, rows_of_block = next(blocks)
    ((last,),) = rows.where(block == number).orderBy(*_SEQUENCE).limit(limit).agg(F.max(key)).collect()
    last_key = F.struct(*(F.lit(last[name]).cast(kind).alias(name) for name, kind in _SEQUENCE.items()))
    return rows.where(key <= last_key)


def _with_order(rows: DataFrame) -> DataFrame:
    """Replace the struct `original` by plain columns, which Spark caches much more compactly."""
    columns = {
        "order": F.coalesce("original.order", "origin_offset"),
        "original_queue": F.col("original.queue_id"),
        "chosen_at": F.col("original.chosen_at"),
    }
    return rows.withColumns(columns).drop("original")


def _with_brokers_originals(snapshot: Snapshot, rows: DataFrame, topics: Set[str]) -> DataFrame:
    """Fill `original` for imported and archived copies, which have no lineage, from their id or else their properties."""
    origin = F.col("origin_offset")
    # If the lineage leads to an expired original, any record with its id is a later copy.
    is_retained = origin >= read_unverified_log_offsets(snapshot).min_offset
    rows = rows.withColumn("unique_key", F.when(is_retained, F.col("unique_key")))
    found = _joined(rows, _by_unique_key(snapshot, topics), "unique_key")
    original = F.struct(
        F.coalesce("original.order", origin).alias("order"),
        F.coalesce("original.queue_id", "real_queue_id").alias("queue_id"),
        F.coalesce("original.chosen_at", origin).alias("chosen_at"),
    )
    return found.withColumn("original", original)


def _joined(rows: DataFrame, candidates: DataFrame, key: str) -> DataFrame:
    """Fill the null values of `original` from `candidates`, which have one row per original topic and `key`."""
    joined = rows.join(candidates, ["original_topic", key], "left")
    return joined.withColumn("original", F.coalesce("original", "candidate")).drop("candidate")


def _by_lineage(snapshot: Snapshot, topics: Set[str], span: tuple[int, int]) -> DataFrame:
    """Find the first record that each message has in these topics. For a delayed message, that is its delivery."""
    log = snapshot.read(COMMITLOG, one_of("topic", topics) & between("physical_offset", *span))
    fields = ("order", "queue_id", "chosen_at")
    return (
        _candidates(log, F.coalesce("origin_offset", "physical_offset").alias("origin_offset"))
        .groupBy("original_topic", "origin_offset")
        # Field by field, because Spark aggregates a struct by sorting instead of hashing.
        .agg(
            F.struct(
                *(F.min_by(f"candidate.{name}", "physical_offset").alias(name) for name in fields)
            ).alias("candidate")
        )
    )


def _by_unique_key(snapshot: Snapshot, topics: Set[str]) -> DataFrame:
    """Find originals by the id that a broker's retries and dead letters keep. An id in two queues gives no queue."""
    log = snapshot.read(COMMITLOG, one_of("topic", topics)).where(~F.col("purpose").eqNullSafe(REDRIVE))
    queue_id = F.col("candidate.queue_id")
    only_queue = F.when(F.min(queue_id) == F.max(queue_id), F.min(queue_id))
    return (
        _candidates(log, property_value(F.col("properties"), "UNIQ_KEY").alias("unique_key"))
        .groupBy("original_topic", "unique_key")
        .agg(F.min_by("candidate", "physical_offset").withField("queue_id", only_queue).alias("candidate"))
    )


def _candidates(log: DataFrame, key: Column) -> DataFrame:
    origin = F.coalesce("origin_offset", "physical_offset")
    # A redriven copy stands for an original that has expired or is in another topic.
    order = F.when(F.col("purpose") == REDRIVE, origin).otherwise(F.col("physical_offset"))
    candidate = F.struct(order.alias("order"), "queue_id", origin.alias("chosen_at")).alias("candidate")
    return log.select(F.col("topic").alias("original_topic"), key, "physical_offset", candidate)


def _summarize(rows: DataFrame) -> list[Originals]:
    queue_id, chosen_at = F.col("original_queue"), F.col("chosen_at")
    values = (
        F.count("*"),
        F.count_if(queue_id.isNull()),
        F.min(chosen_at),
        F.max(chosen_at),
        F.max(queue_id),
        F.max_by(queue_id, F.when(queue_id.isNotNull(), chosen_at)),
    )
    routes = rows.where(F.col("target").isNotNull()).groupBy("original_topic", "target")
    totals = routes.agg(*(F.coalesce(value, F.lit(0)) for value in values))
    return [Originals(*row) for row in sorted(totals.collect())]


def order_warnings(
    originals: Sequence[Originals], topics: Topics, used: Set[str], orderly: Set[str]
) -> Iterator[str]:
    """Yield a warning for each target in which a redrive cannot keep the order of a key, or leaves messages unread.

    Args:
        topics: The store's topics, and the targets that the redrive creates.
        used: The topics that have messages.
        orderly: The groups that are configured to consume in order.
    """
    for each in originals:
        source, target = topics.get(each.topic), topics[each.target]
        if each.target.startswith(RETRY_PREFIX):
            if (group := each.target.removeprefix(RETRY_PREFIX)) in orderly:
                yield (
                    f"Group {group} reads its retry topic independently of {each.topic}, so a key's newer messages can "
                    "be consumed before the redriven ones."
                )
            continue
        if target.write_queue_nums > 1 and (doubt := _doubt(each, source, target, used)):
            together = (
                " The redriven messages share one queue, and keep their order among themselves."
                if each.need_one_queue(source)
                else ""
            )
            yield f"{doubt}, so a key's other messages may be in another queue and be consumed out of order.{together}"
        if target.read_queue_nums < min(target.write_queue_nums, each.highest_queue + 1):
            yield (
                f"Groups read only the first {target.read_queue_nums} of the {target.write_queue_nums} write queues of "
                f"{each.target}. Redriven messages in the others wait until you raise --read-queues."
            )


def _doubt(
    originals: Originals, source: TopicConfig | None, target: TopicConfig, used: Set[str]
) -> str | None:
    """Return the reason why redriven messages may miss the queue that their key has in the target, if there is one."""
    topic = originals.topic
    if target.topic != topic and target.topic not in used:
        return None
    if target.has_priorities or (source is not None and source.has_priorities):
        return None  # keys have no queues there
    if originals.unknown:
        return f"For {plural(originals.unknown, 'message')} of {topic}, the original is missing from the log or ambiguous"
    if source is None:
        return f"Topic {topic} has no configuration"
    if originals.predate_change(source) or originals.highest_queue >= source.write_queue_nums:
        return f"The number of queues of {topic} has changed since some of these messages were sent"
    if source.write_queue_nums % target.write_queue_nums:
        return f"Topics {topic} and {target.topic} have different numbers of write queues"
    return None
