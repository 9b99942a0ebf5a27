"""Every entry point refuses an old Java before it touches a store."""

import pytest

from commitlake import Cluster, Store, StoreError, spark_session
from commitlake.pipelines.engine.runtime import java_version
from commitlake.pipelines.engine.spark_internals.sessions import java_installation


@pytest.fixture
def java_17(monkeypatch):
    monkeypatch.setattr(java_version, "java_installation", lambda _: (17, "/opt/java-17"))


def test_running_java_is_found(spark):
    version = spark.sql("SELECT java_method('java.lang.System', 'getProperty', 'java.version')").first()[0]
    assert version.startswith(str(java_installation(spark)[0]))


def test_library_refuses_an_old_java(spark, java_17, tmp_path):
    for call in (
        spark_session,
        lambda: Store(spark, tmp_path / "store"),
        lambda: Store.create(spark, tmp_path / "store"),
        lambda: Cluster(spark, {"a": str(tmp_path / "store")}),
    ):
        with pytest.raises(StoreError) as raised:
            call()
        assert raised.value.code == "ENGINE_UNSUPPORTED"
    assert not (tmp_path / "store").exists()


@pytest.mark.parametrize("command", ["create_store", "dispatch", "maintain"])
def test_command_refuses_an_old_java(commitlake, java_17, tmp_path, command):
    run = commitlake(command, "--store", tmp_path / "store")
    assert (run.exit_status, run.result["error_code"]) == (1, "ENGINE_UNSUPPORTED")
    assert "job_runs" not in run.stderr
    assert not (tmp_path / "store").exists()
