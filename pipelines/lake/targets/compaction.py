"""Compact keyed tables and delete their replaced files, as refreshes make that necessary."""

import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.errors import CommitConflictError
from commitlake.pipelines.lake.targets.cleanup import (
    SETTING,
    delete_replaced_files,
    own_listed_hours,
    reported,
)
from commitlake.pipelines.lake.targets.layout import Layout, live_bytes
from commitlake.pipelines.lake.targets.replaced import DEFAULT_HOURS, MAX_HELD_FILES, Replaced
from commitlake.pipelines.lake.targets.rewriting import RowWriter
from commitlake.pipelines.lake.targets.sessions import target_session
from commitlake.pipelines.lake.targets.target import TargetChange, change_target
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.threads import spark_thread_pool

# A cleanup opens all tables, so a store has at most one in each interval of the system clock.
CLEANUP_INTERVAL_MS = 300_000
# A table that holds no more than this, or than half its size, does not cause one.
CHEAP_BYTES = 4 * 1024**2
COMPACTION_THREADS = 4

# By store, the last interval in which this process began a cleanup.
_cleaned: dict[str, int] = {}
_cleaned_lock = threading.Lock()


def compact(
    spark: SparkSession, uri: str, choose: Callable[[Layout], list[AddAction]], dry_run: bool = False
) -> int:
    """Rewrite the chosen files of a keyed table without changing its rows. Return their number, or 0 after a conflict."""
    try:
        change = TargetChange(target_session(spark), uri)
        definition = change.target.definition
        if definition is None:
            return 0
        files = choose(Layout(definition, change.files()))
        if files and not dry_run:
            writer = RowWriter(change, definition)
            writer.add_stored(change.read(files), live_bytes(files))
            writer.write()
            change.remove(files)
            change.commit(operation="compact")
        return len(files)
    except CommitConflictError:
        return 0
    finally:
        make_active(spark)


def set_deletion_vectors(spark: SparkSession, uri: str, is_enabled: bool) -> None:
    """Store the option in a commit of its own, because a refresh can only mark rows of a version that already has it."""

    def store(change: TargetChange) -> None:
        target = change.target
        if target.definition is not None and target.definition.deletion_vectors != is_enabled:
            definition = replace(target.definition, deletion_vectors=is_enabled)
            change.define(definition, target.owner or "", target.rows.schema)
            change.commit()

    change_target(spark, uri, store)


def after_refresh(context: JobContext, changes: Sequence[TargetChange]) -> None:
    """Do the upkeep that committed changes have made due. Usually there is none, and finding that out reads no file."""
    keyed = {
        change: change.definition for change in changes if change.definition and change.definition.is_keyed
    }
    crowded = [
        change.target.uri for change, own in keyed.items() if Layout(own, change.resulting_files()).piled_up()
    ]

    def merge(uri: str) -> None:
        with reported(context, uri):
            compact(context.spark, uri, Layout.piled_up)

    if crowded:
        with spark_thread_pool(context.spark, COMPACTION_THREADS) as pool:
            list(pool.map(merge, crowded))
    replacing = (change for change in keyed if change.removes_files or change.target.uri in crowded)
    due = filter(partial(_needs_cleanup, SETTING in context.store.settings.given), replacing)
    if (change := next(due, None)) is not None and _is_first(context.store.uri, change.committed_ms):
        delete_replaced_files(context)


def _needs_cleanup(has_fixed_period: bool, change: TargetChange) -> bool:
    """Return whether a change is the table's first in its interval, and the table holds files that may have to go."""
    table, held = change.target, Replaced.of(change.target.version)
    if (
        not held.held_files
        or held.last_ms // CLEANUP_INTERVAL_MS == change.committed_ms // CLEANUP_INTERVAL_MS
    ):
        return False
    return (
        has_fixed_period
        or held.held_bytes > max(CHEAP_BYTES, table.size_bytes // 2)
        or held.held_files > MAX_HELD_FILES
        or own_listed_hours(table) != DEFAULT_HOURS
    )


def _is_first(store_uri: str, now_ms: int) -> bool:
    with _cleaned_lock:
        before, _cleaned[store_uri] = _cleaned.get(store_uri), now_ms // CLEANUP_INTERVAL_MS
        return before != _cleaned[store_uri]
