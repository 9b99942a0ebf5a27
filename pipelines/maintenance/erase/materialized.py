"""Erase from the store's materialized tables. They keep the rows of expired messages, so they are searched too."""

import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache, partial

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.errors import Command, describe_failure
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.deletion import advance_erasure_mark, delete_messages
from commitlake.pipelines.lake.feeds.deletion import fenced_tables, mark_unsplit
from commitlake.pipelines.lake.targets.columns import OFFSET
from commitlake.pipelines.lake.targets.feed_directory import is_feed, open_registered, table_uris
from commitlake.pipelines.lake.targets.position import continues
from commitlake.pipelines.lake.targets.registry import own_registrations
from commitlake.pipelines.lake.targets.resumption import rebuild_command, unapplied_truncation
from commitlake.pipelines.lake.targets.target import Target, intact_target
from commitlake.pipelines.maintenance.erase.erased_rows import ErasedRows
from commitlake.pipelines.maintenance.erase.file_search import FILE_NAME, files_holding
from commitlake.pipelines.maintenance.erase.incoming import IMPORTED_REASON
from commitlake.pipelines.maintenance.erase.journal import COMPLETE, Erasure, read_erasures
from commitlake.pipelines.maintenance.erase.purge import (
    IN_USE_MS,
    delete_old_files,
    in_use_warning,
    unreadable_warning,
)
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.maintenance.erase.target_history import (
    delete_empty_folders,
    delete_history,
    names_deleted_values,
)
from commitlake.pipelines.maintenance.erase.target_marks import plan_catch_up
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.times import system_time_ms
from commitlake.schemas import ERASURES

logger = logging.getLogger(__name__)


def delete_from_targets(
    store: StoreTables,
    redacted: Collection[Erasure] = (),
    *,
    only_unchecked: bool = False,
    warn: Callable[[str], None] = logger.warning,
) -> Iterator[str]:
    """Apply to each target the erasures that it lacks, and describe the failures. Complete ones are purged at once.

    Args:
        redacted: Erasures that are still `recorded`, but whose records the caller has redacted.
        only_unchecked: Skip the targets that have not changed their owner or log.
        warn: Called for each target that loses other people's rows too.
    """

    @cache
    def rows_of(*erasures: Erasure) -> ErasedRows:
        return ErasedRows(store, erasures)  # most targets lack the same erasures

    def catch_up(target: Target) -> list[str]:
        mark = target.erasure_mark
        if only_unchecked and not mark.is_unchecked:
            return []
        # The content of an imported erasure never reached a store.
        journal = [each for each in read_erasures(store.snapshot()) if each.reason != IMPORTED_REASON]
        pending, after = plan_catch_up(journal, mark, {each.erasure_id for each in redacted})
        if pending:
            _delete(rows_of(*pending), target, warn)
        complete = [each for each in pending if each.state == COMPLETE]
        if complete and (obstacles := list(_purge(store, rows_of(*complete), None, target))):
            return obstacles
        if after != mark:
            advance_erasure_mark(store, target.uri, mark, after)
        return []

    return iter(()) if store.snapshot().is_empty(ERASURES) else _in_each_target(store, catch_up)


def _delete(erased: ErasedRows, target: Target, warn: Callable[[str], None]) -> None:
    store, erasures, affected = erased.store, erased.erasures, erased.in_target(target)
    offsets, remainders = affected.offsets.rows, affected.remainders
    if remainders is None:
        delete_messages(store, target.uri, offsets)
        return
    # Without its remainder, a message's rows cannot be told apart. They stay if the target was cleaned before.
    new = [each.erasure_id for each in erasures if each.system_ms > target.erasure_mark.through_ms]
    is_clean = F.col("body").isNull() & ~F.arrays_overlap("erasure_ids", F.lit(new).cast("array<string>"))
    offsets = offsets.join(remainders.where(is_clean), "physical_offset", "left_anti")
    _report_unsplit(store, target, remainders.where(F.col("body").isNull() & ~is_clean), warn)
    is_late = system_time_ms() > min(each.system_ms for each in erasures) + IN_USE_MS
    delete_messages(store, target.uri, offsets, remainders, is_late)


def _report_unsplit(
    store: StoreTables, target: Target, expired: DataFrame, warn: Callable[[str], None]
) -> None:
    """Report the rows of messages with `expired` remainders. Call it before deleting them, since a retry finds none."""
    if expired.isEmpty():
        return
    offsets = expired.select(F.col("physical_offset").alias(OFFSET))
    rows = moved(target.rows, expired.sparkSession).join(offsets, OFFSET, "left_semi")
    count, first = rows.agg(F.count(OFFSET), F.min(OFFSET)).collect()[0]
    if not count:
        return
    warn(
        f"deleting {plural(count, 'row')} from {target.uri}, which may include other people's: their shared messages were "
        "erased and then expired before the erasure reached this table, so the rows cannot be told apart"
    )
    for each in own_registrations(store.snapshot()):
        if target.uri.startswith(f"{each.uri}/"):  # only a feed contains other targets
            mark_unsplit(each.uri, target, first)


