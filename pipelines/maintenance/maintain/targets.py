"""Compact, vacuum and checkpoint the store's materialized tables."""

from collections.abc import Iterator
from dataclasses import replace

from pyspark.sql.types import StructType

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.lake.status import target_statuses
from commitlake.pipelines.lake.targets.cleanup import delete_replaced_files
from commitlake.pipelines.lake.targets.compaction import compact
from commitlake.pipelines.lake.targets.deletion_vectors import (
    ENDING_PROPERTY,
    VECTORS_PROPERTY,
    has_vectors_after_checkpoint,
    marked_rows,
    restore_vector_files,
    update_copies,
    vector_files,
)
from commitlake.pipelines.lake.targets.feed_directory import open_registered, table_uris
from commitlake.pipelines.lake.targets.foreign_changes import LOST_COMMIT
from commitlake.pipelines.lake.targets.layout import Layout
from commitlake.pipelines.lake.targets.resumption import rebuild_command
from commitlake.pipelines.lake.targets.sessions import target_session
from commitlake.pipelines.lake.targets.target import Target, change_target, intact_target
from commitlake.pipelines.lake.topics.deleted_keys import has_exposed_tombstones, secure_tombstones
from commitlake.pipelines.maintenance.maintain.compact_and_vacuum import (
    checkpoint,
    compact_table,
    expire_history,
    thin_history,
    vacuum,
)
from commitlake.pipelines.storage.store.commit_safety import expect_safe_commits
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.pipelines.times import system_time_ms
from commitlake.schemas import Table

_TARGET = Table("target", "A materialized table.", StructType(), key=())
# Between two maintenances, only files below this size are merged. Each merge would otherwise rewrite the last one's file,
# and all those copies stay for a week.
TINY_FILE_BYTES = 1024**2


class TargetDirectory(StoreTables):
    """Presents a target as a store with one table, so that upkeep uses the target's own lock and commit safety check."""

    def path(self, table: Table) -> str:
        return self.uri

    def expect_writable(self) -> None:
        expect_safe_commits(self.spark, self.uri)


def maintain_targets(context: JobContext, dry_run: bool, *, only_compact: bool = False) -> tuple[int, int]:
    """Return the number of files compacted and of bytes freed. A target that cannot be opened is skipped with a warning.

    If a table fails, the others are maintained before its error is raised.
    """
    compacted, failures = 0, []
    freed = 0 if only_compact else delete_replaced_files(context, is_eager=True, dry_run=dry_run)
    for registered_uri, uri in _own_tables(context):
        try:
            files, size_bytes = _maintain_table(context, registered_uri, uri, dry_run, only_compact)
            compacted, freed = compacted + files, freed + size_bytes
        except Exception as failure:
            if context.is_interruption(failure):
                raise
            context.warn(f"{uri} was not maintained: {describe_failure(failure)}")
            failures.append(failure)
    if failures:
        raise failures[0]
    return compacted, freed


def _own_tables(context: JobContext) -> Iterator[tuple[str, str]]:
    """Yield the URI of each target with that of each of its Delta tables, including a feed's state."""
    for status in {each.uri: each for each in target_statuses(context.store.snapshot())}.values():
        if status.problem is not None:
            context.warn(f"the materialized table {status.uri} was not maintained: {status.problem}")
            continue
        registered = open_registered(context.spark, status.uri)
        yield from ((status.uri, uri) for uri in dict.fromkeys([*table_uris(registered), registered.uri]))


def _maintain_table(
    context: JobContext, registered_uri: str, uri: str, dry_run: bool, only_compact: bool
) -> tuple[int, int]:
    target = Target(context.spark, uri)
    if not target.belongs_to(context.store.uri):
        return 0, 0  # a feed lists a table before it creates it
    if target.log.has_lost_commit(target.version.version):
        remedy = rebuild_command(context.store.uri, registered_uri)
        context.warn(f"{uri} was not maintained: {LOST_COMMIT}. Run {remedy}")
        return 0, 0
    if not dry_run:
        target = intact_target(context.spark, uri)
    directory = TargetDirectory(target_session(context.spark), uri)
    if only_compact:
        thin_history(directory, _TARGET)
        # Refreshes merge the small files of a keyed table.
        return 0 if target.is_keyed else compact_table(directory, _TARGET, dry_run, TINY_FILE_BYTES), 0
    return _compact(context, target, directory, dry_run), _clean_up(context, target, directory, dry_run)


def _compact(context: JobContext, target: Target, directory: TargetDirectory, dry_run: bool) -> int:
    if not target.is_keyed:
        return compact_table(directory, _TARGET, dry_run)

    def untidy(layout: Layout) -> list[AddAction]:
        if target.version.table_property(VECTORS_PROPERTY) != "true":  # a user may have turned it off
            layout = replace(layout, definition=replace(layout.definition, deletion_vectors=False))
        return layout.untidy()

    return 0 if target.foreign_changes() else compact(context.spark, target.uri, untidy, dry_run)


def _clean_up(context: JobContext, target: Target, directory: TargetDirectory, dry_run: bool) -> int:
    freed = vacuum(directory, _TARGET, dry_run, context.now_ms)
    if not dry_run:
        if has_exposed_tombstones(target):
            change_target(context.spark, target.uri, secure_tombstones)
        checkpoint(directory, _TARGET)
        if not target.foreign_changes():  # only the commits show those
            expire_history(directory, _TARGET)
        if target.is_keyed:
            _secure_vectors(Target(context.spark, target.uri), directory)
    return freed


def _secure_vectors(target: Target, directory: TargetDirectory) -> None:
    """Make a table's deletion vectors safe for other engines, and turn the property off once the last one is gone."""
    spark, uri = target.spark, target.uri
    used = vector_files(target.files)
    restore_vector_files(spark, uri, used)  # a vacuum may have left no commit that shows it
    update_copies(spark, uri, used, system_time_ms())
    # Trino would misread the commits of release 0.5, and a checkpoint with vectors once the property is off.
    if has_vectors_after_checkpoint(target.version):
        checkpoint(directory, _TARGET, min_commits=1)

    def has_ended(newest: DeltaSnapshot) -> bool:
        return (
            newest.table_property(ENDING_PROPERTY) is not None
            and not any(map(marked_rows, newest.all_files()))
            and not has_vectors_after_checkpoint(newest)
        )

    if has_ended(target.log.update()):
        directory.expect_writable()
        set_properties(spark, uri, uri, {VECTORS_PROPERTY: "false", ENDING_PROPERTY: None}, has_ended)
