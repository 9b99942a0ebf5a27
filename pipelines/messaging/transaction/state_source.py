"""Look up the outcome of timed-out transactions, through the user's checker functions or in a file of outcomes."""

import math
from collections.abc import Collection, Mapping, Sequence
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
from commitlake.pipelines.messaging.transaction.check import with_next_check
from commitlake.pipelines.messaging.transaction.requests import read_outcomes, states_by_outcomes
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
        self, context: JobContext, snapshot: Snapshot, asked: pa.Table, budget_seconds: float
    ) -> pa.Table:
        """Ask about some rows of a survey, and return them with a `state` and an `error`.

        The state is null without an answer: the call has failed with that error, or the table has no row for the message.

        Args:
            budget_seconds: Start no call this long after the first, and omit the remaining rows. With a finite budget,
                the calls are made in order and take one task slot.
        """
        if isinstance(self.lookup, DataFrame):
            states = states_by_outcomes(snapshot, _records(snapshot, asked), self.lookup).toArrow()
            found = asked.join(states, "source_offset", "physical_offset")
            return found.append_column("error", pa.nulls(found.num_rows, pa.string()))
        records = _records(snapshot, asked) if budget_seconds == math.inf else _in_order(snapshot, asked)
        shown = records.withColumn("properties", with_next_check(F.col("properties"), check_times()))
        states = call_for_states(
            context, shown, self.lookup, "checker", self.timeout_seconds, budget_seconds=budget_seconds
        )
        called = states.filter(pc.field("state").is_valid())
        state = pc.if_else(called.column("error").is_null(), called.column("state"), None)
        called = called.drop_columns("state").append_column("state", state)
        return asked.join(called, "source_offset", "physical_offset", "inner")


def _records(snapshot: Snapshot, rows: pa.Table) -> DataFrame:
    """Read the half records of a survey's rows."""
    offsets = np.sort(rows.column("source_offset").to_numpy())
    near = snapshot.read_in_tasks(COMMITLOG, at_offsets(spans_of_offsets(offsets)))
    return near.where(search(offsets, F.col("physical_offset")) >= 0)


def _in_order(snapshot: Snapshot, rows: pa.Table) -> DataFrame:
    """Like `_records`, in the order of the rows and in one task."""
    offsets = rows.column("source_offset")
    near = snapshot.read(COMMITLOG, at_offsets(spans_of_offsets(offsets.to_numpy())))
    places = pa.table({"source_offset": offsets, "order": np.arange(len(offsets))})
    return with_decisions(near, places).coalesce(1).sortWithinPartitions("order")


def warn_of_missing_checker(context: JobContext) -> None:
    """Warn about the producer groups with a timed-out transaction that no job has ever checked."""
    if half_records(snapshot := context.store.snapshot()):
        survey = survey_halves(snapshot, context.now_ms, context.run_id)
        warn_of_unchecked(context, survey.unchecked_groups(()))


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
