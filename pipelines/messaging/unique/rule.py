"""Decide which messages a unique topic accepts. Every function looks at one topic and unique key, and needs no Spark."""

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from typing import NamedTuple


class State(Enum):
    """The state of a message that holds its key. A message that was rolled back or erased holds none."""

    COMMITTED = "committed"  # in its topic, or waiting for its due time
    OPEN = "open"  # a half message whose outcome is unknown
    CANCELLED = "cancelled"


class Verdict(Enum):
    """What becomes of a message that is offered to a unique topic."""

    ACCEPTED = "accepted"
    REPEAT = "repeat"
    CONFLICT = "conflict"  # its key is held by a message with other content


class Holder(NamedTuple):
    """A message that holds the key, or that an input offers.

    Attributes:
        content: The `content_hash` of its body, tag and absolute due time.
        timer_ms: The due time of a timed message that can still be cancelled.
        is_stored: Whether another put has stored it.
    """

    content: int
    state: State = State.COMMITTED
    timer_ms: int | None = None
    is_stored: bool = False


class Offer(NamedTuple):
    """A message of an input.

    Attributes:
        is_send: Whether an application sent it, as opposed to a put's row, which a rerun may offer again.
        is_appended: Whether an earlier attempt of this put has appended it.
    """

    message: Holder
    is_send: bool = False
    is_appended: bool = False


class Cancellation(NamedTuple):
    """An input's request to cancel the earlier timed messages that are due in a range.

    Attributes:
        reaches_store: False if the request has already been carried out on the stored messages.
    """

    due_ms: range
    reaches_store: bool = True

    def applied_to(self, holder: Holder) -> Holder:
        is_due = holder.timer_ms is not None and holder.timer_ms in self.due_ms
        is_hit = is_due and (self.reaches_store or not holder.is_stored)
        return holder._replace(state=State.CANCELLED) if is_hit else holder


def verdict_on(offer: Offer, holders: Iterable[Holder]) -> Verdict:
    """Decide whether a message is accepted, given the messages that hold its key."""
    if offer.is_appended:
        return Verdict.ACCEPTED
    verdict = Verdict.ACCEPTED
    for holder in holders:
        if holder.state is State.OPEN and offer.message.state is not State.OPEN:
            continue  # the half message may still be rolled back, which would lose both
        if holder.state is State.CANCELLED and offer.is_send:
            continue
        if holder.content == offer.message.content:
            return Verdict.REPEAT
        if holder.state is not State.CANCELLED:
            verdict = Verdict.CONFLICT
    return verdict


def verdicts_on(rows: Iterable[Offer | Cancellation], stored: Sequence[Holder]) -> Iterator[Verdict]:
    """Decide an input's rows in order, as if each were put alone. A cancellation is always accepted."""
    holders = list(stored)
    for row in rows:
        if isinstance(row, Cancellation):
            holders = [row.applied_to(holder) for holder in holders]
            yield Verdict.ACCEPTED
            continue
        verdict = verdict_on(row, holders)
        if verdict is Verdict.ACCEPTED:
            holders.append(row.message)
        yield verdict
