"""Record the schemas that `sync` infers. They define typed views like any others, but widen as bodies change."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from pyspark.sql.types import StructType

from commitlake.pipelines.storage.body_schemas.compatibility import incompatibilities
from commitlake.pipelines.storage.body_schemas.json_bodies import with_options_line
from commitlake.pipelines.storage.body_schemas.operation import (
    plan_deletion,
    plan_history,
    restarted,
    with_version,
)
from commitlake.pipelines.storage.body_schemas.options import BodyFormat
from commitlake.pipelines.storage.body_schemas.parsing import parse_schema
from commitlake.pipelines.storage.body_schemas.versions import FieldPath, SchemaVersion, read_histories
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot


def record_inferred(
    context: JobContext,
    topic: str,
    fields: StructType,
    options: Mapping[str, Any],
    known: SchemaVersion | None = None,
    from_offset: int = 0,
    established: Collection[FieldPath] = (),
) -> bool:
    """Record an inferred schema, unless another job has changed the topic's schema. Return whether it was recorded.

    A schema that is not compatible with the `known` one replaces all versions, so targets must be rebuilt.

    Args:
        known: The topic's latest version when its bodies were examined, if it had one.
        from_offset: The physical offset below which the messages have no values for the added fields.
    """
    options = {**options, "quoted_numbers": True}  # as `widen` assumes
    ddl = with_options_line(", ".join(StructType([each]).toDDL() for each in fields), options)
    parsed = parse_schema(context, topic, BodyFormat.json, fields.json().encode(), None, options)
    proposed = replace(parsed, schema=ddl).as_inferred(from_offset).with_established(established)

    def plan(snapshot: Snapshot) -> Plan:
        histories = read_histories(snapshot)
        if histories.get(topic, [None])[-1] != known:
            return Plan()
        if known is not None and incompatibilities(known, proposed):
            return plan_history(snapshot, restarted(known, proposed))
        return plan_history(snapshot, with_version(histories, proposed, snapshot.store.uri))

    return context.commit(plan).wrote


def record_established(context: JobContext, known: SchemaVersion, paths: Collection[FieldPath]) -> None:
    """Note the columns that keep their types, unless another job has changed the schema. This makes no new version."""

    def plan(snapshot: Snapshot) -> Plan:
        *earlier, latest = read_histories(snapshot).get(known.topic, [None])
        if latest != known:
            return Plan()
        return plan_history(snapshot, [*filter(None, earlier), known.with_established(paths)])

    context.commit(plan)


def forget_inferred(context: JobContext, known: SchemaVersion) -> bool:
    """Delete an inferred schema, unless another job has changed it. Return whether it was deleted."""

    def plan(snapshot: Snapshot) -> Plan:
        is_latest = read_histories(snapshot).get(known.topic, [None])[-1] == known
        return plan_deletion(snapshot, known.topic) if is_latest else Plan()

    return context.commit(plan).wrote
