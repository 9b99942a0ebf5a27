"""The documented commands for plain spark-submit and spark-sql work. tests/install runs them from a wheel."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from tests.paths import PROJECT
from tests.transcripts import STEP, assert_printed, steps_of


def run_script(venv, directory, environment, script, stop_at=None):
    """Return the script's output. Its last command gets SIGTERM when it prints the line `stop_at`."""
    environment = environment | {"PATH": f"{venv / 'bin'}:{environment['PATH']}"}
    with subprocess.Popen(
        ["bash", "-ec", script], cwd=directory, env=environment, start_new_session=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    ) as process:  # fmt: skip
        try:
            lines = []
            for line in process.stdout:
                lines.append(line.rstrip("\n"))
                if line == stop_at:
                    process.terminate()
            assert process.wait() == 0, "\n".join(lines)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    return lines


def follow_the_page(venv, directory, environment):
    page = (PROJECT / "docs" / "clusters.md").read_text(encoding="utf-8")
    (job, by_job), (files, _), (service, by_service), (query, by_query) = STEP.findall(
        page.partition("## Plain spark-submit")[2]
    )
    run = partial(run_script, venv, directory, environment)
    lines = run(f"{job}{files}exec {service}", stop_at=by_service)
    assert_printed(by_job + by_service, lines)
    result = json.loads([line for line in lines if line.startswith('{"job"')][-1])
    assert (result["job"], result["status"], result["consumers"]["shipping"]["consumed"]) == (
        "run_cycle",
        "ok",
        1,
    )
    assert_printed(by_query, run(query))


@pytest.fixture
def environment():
    return {name: value for name, value in os.environ.items() if name != "COMMITLAKE_SPARK_CONF"}


@pytest.mark.slow
def test_page_works_with_a_checkout(tmp_path, environment):
    follow_the_page(Path(sys.prefix), tmp_path, environment)


@pytest.mark.slow
def test_readme_takes_a_message_from_a_producer_to_a_listener_and_to_sql(tmp_path, environment):
    _setup, (send, _), (service, by_service), (job, _), (query, by_query), *_ = steps_of("README.md")
    run = partial(run_script, Path(sys.prefix), tmp_path, environment)
    service = service.replace("commitlake run_cycle", "exec commitlake run_cycle")
    assert_printed(by_service, run(send + service, stop_at=by_service))
    assert_printed(by_query, run(job + query))


@pytest.mark.slow
def test_spark_submit_runs_a_job_file_of_the_checkout(store):
    command = [".venv/bin/spark-submit", "--properties-file", "spark-conf/local.conf", "jobs/dispatch.py"]
    ran = subprocess.run([*command, "--store", store.uri], cwd=PROJECT, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    result = json.loads(ran.stdout.splitlines()[-1])
    assert (result["status"], result["queue_entries"]) == ("ok", 0)
