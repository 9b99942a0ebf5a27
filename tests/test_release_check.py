"""The release check runs every test once, and resumes after a failure or a fix."""

import json
import re
import subprocess
import sys
from dataclasses import replace

import pytest

from scripts.release_check import MAKE, STEPS, Attempt, Step, check, plan_steps, summarize
from scripts.release_check import tests_to_skip as left_out
from tests import shards
from tests.paths import PROJECT
from tests.repositories import commit, git

pytestmark = pytest.mark.quick
# Each step logs its name. The second fails while the file `build/broken` exists.
LOGGING_STEPS = (
    Step("static", ("sh", "-c", "echo static >> build/log"), runs_tests=False, is_per_commit=True),
    Step("first", ("sh", "-c", "echo first >> build/log"), runs_tests=False),
    Step("second", ("sh", "-c", "echo second >> build/log; test ! -e build/broken"), runs_tests=False),
    Step("third", ("sh", "-c", "echo third >> build/log"), runs_tests=False),
)
ALL_NAMES = [step.name for step in LOGGING_STEPS]


def passed(step, commit):
    return Attempt(step, commit, 0, 1, [] if step == "static" else [f"test of {step}"])


def failed(step, commit):
    return Attempt(step, commit, 1, 2)


ON_A = [passed("static", "A"), passed("first", "A"), failed("second", "A")]
ON_B = [*ON_A, passed("static", "B"), passed("second", "B")]


@pytest.mark.parametrize(
    ("attempts", "head", "pending"),
    [
        ([], "A", ALL_NAMES),
        (ON_A, "A", ["second", "third"]),
        (ON_A, "B", ["static", "second", "changes since A", "third"]),
        ([passed("static", "A"), failed("first", "A")], "B", ALL_NAMES),
        ([*ON_A, passed("static", "B"), failed("second", "B")], "C", ["static", "second", "changes since A", "third"]),
        (ON_B, "B", ["changes since A", "third"]),
        ([*ON_B, failed("changes since A", "B")], "C", ["static", "changes since A", "changes since B", "third"]),
        ([*ON_B, passed("changes since A", "B"), failed("third", "B")], "C", ["static", "third", "changes since B"]),
        ([*ON_B, passed("changes since A", "B"), passed("third", "B")], "B", []),
    ],
)  # fmt: skip
def test_pending_steps(attempts, head, pending):
    assert [step.name for step in plan_steps(LOGGING_STEPS, attempts, head)] == pending


def test_changes_are_tested_since_a_commit_whose_step_for_changes_had_no_tests():
    attempts = [*ON_A, failed("second", "B"), Attempt("changes since A", "B", 0, 1)]
    assert "changes since B" in [step.name for step in plan_steps(LOGGING_STEPS, attempts, "C")]


def test_changes_repeat_the_tests_that_have_not_passed_on_a_later_commit():
    attempts = [Attempt("first", "A", 1, 1, ["a", "b"]), Attempt("first", "B", 1, 1, ["b", "c"])]
    skipped = {step.name: left_out(step, attempts) for step in plan_steps(LOGGING_STEPS, attempts, "C")}
    assert skipped["first"] == {"a", "b", "c"}
    assert (skipped["changes since A"], skipped["changes since B"]) == ({"b", "c"}, set())


def test_summary_names_the_commit_of_each_attempt():
    assert summarize(ON_B, LOGGING_STEPS[3:]) == [
        "static: passed in 1 s on A, then passed in 1 s on B",
        "first: passed in 1 s on A",
        "second: failed after 2 s on A, then passed in 1 s on B",
        "third: not run",
    ]


@pytest.fixture
def project(tmp_path):
    files = {".gitignore": "/build/\n__pycache__", "pyproject.toml": "project.version = '1.0'"}
    commit(tmp_path, files | {"source.py": "1", "build/log": ""})
    return tmp_path


def steps_run(project):
    return (project / "build/log").read_text().split()


def test_check_resumes_at_the_failed_step(project):
    (project / "build/broken").touch()
    assert not check(project, LOGGING_STEPS)
    (project / "build/broken").unlink()
    assert check(project, LOGGING_STEPS)
    assert check(project, LOGGING_STEPS)
    assert steps_run(project) == ["static", "first", "second", "second", "third"]


