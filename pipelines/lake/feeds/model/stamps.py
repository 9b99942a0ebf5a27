"""Compare Canal's messages by queue, batch and send time.

A queue keeps the binlog's order. Canal sends a batch only after the previous one is stored, and sets `ts` while it converts
each topic's share of a batch. So `ts` orders batches, and the messages of one topic, but not the topics of one batch.
`es` is when a statement began, which for one that waited for a lock is before changes that precede it.

A stamp is `ts` followed by five digits for the batch's `id`. It is 0 for a message without `ts`.
"""

from dataclasses import dataclass

_DIGITS = 100_000
# Batch ids start again after a restart, so equal ones that are further apart belong to different batches.
_BATCH_MS = 60_000
# TiCDC, which also writes this format, has no batches, and sends the id 0.
STAMP_SQL = f"coalesce(try_add(try_multiply({{ts}}, {_DIGITS}), IF({{id}} > 0, ({{id}} - 1) % {_DIGITS - 1} + 1, 0)), 0)"


@dataclass(frozen=True)
class Mark:
    """Where and when a message was sent. A lane is a topic, a space, and the queue if the broker's is known."""

    lane: str
    stamp: int
    offset: int


def batch_of(stamp: int) -> int:
    return stamp % _DIGITS


def _batch_sql(stamp: str) -> str:
    return f"{stamp} % {_DIGITS}"


def sent_ms(stamp: int) -> int:
    return stamp // _DIGITS


def may_share_batch(one: int, other: int) -> bool:
    is_near = batch_of(one) > 0 and abs(one - other) <= _BATCH_MS * _DIGITS
    return one == other or (is_near and batch_of(one) == batch_of(other))


def may_share_batch_sql(one: str, other: str) -> str:
    is_near = f"{_batch_sql(one)} > 0 AND abs({one} - {other}) <= {_BATCH_MS * _DIGITS}"
    return f"({one} = {other} OR {is_near} AND {_batch_sql(one)} = {_batch_sql(other)})"


def follows_restart(earlier: int, later: int) -> bool:
    """Return whether batch ids have started again between two stamps, rather than outgrown their digits."""
    return earlier < later and 0 < batch_of(later) < batch_of(earlier) < _DIGITS * 0.99


def precedes(one: Mark, other: Mark) -> bool | None:
    """Return whether one message precedes another in the binlog, or None if their stamps do not show it.

    >>> [precedes(Mark("a 0", 500_007, 9), Mark(lane, 600_007, 1)) for lane in ("a 0", "a 1", "b 0")]
    [False, True, None]
    """
    if one.lane == other.lane or one.stamp <= 0 or other.stamp <= 0:
        return one.offset < other.offset
    is_one_topic = one.lane.partition(" ")[0] == other.lane.partition(" ")[0]
    is_unknown = one.stamp == other.stamp if is_one_topic else may_share_batch(one.stamp, other.stamp)
    return None if is_unknown else one.stamp < other.stamp
