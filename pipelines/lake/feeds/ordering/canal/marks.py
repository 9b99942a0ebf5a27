"""Compare Canal's messages by queue, batch and send time.

A partition keeps the binlog's order. Canal sends a batch only after the previous one is stored, and sets `ts` while it
converts each topic's share of it. So `ts` orders batches, and the messages of one topic, but not the topics of one batch.
`es` is when a statement began, which for one that waited for a lock is before changes that precede it.

Canal sends a batch's partitions in parallel. If it has fewer queues than partitions, as during a broker's outage, several
share a queue. A queue's order is therefore certain only between batches, and `ts` overrules it within one.

A stamp is `ts` followed by five digits for the batch's `id`. It is 0 for a message without `ts`.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from commitlake.pipelines.lake.feeds.model.events import TableEvent
from commitlake.pipelines.lake.feeds.model.stamps import DIGITS, batch_of, may_share_batch
from commitlake.pipelines.lake.feeds.model.units import Offset, Stamp


@dataclass(frozen=True)
class Mark:
    """Where and when a message was sent. A lane is a topic, a space, and the queue if the broker's is known."""

    lane: str
    stamp: Stamp
    offset: Offset

    @classmethod
    def of(cls, event: TableEvent) -> Mark:
        """Return the mark of an event's first message."""
        return cls(event.lane, event.span.first_stamp, event.span.first_offset)


def is_partitioned(lanes: Iterable[str]) -> bool:
    """Return whether lanes show several partitions. In an outage, a single partition only changes its broker.

    >>> is_partitioned(["t 0 a", "t 0 b"]), is_partitioned(["t 0 a", "t 1 a"])
    (False, True)
    """
    return len({lane.partition(" ")[2].partition(" ")[0] for lane in lanes}) > 1


def follows_restart(earlier: Stamp, later: Stamp) -> bool:
    """Return whether batch ids have started again between two stamps, rather than outgrown their digits."""
    return earlier < later and 0 < batch_of(later) < batch_of(earlier) < DIGITS * 0.99


def precedes(one: Mark, other: Mark) -> bool | None:
    """Return whether one message precedes another in the binlog, or None if their stamps do not show it.

    >>> [precedes(Mark("a 0", 500_007, 9), Mark(lane, 600_007, 1)) for lane in ("a 0", "a 1", "b 0")]
    [True, True, None]
    >>> [precedes(Mark("a 0", 500_007, 9), Mark(lane, 500_007, 1)) for lane in ("a 0", "a 1", "b 0")]
    [False, None, None]
    """
    is_timed = one.stamp != other.stamp and may_share_batch(one.stamp, other.stamp)
    if (one.lane == other.lane and not is_timed) or one.stamp <= 0 or other.stamp <= 0:
        return one.offset < other.offset
    is_one_topic = one.lane.partition(" ")[0] == other.lane.partition(" ")[0]
    is_unknown = one.stamp == other.stamp if is_one_topic else may_share_batch(one.stamp, other.stamp)
    return None if is_unknown else one.stamp < other.stamp
