"""The installed DAGs load on the oldest and the newest supported Airflow."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from commitlake.pipelines.engine.runtime.dag_files import copy_dags
from tests.conftest import PROJECT


@pytest.mark.slow
@pytest.mark.parametrize("environment", ["oldest", "venv"])
def test_installed_dags_load(environment: str, tmp_path: Path) -> None:
    python = PROJECT / ".airflow" / environment / "bin" / "python"
    if not python.exists():
        pytest.skip("Airflow is not set up; make prepare-slow")
    copy_dags(tmp_path / "dags")
    run = subprocess.run(
        [python, "-I", Path(__file__).with_name("import_dags.py"), tmp_path / "dags"],
        env={"PATH": os.environ["PATH"], "AIRFLOW_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    found = json.loads(run.stdout.splitlines()[-1])
    assert (found["version"] == "3.0.0") == (environment == "oldest")
    assert found["dags"] == [
        "consume", "deliver", "dispatch", "ingest", "maintain", "materialize", "mirror", "my_group", "quality",
        "replicate", "tick", "transactions",
    ]  # fmt: skip
    assert found["maintain"] == {"scheduled": ["--store", "s", "--scheduled"], "manual": ["--store", "s"]}
