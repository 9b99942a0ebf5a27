"""Find the retained range of a feed's log, and the offsets at which its tables resume."""

from collections.abc import Collection
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cached_property

from pyspark.sql import functions as F

from commitlake.pipelines.lake.feeds.formats import sources
from commitlake.pipelines.lake.feeds.known_formats import FORMATS
from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.feed_state import (
    FeedState,
    Problem,
    TableEntry,
)
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable
from commitlake.pipelines.lake.feeds.model.units import NEVER, Offset
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import TableName
from commitlake.pipelines.lake.targets.position import for_topic, retained_from
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.log.redactions import may_have_redactions
from commitlake.pipelines.storage.store.holes import holes_of_log
from commitlake.pipelines.storage.store.log_offsets import LogOffsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import ERASURES

# Problems that a replay finds again if they still exist.
_OF_MESSAGES = (
    problems.NO_TYPES,
    problems.NO_IMAGE,
    problems.VALUE,
    problems.CLOCK,
    problems.SIGN,
    problems.NO_SIZE,
    *problems.DAMAGE,
)


@dataclass
class FeedLog:
    """One snapshot of the log, as a feed sees it.

    Attributes:
        retries_failed: Without it, a table whose refresh failed stays stopped.
        waiting: The tables whose next rewrite is not due. Their changes are deferred.
    """

    snapshot: Snapshot
    offsets: LogOffsets
    definition: Definition
    retries_failed: bool = True
    waiting: Collection[TableName] = ()
    _starts: dict[str, int] = field(default_factory=dict)

    def complete_from(self, topics: Collection[str]) -> Offset:
        """Return the offset from which the log has every message of some topics."""
        for topic in {*topics} - self._starts.keys():
            self._starts[topic] = for_topic(self.snapshot, self.offsets, topic).min_offset
        lost = (hole.to_offset for hole in holes_of_log(self.snapshot))
        return Offset(max([self.offsets.min_offset, *lost, *(self._starts[topic] for topic in topics)]))

    def has_all_of(self, state: SourceTable) -> bool:
        extent = state.extent
        topics = self.definition.topics if extent.loaded else extent.topics  # as a survey requires of a load
        return extent.first_offset == NEVER or extent.first_offset >= self.complete_from(topics)

    def retained_from(self, topic: str, offset: int) -> Offset:
        return Offset(retained_from(self.snapshot, self.offsets, topic, offset))

    @cached_property
    def has_erasures(self) -> bool:
        if not may_have_redactions(self.snapshot) or self.snapshot.is_empty(ERASURES):
            return False
        return not self.snapshot.read(ERASURES).where(F.col("topic").isin(*self.definition.topics)).isEmpty()


def can_resume(name: TableName, entry: TableEntry, log: FeedLog) -> bool:
    """Return whether the cause that stopped a table may be gone."""
    kind = entry.stop.kind if entry.stop else None
    if kind == problems.DEFERRED:
        return name not in log.waiting
    if kind == problems.FAILED:
        return log.retries_failed
    return kind == problems.NO_ZONE and bool(log.definition.time_zone)


def round_starts(state: FeedState, log: FeedLog, position: int) -> set[int]:
    """Return the offsets from which the tables need messages in the next round."""
    resumed = {
        entry.stop.offset
        for name, entry in state.tables.items()
        if entry.stop and can_resume(name, entry, log)
    }
    replays = state.must_replay or any(
        entry.must_replay and (not entry.stop or can_resume(name, entry, log))
        for name, entry in state.tables.items()
    )
    return {max(log.offsets.min_offset, each) for each in (position, *resumed, *([0] if replays else []))}


def replay_plan(plan: TablePlan, table: Target, log: FeedLog, lost_from: Offset | None) -> TablePlan:
    """Change a plan so that it derives the retained messages again, and keeps the rows of the expired ones."""
    state = deepcopy(plan.state)
    start = max(log.complete_from(state.extent.topics), state.extent.barrier_offset)
    state.problems = [each for each in state.problems if each.kind not in _OF_MESSAGES or each.offset < start]
    rules = log.definition.source
    for each in [one for one in state.problems if one.kind == problems.MIXED]:
        if any(not sources.named(name, rules)[0] for name in each.subject.split(" and ")):
            state.retract(each.kind, each.subject)  # the user has declared them to be one source
    state.source = "" if rules else state.source
    replayed_to = Offset(table.position.offset)
    if lost_from is None or lost_from >= replayed_to:
        return replace(plan, state=state, start=min(start, replayed_to), replayed_to=replayed_to)
    state.report(Problem(problems.LOST_MESSAGES, lost_from))
    FORMATS[log.definition.changes].event_order.rewind(state, lost_from)
    # It has no watermark, by which the messages that follow would count as late or repeated.
    return TablePlan(state, plan.base, min(start, lost_from), replayed_to=lost_from, lost_from=lost_from)
