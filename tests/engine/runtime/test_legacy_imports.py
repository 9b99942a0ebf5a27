"""Import paths, daemon modules and job scripts of version 0.1 keep working."""

import json
import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from commitlake.pipelines.engine.runtime.bundle import write_code
from commitlake.pipelines.engine.runtime.legacy_imports import compile_stored_source
from commitlake.pipelines.messaging.consume import Message
from commitlake.pipelines.storage.store import Store
from tests.conftest import PROJECT

CHECK_IMPORTS = Path(__file__).with_name("check_imports.py")


def output_of(*command: object, cwd: Path, **variables: str) -> bytes:
    process = subprocess.run(
        list(map(str, command)), cwd=cwd, env=os.environ | variables, capture_output=True
    )
    assert process.returncode == 0, process.stderr.decode()
    return process.stdout


@pytest.fixture(params=["repository root", "elsewhere"])
def cwd(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    return PROJECT if request.param == "repository root" else tmp_path


def test_old_paths_yield_the_same_objects(cwd: Path) -> None:
    assert json.loads(output_of(sys.executable, "-c", CHECK_IMPORTS.read_text(), cwd=cwd)) == {"broken": []}


@pytest.mark.slow
def test_old_paths_import_from_the_cluster_zip(tmp_path: Path) -> None:
    archive = tmp_path / "commitlake.zip"
    write_code(archive)
    code = "import pipelines.consume as old, commitlake.pipelines.consume as new; print(old.__file__, new.__file__)"
    files = output_of(sys.executable, "-c", code, cwd=tmp_path, PYTHONPATH=str(archive)).decode().split()
    assert files == [
        f"{archive}/pipelines/consume.py",
        f"{archive}/commitlake/pipelines/messaging/consume/__init__.py",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("module", ["jobs.python_workers", "pipelines.spark_internals.python_workers"])
def test_old_daemon_module_reports_its_port(module: str, cwd: Path) -> None:
    # PySpark's daemon exits with status 1 even after a clean shutdown.
    daemon = subprocess.run([sys.executable, "-m", module], cwd=cwd, input=b"", capture_output=True)
    assert len(daemon.stdout) == 4, daemon.stderr
    assert 0 < int.from_bytes(daemon.stdout) < 65_536


@pytest.mark.slow
def test_spark_submit_runs_a_job_file(store: Store) -> None:
    spark_submit = (".venv/bin/spark-submit", "--properties-file", "spark-conf/local.conf")
    output = output_of(*spark_submit, "jobs/dispatch.py", "--store", store.uri, cwd=PROJECT)
    result = json.loads(output.splitlines()[-1])
    assert (result["status"], result["queue_entries"]) == ("ok", 0)


@pytest.mark.parametrize(
    "source",
    [
        "from pipelines.consume import ConsumeStatus, Message as found",
        "from pipelines.consume import *; found = Message",
        "from pipelines import own, consume; found = consume.Message",
        "import json, pipelines.consume; found = pipelines.consume.Message",
        "import pipelines.consume as old; found = old.Message",
        "from __future__ import annotations\ndef f():\n from pipelines.consume import Message\n return Message\nfound = f()",
    ],
)
def test_stored_source_bypasses_the_projects_own_package(
    source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    own_package = ModuleType("pipelines")
    own_package.own = object()
    monkeypatch.setitem(sys.modules, "pipelines", own_package)
    monkeypatch.delitem(sys.modules, "pipelines.consume", raising=False)
    names = {}
    exec(compile_stored_source(source, "<filter>"), names)
    assert names["found"] is Message
