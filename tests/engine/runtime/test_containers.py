"""Starting Spark under a container's restrictions. They are imitated, because mounts and user ids need privileges."""

import os
import subprocess
import sys
import tempfile

import pytest

from commitlake.pipelines.engine.runtime import containers
from commitlake.pipelines.engine.runtime.launcher import launcher_variables
from commitlake.pipelines.engine.runtime.profiles import JAVA_OPTIONS
from commitlake.pipelines.errors import StoreError

NAMELESS_USER = """
import os, commitlake
os.getuid = lambda: 54321
try:
    commitlake.spark_session()
except commitlake.StoreError as failure:
    print(failure.code, failure)
"""
LIBRARIES = "-DZstdTempFolder={0} -Dorg.xerial.snappy.tempdir={0}"


@pytest.fixture
def options_with(tmp_path, monkeypatch):
    """Return the JVM's options if /tmp is `java`, TMPDIR is `python`, and the user's cache is `cache`."""

    def options(read_only=(), noexec=(), given=""):
        for name in ("java", "python"):
            (tmp_path / name).mkdir()
        monkeypatch.setattr(containers, "JAVA_TEMPORARY", tmp_path / "java")
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "python"))
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
        monkeypatch.delenv("SPARK_SUBMIT_OPTS", raising=False)
        monkeypatch.setattr(containers, "_is_writable", lambda path: path.name not in read_only)
        monkeypatch.setattr(containers, "_is_noexec", lambda path: path.name in noexec)
        found = launcher_variables(None, {JAVA_OPTIONS: given}).get("SPARK_SUBMIT_OPTS", "")
        return found.replace(f"{tmp_path}/", "")

    return options


@pytest.mark.parametrize(
    ("restrictions", "expected"),
    [
        ({}, ""),
        ({"read_only": ["java"]}, "-Djava.io.tmpdir=python"),
        ({"noexec": ["java"]}, LIBRARIES.format("python")),
        ({"noexec": ["java", "python"]}, LIBRARIES.format("cache/commitlake/native")),
        (
            {"read_only": ["java"], "noexec": ["python"]},
            f"-Djava.io.tmpdir=python {LIBRARIES.format('cache/commitlake/native')}",
        ),
        ({"read_only": ["java"], "noexec": ["java"], "given": "-Djava.io.tmpdir=/own"}, ""),
        ({"noexec": ["java"], "given": "-DZstdTempFolder=/own"}, "-Dorg.xerial.snappy.tempdir=python"),
    ],
)
def test_java_avoids_an_unusable_temporary_directory(options_with, restrictions, expected, caplog):
    assert (options_with(**restrictions), caplog.text) == (expected, "")


def test_noexec_is_named_if_no_directory_can_hold_libraries(options_with, caplog):
    assert options_with(read_only=["native"], noexec=["java", "python"]) == ""
    assert "noexec" in caplog.text


def test_missing_temporary_directory_is_named(options_with, monkeypatch):
    monkeypatch.setattr(tempfile, "gettempdir", lambda: os.stat("/no/such/directory"))
    with pytest.raises(StoreError, match="TMPDIR"):
        options_with(read_only=["java"])


@pytest.mark.parametrize("has_home", [True, False])
def test_user_id_without_a_name_is_named(tmp_path, has_home):
    java = tmp_path / "bin" / "java"
    java.parent.mkdir()
    java.write_text("#!/bin/sh\nexit 1\n")
    java.chmod(0o755)
    unset = () if has_home else ("HOME", "XDG_CACHE_HOME", "COMMITLAKE_JARS")
    variables = {name: value for name, value in os.environ.items() if name not in unset}
    command = [sys.executable, "-c", NAMELESS_USER]
    done = subprocess.run(
        command, env=variables | {"JAVA_HOME": str(tmp_path)}, capture_output=True, text=True
    )
    assert done.stdout.startswith("SPARK_START_FAILED" if has_home else "JAR_CACHE_NOT_WRITABLE"), done.stderr
    assert "54321 has no name" in done.stdout
