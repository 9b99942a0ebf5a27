"""The operations that commit or roll back transactional messages, and that resolve timed-out transactions."""

import math
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import Command
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.requests import RequestSource, are_few_requests, with_log_rows
from commitlake.pipelines.messaging.inputs.stdin import spooled
from commitlake.pipelines.messaging.transaction.batch_locks import BatchLeases, ended_leases
from commitlake.pipelines.messaging.transaction.check import (
    Answers,
    CountedChecks,
    plan_answered_ends,
    plan_counted_checks,
)
from commitlake.pipelines.messaging.transaction.check_failures import (
    TRANSACTIONS,
    count_failures,
    ended_failures,
    plan_check_failures,
)
from commitlake.pipelines.messaging.transaction.end import REFUSED_COMMITS_SHOWN, EndStep, plan_end
from commitlake.pipelines.messaging.transaction.ending import END_COUNTS, EndCounts
from commitlake.pipelines.messaging.transaction.half_rows import HalfRows, in_spark, is_among
from commitlake.pipelines.messaging.transaction.requests import (
    NO_ANSWER,
    STATES,
    read_end_requests,
    requests_by_states,
    with_expired_redirected,
)
from commitlake.pipelines.messaging.transaction.settling import SettlingRun
from commitlake.pipelines.messaging.transaction.state_source import (
    CHECK_TIMEOUT_SECONDS,
    Checkers,
    StateSource,
    state_source,
    warn_of_unchecked,
)
from commitlake.pipelines.messaging.transaction.survey import FOLLOWER, Survey, survey_halves
from commitlake.pipelines.storage.log.backlog import commit_copies
from commitlake.pipelines.storage.log.copies import warn_of_oversized
from commitlake.pipelines.storage.log.log_time import warn_if_log_is_ahead
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.progress import seen_write
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, SUMMED, OperationResult
from commitlake.pipelines.storage.store.role import expect_master, expect_not_mirror, is_mirror
from commitlake.pipelines.storage.store.row_filter import between, equal_to
from commitlake.pipelines.storage.store.scratch import Scratch, in_bulk
from commitlake.schemas import COMMITLOG

# Messages that are asked about together, and whose answers are then applied. The driver holds their offsets.
CHECKS_PER_APPEND = 500_000
# A pass with a time limit reads at most this many messages.
CHECKS_PER_TIMED_PASS = 10_000
_DISCARDS_NAMED = 20
_OVERSIZED_CONSEQUENCE = (
    "an UNKNOWN answer cannot be counted, so the half message stays open until it is committed or rolled back"
)


@dataclass(frozen=True)
class EndTransactionsResult(OperationResult):
    """The outcome of committing and rolling back transactional ("half") messages.

    Attributes:
        committed: Half messages committed, and so appended to their target topics unless they are `duplicates`.
        rolled_back: Half messages rolled back.
        refused: Requests that match no half message, name the wrong producer group or contradict an earlier end, and
            rollbacks of messages whose put is still running its local transactions.
        duplicates: Committed messages whose unique topic already had their key. None if there are none.
    """

    committed: int = field(default=0, metadata=SUMMED)
    rolled_back: int = field(default=0, metadata=SUMMED)
    refused: int = 0
    duplicates: int | None = field(default=None, metadata=OMIT_IF_NONE | SUMMED)


@dataclass(frozen=True)
class CheckTransactionsResult(OperationResult):
    """The outcome of asking producers about their timed-out transactional ("half") messages.

    Attributes:
        checked: Half messages whose state was looked up.
        committed: Checked messages that were committed.
        rolled_back: Checked messages that were rolled back.
        unknown: Checked messages that remain unresolved.
        discarded: Checked messages that were moved to `TRANS_CHECK_MAX_TIME_TOPIC` after too many UNKNOWN answers.
        errors: Checker calls that raised, timed out or returned the wrong type. They also count as `unknown`, but use up
            no check. The result line has this key only if it is not 0.
        duplicates: As in the result of `end_transactions`.
    """

    checked: int = field(default=0, metadata=SUMMED)
    committed: int = field(default=0, metadata=SUMMED)
    rolled_back: int = field(default=0, metadata=SUMMED)
    unknown: int = field(default=0, metadata=SUMMED)
    discarded: int = field(default=0, metadata=SUMMED)
    errors: int = field(default=0, metadata=SUMMED)
    duplicates: int | None = field(default=None, metadata=OMIT_IF_NONE | SUMMED)

    def as_dict(self) -> dict[str, Any]:
        return {name: value for name, value in super().as_dict().items() if value or name != "errors"}


