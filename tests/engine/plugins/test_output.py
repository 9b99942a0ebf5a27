"""User code keeps working if its output cannot be written."""

import os
import subprocess
import sys

from tests.paths import PROJECT
from tests.prerequisites import needs_linux

APP = """
import os, subprocess, sys

def prints():
    print("text")
    print("text", file=sys.stderr, flush=True)
    sys.stdout.buffer.write(b"bytes")

def starts_a_program():
    os.write(1, b"native")
    subprocess.run(["echo", "text"], check=True)
"""
DRIVER = """
import pathlib, sys
from tests.engine.plugins.own_process import OwnProcess

with OwnProcess(pathlib.Path(sys.argv[1]), sys.argv[2]) as process:
    print(*(process.call(name)[0] for name in sys.argv[3:]))
"""


def call(directory, stderr, *names):
    command = [sys.executable, "-c", DRIVER, directory, APP, *names]
    done = subprocess.run(command, cwd=PROJECT, stdout=subprocess.PIPE, stderr=stderr, text=True, check=True)
    return done.stdout.split(), done.stderr


def test_output_reaches_the_drivers_stderr(tmp_path):
    assert call(tmp_path, subprocess.PIPE, "prints") == (["None"], "text\ntext\nbytes")


def test_closed_pipe_fails_no_call(tmp_path):
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w") as pipe:
        assert call(tmp_path, pipe, "starts_a_program", "prints")[0] == ["None", "None"]


@needs_linux
def test_full_disk_fails_no_call(tmp_path):
    with open("/dev/full", "w") as full:
        assert call(tmp_path, full, "prints")[0] == ["None"]
