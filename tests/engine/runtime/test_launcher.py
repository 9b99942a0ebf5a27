"""The Java wrapper, tested with a fake Java. The demo's test and the install tests start real drivers through it."""

import os
import subprocess
from pathlib import Path

import pytest

from commitlake.pipelines.engine.runtime.launcher import quiet_java_variables

pytestmark = pytest.mark.quick

MODULE = "--add-modules=jdk.incubator.vector"


@pytest.fixture
def home(tmp_path, monkeypatch):
    """A Java that prints its JAVA_HOME and arguments, warns, and exits with status 3."""
    java = tmp_path / "my jdk/bin/java"
    java.parent.mkdir(parents=True)
    java.write_text('#!/bin/sh\nprintf "%s\\n" "${JAVA_HOME-unset}" "$@"\necho a warning >&2\nexit 3\n')
    java.chmod(0o755)
    monkeypatch.setenv("JAVA_HOME", str(java.parents[1]))
    monkeypatch.delenv("SPARK_CONF_DIR", raising=False)
    return str(java.parents[1])


def run_wrapper(*arguments):
    variables = os.environ | quiet_java_variables()
    command = [Path(variables["JAVA_HOME"], "bin/java"), *arguments]
    ran = subprocess.run(command, env=variables, capture_output=True, text=True)
    assert (ran.returncode, ran.stderr) == (3, "a warning\n")
    return ran.stdout.splitlines()


def test_driver_gets_the_other_arguments_and_the_users_java_home(home):
    assert run_wrapper("-cp", "*", MODULE, "", "a 'b' $c") == [home, "-cp", "*", "", "a 'b' $c"]


def test_launcher_keeps_the_wrapper_as_java_home(home):
    assert run_wrapper("Main") == [quiet_java_variables()["JAVA_HOME"], "Main"]


def test_user_can_add_the_module_again(home):
    assert run_wrapper(MODULE, MODULE) == [home, MODULE]


def test_java_comes_from_the_path_without_java_home(home, monkeypatch):
    monkeypatch.delenv("JAVA_HOME")
    monkeypatch.setenv("PATH", f"{home}/bin", prepend=os.pathsep)
    assert run_wrapper(MODULE, "Main") == ["unset", "Main"]


def test_spark_env_script_sees_the_users_java_home(home, tmp_path, monkeypatch):
    monkeypatch.setenv("SPARK_CONF_DIR", str(tmp_path))
    (tmp_path / "spark-env.sh").touch()
    assert quiet_java_variables() == {}
