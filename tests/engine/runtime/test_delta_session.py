"""A session without Delta Lake is refused before any store is accessed."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import commitlake
from commitlake.pipelines.engine.runtime.class_archive import SPARK_HOME
from commitlake.pipelines.engine.runtime.delta_session import CATALOG, delta_options, session_faults
from commitlake.pipelines.engine.spark_internals.sessions import DELTA_CATALOG, DELTA_EXTENSION, cloned
from commitlake.pipelines.errors import BadInput, StoreError


@pytest.mark.parametrize(
    ("spark_version", "delta", "extensions", "catalog", "faults"),
    [
        ("4.2.0", "4.4.1", DELTA_EXTENSION, DELTA_CATALOG, []),
        ("4.2.1-amzn-0", "4.4.1-amzn-0", f"own.Extension, {DELTA_EXTENSION}", "own.Catalog", []),
        ("4.2.0", "unknown", DELTA_EXTENSION, DELTA_CATALOG, []),
        ("4.3.0", "4.5.0", DELTA_EXTENSION, DELTA_CATALOG, []),
        ("4.2.0", None, DELTA_EXTENSION, DELTA_CATALOG, ["jars"]),
        ("4.3.0", "4.4.1", DELTA_EXTENSION, DELTA_CATALOG, ["4.5.0"]),
        ("4.2.0", "4.4.1", "own.Extension", "builtin", ["extension", "catalog"]),
        ("4.2.0", None, None, None, ["jars", "extension", "catalog"]),
    ],
)
def test_each_fault_is_named(spark_version, delta, extensions, catalog, faults):
    found = session_faults(spark_version, delta, extensions, catalog)
    assert all(word in fault for word, fault in zip(faults, found, strict=True))


@pytest.mark.parametrize(
    ("spark_version", "installed", "package"),
    [
        ("4.2.0", "4.5.0", "io.delta:delta-spark_4.2_2.13:4.5.0"),
        ("4.2.0", None, "io.delta:delta-spark_4.2_2.13:4.4.1"),
        ("4.3.0", "4.4.1", "io.delta:delta-spark_4.3_2.13:4.5.0"),
    ],
)
def test_options_suit_the_running_spark(spark_version, installed, package):
    assert delta_options(spark_version, installed).split() == [
        "--packages", package,
        "--conf", f"spark.sql.extensions={DELTA_EXTENSION}",
        "--conf", f"spark.sql.catalog.spark_catalog={DELTA_CATALOG}",
    ]  # fmt: skip


def test_unsupported_spark_gets_no_options():
    with pytest.raises(StoreError) as raised:
        delta_options("3.5.3", "4.4.1")
    assert raised.value.code == "ENGINE_UNSUPPORTED"


def test_api_checks_the_session(spark, tmp_path):
    session = cloned(spark)
    session.conf.unset(CATALOG)
    for call in (
        lambda: commitlake.Store.create(session, tmp_path / "store"),
        lambda: commitlake.Store(session, tmp_path / "store", as_of=1),
        lambda: commitlake.Cluster(session, {"a": str(tmp_path / "store")}),
    ):
        with pytest.raises(BadInput) as raised:
            call()
        assert raised.value.code == "DELTA_NOT_CONFIGURED"
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_job_without_delta_jars_prints_the_options(tmp_path):
    settings = {
        "spark.sql.extensions": DELTA_EXTENSION,
        CATALOG: DELTA_CATALOG,
        "spark.pyspark.python": sys.executable,
        "spark.ui.enabled": "false",
    }
    options = [word for name, value in settings.items() for word in ("--conf", f"{name}={value}")]
    script = Path(commitlake.__file__).parent / "jobs" / "create_store.py"
    done = subprocess.run(
        [SPARK_HOME / "bin" / "spark-submit", *options, script, "--store", "store"],
        cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip
    (result,) = (json.loads(line) for line in done.stdout.splitlines() if line.startswith('{"job"'))
    assert (done.returncode, result["error_code"]) == (2, "DELTA_NOT_CONFIGURED")
    assert "--packages io.delta:delta-spark" in done.stdout
    assert not (tmp_path / "store").exists()
