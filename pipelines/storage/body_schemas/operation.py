"""Operations that record and delete the body schema of a topic."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, TypedDict

from pyspark.sql.types import StructType

from commitlake.pipelines.errors import BadInput, Command, as_sentence
from commitlake.pipelines.formatting import nearest
from commitlake.pipelines.storage.body_schemas.avro_bodies import can_be_ambiguous
from commitlake.pipelines.storage.body_schemas.compatibility import ambiguities, incompatibilities
from commitlake.pipelines.storage.body_schemas.names import column_names, unique_view_name
from commitlake.pipelines.storage.body_schemas.options import BodyFormat, given_options
from commitlake.pipelines.storage.body_schemas.parsing import parse_schema
from commitlake.pipelines.storage.body_schemas.versions import (
    InvalidSchemaError,
    SchemaHistory,
    SchemaVersion,
    read_histories,
)
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.names import topic_name_violation
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, OperationResult
from commitlake.pipelines.storage.store.role import expect_master
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import BODY_SCHEMAS


@dataclass(frozen=True)
class BodySchemaResult(OperationResult):
    """The outcome of recording or deleting a body schema.

    Attributes:
        topics: 1 if the topic's schema changed, otherwise 0.
        version: The topic's latest schema version; None after a deletion.
        view: The name of the topic's typed view in SQL; None after a deletion.
        options: The version's options that differ from their defaults; None if there are none.
    """

    topics: int
    version: int | None = None
    view: str | None = None
    options: Mapping[str, Any] | None = field(default=None, metadata=OMIT_IF_NONE)


def set_body_schema(
    context: JobContext,
    topic: str,
    schema: str | bytes | StructType | Mapping[str, Any],
    *,
    format: str = "json",
    message: str | None = None,
    time_zone: str | None = None,
    epoch_unit: str | None = None,
    charset: str | None = None,
    unquoted_keys: bool | None = None,
    quoted_numbers: bool | None = None,
    allow_rounding: bool | None = None,
    framing: str | None = None,
    registry_id: int | None = None,
) -> BodySchemaResult:
    """Record a new version of a topic's body schema, which defines its typed view. Idempotent.

    A version may add optional fields and widen numbers. It applies to existing messages too. An option that is not
    given keeps its value from the previous version, except `registry_id`. Any schema replaces one that `sync` inferred.

    Args:
        topic: Name of the topic. It need not exist yet.
        schema: The schema itself, not a path. For JSON: Spark DDL, a StructType or a JSON Schema. For Avro: a record
            schema. For Protobuf: the bytes of a FileDescriptorSet.
        format: `json`, `avro` or `protobuf`.
        message: The Protobuf message type, if the descriptor set has several.
        time_zone: Zone of JSON timestamps that have no offset, such as `2026-01-31 09:30:00`. Without it, a body
            with such a time gets a `body_error`.
        epoch_unit: Unit of JSON timestamps that are numbers: `seconds` (default), `milliseconds` or `microseconds`.
        charset: Character set of JSON bodies: `utf-8` (default), `gbk`, `iso-8859-1` or `windows-1252`.
        unquoted_keys: Accept the unquoted numeric keys that fastjson writes.
        quoted_numbers: Accept a plain number in quotes, such as `"12.5"`, in an integer or floating-point field.
        allow_rounding: Round numbers and timestamps that are more precise than their column, instead of setting
            `body_error`.
        framing: The schema registry whose header precedes each body: `confluent` or `rocketmq`.
        registry_id: This version's id in that registry. Without one, the version applies to all unrecorded ids.

    Raises:
        BadInput: If the schema is invalid or incompatible with the previous version, or the store is a slave.
    """
    if violation := topic_name_violation(topic):
        raise BadInput(as_sentence(violation), code="INVALID_OPTION")
    if format not in list(BodyFormat):
        raise BadInput(
            f"--format is {format!r}; expected one of {', '.join(BodyFormat)}.", code="INVALID_OPTION"
        )
    if message is not None and format != BodyFormat.protobuf:
        raise BadInput("--message requires --format protobuf.", code="CONFLICTING_OPTIONS")
    options = given_options(
        time_zone=time_zone,
        epoch_unit=epoch_unit,
        charset=charset,
        unquoted_keys=unquoted_keys,
        quoted_numbers=quoted_numbers,
        allow_rounding=allow_rounding,
        framing=framing,
        registry_id=registry_id,
    )
    snapshot = context.store.snapshot()
    expect_master(snapshot)
    previous = read_histories(snapshot).get(topic, [None])[-1]
    proposed = parse_schema(context, topic, format, _as_bytes(schema), message, options, previous)
    committed = context.commit(lambda snapshot: _plan_version(snapshot, proposed))
    history = committed.result["history"]
    latest = history[-1]
    if topic not in (topics := read_topics(snapshot)) and (similar := nearest(topic, topics)):
        context.info(f"topic {topic} has no messages yet{similar}")
    if committed.wrote and format == BodyFormat.avro and can_be_ambiguous(history):
        context.warn(
            "the versions differ by more than fields at the end of the record, so a body may fit several of them; "
            "if their values differ, it gets a body_error"
        )
    if latest.view_name != proposed.view_name:
        context.warn(
            f"the view name {proposed.view_name} is not available; query this topic as {latest.view_name}"
        )
    for name, column in column_names(latest.fields.names).items():
        if name != column:
            context.info(f"the column name {name} is taken, so that field is the column {column}")
    return BodySchemaResult(
        int(committed.wrote), latest.version, latest.view_name, latest.options.non_default() or None
    )


def delete_body_schema(context: JobContext, topic: str) -> BodySchemaResult:
    """Delete all versions of a topic's body schema, and with them its typed view. Messages are not affected.

    Raises:
        BadInput: If the store is a slave.
    """
    expect_master(context.store.snapshot())
    committed = context.commit(lambda snapshot: plan_deletion(snapshot, topic))
    if not committed.wrote:
        context.info(f"topic {topic} has no body schema")
    return BodySchemaResult(int(committed.wrote))


def next_version(
    histories: Mapping[str, SchemaHistory], proposed: SchemaVersion, store_uri: str = "STORE"
) -> SchemaVersion:
    """Give a proposed schema its version number and view name, or return the latest version if it is the same.

    Raises:
        BadInput: If the schema is incompatible with the topic's latest version.
    """
    if proposed.topic not in histories:
        taken = {history[-1].view_name for history in histories.values()}
        return replace(proposed, view_name=unique_view_name(proposed.topic, taken))
    history = histories[proposed.topic]
    latest = history[-1]
    without_id = latest.with_options(replace(latest.options, registry_id=None))
    if proposed.definition in (latest.definition, without_id.definition):
        return latest
    if changes := incompatibilities(latest, proposed) or ambiguities(history, proposed):
        raise BadInput(
            f"The schema is incompatible with version {latest.version} of topic {latest.topic}: {'; '.join(changes)}. "
            "A new version may only add optional fields and widen numbers, and must give existing messages the same "
            f"values. To start over, run {Command.of('topics', store_uri, 'delete-body-schema', latest.topic)}. "
            "If a materialized table has rows of expired messages, they must still fit the new schema.",
            code="BODY_SCHEMA_INCOMPATIBLE",
        )
    from_ms = max(proposed.from_timestamp, latest.from_timestamp)
    return replace(proposed, version=latest.version + 1, view_name=latest.view_name, from_timestamp=from_ms)


class RecordedSchema(TypedDict):
    history: SchemaHistory


def with_version(
    histories: Mapping[str, SchemaHistory], proposed: SchemaVersion, store_uri: str
) -> SchemaHistory:
    """Return the topic's versions, including the proposed one. Raises the same error as `next_version`."""
    history, latest = histories.get(proposed.topic, ()), next_version(histories, proposed, store_uri)
    return history if latest in history else [*history, latest]


