"""Consumer groups: RocketMQ's SubscriptionGroupConfig (docs/rocketmq/store.md 7.4 and 7.5)."""

import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any

from commitlake.pipelines.errors import BadInput, as_sentence
from commitlake.pipelines.formatting import nearest
from commitlake.pipelines.storage.encodings.offset_changes import Cause
from commitlake.pipelines.storage.metadata.topics import (
    difference,
    expect_few_retry_queues,
    plan_retry_topics,
    read_topics,
)
from commitlake.pipelines.storage.rocketmq.names import (
    DEFAULT_GROUPS,
    FIRST_GROUPS,
    RESERVED_GROUP_PREFIX,
    group_name_violation,
    retry_topic,
)
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.groups import FIRST_GENERATION
from commitlake.schemas import OFFSET_HISTORY, SUBSCRIPTION_GROUPS

QueueOfGroup = tuple[str, str, int]

# Columns that no job reads. They are stored so that an export to a broker preserves them.
IGNORED_COLUMNS = (
    "group_retry_policy",
    "notify_consumer_ids_changed_enable",
    "group_sys_flag",
)
DEFAULT_RETRY_MAX_TIMES = 16
# The attribute of a group whose `retry_max_times` was explicitly set to the default value.
RETRY_LIMIT_IS_SET = "commitlake.retry.max.times.set"
# Followed by a topic, the attribute that records who has set the group's filter there, and whether it is confirmed.
FILTER_NOTE = "commitlake.filter."
# Followed by a topic, the attribute with the `max_age` of the group's latest run there.
MAX_AGE_MS = "commitlake.max.age.ms."


@dataclass(frozen=True)
class SubscriptionGroupConfig:
    """A row of `subscription_groups`, with RocketMQ's defaults."""

    group: str
    retry_queue_nums: int = 1
    retry_max_times: int = DEFAULT_RETRY_MAX_TIMES
    consume_enable: bool = True
    consume_from_min_enable: bool = True
    consume_broadcast_enable: bool = True
    consume_message_orderly: bool = False
    group_retry_policy: str = '{"type":"CUSTOMIZED"}'
    broker_id: int = 0
    which_broker_when_consume_slowly: int = 1
    notify_consumer_ids_changed_enable: bool = True
    group_sys_flag: int = 0
    consume_timeout_minute: int = 15
    attributes: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def of_row(cls, row: Mapping[str, Any]) -> SubscriptionGroupConfig:
        """Build a configuration from a table row, using defaults for NULL columns."""
        known = {one.name for one in fields(cls)}
        return cls(**{name: value for name, value in row.items() if name in known and value is not None})

    @property
    def has_retry_limit(self) -> bool:
        """Whether `retry_max_times` is known to have been set, in which case it also limits orderly consumption."""
        return self.retry_max_times != DEFAULT_RETRY_MAX_TIMES or RETRY_LIMIT_IS_SET in self.attributes

    def with_options(self, options: Mapping[str, Any]) -> SubscriptionGroupConfig:
        """Set the columns that a user has given, and record it if they include the default retry limit."""
        config = replace(self, **options)
        if options.get("retry_max_times") != DEFAULT_RETRY_MAX_TIMES:
            return config
        return replace(config, attributes={**config.attributes, RETRY_LIMIT_IS_SET: "true"})

    @property
    def broker_attributes(self) -> dict[str, str]:
        """The attributes that RocketMQ defines."""
        own = (RETRY_LIMIT_IS_SET, FIRST_GENERATION, FILTER_NOTE, MAX_AGE_MS)
        return {name: value for name, value in self.attributes.items() if not name.startswith(own)}

    def first_generation(self, topic: str) -> int:
        """Return the generation in which a queue without an offset starts. No earlier subscription has used it."""
        return int(self.attributes.get(FIRST_GENERATION + topic, 0))

    def with_generations_of(self, earlier: SubscriptionGroupConfig) -> SubscriptionGroupConfig:
        """Keep the `first_generation` of each topic from the configuration that this one replaces."""
        kept = {
            name: value for name, value in earlier.attributes.items() if name.startswith(FIRST_GENERATION)
        }
        return replace(self, attributes={**self.attributes, **kept})

    @property
    def without_effect(self) -> list[str]:
        """The names of the group's options that are stored for RocketMQ but that commitlake ignores.

        The retry policy is one of them, because RocketMQ applies it only to POP consumers. Other consumers' retries
        follow the delay levels (docs/rocketmq/delay-retry-transaction.md 4.6).
        """
        default = SubscriptionGroupConfig(self.group)
        columns = [name for name in IGNORED_COLUMNS if getattr(self, name) != getattr(default, name)]
        return columns + sorted(self.broker_attributes)


