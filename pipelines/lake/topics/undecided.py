"""Find the messages whose effect on a target is unknown, because a value that decides it does not fit the schema.

Those values are the key, the order and the deletion of an upsert, and any that a `select` filters by or explodes. Every
other value that does not fit is only a NULL in its row.
"""

from collections.abc import Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.engine.spark_internals.parser import reads_of_expression, reads_of_query
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.targets.columns import OFFSET, named_columns, original_name
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.topics.body_errors import errors_of
from commitlake.pipelines.lake.topics.rows import select_query
from commitlake.pipelines.lake.topics.upsert import IS_SKIPPED
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR
from commitlake.pipelines.storage.body_schemas.unfit_fields import (
    FieldRead,
    columns_behind,
    fields_behind,
    has_unfit,
)
from commitlake.pipelines.storage.body_schemas.versions import read_histories
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import quoted_name

_IS_UNDECIDED = "_commitlake_is_undecided"
_WITHOUT_SCHEMA = t.StructType().add("body_text", "string").add("body", "binary")


def is_undecided(snapshot: Snapshot, definition: Definition, schema: t.StructType) -> Column:
    """Build the test of a message's `body_error`. `schema` is the target's, and the definition must be valid for it."""
    spark, history = snapshot.store.spark, read_histories(snapshot).get(definition.topic)
    columns = named_columns(schema, "--upsert-key", definition.upsert_key)
    columns += named_columns(schema, "--order-by", definition.order_by)
    reads = {FieldRead((name.lower(),)) for name in columns}
    if definition.delete_where:
        reads |= columns_behind(reads_of_expression(spark, definition.delete_where).column_uses)
    uses = reads_of_query(spark, select_query(snapshot, definition)).column_uses if definition.select else []
    outputs = set()
    for read in reads:
        path = _before_renaming(read.path, schema)
        outputs.add(FieldRead(path, read.reads_inside or len(path) < len(read.path)))
    return has_unfit(fields_behind(uses, outputs, history[-1].fields if history else _WITHOUT_SCHEMA))


def _before_renaming(path: Sequence[str], kind: t.DataType) -> tuple[str, ...]:
    """Undo `portable_schema` in a lowercase path. It ends at a map, whose key may come next."""
    if isinstance(kind, t.ArrayType):
        return _before_renaming(path, kind.elementType)
    if not path or not isinstance(kind, t.StructType):
        return ()
    field = next((each for each in kind if each.name.lower() == path[0]), None)
    if field is None:
        return tuple(path)
    return (original_name(field).lower(), *_before_renaming(path[1:], field.dataType))


def skipping_undecided(
    snapshot: Snapshot, changes: DataFrame, messages: DataFrame, definition: Definition, schema: t.StructType
) -> DataFrame:
    """Mark as skipped the result of `as_changes` for each undecided message. `messages` is their typed view."""
    condition = is_undecided(snapshot, definition, schema)
    if not definition.select:
        return changes.withColumn(IS_SKIPPED, F.col(IS_SKIPPED) | condition)
    offsets = errors_of(messages).where(condition).select(OFFSET, F.lit(True).alias(_IS_UNDECIDED))
    is_skipped = F.col(IS_SKIPPED) | F.col(_IS_UNDECIDED).isNotNull()
    marked = changes.join(offsets, OFFSET, "left").withColumn(IS_SKIPPED, is_skipped)
    return marked.select(*map(quoted_name, changes.columns))


def expect_decided_deletions(
    snapshot: Snapshot, uri: str, expired: DataFrame, definition: Definition, schema: t.StructType
) -> None:
    """Raise BadInput if `delete_where` matches rows of expired messages in which a value that it reads did not fit."""
    if definition.select:
        return
    doubtful = expired.where(is_undecided(snapshot, definition, schema)).where(
        F.expr(definition.delete_where)
    )
    count, last = doubtful.agg(F.count("*"), F.max(OFFSET)).collect()[0]
    if count:
        # The predicate is stored. Without the offset, it would also ignore later deletions that have any bad value.
        keeping = f"({definition.delete_where}) AND ({BODY_ERROR} IS NULL OR {OFFSET} > {last})"
        raise BadInput(
            f"--delete-where matches {plural(count, 'row')} of expired messages in {uri}, but reads a value that is NULL "
            f"in them only because it did not fit the schema. To keep all rows with a {BODY_ERROR} up to the last of "
            f"them, write the predicate as `{keeping}`.",
            code="TARGET_HAS_EXPIRED_ROWS",
        )
