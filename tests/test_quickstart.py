"""The quickstart and the README's example run as written."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import PROJECT

pytestmark = pytest.mark.slow


def blocks_of(page, language):
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```$", (PROJECT / page).read_text(encoding="utf-8"))


def output_of(command, directory):
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    del environment["COMMITLAKE_SPARK_CONF"]
    ran = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stderr[-3000:]
    return ran.stdout.splitlines()


def test_quickstart(tmp_path):
    lines = output_of(["bash", "-ec", "\n".join(blocks_of("docs/quickstart.md", "sh"))], tmp_path)
    _, put, sql, consume = (json.loads(line) for line in lines if line.startswith('{"job"'))
    assert (put["appended"], sql["rows"], consume["consumed"], consume["sent_back"]) == (2, 2, 1, 1)


def test_readme_example(tmp_path):
    lines = output_of([sys.executable, "-c", blocks_of("README.md", "python")[-1]], tmp_path)
    assert "|paid|30|" in [line.replace(" ", "") for line in lines]
