"""Look up the outcome of timed-out transactions, through the user's checker functions or in a file of outcomes."""

import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.plugins.loading import load_function
from commitlake.pipelines.engine.plugins.signatures import expect_arguments
from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.requests import RequestSource
from commitlake.pipelines.messaging.transaction.callbacks import Checker, call_for_states
from commitlake.pipelines.messaging.transaction.check import Answers, with_next_check
from commitlake.pipelines.messaging.transaction.half_rows import HalfRows, few_halves, is_among
from commitlake.pipelines.messaging.transaction.requests import (
    NO_ANSWER,
    STATES,
    read_outcomes,
    states_by_outcomes,
)
from commitlake.pipelines.messaging.transaction.state import TransactionState
from commitlake.pipelines.messaging.transaction.survey import (
    NO_GROUP,
    check_times,
    half_records,
    survey_halves,
)
from commitlake.pipelines.storage.log.claims import at_offsets, spans_of_offsets
from commitlake.pipelines.storage.log.decisions import with_decisions
from commitlake.pipelines.storage.log.message import Message
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.scratch import Scratch
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

Checkers = Checker | str | Mapping[str, Checker | str]

CHECK_TIMEOUT_SECONDS = 60.0
# In place of a producer group's name: every group, or every group without a checker of its own.
EVERY_GROUP = "*"
_MAX_TIMEOUT_SECONDS = 86_400
_GROUPS_NAMED = 20


@dataclass(frozen=True)
class StateSource:
    """Looks up whether transactions committed, by calling the user's checker function or reading a table of outcomes.

    Attributes:
        groups: The producer groups to check; None for all.
    """

    lookup: Checker | DataFrame
    groups: Sequence[str] | None
    timeout_seconds: float

    @property
    def is_table(self) -> bool:
        return isinstance(self.lookup, DataFrame)

    def answers(
        self,
        context: JobContext,
        snapshot: Snapshot,
        offsets: np.ndarray,
        budget_seconds: float,
        scratch: Scratch,
    ) -> Answers:
        """Ask once about the half records at some offsets. `scratch` keeps the answers if they are many.

        Args:
            budget_seconds: Start no call this long after the first, and omit the remaining records. With a finite budget,
                the calls are made in order and take one task slot.
        """
        spans, kept_in = spans_of_offsets(offsets), scratch if len(offsets) > few_halves() else None
        if isinstance(self.lookup, DataFrame):
            found = states_by_outcomes(snapshot, _records(snapshot, offsets), self.lookup)
            return Answers.of(found.toArrow() if kept_in is None else kept_in.kept(found), spans)
        records = _records(snapshot, offsets) if budget_seconds == math.inf else _in_order(snapshot, offsets)
        shown = records.withColumn("properties", with_next_check(F.col("properties"), check_times()))
        states = call_for_states(
            context,
            shown,
            self.lookup,
            "checker",
            self.timeout_seconds,
            budget_seconds=budget_seconds,
            carried=("origin_offset", "append_seq"),
            scratch=kept_in,
        )
        return Answers.of(_as_answers(states.filter(is_among(states, "state", STATES))), spans)


def _as_answers(states: HalfRows) -> HalfRows:
    """Convert the rows of `call_for_states` to those of `Answers`."""
    if isinstance(states, DataFrame):
        return states.select(
            F.col("physical_offset").alias("source_offset"),
            F.coalesce("origin_offset", "physical_offset").alias("origin_offset"),
            "append_seq",
            F.when(F.col("error").isNull(), F.col("state")).otherwise(NO_ANSWER).alias("state"),
        )
    return pa.table(
        {
            "source_offset": states["physical_offset"],
            "origin_offset": pc.coalesce(states["origin_offset"], states["physical_offset"]),
            "append_seq": states["append_seq"],
            "state": pc.if_else(states["error"].is_null(), states["state"], NO_ANSWER),
        }
    )


def _records(snapshot: Snapshot, offsets: np.ndarray) -> DataFrame:
    near = snapshot.read_in_tasks(COMMITLOG, at_offsets(spans_of_offsets(offsets)))
    return near.where(search(np.sort(offsets), F.col("physical_offset")) >= 0)


def _in_order(snapshot: Snapshot, offsets: np.ndarray) -> DataFrame:
    """Like `_records`, in the order of the offsets and in one task."""
    near = snapshot.read(COMMITLOG, at_offsets(spans_of_offsets(offsets)))
    places = pa.table({"source_offset": offsets, "order": np.arange(len(offsets))})
    return with_decisions(near, places).coalesce(1).sortWithinPartitions("order")


