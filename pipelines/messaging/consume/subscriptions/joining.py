"""Resolve the group and subscriptions of a consumer run, and create them if they are new."""

import shlex
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.consume.options import SubscriptionOptions
from commitlake.pipelines.messaging.consume.subscriptions.classes import find_class_filter
from commitlake.pipelines.messaging.consume.subscriptions.filter_checks import expect_not_sql92
from commitlake.pipelines.messaging.consume.subscriptions.filter_notes import (
    FilterNote,
    Setter,
    plan_noted_subscribe,
)
from commitlake.pipelines.messaging.consume.subscriptions.stored import (
    CLASS,
    TAG,
    Subscription,
    expect_subscription,
    stored_subscription,
    subscriptions_of,
)
from commitlake.pipelines.messaging.retry.send_back import expect_retries_writable, group_config, plan_group
from commitlake.pipelines.reading.filter.class_filters import ClassFilter
from commitlake.pipelines.reading.query.queues import expect_topic
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig, read_groups
from commitlake.pipelines.storage.metadata.permissions import expect_readable
from commitlake.pipelines.storage.rocketmq.names import retry_topic
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.role import is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot

# All groups are rows of the same tables, so those of one process join one at a time instead of conflicting.
JOINING = threading.RLock()


@dataclass(frozen=True)
class GroupMembership:
    """The group and subscriptions of a run. Nothing is written until `commit`.

    Attributes:
        new_subscription: The subscription that the run's options define, if any.
        replaced: The stored subscription that `new_subscription` replaces, if any.
    """

    group: SubscriptionGroupConfig
    subscriptions: Sequence[Subscription]
    new_subscription: Subscription | None
    class_filters: Mapping[Subscription, ClassFilter]
    replaced: Subscription | None = None

    @property
    def topics(self) -> list[str]:
        return [each.topic for each in self.subscriptions]

    @property
    def changes_filter(self) -> bool:
        """Whether `commit` would replace a stored filter with another."""
        new, old = self.new_subscription, self.replaced
        return new is not None and old is not None and not old.has_filter_of(new)

    @property
    def has_new_filter(self) -> bool:
        """Whether `commit` would store a topic's first filter, or replace it with another."""
        return self.changes_filter or (self.new_subscription is not None and self.replaced is None)

    def commit(self, context: JobContext, is_confirmed: bool = False) -> None:
        """Store the group and subscription if they are new. Does nothing on a slave, whose metadata is the master's.

        Args:
            is_confirmed: See `FilterNote`.
        """
        if is_slave(context.store.snapshot()):
            return
        with JOINING:
            if self.group.group not in read_groups(context.store.snapshot()):
                context.commit(lambda snapshot: plan_group(snapshot, self.group.group))
            if self.new_subscription is not None:
                note = FilterNote(Setter.consumer, is_confirmed)
                context.commit(lambda snapshot: self._plan_subscription(snapshot, note))

    def _plan_subscription(self, snapshot: Snapshot, note: FilterNote) -> Plan:
        """A subscription that another job has stored since `join` is newer, and stays."""
        new = self.new_subscription
        assert new is not None
        is_current = stored_subscription(snapshot, new.group, new.topic) in (None, self.replaced)
        return plan_noted_subscribe(snapshot, new, note) if is_current else Plan()


def join(
    snapshot: Snapshot, group: str, options: SubscriptionOptions, is_broadcasting: bool, now_ms: int
) -> GroupMembership:
    """Work out what a group will consume: the topic and filter in `options`, or else its stored subscriptions.

    Raises:
        BadInput: If the group cannot be created or may not consume in this mode, if the subscription is invalid, or if
            permissions deny reading the topics or writing retries.
    """
    config = _enabled_group(snapshot, group, is_broadcasting)
    subscriptions = subscriptions_of(snapshot, group, options.topic)
    new = replaced = None
    if options.topic is not None:
        expect_topic(snapshot, options.topic)
        if options.filter is not None or not subscriptions:
            new = new_subscription(snapshot, group, options, now_ms)
            replaced, subscriptions = next(iter(subscriptions), None), [new]
    elif not subscriptions:
        raise BadInput(
            f"Group {group!r} has no subscription. Pass --topic, or run `subscribe` first.",
            code="SUBSCRIPTION_NOT_FOUND",
        )
    topics = [each.topic for each in subscriptions]
    if is_broadcasting:
        expect_readable(snapshot, topics)
    else:
        expect_readable(snapshot, [*topics, retry_topic(group)])
        expect_retries_writable(snapshot, config)
    filters = {
        each: find_class_filter(snapshot, group, each.topic, each.expression)
        for each in subscriptions
        if each.expression_type == CLASS
    }
    return GroupMembership(config, subscriptions, new, filters, replaced)


def requested_subscription(group: str, options: SubscriptionOptions, now_ms: int = 0) -> Subscription:
    """Return the subscription that options with a topic define, without validating it."""
    assert options.topic is not None
    expression = "*" if options.filter is None else options.filter
    return Subscription(group, options.topic, (options.filter_type or TAG).upper(), expression, now_ms)


def new_subscription(
    snapshot: Snapshot, group: str, options: SubscriptionOptions, now_ms: int
) -> Subscription:
    """Return the subscription that options with a topic define. Raises BadInput if its filter is invalid."""
    new = requested_subscription(group, options, now_ms)
    expect_subscription(new, snapshot.store.settings)
    if not options.filter_type:
        expect_not_sql92(snapshot, new)
    return new


def _enabled_group(snapshot: Snapshot, group: str, is_broadcasting: bool) -> SubscriptionGroupConfig:
    config = group_config(snapshot, group)
    if is_broadcasting and not config.consume_broadcast_enable:
        raise BadInput(
            f"Broadcasting is disabled for group {group}. Enable it with `topics update-group {shlex.quote(group)} "
            "--broadcast-enable`.",
            code="BROADCAST_DISABLED",
        )
    return config
