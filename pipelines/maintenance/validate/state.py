"""Invariants of state that cannot be derived from the log: consumer offsets, settings and metadata keys."""

from collections import Counter
from collections.abc import Mapping

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.maintenance.validate.invariant import (
    Invariant,
    InvariantCheck,
    PassedCheck,
    check,
    violation,
)
from commitlake.pipelines.reading.query.fronts import offsets_with_fronts
from commitlake.pipelines.storage.rocketmq.imported import in_deleted_queue
from commitlake.pipelines.storage.rocketmq.settings import Settings, setting_violation
from commitlake.pipelines.storage.store.log_offsets import bounds_of, read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import (
    BODY_SCHEMAS,
    COMMITLOG,
    CONSUMER_OFFSETS,
    CUTS,
    EPOCHS,
    FILTER_CLASSES,
    FINISHED_AHEAD,
    FLOORS,
    IN_FLIGHT,
    KEY_POSITIONS,
    OFFSET_HISTORY,
    PROGRESS,
    QUEUE_BOUNDS,
    REPLICAS,
    STORE_SETTINGS,
    SUBSCRIPTION_GROUPS,
    SUBSCRIPTIONS,
    TOPICS,
)

READ = Invariant("read", "no consumer offset is beyond the end of its queue", "warning")
GONE = Invariant("gone", "no consumer offset points to an expired message", "info")
IN_WORK = Invariant("in_work", "in-flight messages are within their queue's bounds", "warning")
SETTING = Invariant("setting", "each setting is known and has a valid value", "critical")
KEYS = Invariant("keys", "keys are unique in each metadata table", "critical")

KEYED = (
    STORE_SETTINGS, TOPICS, SUBSCRIPTION_GROUPS, SUBSCRIPTIONS, CONSUMER_OFFSETS, IN_FLIGHT, PROGRESS, QUEUE_BOUNDS,
    CUTS, FLOORS, FILTER_CLASSES, REPLICAS, EPOCHS, BODY_SCHEMAS, OFFSET_HISTORY, FINISHED_AHEAD, KEY_POSITIONS,
)  # fmt: skip


def group_offsets(snapshot: Snapshot) -> InvariantCheck | PassedCheck:
    """Check that each committed consumer offset and front is between its queue's start and end offsets."""
    if snapshot.is_empty(CONSUMER_OFFSETS):
        return PassedCheck("offsets", (READ, GONE))
    queue = F.format_string(
        "group %s%s in queue %s:%d",
        "group",
        F.when(F.col("client_id") == "", "").otherwise(F.concat(F.lit(" ("), "client_id", F.lit(")"))),
        "topic",
        "queue_id",
    )
    next_offset, front = F.col("next_offset"), F.col("front")
    return check(
        "offsets",
        offsets_with_fronts(snapshot).join(current_bounds(snapshot), ["topic", "queue_id"], "left"),
        F.col("queue_id"),
        {
            READ: violation(
                (next_offset >= 0) & (front <= F.coalesce("end", F.lit(0))),
                F.format_string(
                    "%s is at offset %d; the queue ends at %d",
                    queue,
                    F.when(next_offset < 0, next_offset).otherwise(front),
                    F.coalesce("end", F.lit(0)),
                ),
            ),
            GONE: violation(
                next_offset >= F.coalesce("start", F.lit(0)),
                F.format_string("%s is at offset %d; the queue begins at %d", queue, next_offset, "start"),
            ),
        },
    )


def in_flight(snapshot: Snapshot) -> InvariantCheck | PassedCheck:
    """Check that no message that an orderly consumer is retrying has an offset beyond the end of its queue."""
    if snapshot.is_empty(IN_FLIGHT):
        return PassedCheck("offsets", (IN_WORK,))
    offset = F.col("queue_offset")
    return check(
        "offsets",
        snapshot.read(IN_FLIGHT).join(current_bounds(snapshot), ["topic", "queue_id"], "left"),
        F.col("queue_id"),
        {
            IN_WORK: violation(
                # An expired message is allowed: the group drops the entry on its next run.
                (offset >= 0) & (offset < F.col("end")),
                F.format_string(
                    "group %s is retrying offset %d of queue %s:%d, which holds %d to %d",
                    "group",
                    offset,
                    "topic",
                    "queue_id",
                    "start",
                    F.col("end") - 1,
                ),
            )
        },
    )


def current_bounds(snapshot: Snapshot) -> DataFrame:
    """Return each queue's current `start` and `end` offsets, from `queue_bounds` plus later appends."""
    known = snapshot.read(QUEUE_BOUNDS).select("topic", "queue_id", "min_offset", "next_offset")
    since = snapshot.read_after(COMMITLOG, read_unverified_log_offsets(snapshot).bounds_append_seq)
    return (
        known.unionByName(bounds_of(since, in_deleted_queue(snapshot)))
        .groupBy("topic", "queue_id")
        .agg(F.min("min_offset").alias("start"), F.max("next_offset").alias("end"))
    )


def settings_given(snapshot: Snapshot) -> InvariantCheck:
    """Check the name and value of each row of `store_settings`."""
    given = [
        (row.name, row.value, setting_violation(row.name, row.value)) for row in snapshot.rows(STORE_SETTINGS)
    ]
    rows = frame_of(snapshot.store.spark, given, "name string, value string, fault string")
    return check("settings", rows, F.lit(0), {SETTING: F.col("fault")})


def usable_settings(given: Mapping[str, str]) -> Settings:
    """Return the valid settings only, so that one invalid value does not prevent the other checks."""
    return Settings.of(
        {name: value for name, value in given.items() if setting_violation(name, value) is None}
    )


def keys_of_state(snapshot: Snapshot) -> InvariantCheck:
    """Check that each metadata table's key is unique."""
    counts = Counter(
        (table.name, ", ".join("null" if row[name] is None else str(row[name]) for name in table.key))
        for table in KEYED
        for row in snapshot.rows(table)
    )
    keys = [(*key, count) for key, count in counts.items()]
    rows = frame_of(snapshot.store.spark, keys, "`table` string, key string, count long")
    twice = F.format_string("%s has %d rows with the key %s", "table", "count", "key")
    return check("settings", rows, F.lit(0), {KEYS: violation(F.col("count") == 1, twice)})
