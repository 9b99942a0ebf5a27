"""Move a table's plan to its new name."""

from copy import deepcopy
from dataclasses import replace

from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.feed_state import Problem
from commitlake.pipelines.lake.feeds.model.plan import Moment, TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable
from commitlake.pipelines.lake.feeds.model.statements import RenameTable
from commitlake.pipelines.lake.feeds.planning import evolution
from commitlake.pipelines.lake.targets.feed_directory import TableName


def rename(
    plans: dict[TableName, TablePlan],
    statement: RenameTable,
    at: Moment,
    may_be_uncaptured: bool,
) -> None:
    """Move a plan to its new name.

    Args:
        may_be_uncaptured: Whether the feed also has the statements on tables whose rows it lacks, as Debezium's has.
    """
    old, new = plans.get(statement.table), plans.get(statement.to)
    if any(each is not None and each.is_late(at) for each in (old, new)):
        for plan in filter(None, (old, new)):
            plan.disorder(at.offset)
        return
    if old is not None:
        left = replace(deepcopy(old), is_disordered=False, former=deepcopy(old))
        evolution.drop(left, at)
        _note_rename(left.state, at)
        left.state.history.heir = statement.to
        plans[statement.table] = left
    if new is None:
        return
    is_swap = new.state.history.renamed_at == at.position
    is_unknown = old is None or not (old.state.columns or old.state.extent.has_start)
    # An online schema change swaps in a copy, which the feed may leave out. The former rows are then the best there is.
    moving = deepcopy((is_swap and new.former) or new)
    if old is not None and not is_unknown:
        is_unknown = (
            may_be_uncaptured
            and is_swap
            and new.state.history.has_had_rows
            and not old.state.history.has_had_rows
        )
        is_copy = statement.table[-1].startswith("_")  # as gh-ost and pt-online-schema-change name theirs
        if not (is_unknown and is_copy):
            moving = old
            moving.state.extent.rename_offset = at.offset
    plans[statement.to] = moving = replace(moving, start=min(moving.start, new.start))
    moving.state.is_dropped, moving.state.history.heir = False, new.state.history.heir
    moving.state.source = new.state.source if is_swap else moving.state.source
    _note_rename(moving.state, at)
    if (
        new.is_disordered and new.state.history.heir is not None
    ):  # late rows belong to the table that had this name
        moving.disorder(min((each.offset for each in new.state.problems), default=at.offset))
    if is_unknown:
        moving.state.report(Problem(problems.RENAMED, at.offset, ".".join(statement.table)))


def _note_rename(state: SourceTable, at: Moment) -> None:
    state.history.renamed_at = at.position
    state.extent.barrier_offset = max(state.extent.barrier_offset, at.offset)
