"""py4j and PySpark are patched only in the CLI's process, and only unless switched off."""

import pytest
from pyspark.sql import SparkSession

from commitlake.jobs.launch.session import session
from commitlake.pipelines.engine.spark_internals import fast_paths


def test_switch_disables_fast_paths(spark: SparkSession, monkeypatch: pytest.MonkeyPatch) -> None:
    assert fast_paths.fast_paths_enabled()
    monkeypatch.setenv("COMMITLAKE_FAST_PATHS", "off")
    assert not fast_paths.fast_paths_enabled()


def test_command_does_not_claim_a_running_session(
    spark: SparkSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fast_paths, "_cli_owns_process", False)
    session("command in a user's process")
    assert not fast_paths.fast_paths_enabled()
