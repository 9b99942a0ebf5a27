"""Drop the rows of a target that a refresh derives again, and keep those of expired messages."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import reduce

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.errors import BadInput, Command, StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.targets.columns import only_adds_fields
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.deletion_vectors import marked_rows
from commitlake.pipelines.lake.targets.resumption import SCHEMA_CHANGED, rebuild_command
from commitlake.pipelines.lake.targets.target import Target, TargetChange
from commitlake.pipelines.lake.topics.omitted_bodies import with_texts_before_retyping
from commitlake.pipelines.lake.topics.retyping import retyped_rows
from commitlake.pipelines.lake.topics.schema_changes import rounded_columns
from commitlake.pipelines.storage.body_schemas.compatibility import type_incompatibilities
from commitlake.pipelines.storage.body_schemas.versions import read_histories
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read_only_sql import is_predicate_over


@dataclass(frozen=True)
class KeptRows:
    """The rows that stay in a target.

    Attributes:
        files: The remaining files, unless an append needs no list of them.
        carried: Rows of removed files, which must be written again. They have the new schema.
    """

    files: list[AddAction]
    carried: DataFrame | None = None


def has_inferred_schema(snapshot: Snapshot, topic: str) -> bool:
    history = read_histories(snapshot).get(topic)
    return history is not None and history[-1].inferred_from is not None


def rewind(
    snapshot: Snapshot,
    change: TargetChange,
    definition: Definition,
    schema: StructType,
    bounds: Mapping[str, int],
    is_rebuild: bool,
) -> KeptRows:
    """Remove the rows that are not below `bounds`, and the files that do not fit the new schema or partitioning."""
    target = change.target
    retypes = is_rebuild and has_inferred_schema(snapshot, definition.topic)
    kept_schema = (retyped_rows(target.rows, schema) if retypes else target.rows).schema
    problems = list(type_incompatibilities(kept_schema, schema))
    if problems and not is_rebuild:
        raise _needs_rebuild(snapshot, target, problems)
    fits = _files_fit(target, definition, schema)
    if target.version.is_empty or (fits and not bounds and not definition.upsert_key):
        return KeptRows([])

    files = change.files()
    surviving = [file for file in files if _is_below(file, "minValues", bounds, if_unknown=True)]
    # Statistics also cover the rows that a deletion vector has marked.
    if any(map(marked_rows, surviving)) and change.read(surviving).where(_all_below(bounds)).isEmpty():
        surviving = []
    if surviving:
        _expect_expired_rows_fit(target, definition, problems)
    # A rebuild must read the rows of expired messages to apply `delete_where` to them.
    can_keep = fits and not (is_rebuild and definition.delete_where)
    whole, partial = _divide(surviving, bounds) if can_keep else ([], surviving)
    change.remove(_without(files, whole))
    if not partial:
        return KeptRows(whole)

    carried = change.read(partial).where(_all_below(bounds))
    carried = _retyped(snapshot, target, carried, schema) if retypes else carried
    _expect_no_rounding(snapshot, target, definition, carried, schema)
    return KeptRows(whole, carried.to(schema))


def _retyped(snapshot: Snapshot, target: Target, rows: DataFrame, schema: StructType) -> DataFrame:
    stored = target.definition
    assert stored is not None
    if stored.omit_bodies is not None and stored.may_omit_bodies:
        rows = with_texts_before_retyping(rows, schema, read_histories(snapshot)[stored.topic][-1].fields)
    return retyped_rows(rows, schema)


def _needs_rebuild(snapshot: Snapshot, target: Target, problems: list[str]) -> StoreError:
    store_uri = snapshot.store.uri
    remedy = rebuild_command(store_uri, target.uri, take_over=not target.belongs_to(store_uri))
    return StoreError(
        f"The columns of topic {target.topic} no longer fit {target.uri}: {'; '.join(problems)}. Run {remedy}.",
        code=SCHEMA_CHANGED,
        remedy=remedy,
    )


def _files_fit(target: Target, definition: Definition, schema: StructType) -> bool:
    """Return whether the target's files can be read with the new schema and partitioning."""
    assert target.definition is not None
    return (
        only_adds_fields(target.rows.schema, schema)
        and definition.partition_columns == target.definition.partition_columns
    )


