"""The `topics` command."""

from collections.abc import Mapping
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.listings import list_groups, list_topics
from commitlake.jobs.launch.output import Output
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.engine.spark_internals.files import read_bytes
from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.reading.query.out_file import expect_out_file
from commitlake.pipelines.storage.body_schemas import operation as schemas
from commitlake.pipelines.storage.body_schemas.inference import InferSchemaResult, infer_schema
from commitlake.pipelines.storage.body_schemas.options import BodyFormat, EpochUnit, Framing
from commitlake.pipelines.storage.metadata import operation
from commitlake.pipelines.storage.metadata.ignored import describe_ignored
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.uris import local_path


class TopicsAction(StrEnum):
    create = "create"
    update = "update"
    delete = "delete"
    list = "list"
    create_group = "create-group"
    update_group = "update-group"
    delete_group = "delete-group"
    list_groups = "list-groups"
    body_schema = "body-schema"
    infer_schema = "infer-schema"
    delete_body_schema = "delete-body-schema"


@job
def topics(
    run: Run,
    action: Annotated[TopicsAction, typer.Argument(help="Action to perform.", show_choices=True)],
    name: Annotated[str | None, typer.Argument(help="Name of the topic or group.")] = None,
    queues: Annotated[int | None, typer.Option(help="Number of read and write queues. Default: 16.")] = None,
    read_queues: Annotated[int | None, typer.Option(help="Number of queues that consumers read.")] = None,
    write_queues: Annotated[int | None, typer.Option(help="Number of queues that producers write.")] = None,
    priorities: Annotated[
        int | None,
        typer.Option(
            metavar="N", help="Give the topic the priority levels 0 to N-1, with one queue per level."
        ),
    ] = None,
    perm: Annotated[
        str | None, typer.Option(help="Topic permissions: letters of RWX, or 0 to 7. Default: RW.")
    ] = None,
    order: Annotated[
        bool | None, typer.Option(help="RocketMQ's global ordering flag. Stored but ignored.")
    ] = None,
    filter_type: Annotated[
        str | None, typer.Option(help="Tag mode of the topic: SINGLE_TAG or MULTI_TAG.")
    ] = None,
    attributes: Annotated[
        list[str] | None,
        typer.Option(
            metavar="+NAME=VALUE|-NAME",
            help="Set or remove a topic attribute, such as +message.type=FIFO. Only the type PRIORITY has an effect.",
        ),
    ] = None,
    unique_for: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION|off", help="Accept each unique_key only once within this time, such as 30d."
        ),
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Update or delete a topic even if that strands unread messages.")
    ] = False,
    retry_queues: Annotated[
        int | None, typer.Option(help="Number of queues in the group's retry topic. Default: 1.")
    ] = None,
    retry_max_times: Annotated[
        int | None,
        typer.Option(help="Retries before a message is dead-lettered. Default: 16, or unlimited if orderly."),
    ] = None,
    consume_enable: Annotated[bool | None, typer.Option(help="Allow the group to consume.")] = None,
    broadcast_enable: Annotated[bool | None, typer.Option(help="Allow broadcasting consumption.")] = None,
    from_min_enable: Annotated[
        bool | None, typer.Option(help="Allow the group to start from the first message.")
    ] = None,
    orderly: Annotated[
        bool | None, typer.Option(help="Consume in queue order unless `consume` overrides it.")
    ] = None,
    consume_timeout: Annotated[
        int | None, typer.Option(help="Time limit for one listener call, in minutes. Default: 15.")
    ] = None,
    retry_policy: Annotated[
        str | None, typer.Option(metavar="JSON", help="Retry policy of POP clients. Stored but ignored.")
    ] = None,
    broker_id: Annotated[
        int | None,
        typer.Option(min=0, help="Replica that `consume --replica auto` reads. Default: 0, the master."),
    ] = None,
    which_broker_when_consume_slowly: Annotated[
        int | None,
        typer.Option(min=0, help="Replica to read instead when the group lags far behind. Default: 1."),
    ] = None,
    schema: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            help="Schema for body-schema. JSON: Spark DDL or JSON Schema. Avro: an .avsc file. Protobuf: a descriptor set.",
        ),
    ] = None,
    format: Annotated[BodyFormat | None, typer.Option(help="Encoding of the bodies. Default: json.")] = None,
    message: Annotated[
        str | None, typer.Option(metavar="TYPE", help="Protobuf message type, if the schema has several.")
    ] = None,
    time_zone: Annotated[
        str | None,
        typer.Option(
            metavar="ZONE",
            help="Zone of JSON timestamps without an offset, such as Asia/Shanghai or UTC. Such times need it.",
        ),
    ] = None,
    epoch_unit: Annotated[
        EpochUnit | None, typer.Option(help="Unit of JSON timestamps that are numbers. Default: seconds.")
    ] = None,
    charset: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Character set of JSON bodies: utf-8 (default), gbk, iso-8859-1 or windows-1252.",
        ),
    ] = None,
    unquoted_keys: Annotated[
        bool | None, typer.Option(help="Accept the unquoted numeric keys that fastjson writes.")
    ] = None,
    quoted_numbers: Annotated[
        bool | None,
        typer.Option(help="Accept a plain number in quotes in an integer or floating-point field."),
    ] = None,
    allow_rounding: Annotated[
        bool | None,
        typer.Option(help="Round numbers and timestamps to fit their column, instead of setting body_error."),
    ] = None,
    framing: Annotated[
        Framing | None, typer.Option(help="Schema registry whose header precedes each body.")
    ] = None,
    registry_id: Annotated[
        int | None, typer.Option(metavar="ID", help="Id of this schema version in the schema registry.")
    ] = None,
    sample: Annotated[
        int | None,
        typer.Option(metavar="N", help="Number of recent messages that infer-schema reads. Default: 1,000."),
    ] = None,
    out: Annotated[
        str | None, typer.Option(metavar="FILE", help="Write the inferred schema to this local file.")
    ] = None,
    output: Annotated[Output, typer.Option(help="Output format of list and list-groups.")] = Output.table,
) -> OperationResult:
    """Manage topics, consumer groups and the schemas of message bodies."""
    topic_options = _given(
        queues=queues,
        read_queues=read_queues,
        write_queues=write_queues,
        priorities=priorities,
        perm=perm,
        order=order,
        filter_type=filter_type,
        attributes=attributes or None,
        unique_for=unique_for,
    )
    group_options = _given(
        retry_queues=retry_queues,
        retry_max_times=retry_max_times,
        consume_enable=consume_enable,
        broadcast_enable=broadcast_enable,
        from_min_enable=from_min_enable,
        orderly=orderly,
        consume_timeout=consume_timeout,
        retry_policy=retry_policy,
        broker_id=broker_id,
        which_broker_when_consume_slowly=which_broker_when_consume_slowly,
    )
    _expect_applicable(topic_options, action, TopicsAction.create, TopicsAction.update)
    _expect_applicable(_given(force=force or None), action, TopicsAction.update, TopicsAction.delete)
    _expect_applicable(group_options, action, TopicsAction.create_group, TopicsAction.update_group)
    schema_options = _given(
        format=format,
        message=message,
        unquoted_keys=unquoted_keys,
        quoted_numbers=quoted_numbers,
        allow_rounding=allow_rounding,
        framing=framing,
        registry_id=registry_id,
    )
    text_options = _given(time_zone=time_zone, epoch_unit=epoch_unit, charset=charset)
    _expect_applicable(_given(schema=schema, **schema_options), action, TopicsAction.body_schema)
    _expect_applicable(text_options, action, TopicsAction.body_schema, TopicsAction.infer_schema)
    _expect_applicable(_given(sample=sample, out=out), action, TopicsAction.infer_schema)
    if action in (TopicsAction.list, TopicsAction.list_groups):
        return _list(run, action, name, output)
    name = _required_name(action, name)
    match action:
        case TopicsAction.create:
            return operation.create_topic(run, name, **topic_options)
        case TopicsAction.update:
            return operation.update_topic(run, name, force=force, **topic_options)
        case TopicsAction.delete:
            return operation.delete_topic(run, name, force=force)
        case TopicsAction.body_schema:
            return schemas.set_body_schema(run, name, _schema(run, schema), **schema_options, **text_options)
        case TopicsAction.infer_schema:
            return _infer_schema(run, name, out, _given(sample=sample, **text_options))
        case TopicsAction.delete_body_schema:
            return schemas.delete_body_schema(run, name)
        case _:
            return _change_group(run, action, name, group_options)


