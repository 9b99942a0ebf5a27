"""Delete the replaced files of a store's keyed tables once they are too old or too expensive.

Unlike VACUUM, this reads the commits that replaced them and lists no directory. It therefore costs only what it deletes, and
cannot touch a file that a concurrent writer has yet to commit.
"""

import math
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import contextmanager

from commitlake.pipelines.engine.spark_internals.delta_commits import DeltaCommit
from commitlake.pipelines.engine.spark_internals.delta_file_lists import EXTERNAL_OR_GLOB
from commitlake.pipelines.engine.spark_internals.delta_transaction import (
    Operation,
    TableChange,
    changed_metadata,
)
from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.errors import CommitConflictError, describe_failure
from commitlake.pipelines.lake.targets.deletion_vectors import ended_vector_files, vector_file
from commitlake.pipelines.lake.targets.feed_directory import BASE_VERSION, open_registered, table_uris
from commitlake.pipelines.lake.targets.registry import own_registrations
from commitlake.pipelines.lake.targets.replaced import (
    DEFAULT_HOURS,
    HOUR_MS,
    History,
    Replaced,
    Replacement,
    allowed_bytes,
    file_actions,
    listed_hours,
    release_expensive,
    release_expired,
)
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.store.commit_safety import expect_safe_commits
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.old_files import delete_files
from commitlake.pipelines.storage.store.table_commit import commit_change
from commitlake.pipelines.times import system_time_ms

SETTING = "replacedFileReservedTime"
# For how long Delta's checkpoints list a removed file. The second property shows that the value is not the user's.
TOMBSTONE_RETENTION, _LISTED_HOURS = "delta.deletedFileRetentionDuration", "commitlake.replacedFileHours"


def delete_replaced_files(
    context: JobContext, *, is_eager: bool = False, dry_run: bool = False, purge: bool = False
) -> int:
    """Apply the period and the budget to all keyed tables, and return the bytes freed. Warns of a table that fails.

    Args:
        is_eager: Delete expired files even if they are few.
        dry_run: Only count. Without `purge`, leave out the bytes that VACUUM would free anyway.
        purge: Delete the files at any age, unless their table has a retention of its own.
    """
    now_ms, settings = system_time_ms(), context.store.settings
    fixed_hours = settings["replacedFileReservedTime"] if SETTING in settings.given else None
    histories, budgeted, table_bytes, freed = dict[Target, History](), list[History](), 0, 0
    for table in keyed_tables(context):
        with reported(context, table.uri):
            table_bytes += table.size_bytes
            if (totals := Replaced.of(table.version)).held_files:
                history = History(totals, _replacements(table, totals))
                hours = users_hours(table) or fixed_hours
                release_expired(history, hours or DEFAULT_HOURS, now_ms, is_eager)
                if purge and users_hours(table) is None:
                    release_expired(history, 0, now_ms, is_eager=True)
                histories[table] = history
                budgeted += [history] * (hours is None)
    release_expensive(budgeted, allowed_bytes(table_bytes), now_ms)
    for table, history in histories.items():
        if dry_run:
            recent = (
                each for each in history.released if purge or each.time_ms > now_ms - DEFAULT_HOURS * HOUR_MS
            )
            freed += sum(sum(each.sizes.values()) for each in recent)
            continue
        with reported(context, table.uri):
            freed += _delete(table, history)
            _record(table, history, fixed_hours, now_ms)
    return freed


def own_listed_hours(table: Target) -> int | None:
    """Return for how long the table's checkpoints list replaced files, or None if another tool has set that."""
    hours, retention = map(table.version.table_property, (_LISTED_HOURS, TOMBSTONE_RETENTION))
    if retention is None:
        return DEFAULT_HOURS
    return int(hours) if hours is not None and retention == _interval(int(hours)) else None


def users_hours(table: Target) -> int | None:
    """Return the retention that a user has given the table, if any. Running jobs need at least an hour."""
    if own_listed_hours(table) is not None:
        return None
    return max(1, math.ceil(table.version.removed_file_retention_ms / 3_600_000))


