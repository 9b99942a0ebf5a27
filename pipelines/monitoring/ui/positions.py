"""Read the offsets of consumer groups, which determine the state of a message."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Self

from commitlake.pipelines.storage.encodings.retry_positions import (
    RetryPositions,
    retry_positions,
    slowest_offsets,
)
from commitlake.pipelines.storage.metadata.groups import read_groups
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX, dead_letter_topic
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import POSITION_TABLES
from commitlake.schemas import CONSUMER_OFFSETS


@dataclass(frozen=True)
class ReadPositions:
    """The store's small tables of offsets, collected on the driver.

    Attributes:
        offsets: By topic and group, then by queue id: the next offset to read. In broadcasting mode, the slowest client's.
        pop_groups: The group of each possible POP retry topic.
        delay_levels_ms: The delay of each level, starting at level 1.
        retries: By retry topic and queue id: the position of each original topic.
    """

    offsets: Mapping[str, Mapping[str, Mapping[int, int]]] = field(default_factory=dict)
    pop_groups: Mapping[str, str] = field(default_factory=dict)
    delay_levels_ms: Sequence[int] = ()
    retries: Mapping[tuple[str, int], RetryPositions] = field(default_factory=dict)

    @classmethod
    def read(cls, snapshot: Snapshot) -> Self:
        """Read the positions. Call it before the snapshot pins the log.

        A consumer appends a retry before it commits its offset. Newer offsets would show a failed message as consumed.
        """
        for table in POSITION_TABLES:
            snapshot.version(table)
        offsets: dict[str, dict[str, dict[int, int]]] = {}
        for (group, topic, queue_id), offset in slowest_offsets(snapshot.rows(CONSUMER_OFFSETS)).items():
            offsets.setdefault(topic, {}).setdefault(group, {})[queue_id] = offset
        groups, topics = read_groups(snapshot), read_topics(snapshot)
        # The rule of POP_RETRY_TOPICS_SQL: a group named `a_b` owns `%RETRY%a_b`, even if group `a` reads topic `b`.
        pop_groups = {
            RETRY_PREFIX + name: group
            for topic, readers in offsets.items()
            for group in readers
            if (name := f"{group}_{topic}") not in groups and dead_letter_topic(name) not in topics
        }
        levels_ms = snapshot.store.settings.delay_levels_ms
        retries = retry_positions(snapshot.rows(CONSUMER_OFFSETS))
        return cls(offsets, pop_groups, levels_ms, retries)