Groups = Mapping[str, SubscriptionGroupConfig]


def read_groups(snapshot: Snapshot) -> Groups:
    """Return all consumer groups by name."""
    return {
        row.group: SubscriptionGroupConfig.of_row(row.asDict()) for row in snapshot.rows(SUBSCRIPTION_GROUPS)
    }


def groups_or_defaults(snapshot: Snapshot, names: Collection[str]) -> Groups:
    """Return the named groups. A missing one has the defaults, and continues the generations that it has used.

    Deleting a group keeps its skips, failures and finished calls, which would apply again in an earlier generation.
    """
    groups = read_groups(snapshot)
    missing = {name: dict[str, str]() for name in names if name not in groups}
    for row in sorted(snapshot.rows(OFFSET_HISTORY) if missing else (), key=lambda row: row.generation):
        if row.group in missing and row.cause == Cause.UNSUBSCRIBE:
            missing[row.group][FIRST_GENERATION + row.topic] = str(row.generation + 1)
    return {
        name: groups.get(name) or SubscriptionGroupConfig(name, attributes=missing[name]) for name in names
    }


def read_first_generation(snapshot: Snapshot, name: str, topic: str) -> int:
    """Return the `first_generation` of a group, which need not exist."""
    return groups_or_defaults(snapshot, [name])[name].first_generation(topic)


def plan_create_group(snapshot: Snapshot, config: SubscriptionGroupConfig) -> Plan:
    """Plan creating a consumer group. The plan is empty if an identical group exists."""
    config = config.with_generations_of(groups_or_defaults(snapshot, [config.group])[config.group])
    return _with_retry_queues(
        snapshot,
        config.group,
        _plan_groups(snapshot, lambda groups: with_group_created(groups, config)),
        config.retry_queue_nums,
    )


def plan_update_group(snapshot: Snapshot, name: str, changes: Mapping[str, Any]) -> Plan:
    """Plan updating the group's columns named in `changes`."""
    plan = _plan_groups(snapshot, lambda groups: with_group_updated(groups, name, changes))
    return _with_retry_queues(snapshot, name, plan, changes.get("retry_queue_nums", 0))


def _with_retry_queues(snapshot: Snapshot, name: str, plan: Plan, queues: int) -> Plan:
    """Prepend to `plan` the writes that grow the group's existing retry topic to `queues` queues."""
    expect_few_retry_queues(name, queues, snapshot.store.settings)
    if queues <= 0 or retry_topic(name) not in read_topics(snapshot):
        return plan
    raised = plan_retry_topics(snapshot, name, queues)
    return Plan((*raised.writes, *plan.writes), {"topics": int(bool(raised.writes or plan.writes))})


def plan_first_generation(snapshot: Snapshot, name: str, topic: str, above: int) -> Plan:
    """Plan to raise a group's `first_generation` of a topic above its own value and above another. Skips a missing group."""
    if (group := read_groups(snapshot).get(name)) is None:
        return Plan()
    first = {FIRST_GENERATION + topic: str(max(group.first_generation(topic), above) + 1)}
    changed = replace(group, attributes={**group.attributes, **first})
    return _plan_groups(snapshot, lambda groups: {**groups, name: changed})


