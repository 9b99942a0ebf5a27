"""The validate operation: check the store's invariants or user-defined expectations, and optionally repair."""

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial
from typing import Any

from pyspark.sql import DataFrame

from commitlake.pipelines.engine.runtime.query_size import note_large_read
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.targets.registry import own_registrations
from commitlake.pipelines.maintenance.recovery.damaged import DamagedTable, damaged_tables, is_a_store
from commitlake.pipelines.maintenance.validate import erasures
from commitlake.pipelines.maintenance.validate.content import (
    content_check,
    descriptions_of,
    failed_messages,
    is_waiting,
    load_expectations,
    messages_of,
    plan_quarantine,
    send_back_requests,
)
from commitlake.pipelines.maintenance.validate.damage import (
    damage_summary,
    discard_damaged_data,
    findings_of,
    holes_found,
    losses_found,
    repair_files,
)
from commitlake.pipelines.maintenance.validate.expectations import Finding, Validator, load
from commitlake.pipelines.maintenance.validate.invariant import InvariantCheck, at_least
from commitlake.pipelines.maintenance.validate.repair import repair_broken
from commitlake.pipelines.maintenance.validate.scope import Scope, scopes_of
from commitlake.pipelines.maintenance.validate.suites import ALL_SUITES, TARGETS, chosen_suites
from commitlake.pipelines.maintenance.validate.user_suites import is_suite, needs_all_messages
from commitlake.pipelines.maintenance.validate.validation import plan_record, validate_suites
from commitlake.pipelines.messaging.retry.operation import send_requests
from commitlake.pipelines.reading.query.queues import expect_topic
from commitlake.pipelines.storage.dispatch.operation import dispatch
from commitlake.pipelines.storage.provisioning.create import make_tables
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, PYTHON_ONLY, OperationResult
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.views.read_only_sql import sql_errors
from commitlake.schemas import ERASURES, REJECTED_MESSAGES

MAX_INVARIANTS_IN_SUMMARY = 3


class FailOn(StrEnum):
    """The lowest severity of a violation that fails a validation."""

    critical = "critical"
    warning = "warning"
    info = "info"


class FailedTo(StrEnum):
    """The destination of messages that fail user-defined expectations."""

    quarantine = "quarantine"
    retry = "retry"
    dead_letter = "dead-letter"


@dataclass(frozen=True)
class ValidateResult(OperationResult):
    """The outcome of a validation. Counts that do not apply to the run are None.

    Attributes:
        checked: Invariants checked.
        broken: Invariants violated, at any severity.
        broken_rows: Violations, summed over all invariants.
        to_append_seq: The last append checked.
        damaged_files: Missing or corrupt files. If there are any, no other invariant is checked.
        repaired: Invariants that hold again after the repair.
        quarantined: Failed messages copied to `rejected_messages`.
        sent_back: Failed messages scheduled for a retry.
        dead_lettered: Failed messages dead-lettered.
        already: Failed messages that an earlier run had already sent back.
        findings: Row counts and the first violations of each invariant.
        failure: A summary if the validation failed according to `fail_on`; None if it passed.
    """

    checked: int
    broken: int
    broken_rows: int | None = field(default=None, metadata=OMIT_IF_NONE)
    to_append_seq: int | None = field(default=None, metadata=OMIT_IF_NONE)
    damaged_files: int | None = field(default=None, metadata=OMIT_IF_NONE)
    repaired: int | None = field(default=None, metadata=OMIT_IF_NONE)
    quarantined: int | None = field(default=None, metadata=OMIT_IF_NONE)
    sent_back: int | None = field(default=None, metadata=OMIT_IF_NONE)
    dead_lettered: int | None = field(default=None, metadata=OMIT_IF_NONE)
    already: int | None = field(default=None, metadata=OMIT_IF_NONE)
    findings: tuple[Finding, ...] = field(default=(), metadata=PYTHON_ONLY, repr=False)
    failure: str | None = field(default=None, metadata=PYTHON_ONLY)