def warn_of_missing_checker(context: JobContext) -> None:
    """Warn about the producer groups with a timed-out transaction that no job has ever checked."""
    if half_records(snapshot := context.store.snapshot()):
        with ExitStack() as cleanup:
            scratch = Scratch(context.store, cleanup)
            survey = survey_halves(snapshot, context.now_ms, context.run_id, scratch, (), backs_off=False)
            warn_of_unchecked(context, survey.unchecked_groups())


def warn_of_unchecked(context: JobContext, groups: Collection[str]) -> None:
    """Warn about producer groups whose transactions no job has checked, which may be due to a misspelt group name."""
    if groups:
        context.warn_once(
            "This job has no checker for producer groups whose timed-out transactions have never been checked: "
            f"{_listed(groups)}. Their messages stay pending until a job checks or ends them. To check them here, pass "
            "--checker GROUP=MODULE:NAME."
        )


def _listed(groups: Collection[str]) -> str:
    return ", ".join(sorted(groups)[:_GROUPS_NAMED]) + ", …" * (len(groups) > _GROUPS_NAMED)


def checked_groups(
    checker: Checkers | None, has_outcomes: bool, producer_group: str | Sequence[str] | None
) -> Sequence[str] | None:
    """Return the producer groups that the arguments of `check_transactions` name; None for all.

    There is no default, because a checker answers ROLLBACK for a message that it does not know, and two groups can use the
    same key.

    Raises:
        BadInput: If they name no group, or a group without a checker, or not exactly one of a checker and outcomes.
    """
    groups = [producer_group] if isinstance(producer_group, str) else producer_group
    if groups is not None and not (groups and all(groups)):
        raise BadInput("--producer-group is empty; expected a group name.", code="INVALID_OPTION")
    if checker == {} or (checker is not None) == has_outcomes:
        raise BadInput("Pass either --checker GROUP=MODULE:NAME or --outcomes PATH.", code="INVALID_OPTION")
    if isinstance(checker, Mapping) and EVERY_GROUP not in checker:
        if groups is None or EVERY_GROUP in groups:
            return list(checker)
        if missing := sorted(set(groups) - set(checker)):
            raise BadInput(
                f"Producer group {missing[0]!r} has no checker. Add --checker {missing[0]}=MODULE:NAME.",
                code="INVALID_OPTION",
            )
    if groups is None and not isinstance(checker, Mapping):
        option = "--outcomes" if has_outcomes else "--checker"
        raise BadInput(
            f"{option} names no producer group, so it could end another group's transactions. None was checked. Add "
            "--producer-group with the group's name, or with '*' if the answers are valid for every group.",
            code="CHECKER_GROUP_REQUIRED",
        )
    return None if groups is None or EVERY_GROUP in groups else groups


def state_source(
    context: JobContext,
    checker: Checkers | None,
    outcomes: RequestSource | None,
    producer_group: str | Sequence[str] | None,
    timeout_seconds: float,
    input_options: InputOptions | None = None,
) -> StateSource:
    """Validate the arguments of `check_transactions`, and load the checkers or read the outcomes."""
    if not 0 <= timeout_seconds <= _MAX_TIMEOUT_SECONDS:
        raise BadInput(
            f"--check-timeout is {timeout_seconds}; expected 0 (no limit) to {_MAX_TIMEOUT_SECONDS} seconds.",
            code="INVALID_OPTION",
        )
    groups = checked_groups(checker, outcomes is not None, producer_group)
    if outcomes is not None:
        return StateSource(read_outcomes(context.spark, outcomes, input_options), groups, timeout_seconds)
    assert checker is not None
    if not isinstance(checker, Mapping):
        return StateSource(_load_checker(checker), groups, timeout_seconds)
    used = checker.keys() if groups is None else checker.keys() & {*groups, EVERY_GROUP}
    checkers = {group: _load_checker(checker[group]) for group in sorted(used)}
    return StateSource(partial(_check_by_group, checkers), groups, timeout_seconds)


def _load_checker(target: Checker | str) -> Checker:
    checker = load_function("--checker", target)
    expect_arguments("--checker", checker, 1)
    return checker


def _check_by_group(checkers: Mapping[str, Checker], message: Message) -> TransactionState | None:
    group = message.properties.get("PGROUP", NO_GROUP)
    return checkers[group if group in checkers else EVERY_GROUP](message)
