"""A group's position per topic in a queue of `%RETRY%group`, which holds the retries of all its topics.

Each topic may have its own listener and runs, so one offset per queue is not enough. The queue's ordinary offset is the
lowest position, which is where a broker must resume. While a topic is behind, further rows of `consumer_offsets` hold the
positions under the client ids `topic` and `topic:NAME`.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from pyspark.sql import Row

from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX, retry_topic

SURVEYED_ID, TOPIC_ID_PREFIX = "topic", "topic:"
_IS_RETRY_QUEUE = f"topic = concat('{RETRY_PREFIX}', `group`)"
_IS_SURVEYED = f"{_IS_RETRY_QUEUE} AND client_id = '{SURVEYED_ID}'"
_IS_BEHIND = f"{_IS_RETRY_QUEUE} AND startswith(client_id, '{TOPIC_ID_PREFIX}')"
IS_POSITION_SQL = f"({_IS_SURVEYED} OR {_IS_BEHIND})"
IS_CLIENT_SQL = f"{IS_POSITION_SQL} IS NOT TRUE"
# Aggregates over a group's rows for one queue. An import may have raised the slowest offset above the other two.
SLOWEST_SQL = f"min(next_offset) FILTER (WHERE {IS_CLIENT_SQL})"
SURVEYED_TO_SQL = f"max(next_offset) FILTER (WHERE {_IS_SURVEYED})"
_ORIGIN = f"substring(client_id, {len(TOPIC_ID_PREFIX) + 1}) AS origin"
BEHIND_SQL = f"collect_list(struct({_ORIGIN}, next_offset)) FILTER (WHERE {_IS_BEHIND})"
# The retry queues that have a position per topic.
SURVEYED_QUEUES_SQL = f"""
    SELECT topic AS surveyed_topic, queue_id AS surveyed_queue_id, max(IF(client_id = '', next_offset, 0)) AS lowest_offset,
           max(IF(client_id IN ('', '{SURVEYED_ID}'), next_offset, 0)) AS surveyed_to, {BEHIND_SQL} AS behind
    FROM {{consumer_offsets}} AS offsets
    WHERE {_IS_RETRY_QUEUE}
    GROUP BY topic, queue_id
    HAVING count_if(client_id = '{SURVEYED_ID}') > 0
"""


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


def slowest_offsets(rows: Iterable[Row]) -> dict[tuple[str, str, int], int]:
    """Return the offset of the slowest client in rows of `consumer_offsets`, by group, topic and queue id."""
    clients = sorted((row for row in rows if not is_position_row(row)), key=lambda row: -row.next_offset)
    return {(row.group, row.topic, row.queue_id): row.next_offset for row in clients}


def retry_positions(rows: Iterable[Row]) -> dict[tuple[str, int], RetryPositions]:
    """Extract the positions in each retry queue from rows of `consumer_offsets`, by retry topic and queue id."""
    offsets: dict[tuple[str, int], dict[str, int]] = {}
    for row in rows:
        if row.topic == retry_topic(row.group):
            offsets.setdefault((row.topic, row.queue_id), {})[row.client_id] = row.next_offset
    return {queue: RetryPositions.of_offsets(by_client) for queue, by_client in offsets.items()}
