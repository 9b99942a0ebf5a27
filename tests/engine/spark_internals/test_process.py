"""A process that /proc hides is not taken for gone."""

import os
import subprocess
from pathlib import Path
from unittest.mock import patch

import pytest

from commitlake.pipelines.engine.spark_internals import process
from tests.prerequisites import needs_linux


@pytest.fixture
def namespace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """This PID namespace, with a /proc that shows no other process, as `hidepid=2` does."""
    (tmp_path / "self").symlink_to("/proc/self")
    monkeypatch.setattr(process, "_PROC", tmp_path)
    return str(process._pid_namespace())


@needs_linux
def test_hidden_process_is_not_gone(namespace: str) -> None:
    assert not process.is_gone(f"{namespace}/{os.getpid()}/1")
    with patch.object(os, "kill", side_effect=PermissionError):  # the answer for another user's process
        assert not process.is_gone(f"{namespace}/{os.getpid()}/1")


@needs_linux
def test_exited_process_is_gone_under_hidepid(namespace: str) -> None:
    with subprocess.Popen(["true"]) as ended:
        ended.wait()
    assert process.is_gone(f"{namespace}/{ended.pid}/1")
