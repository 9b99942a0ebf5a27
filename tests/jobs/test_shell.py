"""`commitlake shell`: many commands in one session."""

import io
import json
import os
import pty
import select
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.shell_history import open_history
from commitlake.jobs.shell import _run_line, _words
from tests.conftest import PROJECT, JobRun
from tests.harness import StoreHarness


@pytest.mark.quick
def test_commands_options_and_values_are_completed() -> None:
    words = _words()
    assert {"by-key", "election", "--topic"} <= words["query"].keys()
    assert {"create", "list-groups", "--queues"} <= words["topics"].keys()
    assert {"exit", "sql", "run_cycle"} <= words.keys()
    assert not {"shell", "register"} & words.keys()


@pytest.mark.quick
@pytest.mark.parametrize("line", ["help", "help dispatch", "--version"])
def test_help_works_in_a_shell_with_a_store(line: str) -> None:
    assert _run_line(Run("shell", "store"), line) == 0


def test_script_runs_on_one_store(
    commitlake: Callable[..., JobRun], harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness()
    source = store.input({"topic": "T", "body": "it's"})
    lines = f"""
        # what a script would say
        put_messages --input {source} --quiet
        commitlake sql --output json --quiet "SELECT CAST(body AS STRING) AS body FROM commitlog"
        sql "SELECT 'open
        query by-key --topic T --output json -- -x
        topics create T --queues 0
        register --database d
        exit
        deliver
    """
    monkeypatch.setattr(sys, "stdin", io.StringIO(lines))
    run = commitlake("shell", "--store", store.store.uri, "--quiet")
    assert (run.result["jobs"], run.result["failed"]) == (6, 3)
    assert (run.exit_status, run.result["status"]) == (2, "failed"), "as the last that failed"
    assert [json.loads(line).get("job") for line in run.lines] == [
        "put_messages", None, "sql", "query", "topics",
    ]  # fmt: skip
    assert json.loads(run.lines[1]) == {"body": "it's"}
    assert "No closing quotation" in run.stderr
    assert "error: register" in run.stderr


@pytest.mark.quick
def test_history_is_saved_if_writable(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    open_history().store_string("deliver")
    assert "+deliver" in (tmp_path / "commitlake" / "history").read_text()
    monkeypatch.setenv("XDG_STATE_HOME", "/proc/no home")
    open_history().store_string("deliver")


@pytest.mark.quick
def test_history_is_private_and_keeps_no_erasure(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    file = tmp_path / "commitlake" / "history"
    file.parent.mkdir()
    file.write_text("\n# then\n+erase --where \"keys[0] = 'ann'\" --reason 1\n\n# then\n+dispatch\n")
    file.chmod(0o644)
    history = open_history()
    for line in ("commitlake erase --where \"keys[0] = 'bob'\" --reason 2", "sql 'TABLE erasures'"):
        history.store_string(line)
    assert list(open_history().load_history_strings()) == ["sql 'TABLE erasures'", "dispatch"]
    assert file.stat().st_mode & 0o777 == 0o600


def test_commands_are_read_from_a_file(
    commitlake: Callable[..., JobRun], harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    (tmp_path / "night.commitlake").write_text("topics create T --quiet\n\n  # and\ntopics list --quiet")
    run = commitlake(
        "shell", "--store", harness().store.uri, "--file", tmp_path / "night.commitlake", "--quiet"
    )
    assert (run.exit_status, run.result["jobs"], run.result["failed"]) == (0, 2, 0)
    (tmp_path / "latin").write_bytes(b"topics create \xe9")
    run = commitlake("shell", "--store", harness().store.uri, "--file", tmp_path / "latin", "--quiet")
    assert (run.exit_status, "is not UTF-8 text" in run.stderr) == (2, True)


def test_missing_store_is_rejected(commitlake: Callable[..., JobRun], tmp_path: Path) -> None:
    assert commitlake("shell", "--store", tmp_path / "none").exit_status == 2


@pytest.mark.slow
def test_interactive_session_completes_and_exits(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    store = harness()
    master, terminal = pty.openpty()
    process = subprocess.Popen(
        [sys.executable, "-c", "from commitlake.jobs.launch.cli import main; main()", "shell", "--store", store.store.uri],
        stdin=terminal, stdout=terminal, stderr=terminal, cwd=PROJECT,
        env={**os.environ, "XDG_STATE_HOME": str(tmp_path), "TERM": "xterm"}, start_new_session=True,
    )  # fmt: skip
    os.close(terminal)
    shown = b""

    def until(text: bytes, seconds: float = 120) -> None:
        nonlocal shown
        ends = time.monotonic() + seconds
        while text not in shown:
            assert select.select([master], [], [], max(0.0, ends - time.monotonic()))[0], shown
            shown += os.read(master, 65_536)
            if b"\x1b[6n" in shown:  # the terminal is asked where its cursor is
                os.write(master, b"\x1b[1;1R")
                shown = shown.replace(b"\x1b[6n", b"")
        shown = shown.partition(text)[2]

    until(b"Tab completes")
    os.write(master, b"topics li\t")
    until(b"list")
    os.write(master, b"\x15sql 'SELECT 400000 + 56789 AS answer'\r")
    until(b"456789")
    until(b'"rows"')
    time.sleep(2)  # until it prompts again
    os.write(master, b"\x03")
    os.write(master, b"\x04")
    until(b'"job": "shell", "status": "ok"')
    assert process.wait(60) == 0
    history = (tmp_path / "commitlake" / "history").read_text()
    assert "+sql 'SELECT 400000 + 56789 AS answer'" in history
