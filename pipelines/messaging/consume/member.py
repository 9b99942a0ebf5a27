"""A consumer as a member of its group: the subscriptions that it stores, and those that it follows."""

import os
import shlex
from collections.abc import Iterator
from functools import cached_property, partial

from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.offsets.awaited import record_start
from commitlake.pipelines.messaging.consume.offsets.committed import plan_record_filter
from commitlake.pipelines.messaging.consume.options import RunLimits, StartOptions, SubscriptionOptions
from commitlake.pipelines.messaging.consume.queues.assignment import retry_topics_of
from commitlake.pipelines.messaging.consume.subscriptions.filter_checks import (
    TagCheck,
    filter_required,
    other_filter_warning,
)
from commitlake.pipelines.messaging.consume.subscriptions.filter_notes import Setter, plan_confirm, read_note
from commitlake.pipelines.messaging.consume.subscriptions.joining import (
    JOINING,
    GroupMembership,
    join,
    new_subscription,
    requested_subscription,
)
from commitlake.pipelines.messaging.consume.subscriptions.stored import (
    Selection,
    Subscription,
    stored_subscription,
    subscriptions_of,
)
from commitlake.pipelines.messaging.retry.send_back import group_config
from commitlake.pipelines.reading.filter.tags import ALL
from commitlake.pipelines.reading.query.queues import expect_topic
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.store.context import JobContext, resolve_time
from commitlake.pipelines.storage.store.role import is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot


