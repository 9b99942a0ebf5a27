"""The rules of a send-back: whether a failed message becomes a delayed retry or a dead letter, and its new log row.

See docs/rocketmq/delay-retry-transaction.md 4.3, and columns R and Q of 0.5. Each appended row has an idempotency key
(`claim`) made of the group and the queue's offset-reset counter, so a message is sent back again only after a reset.

The backoff comes from retryDelayLevel and is stored in `due_ms`, so a custom messageDelayLevel does not affect it (3.5,
defect 7). The DELAY property and the schedule queue still follow messageDelayLevel, as in RocketMQ (1.2).
"""

from collections.abc import Mapping

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.method_size import split_method
from commitlake.pipelines.engine.spark_internals.jvm import per_application, per_application_by
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.storage.log.copies import copies_of
from commitlake.pipelines.storage.log.park import LEVEL_REPLACES, clamped_level, level_pairs
from commitlake.pipelines.storage.metadata.groups import (
    SubscriptionGroupConfig,
    plan_create_group,
    read_groups,
    with_group_created,
)
from commitlake.pipelines.storage.metadata.permissions import store_writing_violation, topic_writing_violation
from commitlake.pipelines.storage.metadata.topics import plan_retry_topics
from commitlake.pipelines.storage.rocketmq.message_ids import message_id, message_id_sql
from commitlake.pipelines.storage.rocketmq.names import SCHEDULE_TOPIC, dead_letter_topic, retry_topic
from commitlake.pipelines.storage.rocketmq.properties import LONGEST, optional_pair, property_value, without
from commitlake.pipelines.storage.rocketmq.record import BLANK_BYTES, property_pair, with_store_host_bit
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX, Settings
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import text_literal
from commitlake.schemas import CONSUMER_OFFSETS

RETRY, DEAD_LETTER, DROPPED = "retry", "dead_letter", "dropped"

GROUP_CLAIM_PREFIX = "group:"

# The counts in a `SendBackStep`.
SENT_BACK_COUNTS = ("sent_back", "dead_lettered", "dropped", "oversized")

# The columns of a send-back request, with their types.
REQUEST_COLUMNS: Mapping[str, str] = {
    "physical_offset": "long",
    "message_id": "string",
    "delay_level": "int",
    "max_reconsume_times": "int",
    "error": "string",
}


def claim_prefix(group: str) -> str:
    """Return the start of the idempotency key (`claim`) on a group's retries. The offset-reset counter completes it."""
    return f"{GROUP_CLAIM_PREFIX}{group}#"


def claim_of(group: str, generation: Column) -> Column:
    return F.concat(F.lit(claim_prefix(group)), generation.cast("string"))


def group_config(snapshot: Snapshot, group: str) -> SubscriptionGroupConfig:
    """Return a group's configuration, or the default for a new group. Raises BadInput if it cannot be created."""
    groups = read_groups(snapshot)
    if group not in groups and not snapshot.store.settings["autoCreateSubscriptionGroup"]:
        raise BadInput(
            f"Group {group!r} does not exist and autoCreateSubscriptionGroup is false. Create it with "
            "`topics create-group`.",
            code="GROUP_NOT_FOUND",
        )
    return groups.get(group) or with_group_created(groups, SubscriptionGroupConfig(group))[group]


def plan_group(snapshot: Snapshot, group: str) -> Plan:
    """Plan the automatic creation of a missing group. Raises BadInput if it cannot be created."""
    return (
        Plan()
        if group in read_groups(snapshot)
        else plan_create_group(snapshot, group_config(snapshot, group))
    )


def _retries_violation(snapshot: Snapshot, group: SubscriptionGroupConfig) -> str | None:
    """Return an error message if the group has retry queues but its retry topic is not writable, otherwise None."""
    return topic_writing_violation(snapshot, retry_topic(group.group)) if group.retry_queue_nums > 0 else None


def _denied(error: type[StoreError], group: SubscriptionGroupConfig, violation: str) -> StoreError:
    return error(
        f"Failed messages of group {group.group} cannot be sent back: {violation}.",
        code="SEND_BACK_NOT_PERMITTED",
    )


def expect_sending_back(
    snapshot: Snapshot, group: SubscriptionGroupConfig, error: type[StoreError] = BadInput
) -> None:
    """Check that the store and the group's retry topic are writable, and raise `error` if not.

    Pass StoreError if the job may already have committed something, because BadInput implies that nothing was written.
    """
    violation = store_writing_violation(snapshot.store.settings) or _retries_violation(snapshot, group)
    if violation is not None:
        raise _denied(error, group, violation)


def expect_retries_writable(snapshot: Snapshot, group: SubscriptionGroupConfig) -> None:
    """Raise BadInput if the group's retry topic is not writable.

    The store as a whole may be read-only: operators set that to let consumers drain a broker. Groups can then consume
    until a message fails and needs a retry.
    """
    violation = _retries_violation(snapshot, group)
    if violation is not None:
        raise _denied(BadInput, group, violation)


def plan_group_topics(snapshot: Snapshot, group: SubscriptionGroupConfig) -> Plan:
    """Plan to create or extend a group's retry and dead-letter topics. Raises StoreError if permissions forbid retries."""
    expect_sending_back(snapshot, group, StoreError)
    return plan_retry_topics(snapshot, group.group, group.retry_queue_nums)