@dataclass(frozen=True)
class CheckPass:
    """The outcome of a pass, and whether it had no time for some messages that are ready for a check."""

    result: CheckTransactionsResult
    has_more: bool = False


def end_transactions(
    context: JobContext, requests: RequestSource, *, input_options: InputOptions | None = None
) -> EndTransactionsResult:
    """Commit or roll back transactional ("half") messages. Consumers see only the committed ones.

    Idempotent: a repeated request has no effect and is not counted.

    Args:
        requests: A DataFrame or files with the columns `producer_group`, `state` (COMMIT, ROLLBACK or UNKNOWN) and either
            `message_id` or `physical_offset`. An optional `queue_offset` must match the message's.
        input_options: How to parse the files. The format is detected by default.

    Raises:
        BadInput: If a request is malformed, or the store is a slave or a mirror.
    """
    with spooled_requests(context, requests) as source:
        return apply_end_requests(context, read_end_requests(context.spark, source, input_options))


def spooled_requests(context: JobContext, source: RequestSource | None) -> AbstractContextManager[Any]:
    """Return a context manager that yields `source` with stdin and pipes copied to temporary files for Spark to read."""
    return (
        nullcontext(source) if source is None or isinstance(source, DataFrame) else spooled(context, source)
    )


def apply_end_requests(
    context: JobContext, requests: DataFrame, ended_before: BatchLeases | None = None
) -> EndTransactionsResult:
    """Execute validated commit and rollback requests, and report the rejected ones. See `plan_end`."""
    snapshot = context.store.snapshot()
    expect_master(snapshot)
    expect_not_mirror(snapshot)
    result, refusals = EndTransactionsResult(), None
    while refusals is None:
        ends = _commit_requests(context, requests, ended_before)
        result, refusals = result.followed_by(_ended(ends)), ends["refusals"]
    for reason in refusals.reasons:
        context.info(f"refused: {reason}")
    if commits := refusals.commits:
        at_least = "At least " * (len(commits) == REFUSED_COMMITS_SHOWN)
        lines = "".join(f"\n  {commit}" for commit in commits)
        context.warn_once(
            f"{at_least}{plural(len(commits), 'commit was', 'commits were')} refused. If a transaction took effect, put "
            f"a message that was rolled back again, and redrive one that was discarded to {DISCARD_TOPIC}:{lines}"
        )
    return replace(result, refused=refusals.total)


def _commit_requests(context: JobContext, requests: DataFrame, ended_before: BatchLeases | None) -> EndStep:
    snapshot = context.store.snapshot()
    located = with_log_rows(snapshot, with_expired_redirected(snapshot, requests))
    if not are_few_requests(context.spark, requests):
        located = in_bulk(located)
    with ExitStack() as cleanup:
        run = SettlingRun(context.run_id, Scratch(context.store, cleanup), ended_before)
        return commit_copies(
            context, lambda at, backlog: plan_end(at, located, context.now_ms, run, backlog), END_COUNTS
        )


def _ended(counts: EndCounts) -> EndTransactionsResult:
    return EndTransactionsResult(
        counts["committed"], counts["rolled_back"], duplicates=counts["duplicates"] or None
    )


def end_by_states(
    context: JobContext, states: HalfRows, ended_before: BatchLeases | None = None
) -> EndTransactionsResult:
    """Commit or roll back the message at each `physical_offset` according to its `state`. UNKNOWN changes nothing.

    Like a check's answer, a put's is not late after the message's immunity, which ran while it waited for its turn.
    """
    requests = requests_by_states(context.spark, states, from_check=True)
    return (
        EndTransactionsResult() if requests is None else apply_end_requests(context, requests, ended_before)
    )