def validate(
    context: JobContext,
    *,
    suite: str | Sequence[str] = (),
    fail_on: str = "warning",
    since_append_seq: int | None = None,
    full: bool = False,
    repair: bool = False,
    cut_damaged: bool = False,
    dry_run: bool = False,
    expectations: Callable[[], Any] | str | None = None,
    topic: str | None = None,
    failed_to: str | None = None,
    group: str | None = None,
) -> ValidateResult:
    """Check the store's invariants and record the findings in `validations`.

    Violations are returned rather than raised: check the result's `failure`.

    Args:
        suite: Suites to run: `log`, `queues`, `index`, `parked`, `lineage`, `caches`, `offsets`, `settings`,
            `targets` or `erasures`. Default: all, the last two only if the store has materialized tables or erasures.
        fail_on: Lowest severity that fails the validation: `critical`, `warning` or `info`.
        since_append_seq: Check segments written after this append. Default: after the last validated append.
        full: Check the whole log, including segments validated earlier.
        repair: Rebuild inconsistent derived tables, and truncate a last append that differs from its plan.
        cut_damaged: Discard the rows of missing or corrupt data files.
        dry_run: List what `cut_damaged` would discard, without writing.
        expectations: A function or `MODULE:NAME` to run instead of the built-in suites. It returns a mapping from
            description to boolean Column, or a Great Expectations `ExpectationSuite`. Both can use the columns of
            `messages` and of the topic's typed view. A suite with `mostly`, with a table-level expectation, or with
            one that compares rows is checked against all retained messages, unless `since_append_seq` is given.
        topic: Topic to check with `expectations`, including its delayed messages and open transactions.
        failed_to: Destination of messages that fail `expectations`: `quarantine`, `retry` or `dead-letter`. A message
            that still waits is retried or dead-lettered by the first run after its delivery.
        group: Consumer group that receives those retries or dead letters.

    Raises:
        BadInput: If options are invalid or conflict, or the expectations cannot be evaluated.
    """
    _expect_choice("--fail-on", fail_on, FailOn)
    _expect_choice("--failed-to", failed_to, FailedTo)
    is_custom, needs_group = expectations is not None, failed_to in (FailedTo.retry, FailedTo.dead_letter)
    for conflicts, message in (
        (full and since_append_seq is not None, "--full and --since-append-seq cannot be combined"),
        (dry_run and not cut_damaged, "--dry-run requires --cut-damaged"),
        (dry_run and repair, "--dry-run and --repair cannot be combined"),
        (
            cut_damaged and (suite or is_custom),
            "--cut-damaged cannot be combined with --suite or --expectations",
        ),
        (is_custom and (suite or repair), "--expectations cannot be combined with --suite or --repair"),
        (
            not is_custom and (topic, failed_to, group) != (None, None, None),
            "--topic, --failed-to and --group require --expectations MODULE:NAME",
        ),
        (is_custom and topic is None, "--expectations needs --topic, the topic to check"),
        (
            needs_group and group is None,
            f"--failed-to {failed_to} needs --group, the consumer group that receives the messages",
        ),
        (group is not None and not needs_group, "--group requires --failed-to retry or dead-letter"),
    ):
        if conflicts:
            raise BadInput(f"{message}.", code="CONFLICTING_OPTIONS")
    after = -1 if full else since_append_seq
    if expectations is not None:
        result = _validate_content(context, expectations, topic or "", after, failed_to, group or "")
    else:
        names = chosen_suites([suite] if isinstance(suite, str) else suite)
        result = _validate_store(context, names, not suite, after, repair, cut_damaged, dry_run)
    return replace(result, failure=result.failure or _failure_summary(result.findings, FailOn(fail_on)))


def _expect_choice(option: str, value: str | None, choices: type[StrEnum]) -> None:
    if value is not None and value not in list(choices):
        raise BadInput(f"{option} is {value!r}; expected one of {', '.join(choices)}.", code="INVALID_OPTION")


