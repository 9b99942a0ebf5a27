"""A group's position per topic in a queue of `%RETRY%group`, which holds the retries of all its topics.

Each topic may have its own listener and runs, so one offset per queue is not enough. The queue's ordinary offset is the
lowest position, which is where a broker must resume. While a topic is behind, further rows of `consumer_offsets` hold the
positions (see `views/retries.py`).
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from pyspark.sql import Row

from commitlake.pipelines.storage.rocketmq.names import retry_topic
from commitlake.pipelines.storage.views.retries import SURVEYED_ID, TOPIC_ID_PREFIX


@dataclass(frozen=True)
class RetryPositions:
    """The next offset to read in one retry queue, per original topic.

    >>> positions = RetryPositions(0).surveyed({"orders": 0, "refunds": 2}, 5).moved("refunds", 5)
    >>> positions.of("orders"), positions.of("refunds"), positions.lowest
    (0, 5, 0)

    Attributes:
        surveyed_to: The topics of all retries below this offset are known. No run reads beyond it.
        behind: The position of each topic that may have unread retries below `surveyed_to`.
    """

    surveyed_to: int = 0
    behind: Mapping[str, int] = field(default_factory=dict)

    @classmethod
    def of_offsets(cls, offsets: Mapping[str, int]) -> RetryPositions:
        """Build the positions from a queue's offsets by client id. An import may have raised the ordinary one."""
        lowest = offsets.get("", 0)
        behind = {
            name.removeprefix(TOPIC_ID_PREFIX): max(offset, lowest)
            for name, offset in offsets.items()
            if name.startswith(TOPIC_ID_PREFIX)
        }
        return cls(0, behind).ending_at(max(offsets.get(SURVEYED_ID, 0), lowest))

    def as_offsets(self) -> dict[str, int]:
        """Return the offsets to store, by client id."""
        topics = {TOPIC_ID_PREFIX + topic: offset for topic, offset in self.behind.items()}
        return {"": self.lowest, **({SURVEYED_ID: self.surveyed_to, **topics} if topics else {})}

    @property
    def lowest(self) -> int:
        """The offset below which the retries of every topic have been read."""
        return min(self.behind.values(), default=self.surveyed_to)

    def of(self, topic: str) -> int:
        """Return the offset at which the retries of a topic resume."""
        return self.behind.get(topic, self.surveyed_to)

    def moved(self, topic: str, offset: int) -> RetryPositions:
        """Set one topic's position, at most to `surveyed_to`."""
        return RetryPositions(0, {**self.behind, topic: offset}).ending_at(self.surveyed_to)

    def surveyed(self, first_offsets: Mapping[str, int], end: int) -> RetryPositions:
        """Add the retries from `surveyed_to` to `end`, given the offset of each topic's first one."""
        return RetryPositions(end, {**first_offsets, **self.behind})

    def ending_at(self, end: int) -> RetryPositions:
        """Set `surveyed_to`, and forget the positions that have reached it."""
        return RetryPositions(end, {topic: offset for topic, offset in self.behind.items() if offset < end})


def is_position_row(row: Row) -> bool:
    """Return whether a row of `consumer_offsets` holds a position in a retry queue, rather than a client's offset."""
    is_marked = row.client_id == SURVEYED_ID or (row.client_id or "").startswith(TOPIC_ID_PREFIX)
    return bool(is_marked and row.topic == retry_topic(row.group))


def retry_positions(rows: Iterable[Row]) -> dict[tuple[str, int], RetryPositions]:
    """Extract the positions in each retry queue from rows of `consumer_offsets`, by retry topic and queue id."""
    offsets: dict[tuple[str, int], dict[str, int]] = {}
    for row in rows:
        if row.topic == retry_topic(row.group):
            offsets.setdefault((row.topic, row.queue_id), {})[row.client_id] = row.next_offset
    return {queue: RetryPositions.of_offsets(by_client) for queue, by_client in offsets.items()}
