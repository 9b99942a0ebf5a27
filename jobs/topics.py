"""The `topics` command."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.listings import list_groups, list_topics
from commitlake.jobs.launch.output import Output
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.metadata import operation
from commitlake.pipelines.metadata.ignored import describe_ignored
from commitlake.pipelines.store.result import OperationResult


class TopicsAction(StrEnum):
    create = "create"
    update = "update"
    delete = "delete"
    list = "list"
    create_group = "create-group"
    update_group = "update-group"
    delete_group = "delete-group"
    list_groups = "list-groups"


@job
def topics(
    run: Run,
    action: Annotated[TopicsAction, typer.Argument(help="Action to perform.", show_choices=True)],
    name: Annotated[str | None, typer.Argument(help="Name of the topic or group.")] = None,
    queues: Annotated[int | None, typer.Option(help="Number of read and write queues. Default: 16.")] = None,
    read_queues: Annotated[int | None, typer.Option(help="Number of queues that consumers read.")] = None,
    write_queues: Annotated[int | None, typer.Option(help="Number of queues that producers write.")] = None,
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
            help="Set or remove a topic attribute, such as +message.type=FIFO. Stored but ignored.",
        ),
    ] = None,
    retry_queues: Annotated[
        int | None, typer.Option(help="Number of queues in the group's retry topic. Default: 1.")
    ] = None,
    retry_max_times: Annotated[
        int | None, typer.Option(help="Retries before a message is dead-lettered. Default: 16.")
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
    output: Annotated[Output, typer.Option(help="Output format of list and list-groups.")] = Output.table,
) -> OperationResult:
    """Create, update, delete and list topics and consumer groups."""
    topic_options = _given(
        queues=queues,
        read_queues=read_queues,
        write_queues=write_queues,
        perm=perm,
        order=order,
        filter_type=filter_type,
        attributes=attributes or None,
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
    _expect_applicable(group_options, action, TopicsAction.create_group, TopicsAction.update_group)
    if action in (TopicsAction.list, TopicsAction.list_groups):
        if name:
            raise BadInput(f"{action} takes no name, found {name}", code="CONFLICTING_OPTIONS")
        return _list_topics(run, output) if action == TopicsAction.list else _list_groups(run, output)
    if not name:
        kind = "group" if action.endswith("-group") else "topic"
        raise BadInput(f"{action} needs the name of a {kind}: topics {action} NAME", code="MISSING_OPTION")
    match action:
        case TopicsAction.create:
            return operation.create_topic(run, name, **topic_options)
        case TopicsAction.update:
            return operation.update_topic(run, name, **topic_options)
        case TopicsAction.delete:
            return operation.delete_topic(run, name)
        case TopicsAction.create_group:
            return operation.create_group(run, name, **group_options)
        case TopicsAction.update_group:
            return operation.update_group(run, name, **group_options)
        case _:
            return operation.delete_group(run, name)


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
        raise BadInput(
            f"{action} does not accept {flags}; only {' and '.join(accepting)} do", code="CONFLICTING_OPTIONS"
        )


if __name__ == "__main__":
    main(topics)
