"""The command line starts quickly, shows an example for every job, and completes names and options."""

import json
import os
import re
import shlex
import subprocess
import sys
import tomllib
from importlib import import_module

import pytest
import typer
from pyspark.status import SparkStageInfo
from rich.progress import Task
from rich.text import Text

from commitlake.jobs.launch.cli import COMMAND_GROUPS, JOBS, application, load_command
from commitlake.jobs.launch.command_line import summary
from commitlake.jobs.launch.examples import EXAMPLES
from commitlake.jobs.launch.output import terminal
from commitlake.jobs.launch.progress_bar import Speed, Tasks
from commitlake.jobs.launch.run import Run
from tests.conftest import PROJECT, run_job

pytestmark = pytest.mark.quick


def in_a_process(code: str, **environment: str) -> subprocess.CompletedProcess:
    """Run as the program `commitlake`, because completion depends on that name."""
    return subprocess.run(
        [sys.executable, "-c", f"import sys; sys.argv[0] = 'commitlake'; {code}"],
        capture_output=True,
        text=True,
        cwd=PROJECT,
        env={**os.environ, **environment},
    )


@pytest.mark.parametrize("job", JOBS)
def test_every_job_has_an_example_that_parses(job, monkeypatch):
    monkeypatch.chdir(PROJECT)
    command = load_command(job)
    name, *arguments = shlex.split(EXAMPLES[job])
    assert name == job
    command.make_context(job, arguments)  # raises for an option that is wrong or missing


def test_help_of_a_job_ends_with_its_example():
    shown = " ".join(run_job_help("dispatch").split())
    assert shown.endswith("Example: commitlake dispatch --store demo/store")


@pytest.mark.parametrize("command", [(), ("validate",)])
def test_help_shows_no_python_types_for_flags_and_repeatable_options(command):
    shown = run_job_help(*command)
    assert "--help" in shown
    assert re.findall(r"<bool|<list", shown) == []


@pytest.mark.parametrize("job", JOBS)
def test_help_has_whole_option_names_on_80_columns(job, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    command = load_command(job)
    shown = command.get_help(command.make_context(job, [], resilient_parsing=True))
    names = {
        name for each in command.params if not each.hidden for name in each.opts if name.startswith("--")
    }
    assert names <= {*re.findall(r"--[\w-]+", shown)}
    assert [line for line in shown.splitlines()[:-1] if len(line) > 80 and "|" not in line] == []


def test_colons_in_values_are_not_read_as_emoji_codes(capsys):
    address = "2001:db8:a:100::1"
    Run("settings", "store").info(address)
    terminal().print(address)
    assert capsys.readouterr().err.split() == [address, address]


def test_help_lists_every_job_with_its_first_sentence():
    shown = " ".join(re.sub("[│╭╮╰╯─]", " ", run_job_help()).split())
    for job in JOBS:
        assert job in shown
        assert (
            summary(job)
            == (getattr(import_module(f"commitlake.jobs.{job}"), job).__doc__ or "").splitlines()[0]
        )


# numpy is not among them: pyspark imports it, and pyarrow imports less than a tenth of a second.
HEAVY = {"pandas", "scipy", "great_expectations", "altair", "vl_convert", "itables", "jinja2", "requests"}


def test_report_and_validation_libraries_load_lazily():
    jobs = ", ".join(f"commitlake.jobs.{job}" for job in JOBS)
    imported = set(in_a_process(f"import {jobs}; print(*sys.modules)").stdout.split())
    assert f"commitlake.jobs.{JOBS[-1]}" in imported
    assert not HEAVY & imported


def test_help_imports_no_spark():
    code = (
        "import atexit; atexit.register(lambda: print(*sys.modules)); "
        "from commitlake.jobs.launch.cli import run; run(['--help'])"
    )
    imported = set(in_a_process(code).stdout.split())
    assert "commitlake.jobs.launch.cli" in imported
    assert not (HEAVY | {"pyspark", "numpy", "pyarrow"}) & imported


def run_job_help(*job: str) -> str:
    shown = in_a_process(
        f"from commitlake.jobs.launch.cli import run; run({[*job, '--help']})", COLUMNS="200"
    )
    assert shown.returncode == 0, shown.stderr
    return shown.stdout


def test_help_and_completion_do_not_load_spark():
    code = "from commitlake.jobs.launch.cli import run\ntry: run(['--help'])\nfinally: assert 'pyspark' not in sys.modules"
    assert in_a_process(code).returncode == 0
    completed = in_a_process(
        "from commitlake.jobs.launch.cli import run\ntry: run([])\nfinally: assert 'pyspark' not in sys.modules",
        _COMMITLAKE_COMPLETE="complete_bash",
        COMP_WORDS="commitlake re",
        COMP_CWORD="1",
    )
    assert completed.returncode == 0, completed.stderr
    assert {"redrive", "report", "register"} <= set(completed.stdout.split())
    assert "dispatch" not in completed.stdout


def test_job_options_are_completed():
    completed = in_a_process(
        "from commitlake.jobs.launch.cli import run; run([])",
        _COMMITLAKE_COMPLETE="complete_bash",
        COMP_WORDS="commitlake dispatch --re",
        COMP_CWORD="2",
    )
    assert set(completed.stdout.split()) == {"--rebuild", "--result-path"}


def test_unknown_job_is_rejected():
    run = run_job(["dispach", "--store", "s"])
    assert (run.exit_status, run.result["status"], run.result["store"]) == (2, "failed", "s")
    assert "dispach" in run.stderr


def test_progress_bar_rate():
    task = Task(1, "", total=100, completed=0, _get_time=lambda: 0.0)
    column = Speed("rows")
    assert column.render(task).plain == ""
    task.finished_speed = 12_345.6
    assert column.render(task).plain == "12,346 rows/s"


class Tracker:
    """A fake of Spark's status tracker, with one finished stage and two running ones."""

    def getActiveStageIds(self) -> list[int]:
        return [4, 5, 6]

    def getStageInfo(self, stage: int) -> SparkStageInfo | None:
        return None if stage == 4 else SparkStageInfo(stage, 0, "", 8, 2, stage - 3, 0)


def test_progress_bar_follows_spark_tasks():
    task = Task(1, "", total=100, completed=0, _get_time=lambda: 0.0)
    assert Tasks(Tracker).render(task).plain == "tasks 5/16"  # type: ignore[arg-type]

    def gone() -> Tracker:
        raise OSError

    assert Tasks(gone).render(task).plain == ""  # type: ignore[arg-type]


def test_application_installs_completion():
    options = [name for option in typer.main.get_command(application()).params for name in option.opts]
    assert "--install-completion" in options


@pytest.mark.parametrize("given", [["--result-path", "{path}"], ["--result-path={path}"]])
def test_misspelt_option_prints_a_result_line(given, tmp_path):
    path = tmp_path / "result.json"
    arguments = ["dispatch", "--store=s3a://KEY:SECRET@bucket/store", "--rebuid", *given]
    run = run_job([argument.format(path=path) for argument in arguments])
    assert run.exit_status == 2
    written = json.loads(path.read_text())
    assert written == run.result
    # A key in the URI is kept nowhere.
    assert (written["job"], written["status"], written["store"]) == (
        "dispatch",
        "failed",
        "s3a://***@bucket/store",
    )
    lost = run_job(["dispatch", "--rebuid", "--result-path", str(tmp_path)])
    assert (lost.exit_status, "The result could not be written" in lost.stderr) == (2, True)


def test_file_content_cannot_emit_terminal_controls():
    run = run_job(["topics", "--store", "store", "\x1b]0;title\x07\u202e"])
    assert run.exit_status == 2
    assert "\x1b" not in run.stderr
    assert r"\x1b]0;title\x07\u202e" in run.stderr


def test_version_is_the_package_version(capsys):
    application()(["--version"], standalone_mode=False)
    project = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]
    assert capsys.readouterr().out == f"commitlake {project['version']}\n"


