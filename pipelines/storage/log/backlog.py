"""Append more messages again than the driver should hold: stage their new rows once, then commit them in several appends.

Other jobs commit in between. If one of them may have changed the decision about a staged message, that message's append
is selected and staged again, so the order is kept and the other appends are not affected.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any, cast

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.log.append import commit_append
from commitlake.pipelines.storage.log.claims import Span, at_offsets
from commitlake.pipelines.storage.log.copies import (
    COUNT_RULES,
    COUNTED_COLUMNS,
    CopyPlan,
    fits_a_segment,
    plan_counted,
)
from commitlake.pipelines.storage.log.count import CountedSplit, counted_splits
from commitlake.pipelines.storage.log.staged_copies import StagedAppend, stage_copies
from commitlake.pipelines.storage.log.whole_import import expect_whole_import
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.old_files import REDACTION_APP_ID
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import RowFilter, between
from commitlake.pipelines.storage.store.scratch import new_copies_folder
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, CUTS

# Up to this many messages pass through the driver, which then needs fewer Spark jobs and no files.
FEW_COPIES = 50_000


@dataclass(frozen=True)
class StagedRows:
    """The rows of an append that is about to be planned, and what other jobs have appended since they were staged.

    Attributes:
        rows: Rows from `copies_of`.
        spans: Offset ranges that cover their `source_offset`.
        later: Matches the log rows of those other appends by `append_seq`.
    """

    rows: DataFrame
    spans: Sequence[Span]
    later: RowFilter

    def later_copies(self, snapshot: Snapshot) -> DataFrame | None:
        """Read the later log rows that may come from the same messages. None if metadata shows that there is none."""
        of_sources = self.later & between("claim") & RowFilter({"source_offset": self.spans})
        return snapshot.read(COMMITLOG, of_sources) if snapshot.may_have(COMMITLOG, of_sources) else None

    def meet(self, others: DataFrame | None, *columns: str) -> bool:
        """Return whether one of `others` has the same values in `columns` as a staged row."""
        if others is None:
            return False
        return not self.rows.join(others.select(*columns), list(columns), "left_semi").isEmpty()


class Selection(ABC):
    """Which messages a run appends again, and how it changes them."""

    @abstractmethod
    def choose(self, snapshot: Snapshot) -> DataFrame:
        """Return what `plan_copies` takes as `chosen`, without the actions that are claimed in the snapshot.

        The query runs several times, and must always give the same rows.
        """

    @abstractmethod
    def copy(self, rows: DataFrame) -> DataFrame:
        """Build the new rows through `copies_of`, from log rows joined with those of `choose`."""

    def is_overtaken(self, snapshot: Snapshot, staged: StagedRows) -> bool:
        """Return whether `choose` may now decide otherwise about a staged message. By default, only equal claims count.

        Erasures, retention and truncations are checked elsewhere.
        """
        return staged.meet(staged.later_copies(snapshot), "source_offset", "claim")


@dataclass(frozen=True)
class _Staging:
    """The state of the log when rows were staged."""

    append_seq: int
    redactions: int
    truncations: int

    @classmethod
    def at(cls, snapshot: Snapshot) -> _Staging:
        redactions = snapshot.application_version(COMMITLOG, REDACTION_APP_ID)
        return cls(read_log_offsets(snapshot).append_seq, redactions, snapshot.transaction_version(CUTS))


@dataclass(frozen=True)
class Backlog[SelectionT: Selection]:
    """The messages that a run has yet to append. A planner returns it as `more`, and `commit_copies` passes it back.

    Attributes:
        append_rows: About how many messages an append takes. By default it depends on the cluster's cores.
        counted: The counts of the next append.
        own_appends: The numbers of the run's appends so far.
    """

    selection: SelectionT
    append_rows: int | None = None
    directory: str = ""
    staging: _Staging | None = None
    appends: Sequence[StagedAppend] = ()
    counted: Sequence[CountedSplit] = ()
    own_appends: tuple[int, ...] = ()

    def plan_next(
        self, snapshot: Snapshot, now_ms: int, append_id: str
    ) -> tuple[CopyPlan, Backlog[SelectionT] | None]:
        """Plan the next append, which leaves out the rows that are too large. Also return what remains after it, if any."""
        log_offsets = read_log_offsets(snapshot)
        if not self.appends:
            return CopyPlan((), {}, log_offsets), None
        expect_whole_import(snapshot, log_offsets.next_offset)
        append, counted = self.appends[0], self.counted
        if append.spans and self._is_stale(snapshot, append):
            append = self._staged_again(snapshot, append)
            counted = _count(snapshot, append)
        planned = _plan_staged(snapshot, append, counted, now_ms, append_id)
        own = (*self.own_appends, planned.log_offsets.append_seq) if planned.writes else self.own_appends
        return planned, replace(self, appends=self.appends[1:], own_appends=own) if self.appends[1:] else None

    def _is_stale(self, snapshot: Snapshot, append: StagedAppend) -> bool:
        before, now = cast(_Staging, self.staging), _Staging.at(snapshot)
        if (
            now.truncations != before.truncations
            or read_log_offsets(snapshot).min_offset > append.spans[0][0]
        ):
            return True
        numbers = (before.append_seq, *self.own_appends, now.append_seq + 1)
        others = [(first + 1, end - 1) for first, end in pairwise(numbers) if end > first + 1]
        staged = StagedRows(
            append.rows(snapshot.store.spark), append.spans, RowFilter({"append_seq": others})
        )
        if now.redactions != before.redactions:
            erased = snapshot.read(COMMITLOG, at_offsets(append.spans)).where(~has_content())
            if staged.meet(erased.select(F.col("physical_offset").alias("source_offset")), "source_offset"):
                return True
        return bool(others) and self.selection.is_overtaken(snapshot, staged)

    def _staged_again(self, snapshot: Snapshot, append: StagedAppend) -> StagedAppend:
        """Stage an append's range in its plan, so that after a conflict the other writers wait for it."""
        chosen = self.selection.choose(snapshot)
        if append.start is not None:
            chosen = chosen.where(append.start.is_reached())
        if append.end is not None:
            chosen = chosen.where(~append.end.is_reached())
        appends = stage_copies(snapshot, chosen, self.selection.copy, self.directory, LONG_MAX)
        return appends[0] if appends else replace(append, spans=())