def _interval(hours: int) -> str:
    return f"interval {hours} hours"


@contextmanager
def reported(context: JobContext, uri: str) -> Iterator[None]:
    """Turn a failure into a warning, so that one table's upkeep stops neither a refresh nor the other tables."""
    try:
        yield
    except CommitConflictError:
        pass  # the next run does it
    except Exception as failure:
        if context.is_interruption(failure):
            raise
        context.warn_once(f"the files of {uri} could not be cleaned up: {describe_failure(failure)}")


def keyed_tables(context: JobContext) -> list[Target]:
    """Open the store's upsert targets and feed tables. Warns of one that fails."""
    spark, tables = context.spark, []
    for registration in own_registrations(context.store.snapshot()):
        with reported(context, registration.uri):
            registered = open_registered(spark, registration.uri)
            for uri in table_uris(registered) if registered.is_keyed else ():
                with reported(context, uri):
                    table = registered if uri == registered.uri else Target(spark, uri)
                    if table.is_keyed and table.belongs_to(context.store.uri):
                        tables.append(table)
    return tables


def _replacements(table: Target, totals: Replaced) -> Iterator[Replacement]:
    """Read the commits whose files are still held. A feed that resumes a round needs the version before it."""
    end, last_round = table.version.version + 1, table.version.transaction_version(BASE_VERSION)
    number, stop = totals.next_version, end if last_round < 0 else last_round
    while number < stop:
        if (commit := table.log.commit(number)) is None:
            # An erasure or Delta has deleted the oldest commits. VACUUM finds their files.
            number = bisect_left(range(end), True, number + 1, key=lambda n: table.log.commit(n) is not None)
            continue
        if (replacement := Replacement.of(commit, _unneeded(commit))) is not None:
            yield replacement
        number += 1
    if stop == end:
        yield Replacement(end - 1, totals.last_ms, totals.total_bytes, totals.total_files)


def _unneeded(commit: DeltaCommit) -> dict[str, int]:
    removed, staying = file_actions(commit, "remove"), {file.name for file in file_actions(commit, "add")}
    sizes = {file.name: file.fields.get("size") or 0 for file in removed if file.name not in staying}
    sizes |= ended_vector_files(removed) | {file.name: file.size for file in file_actions(commit, "cdc")}
    return {name: size for name, size in sizes.items() if not EXTERNAL_OR_GLOB.search(name)}


def _delete(table: Target, history: History) -> int:
    if not history.released:
        return 0
    # RESTORE brings removed files back.
    current = {name for file in table.log.newest().all_files() for name in (file.name, vector_file(file))}
    freed = 0
    for name, size in (each for replacement in history.released for each in replacement.sizes.items()):
        if name in current:
            continue
        path, files = hadoop_path(table.spark, f"{table.uri}/{name}")
        if files.delete(path, False):
            freed += size
        else:
            delete_files(table.spark, table.uri, [name])  # raises unless it is gone
    return freed


def _record(table: Target, history: History, fixed_hours: int | None, now_ms: int) -> None:
    """Commit the progress. It does not conflict with a refresh, except when the table's properties change."""
    metadata, base = None, table.version
    if (current := own_listed_hours(table)) is not None:
        kept_ms = 0 if history.oldest is None else now_ms - history.oldest.time_ms
        hours = listed_hours(current, kept_ms, history.is_cut) if fixed_hours is None else max(2, fixed_hours)
        if hours != current:
            values = (None, None) if hours == DEFAULT_HOURS else (_interval(hours), str(hours))
            metadata = changed_metadata(
                base, dict(zip((TOMBSTONE_RETENTION, _LISTED_HOURS), values, strict=True))
            )
    if (metadata is None and not history.released) or table.log.has_lost_commit(base.version):
        return
    expect_safe_commits(table.spark, table.uri)
    operation: Operation = "refresh" if metadata is None else "configure"
    change = TableChange(base, operation, versions=history.versions, metadata=metadata)
    under_lock(table.spark, table.uri, lambda: commit_change(table.log, change))
