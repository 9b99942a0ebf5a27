"""Derive a topic's rows from a range of the log."""

import re
from collections.abc import Sequence

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.engine.spark_internals.parser import reads_of_query
from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.targets.columns import (
    DATE,
    OFFSET,
    RESERVED,
    VERSION,
    named_columns,
    portable_schema,
)
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.originals import VERSION_SQL, with_original_versions
from commitlake.pipelines.lake.targets.remainders import topic_remainders
from commitlake.pipelines.lake.topics.omitted_bodies import without_held_bodies
from commitlake.pipelines.storage.body_schemas.decoding import java_decoder, typed_rows
from commitlake.pipelines.storage.body_schemas.names import (
    BODY_ERROR,
    MESSAGE,
    column_names,
    default_view_name,
)
from commitlake.pipelines.storage.body_schemas.upstream_field import names_upstream, with_upstream
from commitlake.pipelines.storage.body_schemas.versions import read_histories
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import quoted_name
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.read_only_sql import QuerySession, expect_query, sql_errors
from commitlake.schemas import COMMITLOG

_LINEAGE_SQL = {
    OFFSET: "message.physical_offset",
    DATE: "CAST(message.store_time AS DATE)",
    VERSION: VERSION_SQL,
}
_HIDDEN = "_commitlake_"

_SELECT_KEYWORD = re.compile(r"(?:\s|--[^\n]*\n|/\*.*?\*/)*select\b", re.IGNORECASE | re.DOTALL)
# Parsed SQL nodes whose result depends on several messages, and so on how messages happen to be split among refreshes.
_ACROSS_MESSAGES = re.compile(
    "Aggregate|Distinct|Except$|Having|Intersect|Join|Limit|Offset|Pivot|Repartition|Sample|Sort$|Union|Window|With$"
    "|Subquery$|Exists|ListQuery"
)


def stored_messages(snapshot: Snapshot, topic: str, start: int, end: int) -> DataFrame:
    """Return a topic's messages at the physical offsets [start, end), with each uncompressed body as `payload`."""
    return log_messages(snapshot, start, end).where(F.col("topic") == topic)


def log_messages(snapshot: Snapshot, start: int, end: int) -> DataFrame:
    """Like `stored_messages`, for all topics."""
    offset, segment = F.col("physical_offset"), F.col("segment")
    first_segment = start - start % snapshot.store.settings.segment_bytes
    # With the range, the driver chooses the files, which saves replaying the Delta log for a small refresh.
    log = snapshot.read_in_tasks(COMMITLOG, between("physical_offset", start, end - 1))
    messages = ViewReader(snapshot, {COMMITLOG.name: log}).with_payload("messages")
    return messages.where((segment >= first_segment) & (offset >= start) & (offset < end) & has_queue_entry())


def topic_messages(
    snapshot: Snapshot,
    spark: SparkSession,
    topic: str,
    start: int,
    end: int,
    stored: DataFrame | None = None,
    target: Definition | None = None,
    needs_only_java: bool = False,
) -> DataFrame:
    """Return the typed view of a topic's messages at the physical offsets [start, end), in the session `spark`.

    Without a body schema, the body's columns are `body_text` and `body`, both decompressed.

    Args:
        stored: The `stored_messages` of that range, if the caller has them.
        target: With its `omit_bodies`, leave out of `message` each body that its columns give back.
        needs_only_java: The messages are `decoded_by_java`.
    """
    messages = stored_messages(snapshot, topic, start, end) if stored is None else stored
    history = read_histories(snapshot).get(topic)
    if history is not None:
        decoded = java_decoder(spark, history) if needs_only_java else None
        # Other decoders may have to change the settings of their session.
        messages = moved(messages, snapshot.store.spark if decoded is None else spark)
        if target is not None and target.omit_bodies:
            messages = without_held_bodies(messages, history[-1], target)
        typed = typed_rows(messages, history, decoded=decoded)
        remainders = topic_remainders(snapshot, history, start, end)
        return moved(typed if remainders is None else typed.unionByName(remainders), spark)
    unreadable = F.when(
        F.col("payload").isNull(), "the compressed body is corrupt or expands beyond maxUnpackedBytes"
    )
    rows = messages.select(
        "body_text",
        F.col("payload").alias("body"),
        F.struct(*(name for name in messages.columns if name != "payload")).alias(MESSAGE),
        unreadable.alias(BODY_ERROR),
    )
    return moved(rows, spark)


def earliest_version(snapshot: Snapshot, topic: str, messages: DataFrame, not_before: int) -> int | None:
    """Return the lowest `message_version` of a topic's messages that is at least `not_before`. Decodes no body."""
    versions = messages.selectExpr(*(f"{_LINEAGE_SQL[name]} AS {name}" for name in (OFFSET, VERSION)))
    versions = with_original_versions(snapshot, topic, messages, versions).where(F.col(VERSION) >= not_before)
    earliest: int | None = versions.agg(F.min(VERSION)).collect()[0][0]
    return earliest


