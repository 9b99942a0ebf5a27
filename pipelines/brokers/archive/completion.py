"""Decide which topics an archive run has read to their end."""

from dataclasses import dataclass, field

from commitlake.pipelines.brokers.archive.survey import ArchiveRequest, Survey
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue
from commitlake.pipelines.storage.log.archive_positions import Positions


@dataclass
class Completion:
    """The evidence that a run has every message which the brokers had when it began.

    Attributes:
        ends: Each queue's end offset when the run first saw it.
        unproved: The topics that may have had messages which no survey showed.
    """

    ends: dict[RemoteQueue, int] = field(default_factory=dict)
    unproved: set[str] = field(default_factory=set)

    def note(self, survey: Survey) -> None:
        self.unproved |= survey.partly_visible | survey.write_only
        for queue, state in survey.states.items():
            if state.address:
                self.ends.setdefault(queue, state.position.end_offset)

    def topics(self, request: ArchiveRequest, positions: Positions, failed: set[str]) -> set[str]:
        """Return the complete topics, given the run's last positions. A topic that the cluster has deleted is one."""
        behind = {
            queue.topic
            for queue, end in self.ends.items()
            if queue not in positions or positions[queue].next_offset < end
        }
        archived = {topic for topic, _, _ in positions}
        return set(filter(request.wants, archived - behind - failed - self.unproved))


def topics_that_need_tables(request: ArchiveRequest, positions: Positions, failed: set[str]) -> set[str]:
    """Return the topics of a `sync` that have had messages, or may have."""
    used = {each.topic for each in positions.values() if each.physical_offset is not None or each.lag}
    return set(filter(request.wants, used | failed)) if request.expects_tables else set()
