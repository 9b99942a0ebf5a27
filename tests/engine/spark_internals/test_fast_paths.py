"""Delta's private state is modified only in the CLI's process, with the pinned jar, and unless switched off."""

import pytest
from pyspark.sql import SparkSession

from commitlake.jobs.launch.session import session
from commitlake.pipelines.engine.spark_internals import fast_paths, snapshot_state
from commitlake.pipelines.engine.spark_internals.jvm import jvm


def test_switch_disables_fast_paths(spark: SparkSession, monkeypatch: pytest.MonkeyPatch) -> None:
    assert snapshot_state.has_known_layout(jvm(spark))
    monkeypatch.setenv("COMMITLAKE_FAST_PATHS", "off")
    assert not snapshot_state.has_known_layout(jvm(spark))


def test_another_jar_disables_fast_paths(spark: SparkSession, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_state, "_DELTA_JAR_SHA256", "0" * 64)
    assert not snapshot_state.has_known_layout(jvm(spark))


def test_command_does_not_claim_a_running_session(
    spark: SparkSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fast_paths, "_cli_owns_process", False)
    session("command in a user's process")
    assert not snapshot_state.has_known_layout(jvm(spark))