@pytest.mark.parametrize(("typed", "suggested"), [("dispach", "dispatch"), ("put", "put_messages")])
def test_typo_gets_a_suggestion(typed, suggested):
    run = run_job([typed])
    assert run.result["error_code"] == "USAGE"
    assert suggested in run.stderr


@pytest.mark.parametrize(
    "command",
    [
        "tail --store s --topic a --topic b",
        "query by-key --store s --topic T --key a --id=b",
        "materialize --store s --to t --upsert-key a --upsert-key b",
        "materialize --store s --to t --omit-bodies --keep-bodies",
    ],
)
def test_second_value_of_a_single_option_is_refused(command):
    run = run_job(command.split())
    assert (run.exit_status, run.result["error_code"]) == (2, "USAGE")
    assert "takes only one" in run.stderr


def test_repeatable_option_and_repeated_value_are_accepted():
    arguments = ["--store", "s", "--store", "s", "--topic", "a", "--topic", "b", "--quiet", "--quiet"]
    parsed = load_command("materialize").make_context("materialize", arguments).params
    assert (parsed["store"], list(parsed["topic"]), parsed["quiet"]) == ("s", ["a", "b"], True)


def test_short_help_and_dashed_alias():
    assert "--batch-id" in "".join(run_job(["put-messages", "-h"]).lines)
    assert "--rebuild" in "".join(run_job(["help", "dispatch"]).lines)
    assert all(group in "".join(run_job(["-h"]).lines) for group in COMMAND_GROUPS)


def test_store_defaults_to_the_environment(monkeypatch):
    monkeypatch.setenv("COMMITLAKE_STORE", "from-environment")
    parse = load_command("dispatch").make_context
    assert parse("dispatch", []).params["store"] == "from-environment"
    assert parse("dispatch", ["--store", "given"]).params["store"] == "given"


@pytest.mark.parametrize("job", JOBS)
def test_every_option_has_help_that_survives_markup(job):
    for parameter in load_command(job).params:
        assert parameter.help, parameter.name
        assert Text.from_markup(parameter.help, emoji=False).plain == parameter.help
