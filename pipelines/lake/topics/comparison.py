"""Compare a target's rows with the log."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import Command, StoreError
from commitlake.pipelines.lake.targets.columns import OFFSET, VERSION
from commitlake.pipelines.lake.targets.position import for_topic
from commitlake.pipelines.lake.targets.resumption import decide, expect_accepted
from commitlake.pipelines.lake.targets.sessions import target_session
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.lake.topics.deleted_keys import as_tombstones, read_tombstones
from commitlake.pipelines.lake.topics.planning import RefreshRequest, find_resumption, requested_definition
from commitlake.pipelines.lake.topics.rows import target_rows, topic_messages
from commitlake.pipelines.lake.topics.undecided import skipping_undecided
from commitlake.pipelines.lake.topics.upsert import (
    IS_DELETION,
    IS_SKIPPED,
    as_changes,
    key_columns,
    newest_changes,
    order_columns,
    without_overruled,
)
from commitlake.pipelines.storage.store.holes import holes_of_log
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import OpenStore, Snapshot


def row_counts(store: OpenStore, uri: str) -> DataFrame:
    """Count, for each retained message below a target's position, the rows that it should have and has in the target.

    Returns:
        The columns `message_offset`, `expected` and `found`. In an upsert target, there is one such row per key.

    Raises:
        StoreError: If the target is missing, or cannot be compared until it is refreshed or rebuilt.
    """
    spark = target_session(store.spark)
    target = Target(spark, uri)
    definition = requested_definition(target, store, RefreshRequest())
    snapshot = Snapshot(store)  # pinned after the target, which must not be ahead of it
    log = for_topic(snapshot, read_unverified_log_offsets(snapshot), definition.topic)
    decision = expect_accepted(decide(find_resumption(snapshot, log, target)), snapshot, target, uri)
    if decision.action == "rewind":
        remedy = Command.of("materialize", store.uri, "--to", uri)
        raise StoreError(
            f"{uri} has rows of messages that a truncation at byte {decision.rewinds_to} removed. Run {remedy}.",
            code="TARGET_DIVERGED",
            remedy=remedy,
        )
    messages = topic_messages(snapshot, spark, definition.topic, log.min_offset, target.position.offset)
    expected, schema = target_rows(snapshot, messages, definition, target.rows.schema)
    found, identity = target.rows.where(F.col(OFFSET) >= log.min_offset), [OFFSET]
    for hole in holes_of_log(snapshot):  # the target may have the only remaining copy of these messages
        found = found.where((F.col(OFFSET) < hole.from_offset) | (F.col(OFFSET) >= hole.to_offset))
    if definition.upsert_key:
        keys, order_by = key_columns(expected, definition), order_columns(expected, definition)
        changes = as_changes(expected, definition, log.min_offset)
        changes = skipping_undecided(snapshot, changes, messages, definition, schema)
        newest = newest_changes(changes, keys, order_by)
        expected = newest.where(~F.col(IS_DELETION) & ~F.col(IS_SKIPPED))
        if order_by:  # the deletions and rows of expired messages may be newer than any retained change
            expired = as_tombstones(target.rows.where(F.col(VERSION) < log.min_offset), definition)
            for newer in (read_tombstones(target, definition), expired):
                expected = without_overruled(expected, keys, order_by, newer)
        found, identity = found.where(F.col(VERSION) >= log.min_offset), list({OFFSET, *keys})
    both = expected.select(*identity, F.lit(True).alias("_is_expected")).unionByName(
        found.select(*identity, F.lit(False).alias("_is_expected"))
    )
    counts = both.groupBy(*identity).agg(
        F.count_if("_is_expected").alias("_expected"), F.count_if(~F.col("_is_expected")).alias("_found")
    )
    return counts.select(OFFSET, F.col("_expected").alias("expected"), F.col("_found").alias("found"))