def check_transactions(
    context: JobContext,
    *,
    checker: Checkers | None = None,
    outcomes: RequestSource | None = None,
    producer_group: str | Sequence[str] | None = None,
    check_timeout_seconds: float = CHECK_TIMEOUT_SECONDS,
    input_options: InputOptions | None = None,
) -> CheckTransactionsResult:
    """Look up the outcome of each timed-out transaction, and commit or roll back its message accordingly.

    A message that has been answered with UNKNOWN `transactionCheckMax` times is discarded, with a warning, at the next
    such answer. Errors and age discard nothing. Messages wait while their put is running its local transactions. On a
    mirror this does nothing, because the broker checks its own transactions.

    Args:
        checker: By producer group, a function `check(message) -> TransactionState` or its "MODULE:NAME", such as
            `{"billing": check}`. The key "*" stands for all other groups. With `producer_group`, one function or name is
            enough. After a failed call, the message's next check waits for `transactionCheckInterval`, doubling up to five
            minutes.
        outcomes: Instead of a checker, a DataFrame or files with `state` and one of `unique_key`, `transaction_id` or
            `message_id`. A message without a row uses up no check.
        producer_group: Check only these producer groups; "*" for all. Required unless `checker` is a dict.
        check_timeout_seconds: Time limit per checker call; 0 for none.
        input_options: How to parse `outcomes`. The format is detected by default.

    Raises:
        BadInput: Unless exactly one of `checker` and `outcomes` is given and valid, if no producer group is named, or if
            the store is a slave.
    """
    with spooled_requests(context, outcomes) as rows:
        source = state_source(context, checker, rows, producer_group, check_timeout_seconds, input_options)
        return run_check_pass(context, source).result


def run_check_pass(context: JobContext, source: StateSource, budget_seconds: float = math.inf) -> CheckPass:
    """Ask `source` once about each transaction that is ready for a check, and then apply the answers.

    Args:
        budget_seconds: Start no call this long after the first. The remaining messages lead the next pass.
    """
    snapshot = context.store.snapshot()
    expect_master(snapshot)
    if is_mirror(snapshot):
        context.info("this store is a mirror, so transaction checks are left to the broker")
        return CheckPass(CheckTransactionsResult())
    warn_if_log_is_ahead(context, snapshot)
    with ExitStack() as cleanup:
        return _check(context, source, budget_seconds, Scratch(context.store, cleanup))


def _check(context: JobContext, source: StateSource, budget_seconds: float, scratch: Scratch) -> CheckPass:
    snapshot = context.store.snapshot()
    survey = survey_halves(
        snapshot, context.now_ms, context.run_id, scratch, source.groups, not source.is_table
    )
    run, ready = SettlingRun(context.run_id, scratch, ended_leases(snapshot)), survey.count("is_ready")
    warn_of_unchecked(context, survey.unchecked_groups())
    parts: Iterable[np.ndarray]
    if budget_seconds == math.inf:
        _report_waiting(context, survey)
        parts = survey.parts(CHECKS_PER_APPEND, scratch)
    else:
        parts = [survey.oldest(CHECKS_PER_TIMED_PASS)] if ready else []
    result, unsettled, has_settled = CheckTransactionsResult(), list[int](), False
    for offsets in parts:
        answers = source.answers(context, snapshot, offsets, budget_seconds, scratch)
        applied = _apply_answers(context, run, answers, source.is_table)
        result = result.followed_by(applied.result)
        unsettled += applied.unsettled
        has_settled |= applied.has_settled
    if count_failures(snapshot) > survey.count("has_failed"):
        ended = ended_failures(snapshot, survey.rows)
        context.commit(lambda at: plan_check_failures(at, TRANSACTIONS.empty_table(), ended, context.now_ms))
    has_more = result.checked < ready
    if has_settled:
        context.commit(lambda at: Plan((seen_write(at, FOLLOWER, survey.watermark(unsettled, has_more)),)))
    return CheckPass(result, has_more)


def _report_waiting(context: JobContext, survey: Survey) -> None:
    """Log why timed-out transactions are not asked about."""
    if locked := survey.count("is_due", "is_own", "is_locked"):
        context.info(
            f"skipped {plural(locked, 'half message')} whose put is still running local transactions"
        )
    if paused := survey.count("is_due", "is_own", "is_paused"):
        context.info(f"skipped {plural(paused, 'half message')} whose last check failed a short time ago")


@dataclass(frozen=True)
class _AppliedAnswers:
    """The outcome of some answers. `unsettled` is as in `Survey.watermark`."""

    result: CheckTransactionsResult
    unsettled: Sequence[int]
    has_settled: bool


