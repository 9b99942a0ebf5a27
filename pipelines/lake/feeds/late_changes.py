"""Find the messages of earlier rounds that may have overtaken a round's changes. `writing/overtaken.py` compares them."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.lake.feeds.feed_log import FeedLog
from commitlake.pipelines.lake.feeds.known_formats import FORMATS
from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.events import RowEvent
from commitlake.pipelines.lake.feeds.model.feed_state import Problem
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.retained_log import RetainedLog
from commitlake.pipelines.lake.feeds.model.units import LOG_START, Offset
from commitlake.pipelines.lake.feeds.ordering.protocols import EventOrder
from commitlake.pipelines.lake.feeds.survey import surveyed_range
from commitlake.pipelines.lake.feeds.writing.overtaken import late_rank
from commitlake.pipelines.lake.feeds.writing.watermarks import AppliedRound
from commitlake.pipelines.lake.targets.feed_directory import TableName

# Problems of a change that may only have arrived before an older one.
_OF_EARLY_CHANGES = (problems.UNKNOWN_ROW, problems.TOAST)


@dataclass(frozen=True)
class Search:
    """The messages of the table `name` from `start` up to the start of a plan."""

    name: TableName
    start: Offset
    plan: TablePlan


def first_overtaking(rounds: Iterable[AppliedRound | None], order: EventOrder, rank: int) -> Offset | None:
    """Return the offset before which a table has no change of at least this rank. None if its history does not show that."""
    start = LOG_START
    for each in rounds:
        if each is None:
            return None
        if order.rank(each.watermark) < rank:
            return max(start, each.end)
        start = each.start
    return start


def plan_search(
    name: TableName, rounds: Iterable[AppliedRound | None], plan: TablePlan, log: RetainedLog
) -> Search | None:
    """Return where to look for newer changes than a plan's, if anywhere. Report the table if those have expired.

    Args:
        rounds: The `applied_rounds` of the stored table `name`, up to the plan's watermark. Only the needed ones are read.
    """
    order, state = FORMATS[log.definition.changes].event_order, plan.state
    if (rank := late_rank(plan, order, plan.applied)) is None:
        return None
    first = LOG_START if state.extent.loaded else state.extent.first_offset
    start = max(first, first_overtaking(rounds, order, rank) or LOG_START)
    plan.is_disordered |= any(
        each.kind in _OF_EARLY_CHANGES and each.offset >= start for each in state.problems
    )
    if start < (retained := min(plan.start, log.complete_from(state.extent.topics))):
        state.report(Problem(problems.DISORDER, min(each.span.first_offset for each in plan.rows)))
    start = max(start, retained)
    return Search(name, start, plan) if start < plan.start else None


@contextmanager
def searched(
    spark: SparkSession, log: FeedLog, searches: Mapping[TableName, Search]
) -> Iterator[DataFrame | None]:
    """Add the events of the searches to their plans, and yield their parsed messages. They are read once for all tables."""
    if not searches:
        yield None
        return
    order = FORMATS[log.definition.changes].event_order
    bounds = {bound for each in searches.values() for bound in (each.start, each.plan.start)}
    with surveyed_range(log.snapshot, spark, log.definition, bounds - {max(bounds)}, max(bounds)) as survey:
        rows = [each for each in survey.events if isinstance(each, RowEvent)]
        for search in searches.values():
            search.plan.earlier = [
                order.as_applied(search.plan, each)
                for each in rows
                if each.table == search.name and search.start <= each.span.first_offset < search.plan.start
            ]
        yield survey.parsed
