"""Record who has set a stored filter, and whether its tags are confirmed, in an attribute of its group."""

from dataclasses import dataclass, replace
from enum import StrEnum

from commitlake.pipelines.messaging.consume.subscriptions.stored import (
    Subscription,
    SubscriptionCount,
    plan_subscribe,
    stored_subscription,
)
from commitlake.pipelines.storage.metadata.groups import FILTER_NOTE, read_groups
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import SUBSCRIPTION_GROUPS


class Setter(StrEnum):
    """Who has stored a filter. That is unknown if it was imported, or stored by release 0.9.0 or earlier."""

    unknown = "unknown"
    consumer = "consumer"
    subscribe = "subscribe"


@dataclass(frozen=True)
class FilterNote:
    """The facts about a stored filter. The attribute also has the filter's hash, so it applies to no other filter.

    Attributes:
        is_confirmed: The filter was given with its type, or the topic has had a message with each of its tags.
    """

    setter: Setter = Setter.unknown
    is_confirmed: bool = False

    def followed_by(self, later: FilterNote) -> FilterNote:
        """Return the note of a filter that is given again. One from `subscribe` does not become a consumer's."""
        is_kept = self.setter == Setter.subscribe or later.setter == Setter.unknown
        return FilterNote(self.setter if is_kept else later.setter, self.is_confirmed or later.is_confirmed)


def read_note(snapshot: Snapshot, subscription: Subscription) -> FilterNote:
    """Return the note of a stored subscription."""
    group = read_groups(snapshot).get(subscription.group)
    words = [] if group is None else group.attributes.get(FILTER_NOTE + subscription.topic, "").split()
    if not words or words[0] != subscription.filter_hash:
        return FilterNote()
    return FilterNote(Setter(words[1]), words[2] == "confirmed")


def plan_noted_subscribe(snapshot: Snapshot, new: Subscription, note: FilterNote) -> Plan[SubscriptionCount]:
    """Plan to store a subscription of an existing group with its note. An interruption leaves the old filter in effect."""
    if _is_stored(snapshot, new):
        note = read_note(snapshot, new).followed_by(note)
    plan = plan_subscribe(snapshot, new)
    return replace(plan, writes=(*_note_writes(snapshot, new, note), *plan.writes))


def plan_confirm(snapshot: Snapshot, subscription: Subscription) -> Plan:
    """Plan to note that a filter is confirmed, unless it has been replaced."""
    if not _is_stored(snapshot, subscription):
        return Plan()
    return Plan(
        _note_writes(snapshot, subscription, replace(read_note(snapshot, subscription), is_confirmed=True))
    )


def _is_stored(snapshot: Snapshot, subscription: Subscription) -> bool:
    stored = stored_subscription(snapshot, subscription.group, subscription.topic)
    return stored is not None and stored.has_filter_of(subscription)


def _note_writes(snapshot: Snapshot, subscription: Subscription, note: FilterNote) -> tuple[Write, ...]:
    groups, name = read_groups(snapshot), FILTER_NOTE + subscription.topic
    if (group := groups.get(subscription.group)) is None:  # deleted meanwhile
        return ()
    attributes = {key: value for key, value in group.attributes.items() if key != name}
    if not subscription.selects_all:
        state = "confirmed" if note.is_confirmed else "unconfirmed"
        attributes[name] = f"{subscription.filter_hash} {note.setter} {state}"
    after = {**groups, group.group: replace(group, attributes=attributes)}
    return write_if_changed(snapshot, SUBSCRIPTION_GROUPS, groups, after)
