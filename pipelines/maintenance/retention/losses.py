"""Count the unread messages, retries and dead letters that each consumer group loses to retention."""

from collections.abc import Iterator, Mapping
from functools import reduce

from pyspark.sql import Column, DataFrame, Row
from pyspark.sql import functions as F

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.reading.query.fronts import finished_rows
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.encodings.retry_positions import SURVEYED_QUEUES_SQL
from commitlake.pipelines.storage.rocketmq.imported import in_deleted_queue
from commitlake.pipelines.storage.rocketmq.names import (
    DEAD_LETTER_PREFIX,
    RESERVED_GROUP_PREFIX,
    RETRY_PREFIX,
)
from commitlake.pipelines.storage.rocketmq.queue_slots import next_in_queue, slots_taken
from commitlake.pipelines.storage.rocketmq.redaction import is_erased, is_expired_early
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.retries import UNREAD_SURVEYED_SQL
from commitlake.schemas import (
    COMMITLOG,
    CONSUMER_OFFSETS,
    FAILURES,
    QUEUE_BOUNDS,
    SUBSCRIPTION_GROUPS,
    SUBSCRIPTIONS,
)

NOUNS = {
    "unread": ("unread message", "unread messages"),
    "retries": ("unread retry", "unread retries"),
    "dead_letters": ("dead letter", "dead letters"),
}

# Group name -> key of NOUNS -> number of messages.
GroupLosses = Mapping[str, Mapping[str, int]]


def group_losses(snapshot: Snapshot, last_segment: int) -> GroupLosses:
    """Count each group's unread messages, retries and dead letters in the segments up to and including `last_segment`."""
    return losses_where(snapshot, F.col("segment") <= last_segment)


def losses_where(snapshot: Snapshot, expires: Column) -> GroupLosses:
    """Count each group's losses among the log rows that match `expires`, which are the oldest ones of their queues.

    Unread messages are counted like consumer lag, before any subscription filter. Erased messages, those that have expired
    already, and redriven or cancelled dead letters do not count.
    """
    # Retention has already moved the queues' starts past these rows, and a queue without an offset is read from its start.
    bounds = snapshot.read(QUEUE_BOUNDS).withColumn("min_offset", F.lit(0).cast("long"))
    reader = ViewReader(snapshot, {QUEUE_BOUNDS.name: bounds})
    has_retries, has_dead_letters = _has_failed_messages(reader, expires)
    parts = [
        each.select("group", "kind", "messages")
        for each in _unread_parts(snapshot, reader, expires, has_retries)
    ]
    if has_dead_letters or not snapshot.is_empty(FAILURES):  # an oversized dead letter stays in its own topic
        parts.append(_dead_letters(reader, expires))
    if not parts:
        return {}
    counts = reduce(DataFrame.unionByName, parts).where("messages > 0")
    if (
        finished := finished_rows(snapshot, _in_queues(snapshot, reader, expires).where(~is_erased()))
    ) is not None:
        counts = counts.union(finished.select("group", _unread_kind(), -slots_taken()))
    totals = counts.groupBy("group", "kind").agg(F.sum("messages").alias("total")).where("total > 0")
    losses: dict[str, dict[str, int]] = {}
    for group, kind, messages in sorted(totals.collect()):  # at most three rows per group
        losses.setdefault(group, dict.fromkeys(NOUNS, 0))[kind] = messages
    return losses


def unread_by_segment(snapshot: Snapshot, reader: ViewReader, expires: Column) -> DataFrame | None:
    """Count the unread messages and retries among the log rows that match `expires`, as `losses_where` does.

    A group with `fair_by` is counted from its ordinary offset, which is a safe bound for the wait of retention.

    Returns rows of `group`, `topic`, `segment`, `kind` and `messages`, or None if there can be none.
    """
    parts = _unread_parts(snapshot, reader, expires, _has_failed_messages(reader, expires)[0])
    return reduce(DataFrame.unionByName, parts).where("messages > 0") if parts else None


def _has_failed_messages(reader: ViewReader, expires: Column) -> Row:
    """Return whether the rows include retries, and whether they include dead letters.

    The views take seconds to plan and scan the log several times, so those that can find nothing are left out.
    """
    found = (F.bool_or(F.col("topic").startswith(each)) for each in (RETRY_PREFIX, DEAD_LETTER_PREFIX))
    return reader.frame(COMMITLOG.name).where(expires).agg(*found).collect()[0]


