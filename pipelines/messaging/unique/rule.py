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
    CANCELLED = "cancelled"  # it is stored, but no group gets it


class Holder(NamedTuple):
    """A message that holds the key or that an input offers, or a request to cancel that holds the key.

    Attributes:
        content: The `content_hash` of a message's body, tag and absolute due time. None for a request.
        timer_ms: The due time of a timed message that can still be cancelled.
        is_stored: Whether another put has stored it.
        is_open: Whether a stored message without `timer_ms` can still be cancelled.
        cancelled_ms: When it was cancelled, if the log has that time.
    """

    content: int | None
    state: State = State.COMMITTED
    timer_ms: int | None = None
    is_stored: bool = False
    is_open: bool = False
    cancelled_ms: int | None = None


class Offer(NamedTuple):
    """A message of an input.

    Attributes:
        is_send: Whether an application sent it, as opposed to a put's row, which a rerun may offer again.
        is_appended: Whether an earlier attempt of this put has appended it.
        sent_ms: When a send was made, if it has waited in an inbox since.
    """

    message: Holder
    is_send: bool = False
    is_appended: bool = False
    sent_ms: int | None = None


class Cancellation(NamedTuple):
    """An input's request to cancel the earlier messages with its key.

    Attributes:
        due_ms: If the request names a time, it applies only to the timed messages that are due in this range.
        reaches_store: False if the request has already been carried out on the stored messages.
        sent_ms: When the request was made, if it has waited in an inbox since.
    """

    due_ms: range | None = None
    reaches_store: bool = True
    sent_ms: int | None = None

    def applied_to(self, holders: Iterable[Holder]) -> list[Holder]:
        """Return the holders after the request. One without a time holds the key itself."""
        own = [Holder(None, State.CANCELLED, cancelled_ms=self.sent_ms)] if self.due_ms is None else []
        return [each._replace(state=State.CANCELLED) if self._hits(each) else each for each in holders] + own

    def _hits(self, holder: Holder) -> bool:
        if holder.is_stored and not self.reaches_store:
            return False
        if self.due_ms is not None:
            return holder.timer_ms is not None and holder.timer_ms in self.due_ms
        return holder.timer_ms is not None or holder.is_open or not holder.is_stored


def verdict_on(offer: Offer, holders: Sequence[Holder], follows_request: bool = False) -> Verdict:
    """Decide whether a message is accepted, given the holders of its key.

    Args:
        follows_request: Whether an earlier row of its input is a cancellation of its key.
    """
    cancelled = [each for each in holders if each.state is State.CANCELLED]
    if _is_sent_after(offer, cancelled) if offer.is_send else follows_request:
        cancelled = []  # it replaces them
    # A half message may still be rolled back, which would lose both.
    blocking = {State.COMMITTED, offer.message.state}
    live = [each for each in holders if each.state in blocking]
    if not offer.is_appended:
        if any(each.content == offer.message.content for each in live + cancelled):
            return Verdict.REPEAT
        if live:
            return Verdict.CONFLICT
    return Verdict.CANCELLED if cancelled and not live else Verdict.ACCEPTED


def _is_sent_after(send: Offer, cancelled: Sequence[Holder]) -> bool:
    """A request's own time takes precedence, because a drain carries it out later."""
    requests = [each for each in cancelled if each.content is None]
    times = [each.cancelled_ms for each in requests or cancelled if each.cancelled_ms is not None]
    return send.sent_ms is None or all(time_ms <= send.sent_ms for time_ms in times)


def verdicts_on(rows: Iterable[Offer | Cancellation], stored: Sequence[Holder]) -> Iterator[Verdict]:
    """Decide an input's rows in order. A cancellation is always accepted."""
    holders, follows_request = list(stored), False
    for row in rows:
        if isinstance(row, Cancellation):
            holders, follows_request = row.applied_to(holders), True
            yield Verdict.ACCEPTED
            continue
        verdict = verdict_on(row, holders, follows_request)
        if verdict is Verdict.ACCEPTED:
            holders.append(row.message)
        elif verdict is Verdict.CANCELLED:
            holders.append(row.message._replace(state=State.CANCELLED))
        yield verdict
