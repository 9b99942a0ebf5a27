"""Several stores read as one cluster."""

import json
import shutil

import pytest

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.reading.query.catalog import broker_databases
from commitlake.pipelines.reading.query.cluster import StoreCluster, broker_uris
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.views.read import BROKER_NAME
from commitlake.schemas import TABLES
from tests.conftest import run_job
from tests.harness import START_MS, StoreHarness

GRPC_ID = "01" + "AB" * 16


@pytest.fixture(scope="module")
def cluster(spark, store_template, tmp_path_factory):
    directory = tmp_path_factory.mktemp("cluster")
    for name, time_ms, own in (
        ("a", START_MS, {"topic": "OnlyA"}),
        ("b", START_MS + 1, {"topic": "T", "unique_key": GRPC_ID}),
    ):
        store = StoreTables(spark, str(shutil.copytree(store_template(), directory / name)))
        harness = StoreHarness(
            lambda *given: run_job(list(map(str, given))), store, tmp_path_factory.mktemp(name)
        )
        harness.put(time_ms, {"topic": "T", "keys": "k", "tags": name}, own)
    (directory / "cluster.toml").write_text('[brokers]\nbroker-a = "a"\nbroker-b = "b"\n')
    return directory / "cluster.toml"


def run_on(cluster, *arguments):
    run = run_job([*arguments, "--cluster", str(cluster), "--output", "json"])
    return run, [json.loads(line) for line in run.lines]


def test_no_table_has_the_column_that_a_cluster_adds():
    assert [table.name for table in TABLES if BROKER_NAME in table.names] == []


@pytest.mark.slow
def test_views_gain_broker_name(spark, cluster, monkeypatch):
    monkeypatch.setenv("COMMITLAKE_STORE", "overridden")
    expected = {"broker-a": "a", "broker-b": "b"}
    run, rows = run_on(cluster, "sql", "SELECT broker_name, tags FROM messages WHERE tags > ''")
    assert {row["broker_name"]: row["tags"] for row in rows} == expected, run.stderr
    assert (
        dict(StoreCluster(spark, cluster).messages.select("broker_name", "tags").dropna().collect())
        == expected
    )


@pytest.mark.slow
def test_limit_keeps_the_newest_across_brokers(cluster):
    run, rows = run_on(cluster, "query", "by-key", "k", "--topic", "T", "--limit", "1")
    assert [row["broker_name"] for row in rows] == ["broker-b"], run.stderr
    assert (run.result["found"], run.result["complete"]) == (1, False)


@pytest.mark.slow
def test_grpc_id_is_found(cluster):
    _, rows = run_on(cluster, "query", "by-id", GRPC_ID.lower())
    assert [(row["broker_name"], row["unique_key"]) for row in rows] == [("broker-b", GRPC_ID)]


@pytest.mark.slow
def test_topic_may_exist_on_one_broker(cluster):
    run, _ = run_on(cluster, "query", "by-time", "--topic", "OnlyA", "--queue-id", "0", "--timestamp", "now")
    assert (run.result["brokers"], run.result["awaiting_dispatch"]) == ({"broker-a": {"offset": 0}}, 1)
    assert f"commitlake dispatch --store {cluster.parent / 'a'}" in run.stderr
    assert (
        run_on(cluster, "query", "by-key", "k", "--topic", "Nowhere")[0].result["error_code"]
        == "TOPIC_NOT_FOUND"
    )


@pytest.mark.nightly
def test_registered_views_span_brokers(commitlake, spark, cluster):
    try:
        run = commitlake("register", "--cluster", cluster, "--database", "lakes")
        assert run.exit_status == 0, run.stderr
        spark.conf.set("spark.sql.parser.escapedStringLiterals", "true")
        rows = spark.sql("SELECT broker_name, tags FROM lakes.messages WHERE tags > ''").collect()
        assert dict(rows) == {"broker-a": "a", "broker-b": "b"}
        single = commitlake("register", "--store", cluster.parent / "a", "--database", "lakes")
        assert single.result["error_code"] == "DATABASE_IN_USE"
    finally:
        spark.conf.unset("spark.sql.parser.escapedStringLiterals")
        for database in ("lakes", "lakes_broker_a", "lakes_broker_b"):
            spark.sql(f"DROP DATABASE IF EXISTS {database} CASCADE")


def test_missing_store_is_an_error(store, tmp_path):
    file = tmp_path / "cluster.toml"
    file.write_text(f'[brokers]\na = "{store.uri}"\nb = "missing"')
    run, rows = run_on(file, "sql", "SELECT * FROM topics")
    assert (run.exit_status, run.result["error_code"], rows) == (2, "BROKER_UNREACHABLE", [])
    assert "create_store" not in run.stderr
    with pytest.raises(StoreError, match="broker b"):
        StoreCluster(store.spark, file).commitlog.count()


@pytest.mark.parametrize(
    "text", ["", "[brokers]", "[brokers", 'a = "x"', "[brokers]\na = 1", '[brokers]\na = "x"\nb = "./x/"']
)
def test_invalid_cluster_file(tmp_path, text):
    (tmp_path / "cluster.toml").write_text(text)
    with pytest.raises(BadInput) as error:
        broker_uris(tmp_path / "cluster.toml")
    assert error.value.code == "INVALID_CLUSTER"


def test_brokers_need_distinct_databases():
    with pytest.raises(BadInput, match="lake_a_b"):
        broker_databases("lake", ["a-b", "A_b"])


def test_exactly_one_target_is_required():
    assert run_job(["sql", "SELECT 1"]).result["error_code"] == "USAGE"
    assert (
        run_job(["sql", "SELECT 1", "--store", "s", "--cluster", "c"]).result["error_code"]
        == "CONFLICTING_OPTIONS"
    )
