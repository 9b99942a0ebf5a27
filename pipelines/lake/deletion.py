"""Delete rows from a target for an erasure, and record in the target which erasures it reflects."""

from collections.abc import Callable

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.lake.feeds.deletion import remaining_rows, with_heirs
from commitlake.pipelines.lake.targets.columns import OFFSET, ORIGINS
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.deletion_vectors import VECTORS_PROPERTY, marked_rows
from commitlake.pipelines.lake.targets.doubts import DoubtMarks
from commitlake.pipelines.lake.targets.layout import live_bytes
from commitlake.pipelines.lake.targets.position import schema_hashes
from commitlake.pipelines.lake.targets.remainders import remainder_messages, typed_remainders
from commitlake.pipelines.lake.targets.rewriting import RowWriter
from commitlake.pipelines.lake.targets.target import (
    HAS_ERASED_ROWS,
    ErasureMark,
    TargetChange,
    change_target,
    files_named,
    row_count,
    with_file_names,
)
from commitlake.pipelines.lake.topics.body_errors import with_rows_counted
from commitlake.pipelines.lake.topics.planning import RefreshRequest, requested_definition
from commitlake.pipelines.lake.topics.rows import target_rows
from commitlake.pipelines.lake.topics.upsert import (
    IS_DELETION,
    IS_SKIPPED,
    as_changes,
    key_columns,
    newest_changes,
    order_columns,
)
from commitlake.pipelines.storage.body_schemas.versions import read_histories
from commitlake.pipelines.storage.store.direct_reads import MAX_DIRECT_FILES
from commitlake.pipelines.storage.store.snapshot import OpenStore, Snapshot
from commitlake.pipelines.storage.store.store import StoreTables

_IS_UNWANTED = "_commitlake_is_unwanted"


def delete_messages(
    store: StoreTables,
    uri: str,
    offsets: DataFrame,
    remainders: DataFrame | None = None,
    is_late: bool = False,
) -> int:
    """Delete the rows derived from the messages at `offsets`, which has the column `physical_offset`. Return their number.

    Change the log first. This commits even if no row matches, so a concurrent refresh that has read the log before that
    change conflicts and starts again. The replaced data files remain until they are vacuumed.

    Args:
        remainders: Rows of the table `remainders` for some of the messages. The rows that they yield stay.
        is_late: Record the time as the target's `unsearched_ms`.

    Raises:
        BadInput: If there is no target at `uri`, or it belongs to another store.
    """
    store.expect_now()

    def delete(change: TargetChange) -> int:
        unwanted = (
            with_heirs(change.target, moved(offsets, change.spark))
            .select(F.col("physical_offset").alias(OFFSET))
            .distinct()
        )
        flagged = unwanted.withColumn(_IS_UNWANTED, F.lit(True))
        if is_late or ORIGINS in change.target.rows.columns:
            change.mark_unsearched()
        return _delete(store, change, lambda rows: rows.join(flagged, OFFSET, "left"), remainders)

    return change_target(store.spark, uri, delete)


def delete_rows(store: OpenStore, uri: str, among: Column, where: str) -> int:
    """Delete the rows that satisfy both `among` and the SQL predicate `where`, and return their number."""

    def delete(change: TargetChange) -> int:
        def flagged(rows: DataFrame) -> DataFrame:
            # The caller's session gives the predicate its meaning, for example its time zone.
            matches = moved(rows, store.spark).withColumn(_IS_UNWANTED, F.when(among, F.expr(where)))
            return moved(matches, change.spark)

        return _delete(store, change, flagged, None)

    return change_target(store.spark, uri, delete)


def _delete(
    store: OpenStore,
    change: TargetChange,
    flagged: Callable[[DataFrame], DataFrame],
    remainders: DataFrame | None,
) -> int:
    """Rewrite the files with rows for which `flagged` sets _IS_UNWANTED, and those with a deletion vector."""
    definition = requested_definition(change.target, store, RefreshRequest())
    is_unwanted = F.col(_IS_UNWANTED).eqNullSafe(True)
    files = change.files()
    # Naming a few files saves replaying the Delta log.
    current = change.read(files) if 0 < len(files) <= MAX_DIRECT_FILES else change.target.rows
    holding = set(files_named(files, flagged(with_file_names(current)).where(is_unwanted)))
    # No query sees the rows behind a deletion vector, so they may be anybody's.
    touched = [file for file in files if file in holding or marked_rows(file)]
    if change.target.version.table_property(VECTORS_PROPERTY) == "true" or any(map(marked_rows, files)):
        change.mark_unsearched()  # the same goes for files that were replaced since the erasure began
    deleted = 0
    if touched:
        stored = change.read(touched)
        rows = flagged(stored)
        kept = rows.where(~is_unwanted).drop(_IS_UNWANTED)
        if remainders is not None:
            others = _remaining_rows(Snapshot(store), change, remainders, rows.where(is_unwanted))
            kept = kept if others is None else kept.unionByName(others)
        deleted = stored.count() - row_count(_write(change, definition, kept, touched))
        change.remove(touched)
        marks = DoubtMarks.of(change.target)
        if marks.body_errors > 0 and not definition.select:
            change.versions |= with_rows_counted(marks, change, 0).versions_after(marks)
    if deleted and definition.changes:
        change.versions[HAS_ERASED_ROWS] = 1
    change.commit()
    return deleted


def _write(
    change: TargetChange, definition: Definition, rows: DataFrame, sources: list[AddAction]
) -> list[AddAction]:
    if not definition.is_keyed:
        return change.add(rows)
    writer = RowWriter(change, definition)
    writer.add_stored(rows, live_bytes(sources))
    return writer.write()


def _remaining_rows(
    snapshot: Snapshot, change: TargetChange, remainders: DataFrame, deleted: DataFrame
) -> DataFrame | None:
    """Derive the rows that replace the `deleted` ones. None if the target lacks them until its overdue rebuild."""
    target, definition = change.target, change.target.definition
    assert definition is not None
    if definition.changes:
        return remaining_rows(target, remainders, deleted)
    hashes, history = (
        schema_hashes(snapshot, definition.topic),
        read_histories(snapshot).get(definition.topic),
    )
    if history is None or target.position.body_schema not in hashes:
        return None
    # The target's columns are still those of the schema at its last refresh.
    known = history[: len(hashes) - hashes[::-1].index(target.position.body_schema)]
    messages = moved(typed_remainders(remainder_messages(remainders), known), change.spark)
    rows, _ = target_rows(snapshot, messages, definition, target.rows.schema)
    identity = [OFFSET]
    if definition.upsert_key:
        keys = key_columns(rows, definition)
        newest = newest_changes(as_changes(rows, definition, 0), keys, order_columns(rows, definition))
        rows = newest.where(~F.col(IS_DELETION) & ~F.col(IS_SKIPPED))
        identity = list({OFFSET, *keys})
    return rows.join(deleted.select(*identity), identity, "left_semi").to(target.rows.schema)


def advance_erasure_mark(store: StoreTables, uri: str, before: ErasureMark, after: ErasureMark) -> None:
    """Replace a target's erasure mark, unless another job has changed it meanwhile."""

    def advance(change: TargetChange) -> None:
        if change.target.belongs_to(store.uri) and change.target.erasure_mark == before:
            change.set_erasure_mark(after)
            change.commit()

    change_target(store.spark, uri, advance)
