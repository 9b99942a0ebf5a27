"""Repair what validate found: caches, what is derived from the log, and a last append that is not as planned."""

from collections.abc import Callable, Sequence
from typing import Any

from commitlake.pipelines.admin.cut import cut_damaged_append, set_append_only
from commitlake.pipelines.quality.appends import APPEND_ONLY, PLANNED
from commitlake.pipelines.quality.caches import AHEAD, AS_OF, BEGINS, ENDS, plan_bounds, plan_followers
from commitlake.pipelines.quality.expectations import Finding
from commitlake.pipelines.quality.validation import DERIVED_PROMISES
from commitlake.pipelines.store.context import JobContext
from commitlake.pipelines.store.holes import holes_without_rows
from commitlake.pipelines.store.plan import Plan
from commitlake.pipelines.store.planned import damage_of
from commitlake.pipelines.store.progress import covered, plan_invalidate_progress
from commitlake.pipelines.store.snapshot import Snapshot
from commitlake.schemas import DERIVED, HOLES


def repair_broken(context: JobContext, findings: Sequence[Finding], dispatch: Callable[..., Any]) -> bool:
    """Fix derived tables and caches that are broken, and the log's end. Returns whether there was anything to fix.

    dispatch  brings what is derived up to the log's end; with rebuild=True it writes all of it again
    """
    broken = {finding.promise for finding in findings if finding.broken}
    has_cut = _cut(context, dispatch)
    if context.commit(_plan_holes).wrote:
        context.info("holes: parts of the log whose files were put back are no longer said to be lost")
    if broken & {AS_OF, ENDS, BEGINS}:
        if context.commit(lambda snapshot: plan_bounds(snapshot, context.store.settings)).wrote:
            context.info("queue_bounds: put right by the records of the log")
        else:
            context.info(
                "queue_bounds: the log has no record left that says what is right; put the table back from a backup"
            )
    if AHEAD in broken:
        context.commit(plan_followers)
        dispatch()
        context.info("progress: followers ahead of the log start again")
    if broken & DERIVED_PROMISES:
        dispatch(rebuild=True)
        context.info("consume_queue, message_index, parked, claims: rebuilt from the log")
    fixable = broken & ({AS_OF, ENDS, BEGINS, AHEAD, PLANNED, APPEND_ONLY} | DERIVED_PROMISES)
    if broken - fixable:
        context.info(
            "the log and what groups and people have set are the truth: nothing else of that is changed"
        )
    return bool(fixable) or has_cut


def _plan_holes(snapshot: Snapshot) -> Plan:
    left = holes_without_rows(snapshot)
    return Plan() if left is None else Plan((snapshot.replace(HOLES, left),))


def _cut(context: JobContext, dispatch: Callable[..., Any]) -> bool:
    """Take a last append that is not as planned off the log, and close the log again where a cut was interrupted."""
    snapshot = context.store.snapshot()
    damage = damage_of(snapshot)
    dispatched = [
        table for table in DERIVED if damage is not None and covered(snapshot, table) >= damage.append_seq
    ]
    if dispatched:
        # Before the cut: a kill between the two must not leave entries of rows that are gone.
        context.commit(lambda snapshot: plan_invalidate_progress(snapshot, dispatched))
    damage = cut_damaged_append(context.store)
    set_append_only(context.store, True)
    if damage is None:
        return False
    context.wrote = True
    context.info(
        f"{damage}. Its rows are in cut_rows now (cut_seq {damage.append_seq + 1}) and no more in the log: run the job "
        "that wrote them again"
    )
    if dispatched:
        dispatch(rebuild=True)
        context.info(
            "they had been dispatched: groups may have read them. What is derived from the log was rebuilt"
        )
    return True
