"""Keep the newest row per key, by replacing the stored rows of changed keys.

The changes to a key are ordered by `message_version`, which for a retried or redriven message is the offset of its
original. A deleted key leaves no row to compare such a message with, so the log since its original is read again instead.

With `order_by`, those columns come first. Any message may then be an older change, so deleted keys leave tombstones.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce

from pyspark import StorageLevel
from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.lake.targets import rewriting
from commitlake.pipelines.lake.targets.columns import OFFSET, VERSION, named_columns
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.rewriting import MAX_BROADCAST_KEYS, ROW, OutdatedRows, RowWriter
from commitlake.pipelines.lake.targets.target import FILE, TargetChange
from commitlake.pipelines.lake.topics.deleted_keys import (
    KEY_HASH,
    DeletedKeys,
    with_key_hash,
    with_types_of,
)
from commitlake.pipelines.storage.store.sql_text import quoted_name
from commitlake.pipelines.storage.views.read_only_sql import expect_predicate, matching_rows, sql_errors

IS_DELETION, IS_SKIPPED = "_commitlake_is_deletion", "_commitlake_is_skipped"
_SEQUENCE, _RANK, _STORED = "_commitlake_sequence", "_commitlake_rank", "_commitlake_stored"
_DELETED, _DELETED_AT = "_commitlake_deleted", "_commitlake_deleted_at"


@dataclass(frozen=True)
class UpsertCounts:
    """Keys inserted or updated, keys deleted, and rows that could not be applied.

    Attributes:
        first_unordered: The offset of the first message from `accepted_to` on that has a key, but a NULL order.
    """

    written: int
    deleted: int
    skipped: int
    first_unordered: int | None


def key_columns(rows: DataFrame, definition: Definition) -> list[str]:
    return named_columns(rows.schema, "--upsert-key", definition.upsert_key)


def order_columns(rows: DataFrame, definition: Definition) -> list[str]:
    return named_columns(rows.schema, "--order-by", definition.order_by)


def as_changes(rows: DataFrame, definition: Definition, log_start: int) -> DataFrame:
    """Mark each row as a deletion or not, and as skipped if its key or order is NULL or its original has expired.

    Without the log since the original, nothing shows whether the key was deleted meanwhile.

    Raises:
        BadInput: If the key, `order_by` or `delete_where` is invalid.
    """
    required = (*key_columns(rows, definition), *order_columns(rows, definition))
    is_deletion = F.lit(False)
    if definition.delete_where:
        expect_predicate(rows.sparkSession, "--delete-where", definition.delete_where)
        matching_rows(rows, "--delete-where", definition.delete_where, "the target")  # validates it
        is_deletion = F.coalesce(F.expr(definition.delete_where), is_deletion)
    with sql_errors():
        return rows.withColumns(
            {
                IS_DELETION: is_deletion,
                IS_SKIPPED: _has_null(required) | (F.col(VERSION) < log_start),
                _SEQUENCE: F.monotonically_increasing_id(),  # the order of the rows of one message
            }
        )


def newest_changes(changes: DataFrame, keys: Sequence[str], order_by: Sequence[str] = ()) -> DataFrame:
    """Reduce the result of `as_changes` to the newest row per key, plus all skipped rows."""
    per_key = Window.partitionBy(*map(_column, keys), F.when(F.col(IS_SKIPPED), F.col(_SEQUENCE))).orderBy(
        *(_column(name).desc() for name in order_by), F.desc(VERSION), OFFSET, F.desc(_SEQUENCE)
    )
    ranked = changes.withColumn(_RANK, F.row_number().over(per_key))
    return ranked.where(F.col(_RANK) == 1).drop(_RANK, _SEQUENCE)


def without_overruled(
    changes: DataFrame, keys: Sequence[str], order_by: Sequence[str], tombstones: DataFrame | None
) -> DataFrame:
    """Drop the changes that are older than their key's tombstone."""
    if tombstones is None:
        return changes
    hashed = with_key_hash(changes, keys)
    deleted = with_types_of(tombstones, hashed).select(
        F.col(KEY_HASH).alias(_DELETED), _order(order_by).alias(_DELETED_AT)
    )
    is_overruled = (F.col(KEY_HASH) == F.col(_DELETED)) & (_order(order_by) < F.col(_DELETED_AT))
    return hashed.join(deleted, is_overruled, "left_anti").drop(KEY_HASH)


def with_history(changes: DataFrame, history: DataFrame, keys: Sequence[str], start: int) -> DataFrame:
    """Add the rows of `history` whose keys are changed by messages that were first sent before the offset `start`."""
    late = changes.where(F.col(VERSION) < start).select(*map(_column, keys))
    return changes.unionByName(history.where(~F.col(IS_SKIPPED)).join(late, list(keys), "left_semi"))


