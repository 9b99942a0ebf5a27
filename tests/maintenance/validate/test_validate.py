"""`validate` passes a valid store, and reports and, if possible, repairs each violation."""

import json
import re
import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.maintenance.validate import appends, caches, lineage, records, state, targets
from commitlake.pipelines.maintenance.validate.damage import FILES, LOST
from commitlake.pipelines.maintenance.validate.erasures import ERASED
from commitlake.pipelines.maintenance.validate.expectations import Finding
from commitlake.pipelines.maintenance.validate.invariant import Invariant, at_least
from commitlake.pipelines.maintenance.validate.scope import (
    Scope,
    contiguous_end,
    last_valid_append,
    validated_up_to,
)
from commitlake.pipelines.maintenance.validate.suites import SUITES, chosen_suites
from commitlake.pipelines.maintenance.validate.validation import DERIVED_INVARIANTS, plan_record
from commitlake.pipelines.messaging.consume.offsets.committed import plan_reset
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import STORE_SETTINGS
from tests.conftest import PROJECT, JobRun, run_job
from tests.harness import START_MS, StoreHarness
from tests.maintenance.validate.broken import break_derived, break_log, break_state, overwrite


def validate(
    store: StoreTables, *arguments: Any, exit_status: int = 0
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the result line and the outcome of each invariant."""
    given = ["validate", "--store", store.uri, "--now", START_MS, "--quiet", "--output", "json", *arguments]
    run = run_job([str(argument) for argument in given])
    assert run.exit_status == exit_status, run.stderr
    assert ("invariants are violated: " in run.stderr) == (exit_status == 3)
    return run.result, {found["expectation"]: found for found in map(json.loads, run.lines)}


def broken(findings: dict[str, Any]) -> set[str]:
    return {sentence for sentence, found in findings.items() if found["broken"]}


@pytest.mark.slow
def test_valid_store_passes_and_is_checked_once(sound: StoreTables, a_copy: StoreTables) -> None:
    result, findings = validate(a_copy)
    assert (result["broken"], broken(findings)) == (0, set())
    assert result["checked"] == len(findings) == 40
    looked_at = {sentence: found["checked"] for sentence, found in findings.items()}
    assert looked_at["physical offsets are contiguous"] == a_copy.commitlog.count()
    assert looked_at["each claim on a record is unique"] == 5
    assert all(looked_at[sentence] for sentence in looked_at if "in-flight" not in sentence)

    # Two more messages: only the last segment is looked at, and queues go on where the consume queue says they stopped.
    harness = StoreHarness(
        lambda *arguments: run_job([str(each) for each in arguments]), a_copy, Path(a_copy.uri).parent
    )
    harness.put(START_MS + 20_000, {"topic": "orders"}, {"topic": "orders"})
    _, again = validate(a_copy, "--suite", "log", "--suite", "queues")
    assert broken(again) == set()
    assert 2 <= again["physical offsets are contiguous"]["checked"] < a_copy.commitlog.count()
    kept = a_copy.validations.where("suite = 'log'").select("from_append_seq", "to_append_seq").distinct()
    assert sorted(map(tuple, kept.collect())) == [(-1, 3), (3, 4)]
    for name, suite in SUITES.items():
        recorded = a_copy.validations.where(F.col("suite") == name).select("expectation").distinct().collect()
        assert {row.expectation for row in recorded} == {
            invariant.description for invariant in suite.invariants
        }


SAID = {
    "crc": "has CRC 7; its body has",
    "length": "has size_bytes 140; its fields add up to",
    "whole": "has no born_host",
    "hosts": "has flag 0x10, born host 10.0.0.1:1",
    "follows": "starts 10 bytes after the end of the previous record",
    "clock": "was stored at",
    "appends": "belongs to append 0, but follows a record of append",
    "no_gap": "should have queue offset 1",
    "due": "has no due time",
    "not_due": "but is in an ordinary topic",
    "once": "repeats the claim settle on the record at byte",
    "not_early": "; its source was due at",
    "has_lineage": "has no purpose",
    "source": "where no record starts",
    "origin": "has its origin at byte 3; its source has it at",
    "claim_fits": "has purpose deliver but claim redrive:x",
    "settles": "was never parked",
    "rolls": "were free in the previous one",
    "goes_on": "queue far:0 should continue at offset 1, but",
    "fits": "of its segment; at least 8 must stay free",
    "in_segment": "belongs in segment",
}

OF_STATE = {
    "the end offsets in queue_bounds match the log": "queue_bounds ends queue orders:0 at",
    "all rows of queue_bounds refer to the same existing append": "queue_bounds has queue orders:1 as of append",
    "no start offset in queue_bounds is above a stored message": "queue_bounds starts queue orders:2 at 1",
    "no watermark in progress is ahead of the log": "deliver is append 999",
    "no consumer offset is beyond the end of its queue": "group g in queue orders:1 is at offset 1000",
    "no consumer offset points to an expired message": "group g in queue orders:2 is at offset 0",
    "in-flight messages are within their queue's bounds": "group g is retrying offset 4000 of queue orders:3",
    "each setting is known and has a valid value": 'setting "maxMesageSize" is not known',
    "keys are unique in each metadata table": "topics has 2 rows with the key orders",
    "the last append matches its plan": "holds 1 rows, the first at byte",
    "the commit log is append-only": "commitlog has delta.appendOnly off",
}


INVARIANTS = {
    invariant
    for module in (appends, caches, lineage, records, state)
    for invariant in vars(module).values()
    if isinstance(invariant, Invariant)
} | DERIVED_INVARIANTS


def sentence_of(column: str) -> str:
    return next(invariant.description for invariant in INVARIANTS if invariant.column == column)


@pytest.mark.slow
def test_every_violation_is_found_and_derived_tables_are_repaired(a_copy: StoreTables) -> None:
    places = break_log(a_copy)
    dispatched = run_job(["dispatch", "--store", a_copy.uri, "--quiet"])
    assert dispatched.exit_status == 0, dispatched.stderr
    break_derived(a_copy)
    break_state(a_copy)

    result, findings = validate(a_copy, "--full", exit_status=3)
    assert result["status"] == "ok"
    assert result["broken"] == result["checked"] == len(findings)
    for column, said in SAID.items():
        complaints = findings[sentence_of(column)]["complaints"]
        named = [complaint for complaint in complaints if f"byte {places[column]}" in complaint]
        assert any(said in complaint for complaint in named), (column, complaints)
    for sentence, said in OF_STATE.items():
        assert any(said in complaint for complaint in findings[sentence]["complaints"]), findings[sentence]
    for invariant in DERIVED_INVARIANTS:
        assert findings[invariant.description]["broken"] in (1, 2), findings[invariant.description]

    # A repair needs settings that can be read.
    overwrite(a_copy, STORE_SETTINGS, a_copy.store_settings.where("name != 'maxMesageSize'").collect())
    truth = a_copy.commitlog.count()
    mended, left = validate(a_copy, "--full", "--repair", exit_status=3)
    derived = {invariant.description for invariant in DERIVED_INVARIANTS}
    assert broken(left) & derived == set()
    assert not any("queue_bounds" in sentence or "watermark" in sentence for sentence in broken(left))
    assert mended["repaired"] >= len(derived) + 4
    assert {sentence_of(column) for column in SAID} <= broken(left)
    assert a_copy.commitlog.count() == truth - 1  # the last append, which was not as planned
    assert a_copy.cut_rows.count() == 1


@pytest.mark.slow
def test_violation_fails_from_the_chosen_severity(a_copy: StoreTables) -> None:
    commit(a_copy, lambda at: plan_reset(at, "g", {("orders", 0): 1_000}, START_MS))  # a warning
    asked = ("--suite", "offsets", "--fail-on")
    assert validate(a_copy, *asked, "critical")[0]["broken"] == 1
    result, _ = validate(a_copy, *asked, "warning", exit_status=3)
    assert result["broken_rows"] == 1
    runs = a_copy.job_runs.where("job = 'validate'").collect()
    assert [row.status for row in runs] == ["ok", "ok"]
    kept = a_copy.validations.where("broken > 0").collect()
    assert len(kept) == 2
    assert "group g in queue orders:0 is at offset 1000; the queue ends at" in kept[0].complaints[0]


@pytest.mark.nightly
def test_explicit_start_with_no_newer_appends(a_copy: StoreTables) -> None:
    result, findings = validate(a_copy, "--suite", "log", "--since-append-seq", 3)
    of_any_start = {"the last append matches its plan", "the commit log is append-only"}
    assert {found["checked"] for invariant, found in findings.items() if invariant not in of_any_start} == {0}
    assert {findings[invariant]["checked"] for invariant in of_any_start} == {1}
    assert result["to_append_seq"] == 3
    # What nobody has looked at is not sound: the next run begins at the log's start.
    validate(a_copy, "--suite", "log")
    starts = a_copy.validations.select("from_append_seq").distinct().collect()
    assert sorted(row[0] for row in starts) == [-1, 3]


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (("--suite", "smell"), "--suite is 'smell'; expected one of log: "),
        (("--full", "--since-append-seq", "1"), "--full and --since-append-seq"),
        (("--since-append-seq", "99"), "--since-append-seq is 99; the log's last append is 3"),
    ],
)
def test_invalid_arguments_give_a_one_line_error(
    sound: StoreTables, arguments: tuple[str, ...], sentence: str
) -> None:
    run = run_job(["validate", "--store", sound.uri, *arguments])
    assert run.exit_status == 2
    assert sentence in run.stderr


@pytest.mark.nightly
def test_real_broker_log_passes_validation(
    spark: SparkSession, imported_broker: Callable[[str], tuple[Path, JobRun]], tmp_path: Path
) -> None:
    shutil.copytree(imported_broker("a")[0], tmp_path / "imported")
    store = StoreTables(spark, str(tmp_path / "imported"))
    for job in ("dispatch", "deliver", "dispatch"):
        run: JobRun = run_job([job, "--store", store.uri, "--quiet"])
        assert run.exit_status == 0, run.stderr
    result, findings = validate(store)
    assert broken(findings) == set()
    assert (result["broken"], result["broken_rows"]) == (0, 0)


@pytest.mark.quick
def test_names_severities_and_spans() -> None:
    assert chosen_suites([]) == list(SUITES)
    assert chosen_suites(["index", "log"]) == ["log", "index"]
    with pytest.raises(BadInput, match="expected one of log"):
        chosen_suites(["logs"])
    assert at_least("critical") == ("critical",)
    assert at_least("info") == ("critical", "warning", "info")
    # One run must go on where another ended, or what lies between was never looked at.
    assert contiguous_end([(-1, 4), (4, 9), (7, 12), (20, 30)]) == 12
    assert contiguous_end([]) == -1


SPANS = st.lists(
    st.tuples(st.integers(-1, 12), st.integers(0, 6)).map(lambda span: (span[0], span[0] + span[1]))
)


@pytest.mark.quick
@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(SPANS)
def test_validated_range_advances_append_by_append(spans: list[tuple[int, int]]) -> None:
    looked_at = {append for after, to in spans for append in range(after + 1, to + 1)}
    reached = -1
    while reached + 1 in looked_at:
        reached += 1
    assert contiguous_end(spans) == reached


@pytest.mark.quick
def test_failed_run_resets_the_validated_range() -> None:
    passed, failed = False, True
    assert last_valid_append([(passed, (-1, 4)), (failed, (-1, 4))]) == -1
    assert last_valid_append([(passed, (-1, 4)), (passed, (4, 9)), (failed, (2, 9))]) == 2
    # What follows the failed part counts again with the part itself.
    assert last_valid_append([(passed, (-1, 9)), (failed, (2, 9)), (passed, (5, 9))]) == 2
    assert last_valid_append([(passed, (-1, 9)), (failed, (2, 9)), (passed, (2, 9))]) == 9


def test_runs_are_ordered_despite_clock_skew(store: StoreTables) -> None:
    scopes = {"log": Scope(-1, 4, None)}
    sound = [Finding("log", invariant, 9, 0, ()) for invariant in SUITES["log"].invariants]
    failed = [replace(finding, broken=1) for finding in sound]
    sentences = [finding.invariant.description for finding in sound]
    in_order = ((sound, START_MS + 3_600_000, 4), (failed, START_MS, -1), (sound, START_MS - 3_600_000, 4))
    for number, (findings, now_ms, validated_up_to_append) in enumerate(in_order):
        record = partial(plan_record, findings=findings, scopes=scopes, run_id=f"run{number}", now_ms=now_ms)
        commit(store, record)
        assert validated_up_to(store.snapshot(), {"log": sentences}) == {"log": validated_up_to_append}


@pytest.mark.quick
def test_each_suite_lists_its_invariants() -> None:
    listed = [invariant for suite in SUITES.values() for invariant in suite.invariants]
    assert (len(listed), set(listed)) == (len(INVARIANTS), INVARIANTS)


@pytest.mark.quick
def test_docs_list_every_invariant() -> None:
    page = (PROJECT / "docs" / "reference" / "invariants.md").read_text(encoding="utf-8")
    row = r"^\| \w+ \| (.+?) \| (critical|warning|info) \|$"
    listed = re.findall(row, page, re.MULTILINE)
    invariants = [*INVARIANTS, FILES, LOST, ERASED, targets.COMPARABLE, targets.MATCHES]
    assert sorted(listed) == sorted((invariant.description, invariant.severity) for invariant in invariants)


def test_keys_are_checked_if_keywords_are_reserved(spark: SparkSession, store: StoreTables) -> None:
    """The command `validate` runs in the SQL dialect of the user's profile."""
    snapshot, name = store.snapshot(), "spark.sql.ansi.enforceReservedKeywords"
    before = spark.conf.get(name)
    spark.conf.set(name, "true")
    try:
        checked = state.keys_of_state(snapshot).rows.collect()
    finally:
        spark.conf.set(name, str(before))
    assert {row[state.KEYS.column] for row in checked} == {None}