def target_rows(
    snapshot: Snapshot, messages: DataFrame, definition: Definition, existing: t.StructType | None
) -> tuple[DataFrame, t.StructType]:
    """Reshape the result of `topic_messages`, give it portable names and add the columns that identify each message.

    Args:
        existing: The target's schema so far, whose column names are kept.

    Returns:
        The rows, and the table schema for them.

    Raises:
        BadInput: If `select` is invalid, or an option names an unsuitable column.
    """
    lineage = [OFFSET, DATE, *([VERSION] if definition.upsert_key else [])]
    hidden = [f"{_LINEAGE_SQL[name]} AS {_HIDDEN}{name}" for name in lineage]
    if definition.select:
        messages = with_upstream(messages) if names_upstream(definition.select) else messages
        query, view = select_query(snapshot, definition), _view_name(snapshot, definition.topic)
        shaped = _selected(messages, view, query, hidden)
    else:
        shaped = messages.selectExpr(*hidden, "*")
    own, source = shaped.schema.fields[: len(hidden)], t.StructType(shaped.schema.fields[len(hidden) :])
    if len({name.lower() for name in source.names}) < len(source):
        raise BadInput(
            f"--select returns two columns with the same name: {', '.join(source.names)}. Rename one with AS.",
            code="INVALID_TARGET_COLUMN",
        )
    schema = portable_schema(source, existing, RESERVED, body_field_names(snapshot, definition))
    for name, field in zip(lineage, own, strict=True):
        is_known = existing is not None and name in existing.names
        schema.add(existing[name] if existing and is_known else t.StructField(name, field.dataType))
    partitions = _partition_columns(schema, definition)
    columns = []
    for before, after in zip([*source, *own], schema, strict=True):
        column = F.col(quoted_name(before.name))
        if before.dataType.simpleString() != after.dataType.simpleString():
            column = column.cast(after.dataType)  # renames nested fields by position
        if after.name in partitions and after.dataType == t.StringType():
            column = F.nullif(column, F.lit(""))  # as Delta reads it back
        columns.append(column.alias(after.name))
    rows = shaped.select(*columns)
    if definition.upsert_key:
        rows = with_original_versions(snapshot, definition.topic, messages, rows)
    return rows, schema


def body_field_names(snapshot: Snapshot, definition: Definition) -> dict[str, str]:
    """Return the body's field for each column of the typed view, unless `select` names the columns."""
    history = read_histories(snapshot).get(definition.topic)
    if history is None or definition.select:
        return {}
    return {column: name for name, column in column_names(history[-1].fields.names).items()}


def select_query(snapshot: Snapshot, definition: Definition) -> str:
    """Return a target's `select` as a query, also if it is a list of expressions."""
    if _SELECT_KEYWORD.match(definition.select):
        return definition.select
    return f"SELECT {definition.select}\nFROM {_view_name(snapshot, definition.topic)}"


def _view_name(snapshot: Snapshot, topic: str) -> str:
    history = read_histories(snapshot).get(topic)
    return history[-1].view_name if history else default_view_name(topic)


def _selected(messages: DataFrame, view: str, query: str, hidden: Sequence[str]) -> DataFrame:
    """Run a query over `messages`. The `hidden` expressions become its first columns."""
    spark = messages.sparkSession
    if {name.lower() for name in expect_query(spark, query)} != {view}:
        raise BadInput(f"--select must read the view {view} and nothing else.", code="INVALID_SELECT")
    unsupported = sorted(kind for kind in reads_of_query(spark, query).kinds if _ACROSS_MESSAGES.search(kind))
    if unsupported:
        raise BadInput(
            f"--select uses {', '.join(unsupported)}, but it must transform each message on its own. Use expressions, WHERE "
            "and LATERAL VIEW here, and aggregate or join when you query the target.",
            code="INVALID_SELECT",
        )
    keyword = _SELECT_KEYWORD.match(query)
    assert keyword is not None
    # This reports mistakes in terms of the user's own text, and leaves the view in the session of its result.
    session = QuerySession(spark, {}, lambda _: messages).rows(query).sparkSession
    try:
        with sql_errors():
            return moved(session.sql(f"SELECT {', '.join(hidden)}, {query[keyword.end() :]}"), spark)
    except BadInput as failure:
        raise BadInput(
            "Each row of --select must come from one message, so it cannot aggregate, and a subquery in FROM must "
            f"return the column `{MESSAGE}`.",
            code="INVALID_SELECT",
        ) from failure


def _partition_columns(schema: t.StructType, definition: Definition) -> list[str]:
    names = named_columns(schema, "--partition-by", definition.partition_columns)
    for name in names:
        if name in (OFFSET, VERSION, BODY_ERROR) or schema[name].dataType == t.BinaryType():
            raise BadInput(
                f"--partition-by: {name} cannot be a partition column; choose one with few distinct values.",
                code="INVALID_TARGET_COLUMN",
            )
    return names