def _validate_store(
    context: JobContext,
    names: Sequence[str],
    is_default: bool,
    after: int | None,
    repair: bool,
    cut_damaged: bool,
    dry_run: bool,
) -> ValidateResult:
    """Check the files and, if they are intact, run the built-in suites."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(load)  # overlaps with the JVM start
        damaged, repaired_files = _check_files(context, repair, cut_damaged and not dry_run)
    if damaged:
        (finding,) = findings_of(damaged)
        losses = losses_found(context.store, damaged) if dry_run else []
        return ValidateResult(
            1, 1, damaged_files=finding.broken, findings=(finding, *losses), failure=damage_summary(damaged)
        )
    if dry_run:
        return ValidateResult(0, 0, damaged_files=0)
    make_tables(context.store)  # a store of an earlier format lacks some
    if is_default and own_registrations(context.store.snapshot()):
        names = [*names, TARGETS]
    if is_default and not context.store.snapshot().is_empty(ERASURES):
        names = [*names, erasures.SUITE]
    suites = {name: [invariant.description for invariant in ALL_SUITES[name].invariants] for name in names}
    scopes, validator = scopes_of(context.store.snapshot(), suites, after), Validator()
    findings = _run_suites(context, validator, scopes, context.run_id)
    broken_before = {finding.invariant for finding in findings if finding.broken}
    if repair and repair_broken(context, findings, partial(dispatch, context)):
        scopes = scopes_of(context.store.snapshot(), suites, after)  # a truncation advances append_seq
        findings = _run_suites(context, validator, scopes, f"{context.run_id}:repaired")
    repaired = (
        len(broken_before - {finding.invariant for finding in findings if finding.broken}) + repaired_files
    )
    findings = [*holes_found(context.store.snapshot()), *findings]
    return _result(findings, scopes, repaired=repaired if repair or repaired_files else None)


def _check_files(context: JobContext, repair: bool, discard: bool) -> tuple[list[DamagedTable], bool]:
    """Find missing or corrupt files, and repair or discard them if requested.

    Returns the tables that are still damaged, and a flag that is true if there was damage and none remains.
    """
    store = StoreTables(
        context.spark, context.store_uri
    )  # StoreTables.open fails if store_settings is damaged
    if not is_a_store(store):
        StoreTables.open(context.spark, context.store_uri)  # raises BadInput
    before = damaged = damaged_tables(store)
    if damaged:
        note_large_read(context.spark)  # repairs read files that no snapshot lists
    if damaged and (repair or discard):
        repair_files(context, store, damaged, partial(dispatch, context))
        damaged = damaged_tables(store)
    if damaged and discard:
        discard_damaged_data(context, damaged, partial(dispatch, context), context.now_ms)
        damaged = damaged_tables(store)
    return damaged, bool(before) and not damaged


def _run_suites(
    context: JobContext, validator: Validator, scopes: Mapping[str, Scope], run_id: str
) -> list[Finding]:
    checks = sum(len(ALL_SUITES[name].checks) for name in scopes)
    with context.progress("validating", checks, "checks") as advance:
        findings = validate_suites(validator, context.store.snapshot(), scopes, advance)
    context.commit(
        partial(plan_record, findings=findings, scopes=scopes, run_id=run_id, now_ms=context.now_ms)
    )
    return findings


def _validate_content(
    context: JobContext,
    expectations: Callable[[], Any] | str,
    topic: str,
    after: int | None,
    failed_to: str | None,
    group: str,
) -> ValidateResult:
    """Check a topic's messages against user-defined expectations, and route those that fail."""
    make_tables(context.store)  # also starts the session, which the user's function needs to build Columns
    name, given = load_expectations(expectations)
    snapshot = context.store.snapshot()
    expect_topic(snapshot, topic)
    suite, validator = f"{name} {topic}", Validator()
    if after is None and needs_all_messages(given):
        after = -1
    # The scope depends on the descriptions: a new expectation is checked against the whole log.
    scopes = scopes_of(snapshot, {suite: descriptions_of(suite, given)}, after)
    messages = messages_of(snapshot, topic, scopes[suite])
    content = content_check(suite, given, messages, validator)
    with sql_errors():  # a user's expression can fail on a message, for example in a cast
        findings = validator.findings(content) if content.invariants else []
        of_table = validator.table_findings(suite, given, messages) if is_suite(given) else []
    counts: dict[str, int] = {}
    if failed_to is not None and any(finding.broken for finding in findings):
        counts = _route_failed(context, content, messages, failed_to, group)
    findings += of_table
    context.commit(
        partial(plan_record, findings=findings, scopes=scopes, run_id=context.run_id, now_ms=context.now_ms)
    )
    return _result(findings, scopes, **counts)


def _route_failed(
    context: JobContext, content: InvariantCheck, messages: DataFrame, failed_to: str, group: str
) -> dict[str, int]:
    """Send failed messages to `failed_to` and return the counts. Idempotent per message."""
    failed = failed_messages(content)
    if failed_to == FailedTo.quarantine:
        committed = context.commit(
            lambda snapshot: plan_quarantine(snapshot, content.suite, failed, messages)
        )
        return {"quarantined": committed.counts.get(REJECTED_MESSAGES.name, 0)}
    waiting = messages.where(is_waiting()).select("physical_offset")
    if count := failed.join(waiting, "physical_offset", "left_semi").count():
        context.info(
            f"left out {plural(count, 'failed message')} that no group has received yet; run this again after the delivery"
        )
        failed = failed.join(waiting, "physical_offset", "left_anti")
    requests = send_back_requests(failed, dead_letter=failed_to == FailedTo.dead_letter)
    sent = send_requests(context, group, requests, content.suite)
    return {"sent_back": sent.sent_back, "dead_lettered": sent.dead_lettered, "already": sent.already}


def _result(findings: Sequence[Finding], scopes: Mapping[str, Scope], **counts: Any) -> ValidateResult:
    return ValidateResult(
        checked=len(findings),
        broken=sum(finding.broken > 0 for finding in findings),
        broken_rows=sum(finding.broken for finding in findings),
        to_append_seq=max(scope.to_append for scope in scopes.values()),
        findings=tuple(findings),
        **counts,
    )


def _failure_summary(findings: Sequence[Finding], fail_on: FailOn) -> str | None:
    broken = [finding.invariant for finding in findings if finding.broken]
    if not any(invariant.severity in at_least(fail_on.value) for invariant in broken):
        return None
    listed = [invariant.description for invariant in broken[:MAX_INVARIANTS_IN_SUMMARY]]
    more = f"; and {len(broken) - len(listed)} more" if len(broken) > len(listed) else ""
    return f"{len(broken)} of {len(findings)} invariants are violated: {'; '.join(listed)}{more}. See `validations`"
