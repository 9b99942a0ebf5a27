"""jobs/ has one file per command, and jobs/launch imports none of them."""

import ast
import re

import pytest

from commitlake.jobs.launch.cli import JOBS
from tests.conftest import PROJECT

pytestmark = pytest.mark.quick

LINES_OF_A_STORY = 60


def test_every_file_is_a_command() -> None:
    files = {file.stem for file in (PROJECT / "jobs").glob("*.py")}
    assert files - {"__init__"} == set(JOBS)


def test_launcher_imports_no_command() -> None:
    imports_a_command = re.compile(
        r"^\s*(?:from|import) commitlake\.jobs\.(?!launch\b)|^\s*from commitlake.jobs import", re.MULTILINE
    )
    files = list((PROJECT / "jobs" / "launch").glob("*.py"))
    assert files
    assert [file.name for file in files if imports_a_command.search(file.read_text())] == []


def test_commands_stay_under_sixty_lines_without_options() -> None:
    lines = {}
    for name in JOBS:
        tree = ast.parse((PROJECT / "jobs" / f"{name}.py").read_text())
        (command,) = [one for one in tree.body if isinstance(one, ast.FunctionDef) and one.name == name]
        lines[name] = (command.end_lineno or 0) - command.body[0].lineno + 1
    assert {name: count for name, count in lines.items() if count > LINES_OF_A_STORY} == {}
