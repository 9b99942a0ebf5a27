"""Operations that record, infer and delete the body schema of a topic."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from operator import itemgetter
from typing import Any

from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.body_schemas.compatibility import incompatibilities
from commitlake.pipelines.storage.body_schemas.json_bodies import CORRUPT_RECORD
from commitlake.pipelines.storage.body_schemas.names import column_names, unique_view_name
from commitlake.pipelines.storage.body_schemas.parsing import parse_schema
from commitlake.pipelines.storage.body_schemas.versions import (
    BodyFormat,
    InvalidSchemaError,
    SchemaHistory,
    SchemaVersion,
    read_histories,
)
from commitlake.pipelines.storage.metadata.topics import nearest, read_topics
from commitlake.pipelines.storage.rocketmq.names import topic_name_violation
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.storage.store.role import expect_master
from commitlake.pipelines.storage.store.small_tables import whole_table_write
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.bodies import with_decompressed_text
from commitlake.pipelines.storage.views.read_only_sql import sql_errors
from commitlake.schemas import BODY_SCHEMAS, COMMITLOG

MAX_SAMPLE = 1_000_000


@dataclass(frozen=True)
class BodySchemaResult(OperationResult):
    """The outcome of recording or deleting a body schema.

    Attributes:
        topics: 1 if the topic's schema changed, otherwise 0.
        version: The topic's latest schema version; None after a deletion.
        view: The name of the topic's typed view in SQL; None after a deletion.
    """

    topics: int
    version: int | None = None
    view: str | None = None


@dataclass(frozen=True)
class InferSchemaResult(OperationResult):
    """A schema proposed for a topic's JSON bodies.

    Attributes:
        schema: The fields as Spark DDL, which `set_body_schema` accepts.
        sampled: Messages examined.
        skipped: Sampled messages whose body is not a JSON object.
    """

    schema: str
    sampled: int
    skipped: int


def set_body_schema(
    context: JobContext,
    topic: str,
    schema: str | bytes | StructType | Mapping[str, Any],
    *,
    format: str = "json",
    message: str | None = None,
) -> BodySchemaResult:
    """Record a new version of a topic's body schema, which defines its typed view. Idempotent.

    A version may add optional fields and widen numbers. It applies to existing messages too.

    Args:
        topic: Name of the topic. It need not exist yet.
        schema: The schema itself, not a path. For JSON: Spark DDL, a StructType or a JSON Schema. For Avro: a record
            schema. For Protobuf: the bytes of a FileDescriptorSet.
        format: `json`, `avro` or `protobuf`.
        message: The Protobuf message type, if the descriptor set has several.

    Raises:
        BadInput: If the schema is invalid or incompatible with the previous version, or the store is a slave.
    """
    if violation := topic_name_violation(topic):
        raise BadInput(violation, code="INVALID_OPTION")
    if format not in list(BodyFormat):
        raise BadInput(
            f"--format is {format!r}; expected one of {', '.join(BodyFormat)}", code="INVALID_OPTION"
        )
    if message is not None and format != BodyFormat.protobuf:
        raise BadInput("--message requires --format protobuf", code="CONFLICTING_OPTIONS")
    expect_master(context.store.snapshot())
    proposed = parse_schema(context, topic, format, _as_bytes(schema), message)
    committed = context.commit(lambda snapshot: _plan_version(snapshot, proposed))
    latest: SchemaVersion = committed.result["latest"]
    if topic not in (topics := read_topics(context.store.snapshot())):
        context.warn(f"topic {topic} does not exist yet{nearest(topic, topics)}")
    if latest.view_name != proposed.view_name:
        context.warn(
            f"the view name {proposed.view_name} is not available; query this topic as {latest.view_name}"
        )
    for field, column in column_names(latest.fields.names).items():
        if field != column:
            context.info(f"the column name {field} is taken, so that field is the column {column}")
    return BodySchemaResult(int(committed.wrote), latest.version, latest.view_name)


def delete_body_schema(context: JobContext, topic: str) -> BodySchemaResult:
    """Delete all versions of a topic's body schema, and with them its typed view. Messages are not affected.

    Raises:
        BadInput: If the store is a slave.
    """

    def plan(snapshot: Snapshot) -> Plan:
        histories = dict(read_histories(snapshot))
        return Plan((_write(snapshot, histories),) if histories.pop(topic, None) else ())

    expect_master(context.store.snapshot())
    committed = context.commit(plan)
    if not committed.wrote:
        context.info(f"topic {topic} has no body schema")
    return BodySchemaResult(int(committed.wrote))


def infer_schema(context: JobContext, topic: str, *, sample: int = 1000) -> InferSchemaResult:
    """Propose a schema from a topic's newest JSON bodies, without recording it.

    Args:
        topic: Name of the topic.
        sample: Number of messages to examine.

    Raises:
        BadInput: If no sampled body is a JSON object with a field.
    """
    if not isinstance(sample, int) or not 1 <= sample <= MAX_SAMPLE:
        raise BadInput(f"--sample is {sample!r}; expected 1 to {MAX_SAMPLE:,}", code="INVALID_OPTION")
    snapshot, offset = context.store.snapshot(), F.col("physical_offset")
    rows = snapshot.read(COMMITLOG).where(F.col("topic") == topic)
    # Find where the sample starts first, so that no bodies are sorted.
    newest = rows.select(offset).orderBy(offset.desc()).limit(sample)
    ((first_offset, sampled),) = newest.agg(F.min(offset), F.count("*")).collect()
    if not sampled:
        hint = "" if topic in read_topics(snapshot) else nearest(topic, read_topics(snapshot))
        raise BadInput(f"topic {topic} has no messages to infer a schema from{hint}", code="NO_JSON_BODIES")
    texts = with_decompressed_text(
        rows.where(offset >= first_offset), context.store.settings["maxUnpackedBytes"]
    )
    objects = texts.select("body_text").where(F.json_object_keys("body_text").isNotNull())
    with sql_errors():
        inferred = context.spark.read.json(
            objects.rdd.map(itemgetter(0)), columnNameOfCorruptRecord=CORRUPT_RECORD
        )
    fields = [StructType([field]).toDDL() for field in inferred.schema if field.name != CORRUPT_RECORD]
    if not fields:
        raise BadInput(
            f"None of the newest {sampled:,} bodies in topic {topic} is a JSON object with a field. Only JSON schemas "
            "can be inferred; record others with `commitlake topics body-schema`.",
            code="NO_JSON_BODIES",
        )
    return InferSchemaResult(", ".join(fields), sampled, sampled - objects.count())


def next_version(histories: Mapping[str, SchemaHistory], proposed: SchemaVersion) -> SchemaVersion:
    """Give a proposed schema its version number and view name, or return the latest version if it is the same.

    Raises:
        BadInput: If the schema is incompatible with the topic's latest version.
    """
    if proposed.topic not in histories:
        taken = {history[-1].view_name for history in histories.values()}
        return replace(proposed, view_name=unique_view_name(proposed.topic, taken))
    latest = histories[proposed.topic][-1]
    if proposed.definition == latest.definition:
        return latest
    if changes := incompatibilities(latest, proposed):
        raise BadInput(
            f"The schema is incompatible with version {latest.version} of topic {latest.topic}: {'; '.join(changes)}. "
            "A new version may only add optional fields and widen numbers. To start over, run "
            "`commitlake topics delete-body-schema`.",
            code="BODY_SCHEMA_INCOMPATIBLE",
        )
    from_ms = max(proposed.from_timestamp, latest.from_timestamp)
    return replace(proposed, version=latest.version + 1, view_name=latest.view_name, from_timestamp=from_ms)


def _plan_version(snapshot: Snapshot, proposed: SchemaVersion) -> Plan:
    histories = read_histories(snapshot)
    history, latest = histories.get(proposed.topic, ()), next_version(histories, proposed)
    writes = () if latest in history else (_write(snapshot, {**histories, latest.topic: [*history, latest]}),)
    return Plan(writes, {"latest": latest})


def _write(snapshot: Snapshot, histories: Mapping[str, SchemaHistory]) -> Write:
    rows = [asdict(version) for history in histories.values() for version in history]
    return whole_table_write(snapshot, BODY_SCHEMAS, rows)


def _as_bytes(schema: object) -> bytes:
    if isinstance(schema, StructType):
        return schema.json().encode()
    if isinstance(schema, Mapping):
        return json.dumps(dict(schema)).encode()
    if isinstance(schema, str | bytes):
        return schema.encode() if isinstance(schema, str) else schema
    raise InvalidSchemaError(
        f"The schema is a {type(schema).__name__}; expected text, bytes, a dict or a StructType."
    )
