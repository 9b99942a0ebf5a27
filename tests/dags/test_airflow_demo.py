"""`make airflow-demo` starts Airflow and runs the DAGs on a sample store to completion."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.conftest import PROJECT
from tests.prerequisites import airflow_python


@pytest.mark.nightly
def test_airflow_demo_runs(tmp_path: Path) -> None:
    with subprocess.Popen(
        [airflow_python(), PROJECT / "scripts" / "airflow_demo.py", "--port", "0"],
        env={**os.environ, "AIRFLOW_HOME": str(tmp_path / "airflow")},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as demo:
        try:
            shown, _ = demo.communicate()
        finally:
            demo.terminate()  # After SIGKILL, its Airflow would keep running.
    assert demo.returncode == 0, shown
    runs = [line for line in shown.splitlines() if line.endswith(": success")]
    assert [run.split(":")[0] for run in runs] == [
        "ingest", "dispatch", "ingest", "dispatch", "deliver", "dispatch", "quality",
    ], shown  # fmt: skip
    assert "'appended': 3" in shown
    assert (PROJECT / "build" / "airflow-demo" / "report.html").stat().st_size > 10_000