def plan_delete_group(snapshot: Snapshot, name: str) -> Plan:
    """Plan deleting a group's configuration. Its offsets stay, so a recreated group resumes from them."""
    return _plan_groups(snapshot, lambda groups: with_group_deleted(groups, name))


def plan_first_groups(snapshot: Snapshot) -> Plan:
    """Plan creating a new store's system groups. The plan is empty if `subscription_groups` has ever been written."""
    if snapshot.transaction_version(SUBSCRIPTION_GROUPS) >= 0:
        return Plan()
    return _plan_groups(snapshot, lambda _: {name: SubscriptionGroupConfig(name) for name in FIRST_GROUPS})


def _plan_groups(snapshot: Snapshot, change: Callable[[Groups], Groups]) -> Plan:
    """Plan rewriting `subscription_groups` with the configurations that `change` returns for the current ones.

    The plan's result key `topics`, named after the command, is 1 if anything changes, otherwise 0.
    """
    before = read_groups(snapshot)
    writes = write_if_changed(snapshot, SUBSCRIPTION_GROUPS, before, change(before))
    return Plan(writes, {"topics": len(writes)})


def with_group_created(groups: Groups, config: SubscriptionGroupConfig) -> Groups:
    _check_group(config)
    old = groups.get(config.group, config)
    # The same retry limit is no difference, whether or not it was explicit.
    found, wanted = (replace(each, attributes=each.broker_attributes) for each in (old, config))
    if found != wanted:
        raise BadInput(
            f"Group {config.group} exists with {difference(found, wanted)}; use update-group to change it.",
            code="GROUP_EXISTS",
        )
    return {**groups, config.group: replace(config, attributes={**old.attributes, **config.attributes})}


def with_group_updated(groups: Groups, name: str, changes: Mapping[str, Any]) -> Groups:
    if name not in groups:
        raise BadInput(
            f"There is no group {name!r}{nearest(name, groups) or '; create it first.'}",
            code="GROUP_NOT_FOUND",
        )
    new = groups[name].with_options(changes)
    _check_group(new)
    return {**groups, name: new}


def with_group_deleted(groups: Groups, name: str) -> Groups:
    if name in FIRST_GROUPS:
        raise BadInput(f"Group {name} is a system group and cannot be deleted.", code="INVALID_GROUP")
    return {other: config for other, config in groups.items() if other != name}


def _check_group(config: SubscriptionGroupConfig) -> None:
    name = config.group
    violation = group_name_violation(name)
    if violation is None and name.startswith(RESERVED_GROUP_PREFIX) and name not in FIRST_GROUPS:
        violation = (
            f"group {name} starts with the reserved prefix {RESERVED_GROUP_PREFIX}; choose another name"
        )
    if violation is None and name in DEFAULT_GROUPS:
        violation = f"group {name} is a client's default name; choose another name"
    for column, at_least in (
        ("retry_queue_nums", 0),
        ("retry_max_times", 0),
        ("broker_id", 0),
        ("which_broker_when_consume_slowly", 0),
        ("consume_timeout_minute", 1),
    ):
        if violation is None and not at_least <= getattr(config, column) <= INT_MAX:
            violation = f"group {name} has {column} {getattr(config, column)}; expected {at_least} or more"
    if violation is None and not _is_retry_policy(config.group_retry_policy):
        violation = (
            f"group {name} has retry policy {config.group_retry_policy!r}; "
            'expected JSON with "type" CUSTOMIZED or EXPONENTIAL'
        )
    if violation is not None:
        raise BadInput(as_sentence(violation), code="INVALID_GROUP")


def _is_retry_policy(text: str) -> bool:
    try:
        policy = json.loads(text)
    except ValueError, RecursionError:
        return False
    return isinstance(policy, dict) and policy.get("type") in ("CUSTOMIZED", "EXPONENTIAL")