def _apply_answers(
    context: JobContext, run: SettlingRun, answers: Answers, is_table: bool
) -> _AppliedAnswers:
    """Commit the consequences of `StateSource.answers`."""
    ended, counted, discarded, too_large = EndTransactionsResult(), 0, 0, list[int]()
    missing = answers.having(NO_ANSWER)
    unsettled = missing.first_appends
    if decided := answers.having("COMMIT", "ROLLBACK"):
        ends = commit_copies(
            context,
            lambda at, backlog: plan_answered_ends(at, decided, context.now_ms, run, backlog),
            END_COUNTS,
        )
        ended = _ended(ends)
        if ended.committed + ended.rolled_back < len(decided):
            # Another job has appended some again or ended them. As requests, they find the newest record or are reported.
            states = in_spark(context.spark, decided.rows).withColumnRenamed(
                "source_offset", "physical_offset"
            )
            ended = ended.followed_by(end_by_states(context, states, run.ended_before))
            unsettled += decided.first_appends
    if unknown := answers.having("UNKNOWN"):
        counted, discarded, too_large = _count_checks(context, run, unknown)
        if counted + discarded < len(unknown):
            unsettled += unknown.first_appends
    errors = 0 if is_table else len(missing)
    if errors or too_large or count_failures(context.store.snapshot()):
        _record_failures(context, answers.rows, bool(errors), too_large)
    settled = ended.committed + ended.rolled_back + discarded
    result = CheckTransactionsResult(
        checked=len(answers),
        committed=ended.committed,
        duplicates=ended.duplicates,
        rolled_back=ended.rolled_back,
        unknown=len(answers) - settled,
        discarded=discarded,
        errors=errors,
    )
    return _AppliedAnswers(result, unsettled, settled + counted > 0)


def _count_checks(context: JobContext, run: SettlingRun, unknown: Answers) -> tuple[int, int, list[int]]:
    """Return how many UNKNOWN answers were counted, how many led to a discard, and the offsets of oversized records."""
    last_append, too_large = context.store.snapshot().transaction_version(COMMITLOG), list[int]()

    def report(part: CountedChecks) -> None:
        too_large.extend(offset for offset, _ in part["too_large"])
        warn_of_oversized(context, _OVERSIZED_CONSEQUENCE, part)

    counts = commit_copies(
        context,
        lambda at, backlog: plan_counted_checks(at, unknown, context.now_ms, run, backlog),
        ("counted", "discarded"),
        report,
    )
    if counts["discarded"]:
        _warn_of_discards(context, counts["discarded"], last_append)
    return counts["counted"], counts["discarded"], too_large


def _record_failures(
    context: JobContext, answers: HalfRows, has_errors: bool, too_large: Sequence[int]
) -> None:
    # An answer that cannot be counted backs off too, because no new record starts its next interval.
    has_failed = is_among(answers, "source_offset", too_large)
    if has_errors:
        has_failed |= is_among(answers, "state", [NO_ANSWER])
    failed, answered = answers.filter(has_failed), answers.filter(is_among(answers, "state", STATES))
    context.commit(lambda at: plan_check_failures(at, failed, answered, context.now_ms))


def _warn_of_discards(context: JobContext, count: int, after_append: int) -> None:
    """Name the first of the half messages that this run has discarded since an append, and the command that delivers one."""
    own = between("append_seq", after_append + 1) & equal_to(topic=DISCARD_TOPIC, append_id=context.run_id)
    records = context.store.snapshot().read(COMMITLOG, own)
    details = records.orderBy("physical_offset").select(
        *[property_value(F.col("properties"), name) for name in ("UNIQ_KEY", "PGROUP", "REAL_TOPIC")]
    )
    lines = "".join(
        f"\n  {key}: producer group {group}, topic {topic}"
        for key, group, topic in details.take(_DISCARDS_NAMED)
    )
    more = f"\n  … and {count - _DISCARDS_NAMED:,} more" if count > _DISCARDS_NAMED else ""
    redrive = Command.of(
        "redrive", context.store.uri, "--where", f'topic = "{DISCARD_TOPIC}" AND unique_key = "KEY"'
    )
    context.warn(
        f"Discarded {plural(count, 'half message')} after more than transactionCheckMax UNKNOWN answers. To "
        f"deliver one whose transaction took effect, run {redrive} with its key:{lines}{more}"
    )
