"""The quickstart and the Python library's first examples run as written."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from commitlake.pipelines.brokers.recorded_shop import serve_shop
from tests.conftest import PROJECT
from tests.transcripts import assert_printed, run_block, steps_of

pytestmark = pytest.mark.slow


def blocks_of(page, language):
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```$", (PROJECT / page).read_text(encoding="utf-8"))


def output_of(command, directory):
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    del environment["COMMITLAKE_SPARK_CONF"]
    ran = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stderr[-3000:]
    return ran.stdout.splitlines()


def test_quickstart(spark, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "140")
    (serve, _), *steps = steps_of("docs/quickstart.md")
    assert (serve, len(steps)) == ("commitlake demo --serve\n", 4)
    with serve_shop() as address:
        for script, shown in steps:
            assert shown, f"the quickstart shows no output for:\n{script}"
            script = script.replace("localhost:9876", address).replace("--to lake", f"--to {tmp_path}/lake")
            printed = [line.replace(str(tmp_path), "/data") for line in run_block(script)]
            # sync's steps are concurrent, so their lines can come in any order.
            for part in shown.splitlines() if " sync " in script else [shown]:
                assert_printed(part, printed)


def test_python_library_puts_and_consumes(tmp_path):
    program = "\n".join(blocks_of("docs/python-library.md", "python")[:2])
    lines = output_of([sys.executable, "-c", program], tmp_path)
    assert_printed("2 0\n0 2", lines)
    assert "|2|42|" in [line.replace(" ", "") for line in lines]