class GroupMember:
    """A consumer stores its filter as it joins its group, and then follows the stored one, which `subscribe` may change.

    A consumer that names a topic but no filter is refused if another consumer has stored one. It follows any other filter.

    Attributes:
        wanted: The filter that the consumer stores as it joins, if any.
        has_joined: Whether `join` has stored the group and its subscription, which it cannot do on a slave.

    Raises:
        BadInput: If the arguments contradict each other.
    """

    def __init__(self, context: JobContext, arguments: ConsumerArguments) -> None:
        self.context = context
        self.arguments = arguments
        self.group = arguments.group
        self.client = arguments.client_options()
        self.options = options = SubscriptionOptions(arguments.topic, arguments.filter_type, arguments.filter)
        self.limits = RunLimits(arguments.max_messages, arguments.max_bytes, arguments.max_seconds)
        arguments.expect_no_conflict()
        self.offsets_file = None if arguments.offsets_file is None else os.fspath(arguments.offsets_file)
        self.has_joined = self._has_subscribed = self._has_followed_filter = False
        self.wanted = None if options.filter is None else requested_subscription(self.group, options)
        self.tags = TagCheck(self.wanted, is_as_written=options.filter_type is not None)

    @property
    def is_stored(self) -> bool:
        """Whether `join` or `subscribe` has stored the group and its subscription."""
        return self.has_joined or self._has_subscribed

    def start_options(self, group: SubscriptionGroupConfig) -> StartOptions:
        return self.arguments.start_options(group, self._timestamp_ms)

    def subscribe(self, precedes_topic: bool) -> None:
        """Store the subscription and start position of a group that cannot read yet, so that it has a backlog.

        Unlike `join`, it never replaces a stored filter.

        Args:
            precedes_topic: The consumer has waited for its topic to be created.
        """
        context, snapshot = self.context, self.context.store.snapshot()
        config, topic, new = group_config(snapshot, self.group), self.options.topic, None
        if not (subscriptions := subscriptions_of(snapshot, self.group, topic)) and topic is not None:
            new = new_subscription(snapshot, self.group, self.options, context.now_ms)
            subscriptions = [new]
        start = self.start_options(config)
        if new is not None and not precedes_topic:
            expect_topic(snapshot, new.topic)
        GroupMembership(config, subscriptions, new, {}).commit(context)
        for each in subscriptions:
            record_start(context, each, start, self.client.offsets_id, self.offsets_file, precedes_topic)
        self._has_subscribed = not is_slave(snapshot)

    def membership(self, snapshot: Snapshot) -> GroupMembership:
        """Begin a poll. See `joining.join`, and `TagCheck` for a new filter."""
        options = SubscriptionOptions(self.options.topic)
        if not self.has_joined:
            options = self._joining_options(snapshot)
            self.wanted = None if options.filter is None else requested_subscription(self.group, options)
        membership = join(snapshot, self.group, options, self.client.is_broadcasting, self.context.now_ms)
        self.tags.begin_poll(snapshot, membership.subscriptions)
        if membership.new_subscription is not None and membership.has_new_filter:
            self.tags.expect_intended(snapshot, membership.new_subscription)
        return membership

    def selections(
        self, snapshot: Snapshot, membership: GroupMembership, start: StartOptions
    ) -> Iterator[Selection]:
        for subscription in membership.subscriptions:
            topic = subscription.topic
            if topic not in read_topics(snapshot):
                self.context.warn_once(
                    f"Skipping topic {topic}, which has no configuration: it was deleted, never created, or imported "
                    f"without topics.json. Run `commitlake topics create {shlex.quote(topic)}` to make its queues readable."
                )
            retry_topics = retry_topics_of(snapshot, subscription.group, topic)
            replays_all_retries = start.ignores_offsets and topic == retry_topics[0]
            reads_all = self.client.is_broadcasting or replays_all_retries
            yield Selection(subscription, retry_topics, None if reads_all else topic)

    def join(self, snapshot: Snapshot, membership: GroupMembership) -> None:
        """Store the group and the filter, unless the consumer has joined already. See `GroupMembership.commit`."""
        if not self.has_joined:
            new = membership.new_subscription
            if new is not None and membership.changes_filter and not is_slave(snapshot):
                self.context.commit(partial(plan_record_filter, new=new, now_ms=self.context.now_ms))
            membership.commit(self.context, is_confirmed=new is not None and self.tags.is_confirmed(new))
            self.has_joined = not is_slave(snapshot)

    def leave(self) -> None:
        """Have the next `join` apply the consumer's filter again, because other instances replace it."""
        self.has_joined = False

    def record_confirmed(self) -> None:
        """Spare later runs the check of the tags that this poll has found."""
        if not self.has_joined:
            return
        for subscription in self.tags.unrecorded():
            with JOINING:
                self.context.commit(partial(plan_confirm, subscription=subscription))

    def warn_if_replaced(self, snapshot: Snapshot, membership: GroupMembership) -> None:
        """Warn if a stored filter applies that neither the arguments nor `subscribe` account for."""
        if self.options.topic is None:
            return
        (used,), named = membership.subscriptions, requested_subscription(self.group, self.options)
        if used.has_filter_of(named) or (
            self.options.filter is None and read_note(snapshot, used).setter == Setter.subscribe
        ):
            return
        self.context.warn_once(other_filter_warning(snapshot.store.uri, used, named), key=f"{used} {named}")

    def expect_named(self, snapshot: Snapshot) -> None:
        """Raise BadInput if the arguments leave out a filter that a consumer has stored, and may not remove it."""
        stored = self._omitted(snapshot)
        if (
            stored
            and not self.arguments.omission_removes_filter
            and read_note(snapshot, stored).setter == Setter.consumer
        ):
            raise filter_required(stored)

    @cached_property
    def _timestamp_ms(self) -> int | None:
        return resolve_time(self.context, "--timestamp", self.arguments.timestamp)

    def _joining_options(self, snapshot: Snapshot) -> SubscriptionOptions:
        self.expect_named(snapshot)
        if (stored := self._omitted(snapshot)) is None:
            return self.options
        if read_note(snapshot, stored).setter == Setter.consumer:
            return SubscriptionOptions(stored.topic, filter=ALL)
        # Its listener expects filtered messages, so it must not remove a filter that replaces this one.
        self._has_followed_filter = True
        return self.options

    def _omitted(self, snapshot: Snapshot) -> Subscription | None:
        """Return the topic's stored filter if the consumer neither names a filter nor follows the stored one yet."""
        options = self.options
        if options.topic is None or options.filter is not None or self._has_followed_filter:
            return None
        stored = stored_subscription(snapshot, self.group, options.topic)
        return None if stored is None or stored.selects_all else stored
