"""Order the queues of a topic with priorities. Retries and other topics take turns with its most urgent queue."""

from collections.abc import Collection, Iterable, Mapping, Sequence

from commitlake.pipelines.messaging.consume.options import conflict
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.store.snapshot import Snapshot


def read_urgency(snapshot: Snapshot, queues: Iterable[Queue]) -> dict[Queue, int]:
    """Return `TopicConfig.urgency_of` for those queues whose topic has priorities."""
    topics = {name: each for name, each in read_topics(snapshot).items() if each.has_priorities}
    settings = snapshot.store.settings
    return {queue: topics[queue[0]].urgency_of(queue[1], settings) for queue in queues if queue[0] in topics}


def urgency_levels(queues: Sequence[Queue], urgency: Mapping[Queue, int]) -> list[int]:
    """Return 0 for each queue that may go now, and a lower number the longer it must wait for the others.

    >>> urgency_levels([("mail", 0), ("mail", 2), ("%RETRY%g", 0)], {("mail", n): n for n in range(4)})
    [-2, 0, 0]
    """
    highest = _highest(queues, urgency)
    return [urgency[each] - highest[each[0]] if each in urgency else 0 for each in queues]


def outranked(
    queues: Iterable[Queue], with_work: Collection[Queue], urgency: Mapping[Queue, int]
) -> set[Queue]:
    """Select the queues that must wait for a more urgent one.

    >>> outranked([("mail", n) for n in range(4)], [("mail", 0), ("mail", 1)], {("mail", n): n for n in range(4)})
    {('mail', 0)}
    """
    highest = _highest(with_work, urgency)
    return {
        each for each in queues if each in urgency and urgency[each] < highest.get(each[0], urgency[each])
    }


def expect_no_priorities(snapshot: Snapshot, group: str, topics: Iterable[str]) -> None:
    """Raise BadInput if an orderly group reads a topic with priorities."""
    for topic in topics:
        if (config := read_topics(snapshot).get(topic)) is not None and config.has_priorities:
            raise conflict(
                f"Group {group} is orderly, but topic {topic} has priorities, which let a message overtake earlier ones. "
                "Pass --no-orderly, or use a topic without priorities."
            )


def _highest(queues: Iterable[Queue], urgency: Mapping[Queue, int]) -> dict[str, int]:
    return {
        topic: value
        for value, topic in sorted((urgency[each], each[0]) for each in queues if each in urgency)
    }
