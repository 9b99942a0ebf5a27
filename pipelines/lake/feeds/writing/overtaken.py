"""Skip the changes that newer changes of their keys have overtaken.

The merge sorts a key's changes within a round, but puts them all after the stored row or the snapshot. If a broker stops
with a change that has not been archived, newer changes of that key arrive through another broker first. Each change has its
whole row, so the late one is then simply left out.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import reduce

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.lake.feeds.known_formats import FeedFormat
from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.events import RowEvent
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import Watermark
from commitlake.pipelines.lake.feeds.model.units import LOG_START
from commitlake.pipelines.lake.feeds.ordering.change_sql import with_finding
from commitlake.pipelines.lake.feeds.ordering.protocols import EventOrder
from commitlake.pipelines.lake.feeds.writing.changes import typed_changes
from commitlake.pipelines.lake.feeds.writing.merging import REORDERED, identity


def late_rank(plan: TablePlan, order: EventOrder, mark: Watermark) -> int | None:
    """Return the lowest rank of the plan's changes that those up to a watermark may have overtaken, if there are any."""
    new = (
        each for each in plan.rows if each.load is None and each.span.first_offset >= (plan.replayed_to or 0)
    )
    late = (each for each in new if plan.state.key and order.is_overtaken(plan, each, mark))
    return min((order.rank(Watermark.of_first(each.span)) for each in late), default=None)


def overtaking_rows(plan: TablePlan, order: EventOrder) -> Sequence[RowEvent]:
    """Return the messages that the plan does not apply, and that may repeat or follow one of those that it does."""
    known = [each for each in (*plan.earlier, *plan.replaced) if each.shape and not each.is_snapshot]
    rank = late_rank(plan, order, reduce(Watermark.advanced, (each.span for each in known), Watermark()))
    return [
        each for each in known if rank is not None and order.rank(Watermark().advanced(each.span)) >= rank
    ]


def without_overtaken(
    changes: DataFrame, parsed: DataFrame, plan: TablePlan, feed: FeedFormat, zone: str
) -> DataFrame:
    """Set `is_skipped` for the overtaken ones among a plan's `typed_changes`. `parsed` has the `overtaking_rows`."""
    if not (events := overtaking_rows(plan, feed.event_order)):
        return changes
    (rank, queue), keys = feed.change_order.rank_sql(plan), identity(plan)
    before = parsed.where(f"offset <= {max(each.span.last_offset for each in events)}")
    others = typed_changes(before, replace(plan, rows=list(events), start=LOG_START), feed, zone)
    by_key = others.where("NOT is_snapshot AND NOT is_skipped").groupBy(
        *(F.expr(f"{each} AS key{n}") for n, each in enumerate(keys))
    )
    newest = by_key.agg(
        F.expr(f"max(named_struct('rank', {rank}, 'queue', {queue})) AS newest"),
        F.expr(f"collect_set({rank}) AS ranks"),
    )
    rows = changes.join(
        newest, F.expr(" AND ".join(f"{each} <=> key{n}" for n, each in enumerate(keys))), "left"
    )
    # The rows of a load have the rank 0.
    is_overtaken = f"coalesce({rank} > 0 AND {rank} < newest.rank AND {queue} != newest.queue, false)"
    # A newer change may have kept a large value that only the late one has. A repeat has no such value.
    kind = f"{REORDERED}:,{problems.DISORDER}:" if plan.state.values.has_origins else f"{REORDERED}:"
    flags = {
        "is_skipped": f"is_skipped OR {is_overtaken}",
        "findings": with_finding(f"{is_overtaken} AND NOT array_contains(ranks, {rank})", kind),
    }
    return rows.withColumns({name: F.expr(sql) for name, sql in flags.items()}).select(*changes.columns)