def apply_changes(
    change: TargetChange,
    changes: DataFrame,
    definition: Definition,
    deleted_keys: DeletedKeys,
    files: Sequence[AddAction],
    carried: DataFrame | None,
    schema: StructType,
    accepted_to: int,
) -> UpsertCounts:
    """Add to `change` the files that result from applying the output of `as_changes`.

    Args:
        files: Data files of the target. Their rows of changed keys are replaced.
        carried: Further rows of the target, whose files are already being removed.
        schema: The schema to write, which may have more fields than `files`.
    """
    columns = [name for name in changes.columns if name not in (IS_DELETION, IS_SKIPPED, _SEQUENCE)]
    keys, order_by = key_columns(changes, definition), order_columns(changes, definition)
    newest = newest_changes(changes, keys, order_by).persist(StorageLevel.DISK_ONLY)
    cached = [newest]
    try:
        is_unordered = ~_has_null(keys) & _has_null(order_by) & (F.col(OFFSET) >= accepted_to)
        summary = F.count("*"), F.count_if(IS_SKIPPED), F.min(F.when(is_unordered, F.col(OFFSET)))
        total, skipped, first_unordered = newest.agg(*summary).collect()[0]
        is_small = total <= MAX_BROADCAST_KEYS
        effective = newest.where(~F.col(IS_SKIPPED))
        if deleted_keys.rows is not None:
            effective = without_overruled(effective, keys, order_by, deleted_keys.rows)
            cached.append(effective.persist(StorageLevel.DISK_ONLY))
        if order_by:
            deleted_keys.write(effective.where(IS_DELETION))
        outdated = OutdatedRows()
        if total > skipped and (files or carried is not None):
            changed_keys = _keys_of(effective, keys, is_small)
            stored = _stored_versions(change, files, carried, schema, order_by, changed_keys)
            cached.append(stored.persist(StorageLevel.DISK_ONLY))
            effective = effective.join(F.broadcast(stored) if is_small else stored, list(keys), "left").where(
                F.col(_STORED).isNull() | (_order(order_by) > F.col(_STORED))
            )
            outdated = OutdatedRows.of(change.target, files, effective)
            is_removal = F.col(IS_DELETION) & F.col(_STORED).isNotNull()
        else:
            is_removal = F.lit(False)
        written, deleted = effective.agg(F.count_if(~F.col(IS_DELETION)), F.count_if(is_removal)).collect()[0]

        def others(old: DataFrame) -> DataFrame:
            return old.join(_keys_of(effective, keys, is_small), list(keys), "left_anti")

        writer = RowWriter(change, definition)
        if written:
            writer.add_new(effective.where(~F.col(IS_DELETION)).select(*map(_column, columns)), written)
        if carried is not None:
            writer.add_stored(others(carried), change.target.size_bytes - sum(file.size for file in files))
        writer.replace(outdated, lambda old: others(old.to(schema)), keeps_order=is_small)
        writer.write()
        return UpsertCounts(written, deleted, skipped, first_unordered)
    finally:
        for frame in cached:
            frame.unpersist()


def _stored_versions(
    change: TargetChange,
    files: Sequence[AddAction],
    carried: DataFrame | None,
    schema: StructType,
    order_by: Sequence[str],
    changed_keys: DataFrame,
) -> DataFrame:
    """Return the order and the location of the target's row for each changed key."""
    keys, sources = changed_keys.columns, []
    if files:
        rows = change.read(files).to(schema)
        if not rewriting.is_small(change.target):
            _, may_match = rewriting.count_keys(changed_keys, keys[0])
            rows = rows if may_match is None else rows.where(may_match)
        sources.append(rewriting.with_locations(change.target, rows))
    if carried is not None:
        sources.append(carried.withColumns({FILE: F.lit(None).cast("string"), ROW: F.lit(None).cast("long")}))
    narrow = (
        rows.select(*map(_column, keys), _order(order_by).alias(_STORED), FILE, ROW) for rows in sources
    )
    return reduce(DataFrame.unionByName, narrow).join(changed_keys, list(keys), "left_semi")


def _keys_of(rows: DataFrame, keys: Sequence[str], is_small: bool) -> DataFrame:
    only_keys = rows.select(*map(_column, keys))
    return F.broadcast(only_keys) if is_small else only_keys


def _order(order_by: Sequence[str]) -> Column:
    """The sort key of a change. An original ranks above its own copies, so that those change nothing."""
    chosen = (_column(name).alias(f"order_{index}") for index, name in enumerate(order_by))
    return F.struct(*chosen, F.col(VERSION).alias("version"), (-F.col(OFFSET)).alias("earliness"))


def _has_null(names: Sequence[str]) -> Column:
    return reduce(Column.__or__, (_column(name).isNull() for name in names), F.lit(False))


def _column(name: str) -> Column:
    return F.col(quoted_name(name))
