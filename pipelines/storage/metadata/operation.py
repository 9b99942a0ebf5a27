"""Operations that create, update, delete and list topics and consumer groups."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.metadata.deleted_groups import deleted_groups, plan_retire_group
from commitlake.pipelines.storage.metadata.groups import (
    Groups,
    SubscriptionGroupConfig,
    plan_create_group,
    plan_update_group,
    read_groups,
)
from commitlake.pipelines.storage.metadata.ignored import describe_ignored
from commitlake.pipelines.storage.metadata.stranding import expect_no_orderly_group, expect_nothing_stranded
from commitlake.pipelines.storage.metadata.topic_warnings import (
    commit_topics,
    pending_warnings,
)
from commitlake.pipelines.storage.metadata.topics import (
    TopicConfig,
    Topics,
    altered_attributes,
    permission,
    plan_create_topic,
    plan_delete_topic,
    plan_update_topic,
    read_topics,
    with_topic_updated,
)
from commitlake.pipelines.storage.metadata.unique_windows import expect_retention_covers, parse_window_ms
from commitlake.pipelines.storage.rocketmq.names import is_system_topic
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.result import PYTHON_ONLY, OperationResult
from commitlake.pipelines.storage.store.role import expect_master, settings_now
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CONSUMER_OFFSETS


@dataclass(frozen=True)
class MetadataChangeResult(OperationResult):
    """The outcome of creating, updating or deleting a topic or consumer group.

    Attributes:
        topics: 1 if the topic or group changed, 0 if it was already in the requested state.
    """

    topics: int


@dataclass(frozen=True)
class ListTopicsResult(OperationResult):
    """The topics of a store.

    Attributes:
        topics: Number of topics.
        configs: Their configurations, sorted by name with system topics last.
    """

    topics: int
    configs: tuple[TopicConfig, ...] = field(metadata=PYTHON_ONLY)


@dataclass(frozen=True)
class ListGroupsResult(OperationResult):
    """The consumer groups of a store.

    Attributes:
        topics: Number of groups. Every action of the `topics` command reports its count under this key.
        configs: Their configurations, sorted by name.
    """

    topics: int
    configs: tuple[SubscriptionGroupConfig, ...] = field(metadata=PYTHON_ONLY)


def create_topic(
    context: JobContext,
    name: str,
    *,
    queues: int | None = None,
    read_queues: int | None = None,
    write_queues: int | None = None,
    priorities: int | None = None,
    perm: int | str | None = None,
    order: bool | None = None,
    filter_type: str | None = None,
    attributes: str | Sequence[str] = (),
    unique_for: str | timedelta | None = None,
) -> MetadataChangeResult:
    """Create a topic. Idempotent if it already exists with the same configuration.

    Args:
        name: Name of the topic.
        queues: Number of read and write queues. Default: 16.
        read_queues: Number of queues that consumers read. Overrides `queues`.
        write_queues: Number of queues that producers write. Overrides `queues`.
        priorities: Number of priority levels, which are numbered from 0. The topic gets RocketMQ's type `PRIORITY` and
            one queue per level, so omit the other queue options. It refuses sharding keys, selectors, explicit queues
            and orderly groups.
        perm: Permissions, as letters of `RWX` or a number from 0 to 7. Default: `RW`.
        order: RocketMQ's global ordering flag. Stored but ignored.
        filter_type: `SINGLE_TAG` (the default) or `MULTI_TAG`.
        attributes: RocketMQ attributes, each written `+name=value`. Only `+message.type=PRIORITY` has an effect.
        unique_for: Accept each `unique_key` only once within this time, such as "30d". It starts when a message arrives in
            the topic, and a delayed message also holds its key while it waits. "off" is the default.

    Raises:
        BadInput: If an argument is invalid, the topic exists with another configuration, the store's retention is
            shorter than `unique_for`, or the store is a slave.
    """
    columns = _topic_columns(queues, read_queues, write_queues, perm, order, filter_type)
    columns, attributes = _with_priorities(columns, _as_list(attributes), priorities)
    config = TopicConfig(name, **columns, attributes=altered_attributes(None, attributes))
    config = config.with_unique_for(0 if unique_for is None else parse_window_ms(unique_for))

    def plan(snapshot: Snapshot) -> Plan:
        creation = plan_create_topic(snapshot, config)
        expect_retention_covers({name: config.unique_for_ms}, settings_now(snapshot))
        return creation

    result = _change_topic(context, name, plan)
    if result.topics:
        for warning in pending_warnings(context.store.snapshot(), config):
            context.warn(warning)
    return result


def update_topic(
    context: JobContext,
    name: str,
    *,
    queues: int | None = None,
    read_queues: int | None = None,
    write_queues: int | None = None,
    priorities: int | None = None,
    perm: int | str | None = None,
    order: bool | None = None,
    filter_type: str | None = None,
    attributes: str | Sequence[str] = (),
    unique_for: str | timedelta | None = None,
    force: bool = False,
) -> MetadataChangeResult:
    """Change the given options of a topic.

    Warns if the change lets a key's new messages overtake its unread ones.

    The options are those of `create_topic`. In addition, `-name` in `attributes` removes an attribute. A new
    `unique_for` also applies to the keys of the messages that the topic already has. Stored messages stay in their
    queues if `priorities` changes. To remove the priorities, pass `attributes="-message.type"`.

    Args:
        force: Close queues that have unread or pending messages, move keys although an orderly group is behind, and add
            priorities although an orderly group subscribes.

    Raises:
        BadInput: If no option is given or one is invalid, the topic does not exist, the change needs `force`, or the
            store is a slave.
    """
    columns = _topic_columns(queues, read_queues, write_queues, perm, order, filter_type)
    columns, changes = _with_priorities(columns, _as_list(attributes), priorities)
    window_ms = None if unique_for is None else parse_window_ms(unique_for)
    if not columns and not changes and window_ms is None:
        raise BadInput(
            f"Nothing to update for topic {name}; give at least one option, such as --queues.",
            code="MISSING_OPTION",
        )

    def plan(snapshot: Snapshot) -> Plan:
        update = plan_update_topic(snapshot, name, columns, changes, window_ms)
        expect_retention_covers({name: window_ms or 0}, settings_now(snapshot))
        if not force:
            after = with_topic_updated(read_topics(snapshot), name, columns, changes, snapshot.store.settings)
            expect_no_orderly_group(snapshot, after[name])
            expect_nothing_stranded(snapshot, name, after[name])
        return update

    return _change_topic(context, name, plan)


def delete_topic(context: JobContext, name: str, *, force: bool = False) -> MetadataChangeResult:
    """Delete a topic's configuration, if it exists. Its messages stay in the log.

    Args:
        force: Delete it even if a group has unread messages in it, or scheduled or half messages are addressed to it.
            Creating the topic again makes them consumable.

    Raises:
        BadInput: If it is a system topic, the deletion needs `force`, or the store is a slave.
    """

    def plan(snapshot: Snapshot) -> Plan:
        deletion = plan_delete_topic(snapshot, name)
        if not force:
            expect_nothing_stranded(snapshot, name, None)
        return deletion

    return _commit(context, plan, f"topic {name!r} does not exist")


def list_topics(context: JobContext) -> ListTopicsResult:
    """List all topics, including system topics."""
    topics, settings = read_topics(context.store.snapshot()), context.store.settings
    names = sorted(topics, key=lambda name: (is_system_topic(name, settings), name))
    return ListTopicsResult(len(names), tuple(topics[name] for name in names))


def create_group(
    context: JobContext,
    name: str,
    *,
    retry_queues: int | None = None,
    retry_max_times: int | None = None,
    consume_enable: bool | None = None,
    broadcast_enable: bool | None = None,
    from_min_enable: bool | None = None,
    orderly: bool | None = None,
    consume_timeout: int | None = None,
    retry_policy: str | None = None,
    broker_id: int | None = None,
    which_broker_when_consume_slowly: int | None = None,
) -> MetadataChangeResult:
    """Create a consumer group. Idempotent if it already exists with the same configuration.

    Args:
        name: Name of the group.
        retry_queues: Number of queues in the group's retry topic. Default: 1.
        retry_max_times: Retries before a message is dead-lettered. Default: 16, or unlimited in orderly consumption.
        consume_enable: Allow the group to consume. Default: true.
        broadcast_enable: Allow broadcasting consumption. Default: true.
        from_min_enable: Allow the group to start from the first message. Default: true.
        orderly: Consume in queue order unless `consume` overrides it. Default: false.
        consume_timeout: Time limit for one listener call, in minutes. Default: 15.
        retry_policy: Retry policy of POP clients, as JSON. Stored but ignored.
        broker_id: Replica to read when `consume` chooses automatically. Default: 0, the master.
        which_broker_when_consume_slowly: Replica to read instead when the group lags far behind. Default: 1.

    Raises:
        BadInput: If an argument is invalid, the group exists with another configuration, or the store is a slave.
    """
    columns = _columns(
        SubscriptionGroupConfig(name),
        retry_queue_nums=retry_queues,
        retry_max_times=retry_max_times,
        consume_enable=consume_enable,
        consume_broadcast_enable=broadcast_enable,
        consume_from_min_enable=from_min_enable,
        consume_message_orderly=orderly,
        consume_timeout_minute=consume_timeout,
        group_retry_policy=retry_policy,
        broker_id=broker_id,
        which_broker_when_consume_slowly=which_broker_when_consume_slowly,
    )
    config = SubscriptionGroupConfig(name).with_options(columns)
    return _change_group(context, name, lambda snapshot: plan_create_group(snapshot, config))


def update_group(
    context: JobContext,
    name: str,
    *,
    retry_queues: int | None = None,
    retry_max_times: int | None = None,
    consume_enable: bool | None = None,
    broadcast_enable: bool | None = None,
    from_min_enable: bool | None = None,
    orderly: bool | None = None,
    consume_timeout: int | None = None,
    retry_policy: str | None = None,
    broker_id: int | None = None,
    which_broker_when_consume_slowly: int | None = None,
) -> MetadataChangeResult:
    """Change the given options of a consumer group. The options are those of `create_group`.

    Raises:
        BadInput: If no option is given or one is invalid, the group does not exist, or the store is a slave.
    """
    columns = _columns(
        SubscriptionGroupConfig(name),
        retry_queue_nums=retry_queues,
        retry_max_times=retry_max_times,
        consume_enable=consume_enable,
        consume_broadcast_enable=broadcast_enable,
        consume_from_min_enable=from_min_enable,
        consume_message_orderly=orderly,
        consume_timeout_minute=consume_timeout,
        group_retry_policy=retry_policy,
        broker_id=broker_id,
        which_broker_when_consume_slowly=which_broker_when_consume_slowly,
    )
    if not columns:
        raise BadInput(
            f"Nothing to update for group {name}; give at least one option, such as --retry-max-times.",
            code="MISSING_OPTION",
        )
    return _change_group(context, name, lambda snapshot: plan_update_group(snapshot, name, columns))


def delete_group(context: JobContext, name: str) -> MetadataChangeResult:
    """Delete a consumer group's configuration, if it exists.

    A deleted group has no lag. Its offsets, subscriptions and retries stay, so a recreated group resumes from them.

    Raises:
        BadInput: If it is a system group, or the store is a slave.
    """
    result = _commit(
        context, lambda snapshot: plan_retire_group(snapshot, name), f"group {name!r} does not exist"
    )
    snapshot = context.store.snapshot()
    if result.topics and snapshot.rows(CONSUMER_OFFSETS, group=name):
        context.info(f"the offsets of group {name} stay, so it resumes from them if it is created again")
        if name not in deleted_groups(snapshot):
            context.warn(
                f"group {name} still has lag, because the store was imported without subscriptionGroup.json and cannot "
                "tell which groups exist. Import that file, then delete the group again"
            )
    return result


def list_groups(context: JobContext) -> ListGroupsResult:
    """List all consumer groups, including system groups."""
    groups = read_groups(context.store.snapshot())
    return ListGroupsResult(len(groups), tuple(groups[name] for name in sorted(groups)))


def _change_topic(
    context: JobContext, name: str, planner: Callable[[Snapshot], Plan]
) -> MetadataChangeResult:
    expect_master(context.store.snapshot())
    result = MetadataChangeResult(commit_topics(context, planner)["topics"])
    if result.topics:
        _report_ignored(context, read_topics(context.store.snapshot()), name)
    else:
        context.info(f"topic {name} already has this configuration")
    return result


def _change_group(
    context: JobContext, name: str, planner: Callable[[Snapshot], Plan]
) -> MetadataChangeResult:
    result = _commit(context, planner, f"group {name} already has this configuration")
    if result.topics:
        _report_ignored(context, read_groups(context.store.snapshot()), name)
    return result


def _commit(
    context: JobContext, planner: Callable[[Snapshot], Plan], if_unchanged: str
) -> MetadataChangeResult:
    expect_master(context.store.snapshot())
    committed = context.commit(planner)
    if not committed.wrote:
        context.info(if_unchanged)
    return MetadataChangeResult(committed.result["topics"])


def _report_ignored(context: JobContext, configs: Topics | Groups, name: str) -> None:
    if name in configs and (line := describe_ignored({name: configs[name].without_effect})):
        context.info(line)


def _topic_columns(
    queues: int | None,
    read_queues: int | None,
    write_queues: int | None,
    perm: int | str | None,
    order: bool | None,
    filter_type: str | None,
) -> dict[str, Any]:
    return _columns(
        TopicConfig(""),
        read_queue_nums=queues if read_queues is None else read_queues,
        write_queue_nums=queues if write_queues is None else write_queues,
        perm=None if perm is None else permission(str(perm)),
        order=order,
        topic_filter_type=filter_type,
    )


def _with_priorities(
    columns: dict[str, Any], attributes: Sequence[str], levels: int | None
) -> tuple[dict[str, Any], Sequence[str]]:
    """Add the queues and the attribute that `priorities` stands for. Raises BadInput if other options set them too."""
    if levels is None:
        return columns, attributes
    if type(levels) is not int or levels < 1:
        raise BadInput(f"The number of priorities is {levels!r}; expected 1 or more.", code="INVALID_OPTION")
    queues = {"read_queue_nums": levels, "write_queue_nums": levels}
    if queues.keys() & columns.keys() or any("message.type" in change for change in attributes):
        raise BadInput(
            "--priorities sets the topic's queues and its attribute message.type. Omit --queues, --read-queues, "
            "--write-queues and that attribute.",
            code="CONFLICTING_OPTIONS",
        )
    return columns | queues, [*attributes, "+message.type=PRIORITY"]


def _columns(defaults: TopicConfig | SubscriptionGroupConfig, **values: Any) -> dict[str, Any]:
    """Return the options that the caller set (not None). Raises BadInput if one's type differs from that in `defaults`."""
    given = {column: value for column, value in values.items() if value is not None}
    for column, value in given.items():
        expected = type(getattr(defaults, column))
        if type(value) is not expected:
            raise BadInput(
                f"{column} is {value!r}; expected type {expected.__name__}.", code="INVALID_OPTION"
            )
    return given


def _as_list(attributes: str | Sequence[str]) -> Sequence[str]:
    return [attributes] if isinstance(attributes, str) else attributes
