"""A failure is reported as a sentence, never as a bare number or class name."""

import json
import os
import pickle
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from py4j.protocol import Py4JJavaError
from pyspark.sql import SparkSession

from commitlake.jobs.launch.cli import main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.monitoring.execution.failures import classify, first_line
from commitlake.pipelines.storage.store.store import StoreTables
from tests.conftest import PROJECT, write_jsonl
from tests.harness import START_MS

pytestmark = pytest.mark.quick


def raised(failing: Any) -> BaseException:
    try:
        failing()
    except BaseException as failure:
        return failure
    raise AssertionError("nothing was raised")


@pytest.mark.parametrize(
    "failure", [KeyError(-4613), KeyError("topic"), IndexError(), AssertionError(), StopIteration()]
)
def test_internal_error_is_labelled(failure: BaseException) -> None:
    said = first_line(failure)
    assert said.startswith(type(failure).__name__)
    assert "--debug" in said


def test_internal_error_names_its_location() -> None:
    from commitlake.pipelines.formatting import plural

    failure = raised(lambda: plural("x", "queue"))  # type: ignore[arg-type]
    assert isinstance(failure, ValueError), "a text of its own"
    assert first_line(failure) == str(failure)
    from commitlake.pipelines.storage.rocketmq.settings import Settings

    assert " at pipelines/storage/rocketmq/settings.py line " in first_line(
        raised(lambda: Settings.of({})["nothing"])
    )


def test_java_error_omits_the_class_name(spark: SparkSession) -> None:
    assert spark._jvm is not None
    files = spark._jvm.org.apache.hadoop.fs.Path("/").getFileSystem(spark._jsc.hadoopConfiguration())
    failure = raised(lambda: files.open(spark._jvm.org.apache.hadoop.fs.Path("/no/such/file")))
    assert isinstance(failure, Py4JJavaError)
    assert first_line(failure) == "File /no/such/file does not exist"


