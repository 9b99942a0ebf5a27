"""Read the retained range of a feed's log."""

from collections.abc import Collection
from dataclasses import dataclass, field
from functools import cached_property

from pyspark.sql import functions as F

from commitlake.pipelines.lake.feeds.model.retained_log import RetainedLog
from commitlake.pipelines.lake.feeds.model.units import NEVER, Offset
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.position import for_topic, retained_from
from commitlake.pipelines.storage.store.holes import holes_of_log
from commitlake.pipelines.storage.store.log_offsets import LogOffsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import ERASURES


@dataclass
class FeedLog(RetainedLog):
    """One snapshot of the log, as a feed sees it."""

    snapshot: Snapshot
    offsets: LogOffsets
    definition: Definition
    _starts: dict[str, int] = field(default_factory=dict)

    @property
    def min_offset(self) -> Offset:
        return Offset(self.offsets.min_offset)

    def complete_from(self, topics: Collection[str]) -> Offset:
        for topic in {*topics} - self._starts.keys():
            self._starts[topic] = for_topic(self.snapshot, self.offsets, topic).min_offset
        lost = (hole.to_offset for hole in holes_of_log(self.snapshot))
        return Offset(max([self.offsets.min_offset, *lost, *(self._starts[topic] for topic in topics)]))

    def retained_from(self, topic: str, offset: int) -> Offset:
        return Offset(retained_from(self.snapshot, self.offsets, topic, offset))

    @cached_property
    def last_erased(self) -> Offset | None:
        """The greatest offset of the feed's erased messages, or NEVER if they have none. None without erasures."""
        if self.snapshot.is_empty(ERASURES):
            return None
        own = self.snapshot.read(ERASURES).where(F.col("topic").isin(*self.definition.topics))
        last = (
            own.select(F.coalesce("physical_offset", F.lit(NEVER)).alias("at")).orderBy(F.desc("at")).first()
        )
        return None if last is None else Offset(last.at)

    @property
    def has_erasures(self) -> bool:
        return self.last_erased is not None
