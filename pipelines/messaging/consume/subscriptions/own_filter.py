"""The filter that a consumer applies, given its arguments and the stored subscriptions."""

from functools import partial

from commitlake.pipelines.messaging.consume.options import SubscriptionOptions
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
    requested_subscription,
)
from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription, stored_subscription
from commitlake.pipelines.reading.filter.tags import ALL
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.snapshot import Snapshot


class OwnFilter:
    """A consumer stores its filter as it joins its group, and then follows the stored one, which `subscribe` may change.

    A consumer that names a topic but no filter is refused if another consumer has stored one. It follows any other filter.

    Args:
        omission_removes: Remove the other consumer's filter instead of refusing.

    Attributes:
        wanted: The filter that the consumer stores as it joins, if any.
    """

    def __init__(
        self, context: JobContext, group: str, options: SubscriptionOptions, omission_removes: bool
    ) -> None:
        self._context = context
        self._group = group
        self._options = options
        self._omission_removes = omission_removes
        self._has_followed_filter = False
        self.wanted = None if options.filter is None else requested_subscription(group, options)
        self.tags = TagCheck(self.wanted, is_as_written=options.filter_type is not None)

    def membership(self, snapshot: Snapshot, is_broadcasting: bool, has_joined: bool) -> GroupMembership:
        """Begin a poll. See `join`, and `expect_tags` for a new filter."""
        options = SubscriptionOptions(self._options.topic) if has_joined else self._joining_options(snapshot)
        if not has_joined:
            self.wanted = None if options.filter is None else requested_subscription(self._group, options)
        membership = join(snapshot, self._group, options, is_broadcasting, self._context.now_ms)
        self.tags.begin_poll(snapshot, membership.subscriptions)
        if membership.new_subscription is not None and membership.has_new_filter:
            self.tags.expect_intended(snapshot, membership.new_subscription)
        return membership

    def commit(self, membership: GroupMembership) -> None:
        """See `GroupMembership.commit`."""
        new = membership.new_subscription
        membership.commit(self._context, is_confirmed=new is not None and self.tags.is_confirmed(new))

    def record_confirmed(self) -> None:
        """Spare later runs the check of the tags that this poll has found."""
        for subscription in self.tags.unrecorded():
            with JOINING:
                self._context.commit(partial(plan_confirm, subscription=subscription))

    def warn_if_replaced(self, snapshot: Snapshot, membership: GroupMembership) -> None:
        """Warn if a stored filter applies that neither the arguments nor `subscribe` account for."""
        if self._options.topic is None:
            return
        (used,), named = membership.subscriptions, requested_subscription(self._group, self._options)
        if used.has_filter_of(named) or (
            self._options.filter is None and read_note(snapshot, used).setter == Setter.subscribe
        ):
            return
        self._context.warn_once(other_filter_warning(snapshot.store.uri, used, named), key=f"{used} {named}")

    def expect_named(self, snapshot: Snapshot) -> None:
        """Raise BadInput if the arguments leave out a filter that a consumer has stored, and may not remove it."""
        stored = self._omitted(snapshot)
        if stored and not self._omission_removes and read_note(snapshot, stored).setter == Setter.consumer:
            raise filter_required(stored)

    def _joining_options(self, snapshot: Snapshot) -> SubscriptionOptions:
        self.expect_named(snapshot)
        if (stored := self._omitted(snapshot)) is None:
            return self._options
        if read_note(snapshot, stored).setter == Setter.consumer:
            return SubscriptionOptions(stored.topic, filter=ALL)
        # Its listener expects filtered messages, so it must not remove a filter that replaces this one.
        self._has_followed_filter = True
        return self._options

    def _omitted(self, snapshot: Snapshot) -> Subscription | None:
        """Return the topic's stored filter if the consumer neither names a filter nor follows the stored one yet."""
        options = self._options
        if options.topic is None or options.filter is not None or self._has_followed_filter:
            return None
        stored = stored_subscription(snapshot, self._group, options.topic)
        return None if stored is None or stored.selects_all else stored