def test_ctrl_c_during_session_start_is_an_interruption(
    harness: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An interrupted py4j call raises its own error."""
    one = harness()

    def interrupted(*_: Any, **__: Any) -> None:
        try:
            os.kill(os.getpid(), signal.SIGINT)
        except KeyboardInterrupt:
            raise ConnectionError("Answer from Java side is empty") from None

    before = signal.getsignal(signal.SIGINT)
    monkeypatch.setattr("commitlake.jobs.launch.run.session", interrupted)
    assert "dispatch was interrupted" in one.job("dispatch", START_MS, exit_status=1).stderr
    assert signal.getsignal(signal.SIGINT) is before


def test_one_ctrl_c_is_counted_once(harness: Any) -> None:
    """In a running session, as in the shell, a second Ctrl-C would skip recording the run."""
    run = Run("dispatch", harness().store.uri)
    assert run.spark is not None
    with pytest.raises(KeyboardInterrupt):
        os.kill(os.getpid(), signal.SIGINT)
    assert run.interruptions == 1
    run.at_end.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [["-c", "from commitlake.jobs.launch.cli import main; main()", "dispatch"], ["jobs/dispatch.py"]],
)
def test_closed_stderr_does_not_change_the_exit_status(command: list[str]) -> None:
    closed = [sys.executable, *command, "--store", "/no/such/store", "--fault"]
    ran = subprocess.run(
        ["sh", "-c", 'exec "$@" 2>&-', "sh", *closed],
        cwd=PROJECT,
        stdout=subprocess.PIPE,
        check=False,
        env={**os.environ, "PYTHONPATH": str(PROJECT)},
    )
    assert ran.returncode == 2
    assert json.loads(ran.stdout)["status"] == "failed"


def test_requests_are_accepted_unchanged_or_rejected(harness: Any, tmp_path: Path) -> None:
    one = harness()
    one.put(START_MS, {"topic": "T"}, {"topic": "T"})
    offsets = [row.physical_offset for row in one.rows()]
    halves = write_jsonl(tmp_path / "a.jsonl", [{"physical_offset": offsets[1] + 0.5}])
    run = one.job("send_back", START_MS, "--group", "g", "--input", halves, exit_status=2)
    assert run.result["error_code"] == "INVALID_REQUESTS"
    assert f'physical_offset is "{offsets[1]}.5"' in run.stderr
    fractions = one.store.spark.createDataFrame([(offsets[1] + 0.5,)], "physical_offset double")
    fractions.write.parquet(str(tmp_path / "a.parquet"))
    run = one.job("send_back", START_MS, "--group", "g", "--input", tmp_path / "a.parquet", exit_status=2)
    assert run.result["error_code"] == "INVALID_REQUESTS"
    assert f"physical_offset is {offsets[1]}.5" in run.stderr
    fields = tmp_path / "a.csv"
    fields.write_text("physical_offset,delay_level\n0,1,2\n")
    run = one.job("send_back", START_MS, "--group", "g", "--input", fields, exit_status=2)
    assert run.result["error_code"] == "INVALID_REQUESTS"
    assert "0,1,2" in run.stderr
    broken = tmp_path / "b.jsonl"
    broken.write_text('{"physical_offset": 0}\nnonsense\n')
    run = one.job("send_back", START_MS, "--group", "g", "--input", broken, exit_status=2)
    assert run.result["error_code"] == "INVALID_REQUESTS"
    assert "nonsense" in run.stderr
    assert len(one.rows()) == 2


def test_late_ctrl_c_does_not_claim_that_nothing_changed(
    commitlake: Any,
    store: StoreTables,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def interrupted(*_: Any, **__: Any) -> None:
        raise KeyboardInterrupt

    source = write_jsonl(tmp_path / "in.jsonl", [{"topic": "T", "body": "x"}])
    put = ["put_messages", "--store", store.uri, "--input", str(source), "--batch-id"]
    with monkeypatch.context() as patch:
        patch.setattr("commitlake.jobs.launch.job._write_result", interrupted)
        ended = commitlake(*put, "b", "--result-path", str(tmp_path / "result.json"))
    assert (ended.exit_status, ended.result["status"]) == (1, "failed")
    assert ended.result["error_code"] == "INTERRUPTED"
    assert "nothing was changed" not in ended.stderr
    with monkeypatch.context() as patch:
        patch.setattr(
            "commitlake.pipelines.monitoring.execution.history.commit", interrupted
        )  # of the run's row in job_runs
        again = commitlake(*put, "c")
    assert (again.exit_status, again.result["appended"]) == (0, 1)
    assert "this run could not be recorded in job_runs: it was interrupted" in caplog.text
    with monkeypatch.context() as patch:
        refused = Mock(side_effect=ConnectionRefusedError(111, "Connection refused"))
        patch.setattr("commitlake.pipelines.monitoring.execution.history.commit", refused)
        assert commitlake(*put, "d").exit_status == 0
    assert "The Spark JVM stopped responding" in caplog.text
    assert store.commitlog.count() == 3


@pytest.mark.parametrize(
    ("failure", "code"),
    [
        (FileNotFoundError(2, "No such file or directory", "profile.conf"), "PATH_NOT_FOUND"),
        (pickle.PicklingError("Could not serialize object"), "USER_CODE_NOT_SERIALIZABLE"),
        (
            RuntimeError("Job aborted\nCaused by: java.lang.OutOfMemoryError: Java heap space"),
            "OUT_OF_MEMORY",
        ),
        (ConnectionRefusedError(111, "Connection refused"), "JVM_DIED"),
        (RuntimeError("[INTERNAL_ERROR] No active or default Spark session found"), "JVM_DIED"),
        (RuntimeError("anything else"), "UNEXPECTED_ERROR"),
    ],
)
def test_failure_names_its_cause_without_promising_a_retry(failure, code):
    error = classify("consume", failure)
    assert error.code == code
    assert str(failure).splitlines()[-1] in str(error)
    assert "safe" not in str(error)


@pytest.mark.parametrize("target", ["typer.main.get_command", "commitlake.jobs.launch.cli.application"])
def test_ctrl_c_during_start_up_prints_a_result(target, monkeypatch, capsys):
    def interrupted(*_, **__):
        raise KeyboardInterrupt

    monkeypatch.setattr(target, interrupted)
    monkeypatch.setattr(sys, "argv", ["commitlake", "sql", "--store", "s", "SELECT 1"])
    with pytest.raises(SystemExit) as ended:
        main()
    assert (ended.value.code, json.loads(capsys.readouterr().out)["error_code"]) == (1, "INTERRUPTED")