def _divide(files: list[AddAction], bounds: Mapping[str, int]) -> tuple[list[AddAction], list[AddAction]]:
    """Return the files whose rows are all below `bounds`, and the others."""
    whole = [file for file in files if _is_below(file, "maxValues", bounds, if_unknown=False)]
    return whole, _without(files, whole)


def _without(files: list[AddAction], others: list[AddAction]) -> list[AddAction]:
    excluded = set(others)
    return [file for file in files if file not in excluded]


def _all_below(bounds: Mapping[str, int]) -> Column:
    return reduce(Column.__and__, (F.col(name) < bound for name, bound in bounds.items()), F.lit(True))


def _expect_expired_rows_fit(target: Target, definition: Definition, problems: list[str]) -> None:
    """Raise BadInput if there are `problems` with the types, or the key changes."""
    stored = target.definition
    assert stored is not None
    if definition.upsert_key != stored.upsert_key:
        problems = ["--upsert-key changed", *problems]
    if problems and definition == stored:
        forget = Command.of("topics", target.owner or "", "delete-body-schema", definition.topic)
        raise BadInput(
            f"{target.uri} has rows of messages that have expired from the log, and they do not fit the body schema of "
            f"topic {definition.topic}: {'; '.join(problems)}. To keep those rows, run {forget}, and record a schema "
            "with the table's columns and types; `sync` infers one for JSON. To get a table of only the retained messages "
            "instead, move the directory away, and run `sync` or `materialize --topic`. The moved table is no longer "
            "updated or erased.",
            code="TARGET_HAS_EXPIRED_ROWS",
        )
    if problems:
        raise BadInput(
            f"{target.uri} has rows of messages that have expired from the log, and they do not fit the new definition: "
            f"{'; '.join(problems)}. Materialize to another location, or delete this table first.",
            code="TARGET_HAS_EXPIRED_ROWS",
        )


def _expect_no_rounding(
    snapshot: Snapshot, target: Target, definition: Definition, carried: DataFrame, schema: StructType
) -> None:
    """Raise BadInput if widening would round kept rows, unless the schema or a new `select` asks for that."""
    history = read_histories(snapshot).get(definition.topic)
    assert target.definition is not None
    if not history or history[-1].options.allow_rounding or definition.select != target.definition.select:
        return
    if columns := rounded_columns(carried, schema):
        raise BadInput(
            f"{target.uri} has rows of expired messages with integers that DOUBLE would round, in: {', '.join(columns)}. "
            "Record the body schema again with --allow-rounding, or materialize to another location.",
            code="TARGET_HAS_EXPIRED_ROWS",
        )


def without_deletions(target: Target, expired: DataFrame, delete_where: str) -> tuple[DataFrame, int]:
    """Return the rows of expired messages that do not match `delete_where`, and the number of those that do.

    Raises:
        BadInput: If rows match a predicate on a new column. They lack its values, and the target has their only copy.
    """
    is_deletion = F.coalesce(F.expr(delete_where), F.lit(False))
    matches = expired.where(is_deletion).count()
    if matches and not is_predicate_over(target.rows, delete_where):
        raise BadInput(
            f"--delete-where matches {plural(matches, 'row')} of expired messages in {target.uri}, but reads a new column "
            "that is NULL in them. Rebuild with the new columns first, check those rows, and then add --delete-where.",
            code="TARGET_HAS_EXPIRED_ROWS",
        )
    return expired.where(~is_deletion), matches


def _is_below(file: AddAction, side: str, bounds: Mapping[str, int], if_unknown: bool) -> bool:
    """Return whether a file's minimum or maximum values are below all `bounds`."""
    values = file.stats.get(side, {})
    return all(values[name] < bound if name in values else if_unknown for name, bound in bounds.items())