def failures_of(snapshot: Snapshot, requests: DataFrame, group: SubscriptionGroupConfig) -> DataFrame:
    """Decide the retry or dead letter for each failure that an external consumer reported.

    `requests` are already joined to their log rows. If a message is reported twice, the first request applies.
    """
    first = (
        requests.groupBy("source_offset")
        .agg(F.min_by(F.struct("*"), "request").alias("first"))
        .select("first.*")
    )
    generations = (
        snapshot.read(CONSUMER_OFFSETS, group=group.group)
        .where(F.col("client_id") == "")
        .select("topic", "queue_id", "generation")
    )
    return decide_retries(
        first.join(F.broadcast(generations), ["topic", "queue_id"], "left")
        .withColumn("generation", F.coalesce("generation", F.lit(0)))
        .withColumn("order", F.col("request")),
        group,
    )


def decide_retries(failures: DataFrame, group: SubscriptionGroupConfig) -> DataFrame:
    """Choose between a retry and a dead letter for each failed message.

    Args:
        failures: `segment`, `source_offset`, `reconsume_times` (including orderly attempts), `generation`, `delay_level`
            and `max_reconsume_times` (null for the defaults), a unique `order`, and optionally `error`, the columns
            of `with_backoff`, and `failed_ms` if the delay counts from that time instead of from the append.

    Returns:
        `segment`, `source_offset`, `claim`, `purpose`, `delay_level`, `reconsume_times`, `order`, `error`, and
        the other optional columns that were given.
    """
    times, requested = F.col("reconsume_times"), F.coalesce("delay_level", F.lit(0))
    limit = F.coalesce("max_reconsume_times", F.lit(group.retry_max_times))
    is_dead = (times >= limit) | (requested < 0)
    return failures.select(
        "segment",
        "source_offset",
        claim_of(group.group, F.col("generation")).alias("claim"),
        F.when(is_dead, DEAD_LETTER).otherwise(RETRY).alias("purpose"),
        requested.alias("delay_level"),
        times.alias("reconsume_times"),
        "order",
        "error" if "error" in failures.columns else F.lit(None).cast("string").alias("error"),
        *sorted({"failed_ms", "level", "delay_ms"} & {*failures.columns}),
    )


def with_oversized_marked(copies: DataFrame, settings: Settings, growth_bytes: Column | int = 0) -> DataFrame:
    """Flag new log rows that exceed the segment size or RocketMQ's properties limit, so that they are not appended.

    Their `size_bytes` is set to the largest int, which makes `plan_copies` omit and report them.
    """
    fits_segment = F.col("size_bytes") <= settings.segment_bytes - BLANK_BYTES - growth_bytes
    fits = fits_segment & (F.octet_length("properties") <= LONGEST)
    return copies.withColumn("size_bytes", F.when(fits, F.col("size_bytes")).otherwise(INT_MAX))


def sent_back_copies(rows: DataFrame, group: SubscriptionGroupConfig, settings: Settings) -> DataFrame:
    """Build the log row that retries or dead-letters each failed message, with the properties RocketMQ would set.

    A retry goes to the schedule topic, and moves to the group's retry topic once its backoff has elapsed.
    """
    overrides = _sent_back_columns(group, settings, "failed_ms" in rows.columns)
    return copies_of(
        split_method(split_method(rows).withColumn("first_id", _first_id(settings.store_host))), overrides
    )


@per_application
def _first_id(store_host: str) -> Column:
    """Return the id of the message that first failed."""
    # For the store's own host, Spark encodes the address once instead of per message.
    own_id = F.expr(message_id_sql(text_literal(store_host), "physical_offset"))
    return F.coalesce(
        property_value(F.col("properties"), "ORIGIN_MESSAGE_ID"),
        F.when(F.col("store_host") == store_host, own_id).otherwise(message_id()),
    )


@per_application_by(lambda group, *others: (group.group, group.retry_queue_nums, repr(others)))
def _sent_back_columns(
    group: SubscriptionGroupConfig, settings: Settings, counts_from_failure: bool
) -> dict[str, Column]:
    """Build the overrides for `copies_of`."""
    levels = settings.delay_levels_ms
    is_dead = F.col("purpose") == DEAD_LETTER
    # A hash rather than a random number, so that planning again chooses the same queue.
    retry_queue = F.pmod(F.xxhash64("physical_offset", "claim"), F.lit(max(group.retry_queue_nums, 1))).cast(
        "int"
    )
    level = clamped_level(F.col("level"), levels)
    delayed = F.concat(
        level_pairs(level, None, F.lit(retry_topic(group.group))),
        property_pair("REAL_QID", retry_queue.cast("string")),
    )
    properties, replaced = F.col("properties"), ("RETRY_TOPIC", "ORIGIN_MESSAGE_ID", "WAIT")
    first_topic = F.coalesce(property_value(properties, "RETRY_TOPIC"), F.nullif(F.col("topic"), F.lit("")))
    rewritten = F.concat(
        F.when(is_dead, without(properties, *replaced, "DELAY")).otherwise(
            without(properties, *replaced, *LEVEL_REPLACES)
        ),
        optional_pair("RETRY_TOPIC", first_topic),
        optional_pair("ORIGIN_MESSAGE_ID", F.col("first_id")),
        F.lit("WAIT\x01false\x02"),
        F.when(is_dead, "DELAY\x010\x02").otherwise(delayed),
    )
    delay_ms = F.when(~is_dead, F.col("delay_ms"))
    return {
        "topic": F.when(is_dead, dead_letter_topic(group.group)).otherwise(F.lit(SCHEDULE_TOPIC)),
        "queue_id": F.when(is_dead, F.lit(0)).otherwise(level - 1),
        "properties": rewritten,
        # An imported retry count may already be the largest int.
        "reconsume_times": F.coalesce(F.try_add("reconsume_times", F.lit(1)), F.lit(INT_MAX)),
        "store_host": F.lit(settings.store_host),
        "sys_flag": with_store_host_bit(F.col("sys_flag"), settings.store_host),
        **({"due_ms": F.col("failed_ms") + delay_ms} if counts_from_failure else {"due_after_ms": delay_ms}),
    }