def _unread_parts(
    snapshot: Snapshot, reader: ViewReader, expires: Column, has_retries: bool
) -> list[DataFrame]:
    if has_retries:
        return [_unread(snapshot, reader, expires), _surveyed_retries(reader, expires)]
    has_groups = not (snapshot.is_empty(CONSUMER_OFFSETS) and snapshot.is_empty(SUBSCRIPTIONS))
    return [_unread(snapshot, reader, expires)] if has_groups else []


def _in_queues(snapshot: Snapshot, reader: ViewReader, expires: Column) -> DataFrame:
    return reader.frame(COMMITLOG.name).where(
        expires & has_queue_entry() & ~in_deleted_queue(snapshot) & ~is_expired_early()
    )


def _unread_kind() -> Column:
    return F.when(F.col("topic").startswith(RETRY_PREFIX), "retries").otherwise("unread").alias("kind")


def _unread(snapshot: Snapshot, reader: ViewReader, expires: Column) -> DataFrame:
    """Count each queue's expiring messages per segment, from a group's offset on, or from `surveyed_to` in a retry queue."""
    erased = F.collect_list(F.when(is_erased(), F.col("queue_offset"))).alias("erased")
    queues = (
        _in_queues(snapshot, reader, expires)
        .groupBy("segment", "topic", "queue_id")
        .agg(F.min("queue_offset").alias("start"), F.max(next_in_queue()).alias("end"), erased)
    )
    spark, offsets = snapshot.store.spark, reader.frame(CONSUMER_OFFSETS.name)
    surveyed = spark.sql(SURVEYED_QUEUES_SQL, consumer_offsets=offsets).selectExpr(
        f"substring(surveyed_topic, {len(RETRY_PREFIX) + 1}) AS `group`",
        "surveyed_topic AS topic",
        "surveyed_queue_id AS queue_id",
        "surveyed_to",
    )
    first = F.greatest("start", "next_offset", "surveyed_to")
    return (
        reader.frame("consumer_progress")
        # System groups hold a broker's bookkeeping positions, not unread messages.
        .where(~F.col("group").startswith(RESERVED_GROUP_PREFIX))
        .join(queues, ["topic", "queue_id"])
        .join(surveyed, ["group", "topic", "queue_id"], "left")
        .select(
            "group",
            "topic",
            "segment",
            _unread_kind(),
            (F.col("end") - first - F.size(F.filter("erased", lambda offset: offset >= first))).alias(
                "messages"
            ),
        )
    )


def _surveyed_retries(reader: ViewReader, expires: Column) -> DataFrame:
    """Below `surveyed_to`, a retry queue has read and unread messages of different topics, so they are counted singly."""
    log, offsets = reader.frame(COMMITLOG.name), reader.frame(CONSUMER_OFFSETS.name)
    return (
        log.sparkSession.sql(UNREAD_SURVEYED_SQL, consumer_offsets=offsets, commitlog=log)
        .where(expires)
        .select(F.substr("topic", F.lit(len(RETRY_PREFIX) + 1)).alias("group"), "topic", "segment")
        .join(reader.frame(SUBSCRIPTION_GROUPS.name), "group", "left_semi")
        .withColumns({"kind": F.lit("retries"), "messages": F.lit(1)})
    )


def _dead_letters(reader: ViewReader, expires: Column) -> DataFrame:
    return (
        reader.frame("dead_letters")
        .where(expires & ~F.col("redriven") & ~F.col("cancelled"))
        .select("group", F.lit("dead_letters").alias("kind"), F.lit(1).alias("messages"))
    )


def added_losses(*parts: GroupLosses) -> GroupLosses:
    """Add up the losses of several deletions.

    >>> added_losses({"g": {"unread": 1}}, {"g": {"unread": 2, "retries": 1}})
    {'g': {'unread': 3, 'retries': 1, 'dead_letters': 0}}
    """
    groups = sorted({group for part in parts for group in part})
    return {
        group: {kind: sum(part.get(group, {}).get(kind, 0) for part in parts) for kind in NOUNS}
        for group in groups
    }


def describe_losses(losses: GroupLosses, dry_run: bool) -> Iterator[str]:
    """Yield one warning per consumer group that loses messages to retention.

    >>> list(describe_losses({"g": {"unread": 0, "retries": 2, "dead_letters": 1}}, dry_run=True))
    ['retention would delete 2 unread retries, 1 dead letter of group g']
    """
    verb = "would delete" if dry_run else "deletes"
    for group, counts in losses.items():
        lost = ", ".join(plural(count, *NOUNS[kind]) for kind, count in counts.items() if count)
        yield f"retention {verb} {lost} of group {group}"