def commit_copies[ResultT: Mapping[str, Any]](
    context: JobContext,
    plan_part: Callable[[Snapshot, Any], Plan[ResultT]],
    added_up: Sequence[str],
    after_each: Callable[[ResultT], None] = lambda result: None,
) -> ResultT:
    """Commit plans that append messages again, until the `more` of one's result is None. Other appends may come between.

    The first plan gets no backlog. It appends a few messages itself, or returns a `Backlog` as `more`. Each later plan
    gets the backlog, staged and counted, and calls its `plan_next`.

    Args:
        added_up: The result keys to sum. The others are those of the last commit.
        after_each: Called with each commit's result. The staged files of its append still exist then.
    """
    totals, backlog = dict.fromkeys(added_up, 0), None
    with ExitStack() as cleanup:
        while True:
            result = commit_append(context, partial(_plan_with, plan_part, backlog)).result
            totals = {name: total + result[name] for name, total in totals.items()}
            after_each(result)
            if (backlog := result["more"]) is None:
                return cast(ResultT, {**result, **totals})
            if backlog.staging is None:
                directory = new_copies_folder(context.store)
                cleanup.callback(context.store.remove, directory)
                # As a plan, it starts again if an erasure deletes a file that it reads.
                backlog = context.commit(partial(_stage, backlog, directory)).result["backlog"]
            if backlog.appends:
                backlog = replace(backlog, counted=_count(context.store.snapshot(), backlog.appends[0]))


def _plan_with[ResultT: Mapping[str, Any]](
    plan_part: Callable[[Snapshot, Any], Plan[ResultT]], backlog: Backlog | None, snapshot: Snapshot
) -> Plan[ResultT]:
    return plan_part(snapshot, backlog)


def _stage(backlog: Backlog, directory: str, snapshot: Snapshot) -> Plan[Mapping[str, Backlog]]:
    selection = backlog.selection
    appends = stage_copies(
        snapshot, selection.choose(snapshot), selection.copy, directory, backlog.append_rows
    )
    staged = replace(backlog, directory=directory, staging=_Staging.at(snapshot), appends=appends)
    return Plan((), {"backlog": staged})


def _to_append(snapshot: Snapshot, rows: DataFrame) -> DataFrame:
    return rows.where(F.col("purpose").isNotNull() & fits_a_segment(snapshot))


def _count(snapshot: Snapshot, append: StagedAppend) -> list[CountedSplit]:
    if not append.spans or not append.rows_by_purpose:
        return []
    rows = _to_append(snapshot, append.rows(snapshot.store.spark)).select(*COUNTED_COLUMNS)
    return sorted(counted_splits(rows, COUNT_RULES), key=lambda split: split.id)


def _plan_staged(
    snapshot: Snapshot, append: StagedAppend, counted: Sequence[CountedSplit], now_ms: int, append_id: str
) -> CopyPlan:
    planned = CopyPlan((), {}, read_log_offsets(snapshot))
    if not append.spans:
        return planned
    rows = append.rows(snapshot.store.spark)
    if counted:
        planned = plan_counted(snapshot, _to_append(snapshot, rows), counted, now_ms, append_id)
    too_large: tuple[tuple[int, int], ...] = ()
    if append.too_large:
        left_out = rows.where(F.col("purpose").isNotNull() & ~fits_a_segment(snapshot))
        found = sorted(left_out.select("order", "source_offset", "size_bytes").collect())
        too_large = tuple((row.source_offset, row.size_bytes) for row in found)
    return replace(
        planned,
        rows_by_purpose=append.rows_by_purpose,
        passed_over=append.passed_over,
        too_large=too_large,
        staged=rows,
        spans=append.spans,
    )
