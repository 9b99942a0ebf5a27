"""The hook for Spark's launch scripts."""

import os
import subprocess

import pytest

from commitlake.pipelines.engine.runtime.launcher import launcher_variables

VECTOR_MODULE = "--add-modules=jdk.incubator.vector"


def test_session_has_no_incubator_module(spark):
    arguments = list(spark._jvm.java.lang.management.ManagementFactory.getRuntimeMXBean().getInputArguments())
    assert "--add-opens=java.base/java.lang=ALL-UNNAMED" in arguments
    assert VECTOR_MODULE not in arguments
    assert spark._jvm.java.lang.System.getenv("BASH_ENV") == os.environ.get("BASH_ENV")


@pytest.mark.quick
def test_hook_keeps_the_users_option_and_bash_env(tmp_path, monkeypatch):
    script, own = tmp_path / "spark-class", tmp_path / "own.bash"
    own.write_text("export GREETING=hello\n")
    script.write_text("""exec sh -c 'printf "%s\\n" "$GREETING" "$BASH_ENV" "$@"' sh "$@"\n""")
    monkeypatch.setenv("BASH_ENV", str(own))
    output = subprocess.check_output(
        ["bash", script, VECTOR_MODULE, "a b", VECTOR_MODULE],
        env=os.environ | launcher_variables(None),
        text=True,
    )
    assert output.splitlines() == ["hello", str(own), "a b", VECTOR_MODULE]


@pytest.mark.quick
def test_hook_lists_each_jar_once_for_a_class_archive(tmp_path):
    script, jars = tmp_path / "spark-class", tmp_path / "my jars"
    script.write_text("""exec printf '%s\\n' "$@"\n""")
    jars.mkdir()
    for name in ("a.jar", "b.jar", "notes.txt"):
        (jars / name).touch()

    def class_path(*options):
        command = ["bash", script, "-cp", f"conf:{jars}/b.jar:{jars}/*", *options]
        return subprocess.check_output(
            command, env=os.environ | launcher_variables(None), text=True
        ).splitlines()[1]

    assert class_path("-XX:SharedArchiveFile=x") == f"conf:{jars}/b.jar:{jars}/a.jar"
    assert class_path() == f"conf:{jars}/b.jar:{jars}/*"