def restarted(latest: SchemaVersion, proposed: SchemaVersion) -> SchemaHistory:
    """Return a history in which the proposed version replaces all earlier ones, under the same view name."""
    return [replace(proposed, view_name=latest.view_name)]


def plan_history(snapshot: Snapshot, history: SchemaHistory) -> Plan[RecordedSchema]:
    """Plan to give a topic these versions. The plan is empty if it has them."""
    histories, topic = read_histories(snapshot), history[-1].topic
    writes = () if histories.get(topic) == history else (_write(snapshot, {**histories, topic: history}),)
    return Plan(writes, {"history": history})


def plan_deletion(snapshot: Snapshot, topic: str) -> Plan:
    """Plan to delete all versions of a topic's schema. The plan is empty if it has none."""
    histories = dict(read_histories(snapshot))
    return Plan((_write(snapshot, histories),) if histories.pop(topic, None) else ())


def _plan_version(snapshot: Snapshot, proposed: SchemaVersion) -> Plan[RecordedSchema]:
    histories = read_histories(snapshot)
    latest = histories.get(proposed.topic, [None])[-1]
    if latest is not None and latest.inferred_from is not None:
        return plan_history(snapshot, restarted(latest, proposed))
    return plan_history(snapshot, with_version(histories, proposed, snapshot.store.uri))


def _write(snapshot: Snapshot, histories: Mapping[str, SchemaHistory]) -> Write:
    rows = [asdict(version) for history in histories.values() for version in history]
    return snapshot.replace(BODY_SCHEMAS, rows)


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
