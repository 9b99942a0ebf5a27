"""`doctor` finds each problem and gives a remedy."""

import json
import shutil
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from commitlake.pipelines.engine.runtime import class_archive as archives
from commitlake.pipelines.monitoring.doctor import machine
from commitlake.pipelines.monitoring.doctor.check import Verdict, run_checks
from commitlake.pipelines.monitoring.doctor.session import class_archive
from commitlake.pipelines.monitoring.doctor.store import (
    dispatch,
    job_runs,
    leftovers,
    retention,
    tables,
    writing,
)
from commitlake.pipelines.storage.provisioning.create import make_tables
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CLAIMS, COMMITLOG, EPOCHS, FAILURES, JOB_RUNS, TOPICS
from tests.conftest import JobRun, run_job
from tests.harness import START_MS, StoreHarness
from tests.prerequisites import needs_linux


@pytest.mark.quick
def test_missing_java_is_reported_with_a_remedy(monkeypatch, tmp_path):
    monkeypatch.delenv("JAVA_HOME", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    run = run_job(["doctor"])
    assert run.exit_status == 1
    assert (run.result["status"], run.result["store"], run.result["bad"]) == ("failed", None, 2)
    assert "bad  java" in run.stderr
    assert "install Java 25 or newer" in run.stderr
    assert "Java is unavailable" in run.stderr
    assert "ok   python" in run.stderr  # what needs no Java was looked at all the same


@pytest.mark.quick
@pytest.mark.parametrize(
    ("script", "verdict"),
    [
        ("echo 'openjdk version \"1.8.0_412\"' >&2", Verdict.bad),
        ("echo 'openjdk version \"21.0.7\" 2025-04-15' >&2", Verdict.bad),
        ("echo 'openjdk version \"25\" 2025-09-16' >&2", Verdict.ok),
        ("echo 'openjdk version \"26.0.1\" 2026-04-21' >&2", Verdict.ok),
        ("echo 'no idea' >&2", Verdict.bad),
    ],
)
def test_doctor_checks_the_java_that_spark_starts(monkeypatch, tmp_path, script, verdict):
    java = tmp_path / "bin" / "java"
    java.parent.mkdir()
    java.write_text(f"#!/bin/sh\n{script}\n")
    java.chmod(0o755)
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    assert machine.java().verdict == verdict


@pytest.mark.quick
def test_invalid_java_home_is_reported(monkeypatch, tmp_path):
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    check = machine.java()
    assert check.verdict == Verdict.bad
    assert str(tmp_path) in check.found


@pytest.mark.quick
def test_truncated_jar_is_bad(monkeypatch, tmp_path):
    assert machine.cached_jars().verdict == Verdict.ok
    truncated = tmp_path / "delta.jar"
    truncated.write_bytes(machine.delta_jars()[0].read_bytes()[:1000])
    monkeypatch.setattr(machine, "delta_jars", lambda: [truncated])
    assert (machine.cached_jars().verdict, machine.cached_jars().found) == (
        Verdict.bad,
        f"corrupt: {truncated}",
    )


@pytest.mark.quick
def test_wrong_package_version_is_reported():
    found = version("pyspark")
    assert machine.package_violation(Requirement(f"pyspark=={found}")) is None
    assert machine.package_violation(Requirement("pyspark<4")) == f"pyspark is {found}, expected <4"
    assert machine.package_violation(Requirement("no-such-package-here")) == "no-such-package-here is missing"


@pytest.mark.quick
def test_driver_memory_above_the_machine_fails(monkeypatch):
    monkeypatch.setattr(machine, "machine_memory", lambda: 8 * 1024**3)
    verdicts = [machine.memory(asked).verdict for asked in ("4g", "7g", "9g")]
    assert verdicts == [Verdict.ok, Verdict.warn, Verdict.bad]
    assert "6g or less" in machine.memory("9g").remedy


@pytest.mark.quick
def test_full_disk_fails(monkeypatch, tmp_path):
    usage = shutil.disk_usage(tmp_path)
    for free, verdict in ((10**8, Verdict.bad), (2 * 10**9, Verdict.warn), (10**11, Verdict.ok)):
        monkeypatch.setattr(shutil, "disk_usage", lambda _, free=free: usage._replace(free=free))
        assert machine.disk(tmp_path / "not" / "there").verdict == verdict


@pytest.mark.quick
def test_crashing_check_fails_without_stopping_the_others():
    def fails():
        raise OSError("the wire is cut\nand more")

    checks = list(run_checks([("wire", fails), ("cores", machine.cores)]))
    assert [check.name for check in checks] == ["wire", "cores"]
    assert checks[0].verdict == Verdict.bad
    assert checks[0].found == "the check failed: the wire is cut"


@pytest.mark.quick
@needs_linux
def test_unused_class_archive_is_a_warning(spark, tmp_path):
    other = archives.ClassArchive(tmp_path)
    assert class_archive(spark, other).verdict == Verdict.warn
    assert "install_jars --class-archive" in class_archive(spark, other).remedy
    other.failure_marker.touch()
    assert str(other.log) in class_archive(spark, other).found
    other.file.write_bytes(b"of another Java")
    other.size_file.write_text("15")
    assert class_archive(spark, other).verdict == Verdict.warn
    assert "Java does not use" in class_archive(spark, other).found


@pytest.mark.quick
@needs_linux
def test_class_archive_is_in_use(spark):
    archive = archives.class_archive({})
    if archive is None or not archive.is_ready:
        pytest.skip("needs the class archive, which `make setup` builds if this Java can")
    assert class_archive(spark, archive).verdict == Verdict.ok


@pytest.mark.slow
def test_healthy_store_then_damaged_store(spark, commitlake, store: StoreTables, tmp_path):
    harness = StoreHarness(commitlake, store, tmp_path)
    harness.put(START_MS, {"topic": "T"})
    assert dispatch(store).verdict == Verdict.warn
    harness.job("dispatch", START_MS)
    well: JobRun = commitlake("doctor", "--store", store.uri, "--output", "json")
    checks = [json.loads(line) for line in well.lines]
    assert [check for check in checks if check["verdict"] == "bad"] == []
    assert (well.exit_status, well.result["checked"], well.result["bad"]) == (0, len(checks), 0)
    assert {"session", "delta", "python workers", "tables", "dispatch"} <= {check["name"] for check in checks}

    spark.sql(f"ALTER TABLE delta.`{store.path(COMMITLOG)}` UNSET TBLPROPERTIES ('delta.appendOnly')")
    spark.sql(f"ALTER TABLE delta.`{store.path(TOPICS)}` ADD COLUMNS (note string)")
    shutil.rmtree(store.path(CLAIMS))
    assert tables(store).found == "missing: claims"
    assert "commitlake dispatch" in tables(store).remedy
    aside = shutil.move(store.path(EPOCHS), f"{store.path(EPOCHS)}-aside")  # what dispatch does not make
    assert "epochs" in tables(store).found
    assert "commitlake validate" in tables(store).remedy
    shutil.move(aside, store.path(EPOCHS))
    make_tables(store)
    check = tables(store)
    assert check.verdict == Verdict.bad
    assert "commitlog has delta.appendOnly = not set, expected true" in check.found
    assert "topics" not in check.found  # a column more does no harm

    now_ms = START_MS + 100 * 3_600_000
    yesterday = now_ms - 25 * 3_600_000
    runs = [(job, job, START_MS, 1.0, "failed", "{}") for job in ("deliver", "sql")]
    runs += [("backup", "then", yesterday, 1.0, "failed", "{}")]
    failed = spark.createDataFrame(runs, JOB_RUNS.columns)
    commit(store, lambda at: Plan((at.append_unnumbered(JOB_RUNS, failed),)))
    # A query that failed is nobody's work to do again.
    assert (
        job_runs(store, now_ms).found
        == "deliver failed at 2023-11-14 22:13:20 UTC, with no successful run recorded since"
    )
    lately = [("backup", "now", yesterday + 2 * 3_600_000, 1.0, "failed", "{}")]
    failed = spark.createDataFrame(lately, JOB_RUNS.columns)
    commit(store, lambda at: Plan((at.append_unnumbered(JOB_RUNS, failed),)))
    assert job_runs(store, now_ms).found.startswith(
        "backup failed at "
    )  # though a good one would leave no row
    Path(store.uri, "_staging", "killed").mkdir(parents=True)
    assert leftovers(store).verdict == Verdict.warn
    assert writing(store).verdict == Verdict.ok

    ill = commitlake("doctor", "--store", store.uri, "--quiet")
    assert (ill.exit_status, ill.result["status"], ill.result["bad"]) == (1, "failed", 1)
    assert "delta.appendOnly" in ill.stderr
    runs = store.read(JOB_RUNS).where("job = 'doctor'").count()
    assert runs == 0  # who only looks leaves no run


def test_lock_holder_is_reported(store: StoreTables):
    check = under_lock(store.spark, store.uri, lambda: writing(store))
    assert (check.verdict, check.found) == (Verdict.warn, "another run holds the lock right now")
    assert writing(store).verdict == Verdict.ok


def test_missing_store_fails_and_is_not_created(commitlake, tmp_path):
    run = commitlake("doctor", "--store", tmp_path / "none")
    assert run.exit_status == 1
    assert "no store at" in run.stderr
    assert not (tmp_path / "none").exists()


def test_retention_of_an_archive_is_a_warning(harness):
    archive = harness(fileReservedTime="48")
    assert retention(archive.store).verdict == Verdict.ok
    archive.write_floors(timer=1)
    check = retention(archive.store)
    assert check.verdict == Verdict.warn
    assert "unset fileReservedTime" in check.remedy


@pytest.mark.slow
def test_tables_check_allows_absent_optional_table_but_not_transaction_retention(spark, store: StoreTables):
    shutil.rmtree(store.path(FAILURES))
    setting = "'delta.setTransactionRetentionDuration' = 'interval 7 days'"
    spark.sql(f"ALTER TABLE delta.`{store.path(TOPICS)}` SET TBLPROPERTIES ({setting})")
    check = tables(store)
    assert check.verdict == Verdict.bad
    assert check.found.startswith("topics has delta.setTransactionRetentionDuration")
