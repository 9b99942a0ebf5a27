"""Look up the outcome of timed-out transactions, through the user's checker functions or in a file of outcomes."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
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
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.requests import RequestSource
from commitlake.pipelines.messaging.transaction.callbacks import Checker, call_for_states
from commitlake.pipelines.messaging.transaction.check import with_next_check
from commitlake.pipelines.messaging.transaction.requests import read_outcomes, states_by_outcomes
from commitlake.pipelines.messaging.transaction.state import TransactionState
from commitlake.pipelines.messaging.transaction.survey import (
    NO_GROUP,
    Survey,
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
        is_unscoped: Whether the user has named no producer group, not even `*`.
    """

    lookup: Checker | DataFrame
    groups: Sequence[str] | None
    timeout_seconds: float
    is_unscoped: bool
    # The groups of all surveys so far. A service's checker must not pass to another group when its own has nothing open.
    _groups_met: set[str] = field(default_factory=set)

    @property
    def is_table(self) -> bool:
        return isinstance(self.lookup, DataFrame)

    def expect_one_group(self, survey: Survey) -> None:
        """Raise BadInput if a checker that names no producer group would be asked about several.

        A checker answers ROLLBACK for a message that it does not know, whereas a table names its messages.
        """
        if not self.is_unscoped or self.is_table:
            return
        self._groups_met.update(survey.groups)
        if len(self._groups_met) > 1:
            raise BadInput(
                f"The checker names no producer group, but several have transactions: {_listed(self._groups_met)}. It "
                "could roll back another group's messages, so it was not called. Pass --checker GROUP=MODULE:NAME, or "
                "--checker '*=MODULE:NAME' if it knows the transactions of every group.",
                code="CHECKER_GROUP_REQUIRED",
            )

    def answers(
        self, context: JobContext, snapshot: Snapshot, survey: Survey, asked: pa.Table, budget_seconds: float
    ) -> pa.Table:
        """Ask about some rows of a survey, and return them with a `state` and an `error`.

        The state is null without an answer: the call has failed with that error, or the table has no row for the message.

        Args:
            budget_seconds: Start no call this long after the first, and omit the remaining rows. With a finite budget,
                the calls are made in order and take one task slot.
        """
        if isinstance(self.lookup, DataFrame):
            # A key may also belong to another group's transaction that is not ready yet.
            rows = survey.rows if self.is_unscoped and len(survey.groups) > 1 else asked
            states = states_by_outcomes(snapshot, _records(snapshot, rows), self.lookup).toArrow()
            states = _without_ambiguous(context, states) if self.is_unscoped else states
            found = asked.join(
                states.select(["physical_offset", "state"]), "source_offset", "physical_offset"
            )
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


def _without_ambiguous(context: JobContext, states: pa.Table) -> pa.Table:
    if ambiguous := states.filter(pc.field("is_ambiguous")).num_rows:
        context.warn_once(
            f"Left {plural(ambiguous, 'transaction')} open, because each outcome's key matches transactions of several "
            "producer groups. Pass --producer-group GROUP, or --producer-group '*' to apply an outcome to all of them.",
            key="ambiguous outcomes",
        )
    return states.filter(~pc.field("is_ambiguous"))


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


def state_source(
    context: JobContext,
    checker: Checkers | None,
    outcomes: RequestSource | None,
    producer_group: str | Sequence[str] | None,
    timeout_seconds: float,
    input_options: InputOptions | None = None,
) -> StateSource:
    """Validate the arguments of `check_transactions`, and load the checkers or read the outcomes."""
    groups = [producer_group] if isinstance(producer_group, str) else producer_group
    if groups is not None and not (groups and all(groups)):
        raise BadInput("--producer-group is empty; expected a group name.", code="INVALID_OPTION")
    if not 0 <= timeout_seconds <= _MAX_TIMEOUT_SECONDS:
        raise BadInput(
            f"--check-timeout is {timeout_seconds}; expected 0 (no limit) to {_MAX_TIMEOUT_SECONDS} seconds.",
            code="INVALID_OPTION",
        )
    is_unscoped = groups is None
    if groups is not None and EVERY_GROUP in groups:
        groups = None
    if outcomes is not None and checker is None:
        table = read_outcomes(context.spark, outcomes, input_options)
        return StateSource(table, groups, timeout_seconds, is_unscoped)
    if checker is None or checker == {} or outcomes is not None:
        raise BadInput("Pass either --checker MODULE:NAME or --outcomes PATH.", code="INVALID_OPTION")
    if not isinstance(checker, Mapping):
        return StateSource(_load_checker(checker), groups, timeout_seconds, is_unscoped)
    if EVERY_GROUP not in checker:
        if missing := sorted(set(groups or ()) - set(checker)):
            raise BadInput(
                f"Producer group {missing[0]!r} has no checker. Add --checker {missing[0]}=MODULE:NAME.",
                code="INVALID_OPTION",
            )
        groups = groups or list(checker)
    used = checker.keys() if groups is None else checker.keys() & {*groups, EVERY_GROUP}
    checkers = {group: _load_checker(checker[group]) for group in sorted(used)}
    return StateSource(partial(_check_by_group, checkers), groups, timeout_seconds, is_unscoped=False)


def _load_checker(target: Checker | str) -> Checker:
    checker = load_function("--checker", target)
    expect_arguments("--checker", checker, 1)
    return checker


def _check_by_group(checkers: Mapping[str, Checker], message: Message) -> TransactionState | None:
    group = message.properties.get("PGROUP", NO_GROUP)
    return checkers[group if group in checkers else EVERY_GROUP](message)
