"""The operations that end half messages and check unresolved ones."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.inputs.requests import with_rows
from commitlake.pipelines.log.copies import warn_of_no_copy
from commitlake.pipelines.plugins.loading import load_function
from commitlake.pipelines.store.commit_in_parts import commit_in_parts
from commitlake.pipelines.store.context import JobContext
from commitlake.pipelines.store.result import OperationResult
from commitlake.pipelines.store.role import expect_master
from commitlake.pipelines.transaction.check import Checker, answers, plan_check
from commitlake.pipelines.transaction.end import plan_end
from commitlake.pipelines.transaction.halves import CHECK
from commitlake.pipelines.transaction.requests import (
    read_end_requests,
    read_outcomes,
    requests_by_states,
    states_by_outcomes,
)
from commitlake.schemas import COMMITLOG

StatesOf = Callable[[DataFrame], DataFrame]


@dataclass(frozen=True)
class EndTransactionsResult(OperationResult):
    """The outcome of applying end requests.

    Attributes:
        committed: Half messages appended to their target topics.
        rolled_back: Half messages rolled back.
        refused: Requests that match no half message, name the wrong producer group or contradict an earlier end.
    """

    committed: int = 0
    rolled_back: int = 0
    refused: int = 0


@dataclass(frozen=True)
class CheckTransactionsResult(OperationResult):
    """The outcome of a transaction check.

    Attributes:
        checked: Half messages whose state was looked up.
        committed: Checked messages that were committed.
        rolled_back: Checked messages that were rolled back.
        unknown: Checked messages that remain unresolved.
        discarded: Half messages moved to `TRANS_CHECK_MAX_TIME_TOPIC` because they ran out of checks or time.
    """

    checked: int
    committed: int
    rolled_back: int
    unknown: int
    discarded: int


def end_transactions(context: JobContext, requests: str) -> EndTransactionsResult:
    """Commit or roll back half messages.

    Idempotent: a repeated request has no effect and is not counted.

    Args:
        requests: Path of a file with the columns `producer_group`, `state` (COMMIT, ROLLBACK or UNKNOWN) and either
            `message_id` or `physical_offset`. An optional `queue_offset` must match the message's.

    Raises:
        BadInput: If the file is invalid or the store is a slave.
    """
    return apply_end_requests(context, read_end_requests(context.spark, requests))


def apply_end_requests(context: JobContext, requests: DataFrame) -> EndTransactionsResult:
    """Apply validated end requests, which have the columns described in the `requests` module."""
    expect_master(context.store.snapshot())
    located = with_rows(context.store.snapshot(), requests)
    # Every commit finds all refused requests again, so `refused` is taken from the last one and not summed.
    result = commit_in_parts(
        context.commit,
        lambda snapshot, _: plan_end(snapshot, located, context.now_ms, context.run_id),
        ("committed", "rolled_back"),
    )
    for reason in result["reasons"]:
        context.info(f"refused: {reason}")
    return EndTransactionsResult(result["committed"], result["rolled_back"], result["refused"])


def end_by_states(context: JobContext, states: pa.Table, from_check: bool) -> EndTransactionsResult:
    """End the half message at each `physical_offset` according to its `state`. UNKNOWN leaves it unresolved."""
    requests = requests_by_states(context.spark, states, from_check)
    return EndTransactionsResult() if requests is None else apply_end_requests(context, requests)


def check_transactions(
    context: JobContext, *, checker: Checker | str | None = None, outcomes: str | None = None
) -> CheckTransactionsResult:
    """Resolve half messages whose transactions timed out, and discard those that ran out of checks.

    Args:
        checker: A function `check(message) -> TransactionState`, or its "MODULE:NAME".
        outcomes: Path of a file with `state` and one of `unique_key`, `transaction_id` or `message_id`.

    Raises:
        BadInput: Unless exactly one of `checker` and `outcomes` is given and valid, or if the store is a slave.
    """
    states_of = state_source(context, checker, outcomes)
    return check_halves(context, states_of, context.store.snapshot().number(COMMITLOG))


def state_source(context: JobContext, checker: Checker | str | None, outcomes: str | None) -> StatesOf:
    """Return a function from half messages to their `physical_offset` and `state`."""
    if outcomes is not None and checker is None:
        return partial(states_by_outcomes, outcomes=read_outcomes(context.spark, outcomes))
    if checker is None or outcomes is not None:
        raise BadInput("Pass either --checker MODULE:NAME or --outcomes PATH.", code="INVALID_ARGUMENT")
    check = load_function("--checker", checker) if isinstance(checker, str) else checker
    return partial(answers, check=check, max_unpacked_bytes=context.store.settings["maxUnpackedBytes"])


def check_halves(context: JobContext, states_of: StatesOf, checked_to: int) -> CheckTransactionsResult:
    """Check the due half messages of the appends up to `checked_to`."""
    expect_master(context.store.snapshot())
    last_append = context.store.snapshot().number(COMMITLOG)
    result = commit_in_parts(
        context.commit,
        lambda snapshot, _: plan_check(snapshot, context.now_ms, context.run_id, checked_to),
        ("checked", "discarded"),
        after_each=partial(
            warn_of_no_copy,
            context,
            "a half message cannot be re-appended for a check and remains pending until end_transactions resolves it",
        ),
    )
    checked, ended = result["checked"], EndTransactionsResult()
    if checked:
        # A run id can span many rounds, so select only the messages that this call re-appended.
        is_checked = (
            (F.col("append_seq") > last_append)
            & (F.col("append_id") == context.run_id)
            & (F.col("purpose") == CHECK)
        )
        halves = context.store.snapshot().read_in_tasks(COMMITLOG).where(is_checked)
        ended = end_by_states(context, states_of(halves).toArrow(), from_check=True)
    unknown = checked - ended.committed - ended.rolled_back
    return CheckTransactionsResult(checked, ended.committed, ended.rolled_back, unknown, result["discarded"])