@pytest.mark.parametrize(
    "change",
    [
        lambda project: git(project, "commit", "--amend", "--message", "Rewritten"),
        lambda project: commit(project, {"pyproject.toml": "project.version = '1.1'"}),
    ],
    ids=["rewritten history", "next version"],
)
def test_check_starts_afresh(project, change):
    assert check(project, LOGGING_STEPS)
    change(project)
    assert check(project, LOGGING_STEPS)
    assert steps_run(project) == ALL_NAMES * 2


MAKEFILE = f"""
export PYTEST_DISABLE_PLUGIN_AUTOLOAD := 1
PYTEST := PYTHONPATH='{PROJECT}' '{sys.executable}' -m pytest -p no:cacheprovider $(PYTEST_ARGS)
test:
\t$(PYTEST) -k '$(NAMES)'
test-changed:
\t$(PYTEST) -k changed
"""
LOGGING_TESTS = """
import pytest

@pytest.mark.parametrize("name", {names})
def test_it(name):
    with open("build/log", "a") as log:
        print(name, file=log)
    assert name != "broken"
"""


def test_fix_repeats_only_the_failed_and_the_changed_tests(project):
    steps = (
        Step("first", (*MAKE, "test", "NAMES=kept or changed or added")),
        Step("second", (*MAKE, "test", "NAMES=kept or neighbour or broken")),
        Step("remaining", (*MAKE, "test"), is_per_commit=True),
    )
    names = ["kept", "changed", "neighbour"]
    commit(project, {"Makefile": MAKEFILE, "test_it.py": LOGGING_TESTS.format(names=[*names, "broken"])})
    assert not check(project, steps)
    assert not check(project, steps)
    assert steps_run(project) == ["kept", "changed", "neighbour", "broken", "broken"]
    commit(project, {"test_it.py": LOGGING_TESTS.format(names=[*names, "added"])})
    assert check(project, steps)
    assert steps_run(project)[5:] == ["changed", "added"]


@pytest.mark.parametrize("left", [[], ["b", "c"]])
def test_workers_report_the_tests_that_were_left(project, left):
    (project / "test_it.py").write_text(LOGGING_TESTS.format(names=list("abc")))
    ids = {name: f"test_it.py::test_it[{name}]" for name in "abc"}
    (project / "skip.json").write_text(json.dumps([ids[name] for name in ids if name not in left]))
    plugins = ["-p", "xdist", "-n", "2", "-p", "tests.resume", f"--resume-in={project}"]
    environment = {"PYTHONPATH": str(PROJECT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run([sys.executable, "-m", "pytest", *plugins], cwd=project, env=environment, check=True)
    assert json.loads((project / "passed.json").read_text()) == [ids[name] for name in left]


@pytest.mark.parametrize("file", ["source.py", "untracked.py"])
def test_uncommitted_change_is_refused(project, file):
    (project / file).write_text("2")
    with pytest.raises(SystemExit, match=file):
        check(project, LOGGING_STEPS)
    assert steps_run(project) == []


@pytest.mark.parametrize(
    "change",
    [
        "echo 2 > source.py",
        "git -c user.name=test -c user.email=test@example.com commit --allow-empty -m Next",
    ],
)
def test_step_does_not_count_if_the_code_changes_meanwhile(project, change):
    with pytest.raises(SystemExit):
        check(project, [replace(LOGGING_STEPS[1], command=("sh", "-c", change))])
    assert list(project.glob("build/release-check/*")) == []


@pytest.mark.parametrize("step", STEPS, ids=lambda step: step.name)
def test_step_names_existing_targets_sets_and_scripts(step):
    if step.command[: len(MAKE)] != MAKE:
        assert (PROJECT / step.command[1]).is_file()
        return
    recipes = dict(re.findall(r"(?m)^([a-z0-9-]+):.*\n((?:\t.*\n)*)", (PROJECT / "Makefile").read_text()))
    for name, _, value in (argument.partition("=") for argument in step.command[len(MAKE) :]):
        if name == "SHARD":
            assert shards.select([], value) == []
        elif not value:
            assert ("$(PYTEST" in recipes[name]) == step.runs_tests