def _change_group(run: Run, action: TopicsAction, name: str, options: Mapping[str, Any]) -> OperationResult:
    match action:
        case TopicsAction.create_group:
            return operation.create_group(run, name, **options)
        case TopicsAction.update_group:
            return operation.update_group(run, name, **options)
        case _:
            return operation.delete_group(run, name)


def _list(run: Run, action: TopicsAction, name: str | None, output: Output) -> OperationResult:
    if name:
        raise BadInput(f"topics {action} takes no name, found {name!r}; omit it.", code="CONFLICTING_OPTIONS")
    return _list_topics(run, output) if action == TopicsAction.list else _list_groups(run, output)


def _required_name(action: TopicsAction, name: str | None) -> str:
    if not name:
        kind = "group" if action.endswith("-group") else "topic"
        raise BadInput(f"{action} needs the name of a {kind}: `topics {action} NAME`.", code="MISSING_OPTION")
    return name


def _schema(run: Run, file: str | None) -> bytes:
    if file is None:
        raise BadInput(
            "body-schema needs --schema FILE. To see recorded schemas, query the table body_schemas.",
            code="MISSING_OPTION",
        )
    path = local_path(file)
    try:
        return read_bytes(run.spark, file) if path is None else Path(path).read_bytes()
    except OSError as failure:
        raise BadInput(
            f"Cannot read the --schema file: {with_period(failure)}", code="PATH_NOT_FOUND"
        ) from failure


def _infer_schema(run: Run, topic: str, out: str | None, options: Mapping[str, Any]) -> InferSchemaResult:
    file = None if out is None else expect_out_file(out)
    result = infer_schema(run, topic, **options)
    if file is not None:
        file.write_text(f"{result.schema}\n", encoding="utf-8")
    return result


def _list_topics(run: Run, output: Output) -> operation.ListTopicsResult:
    result = operation.list_topics(run)
    list_topics(result.configs, run.store.settings, output, run.quiet)
    if line := describe_ignored({config.topic: config.without_effect for config in result.configs}):
        run.info(line)
    return result


def _list_groups(run: Run, output: Output) -> operation.ListGroupsResult:
    result = operation.list_groups(run)
    list_groups(result.configs, output, run.quiet)
    if line := describe_ignored({config.group: config.without_effect for config in result.configs}):
        run.info(line)
    return result


def _given(**options: Any) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}


def _expect_applicable(options: Mapping[str, Any], action: TopicsAction, *accepting: TopicsAction) -> None:
    if options and action not in accepting:
        flags = ", ".join(f"--{option.replace('_', '-')}" for option in options)
        verb = "do" if len(accepting) > 1 else "does"
        raise BadInput(
            f"{action} does not accept {flags}; only {' and '.join(accepting)} {verb}.",
            code="CONFLICTING_OPTIONS",
        )


if __name__ == "__main__":
    main(topics)