def purge_targets(store: StoreTables, erased: ErasedRows, in_use_from_ms: int | None) -> Iterator[str]:
    """Delete each target's old files that may hold the data. Describe whatever had to stay."""
    return _in_each_target(store, partial(_purge, store, erased, in_use_from_ms))


def _purge(
    store: StoreTables, erased: ErasedRows, in_use_from_ms: int | None, opened: Target
) -> Iterator[str]:
    spark, target = store.spark, intact_target(store.spark, opened.uri)
    named = f"the materialized table {target.uri}"
    # The predicate saw no row that had already been replaced, and offsets do not identify those of another log.
    unsearched_ms = max(erased.system_ms, target.unsearched_ms)
    find = partial(rows_of_messages, erased.unreadable, erased.expired_below)
    purged = delete_old_files(spark, target.uri, target.uri, find, in_use_from_ms, unsearched_ms)
    if purged.unreadable:
        yield unreadable_warning(named, purged.unreadable)
    if in_use_from_ms is not None and purged.in_use:
        # Their rows of expired messages were current when the predicate ran, so only the listed ones count.
        find = partial(rows_of_messages, erased.in_target(target).whole, 0)
        if unsearched_ms > in_use_from_ms or files_holding(spark, target.uri, purged.in_use, find):
            yield in_use_warning(named)
            return
    delete_empty_folders(target)
    snapshot = store.snapshot()
    log = read_log_offsets(snapshot)
    if (truncated_from := unapplied_truncation(snapshot, log, target)) is not None:
        is_truncated = F.col("topic").isin(*target.topics) & (F.col("physical_offset") >= truncated_from)
        if not erased.listed.rows.where(is_truncated).isEmpty():
            yield f"{named} still has rows of truncated messages. Run {Command.of('materialize', store.uri)}"
    elif not continues(snapshot, log, target.position):
        yield f"{named} has rows of messages that this log lacks. Run {_rebuild(store, target)}"
    if operations := target.foreign_changes():  # only its history shows that it needs a rebuild
        yield f"another tool has changed {named} ({operations[-1]}). Run {_rebuild(store, target)}"
    elif names_deleted_values(target):
        delete_history(target)


def _rebuild(store: StoreTables, target: Target) -> Command:
    """Return the command that rebuilds a target, or the feed that contains it."""
    feeds = (
        each.uri for each in own_registrations(store.snapshot()) if target.uri.startswith(f"{each.uri}/")
    )
    return rebuild_command(store.uri, next(feeds, target.uri))


def has_unsearched_files(store: StoreTables) -> bool:
    """Return whether a target has had rows of another log since the last erasure. No predicate can select those."""
    last_ms = max((each.system_ms for each in read_erasures(store.snapshot())), default=0)

    def check(target: Target) -> Iterator[str]:
        snapshot = store.snapshot()
        if target.unsearched_ms > last_ms or not continues(
            snapshot, read_log_offsets(snapshot), target.position
        ):
            yield target.uri

    return any(_in_each_target(store, check, is_change=False))


def _in_each_target(
    store: StoreTables, step: Callable[[Target], Iterable[str]], is_change: bool = True
) -> Iterator[str]:
    """Run a step on each of the store's targets. Yield what it yields, or describe its failure."""
    for registration in own_registrations(store.snapshot()):
        try:
            registered = open_registered(store.spark, registration.uri)
            if is_feed(registered) and registered.belongs_to(store.uri):
                uris = fenced_tables(registered) if is_change else table_uris(registered)
                tables = (Target(store.spark, uri) for uri in uris)
                yield from (each for table in tables if table.belongs_to(store.uri) for each in step(table))
            elif registered.belongs_to(store.uri):
                yield from step(registered)
        except Exception as failure:
            yield (
                f"the materialized table {registration.uri} could not be erased ({describe_failure(failure)}). Fix "
                f"that, then run {Command.of('maintain', store.uri)}"
            )


def rows_of_messages(messages: RowSet, below: int, rows: DataFrame) -> DataFrame:
    """Keep a target's rows of the messages, and of any at an offset under `below`."""
    named = rows.select(F.col(OFFSET).alias("physical_offset"), FILE_NAME)
    listed = messages.among(named)
    return listed.unionByName(named.where(F.col("physical_offset") < below)) if below else listed
