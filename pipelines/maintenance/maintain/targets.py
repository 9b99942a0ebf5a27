"""Compact, vacuum and checkpoint the store's materialized tables."""

from pyspark.sql.types import StructType

from commitlake.pipelines.lake.status import target_statuses
from commitlake.pipelines.lake.targets.cleanup import delete_replaced_files, own_listed_hours
from commitlake.pipelines.lake.targets.feed_state import open_registered, table_uris
from commitlake.pipelines.lake.targets.foreign_changes import LOST_COMMIT
from commitlake.pipelines.lake.targets.layout import Layout
from commitlake.pipelines.lake.targets.replaced import DEFAULT_HOURS
from commitlake.pipelines.lake.targets.resumption import rebuild_command
from commitlake.pipelines.lake.targets.rows import target_session
from commitlake.pipelines.lake.targets.target import Target, change_target
from commitlake.pipelines.lake.targets.upkeep import compact
from commitlake.pipelines.lake.topics.deleted_keys import has_exposed_tombstones, secure_tombstones
from commitlake.pipelines.maintenance.maintain.upkeep import checkpoint, compact_table, vacuum
from commitlake.pipelines.storage.store.commit_safety import expect_safe_commits
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.format_version import FORMAT_VERSION
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import Table

_TARGET = Table("target", "A materialized table.", StructType(), key=())


class TargetDirectory(StoreTables):
    """Presents a target as a store with one table, so that upkeep uses the target's own lock and commit safety check."""

    def path(self, table: Table) -> str:
        return self.uri

    def expect_writable(self) -> None:
        expect_safe_commits(self.spark, self.uri, FORMAT_VERSION)


def maintain_targets(context: JobContext, dry_run: bool, *, only_compact: bool = False) -> tuple[int, int]:
    """Return the number of files compacted and of bytes freed. A target that cannot be opened is skipped with a warning."""
    compacted, freed = (
        0,
        0 if only_compact else delete_replaced_files(context, is_eager=True, dry_run=dry_run),
    )
    for status in {each.uri: each for each in target_statuses(context.store.snapshot())}.values():
        if status.problem is not None:
            context.warn(f"the materialized table {status.uri} was not maintained: {status.problem}")
            continue
        registered = open_registered(context.spark, status.uri)
        for uri in dict.fromkeys([*table_uris(registered), registered.uri]):
            target = Target(context.spark, uri)
            if not target.belongs_to(context.store.uri):
                continue  # a feed lists a table before it creates it
            if target.log.has_lost_commit(target.version.version):
                remedy = rebuild_command(context.store.uri, status.uri)
                context.warn(f"{uri} was not maintained: {LOST_COMMIT}. Run {remedy}")
                continue
            directory = TargetDirectory(target_session(context.spark), uri)
            if not target.is_keyed:
                compacted += compact_table(directory, _TARGET, dry_run)
            elif not only_compact and not target.foreign_changes():  # refreshes merge its small files
                compacted += compact(context.spark, uri, Layout.untidy, dry_run)
            if only_compact:
                continue
            hours = max(DEFAULT_HOURS, own_listed_hours(target) or 0)
            freed += vacuum(directory, _TARGET, dry_run, context.now_ms, hours)
            if not dry_run:
                if has_exposed_tombstones(target):
                    change_target(context.spark, uri, secure_tombstones)
                checkpoint(directory, _TARGET)
    return compacted, freed
