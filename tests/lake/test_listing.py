"""The lake's tables in `tables`, `sql`, the report and the metrics."""

import json
import shutil
from dataclasses import replace

import pytest

from commitlake import BadInput, StoreError
from commitlake.pipelines.lake import sql as lake_sql
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState
from commitlake.pipelines.lake.listing import LakeTable, list_tables
from commitlake.pipelines.lake.names import catalog_names
from commitlake.pipelines.lake.status import target_statuses
from commitlake.pipelines.lake.targets import stored_json
from commitlake.pipelines.lake.targets.feed_directory import FEED_PROPERTY, state_uri
from commitlake.pipelines.lake.targets.target import Target, change_target
from commitlake.pipelines.monitoring.report import lake
from commitlake.pipelines.monitoring.report.overview import Overview
from commitlake.pipelines.monitoring.report.render import render
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from tests.harness import START_MS
from tests.lake.feeds.messages import Feed, canal_ddl, canal_rows, created, person
from tests.monitoring.metrics.test_metrics import samples
from tests.workflows.sync.test_sync import spark_jobs

TIMED = canal_rows("INSERT", [{"id": "1", "at": "2026-01-01 00:00:00"}], table="z", id="int", at="timestamp")


def prove(spark, feed, proofs):
    def record(change):
        state, target = FeedState.of(change.target), change.target
        state.proved_ms |= {name: time_ms for name, time_ms in proofs.items() if time_ms is not None}
        state.periods_ms |= dict.fromkeys(proofs, 3_600_000)
        change.define(target.definition, target.owner, target.rows.schema, {FEED_PROPERTY: state.to_json()})
        change.commit()

    change_target(spark, state_uri(feed.to), record)


@pytest.mark.slow
def test_tables_have_status_rows_lag_and_proof(harness, spark, tmp_path):
    feed = Feed(harness())
    store = feed.store
    assert store.tables().tables == ()
    feed.append(created(), created("gone"))
    feed.append(person("INSERT", (1, "ann"), (2, "bob"), (3, "cy")), person("INSERT", (1, "x"), table="gone"))
    feed.append({"id": 1}, topic="Orders")
    feed.refresh(deletion_vectors=True)
    store.materialize("Orders", to=tmp_path / "Orders")
    prove(spark, feed, {("shop", "t"): None})
    periods = {
        (name, labels[1]): value
        for (name, *labels), value in samples(store.metrics().text).items()
        if "feed_table" in name
    }
    assert periods == {("feed_table_verify_period_seconds", "shop.t"): 3600}
    prove(spark, feed, {("shop", "t"): START_MS, ("shop", "gone"): START_MS})
    feed.put(person("DELETE", (2, "bob")), canal_ddl("DROP TABLE gone", "gone"))
    feed.refresh()
    idle = [(each.table, each.status, each.written) for each in feed.refresh().tables]
    assert idle == [("shop.gone", "dropped", 0), ("shop.t", "ok", 0)]

    def listed():
        found = store.tables(now_ms=START_MS + 5_000).tables
        return {
            each.name: (each.status, each.rows, each.lag_messages, each.lag_seconds, each.code)
            for each in found
        }

    store.materialize("Orders", to=tmp_path / "Orders")
    assert listed() == {
        "lake.orders": ("ok", 1, 0, 0, None),
        "lake.shop_gone": ("dropped", 0, 0, 0, None),
        "lake.shop_t": ("ok", 2, 0, 0, None),
    }
    snapshot = store.snapshot()
    read_unverified_log_offsets(snapshot)
    before = spark_jobs(spark)
    assert (len(list_tables(snapshot, START_MS)), spark_jobs(spark)) == (3, before)
    proofs = {key[2]: value for key, value in samples(store.metrics().text).items() if "last_proof" in key[0]}
    assert proofs == {"shop.t": START_MS / 1000}

    # The feed stops a new table, a message waits, and a directory is deleted.
    feed.append(TIMED)
    assert feed.harness.run("materialize", START_MS, "--to", feed.to).exit_status == 1
    feed.append(person("INSERT", (4, "di")))
    shutil.rmtree(tmp_path / "Orders")
    assert listed() == {
        "lake.orders": ("stopped", None, None, None, "TARGET_NOT_FOUND"),
        "lake.shop_gone": ("dropped", 0, 0, 0, None),
        "lake.shop_t": ("ok", 2, 1, 5, None),
        "lake.shop_z": ("stopped", None, 2, 5, "TIME_ZONE_REQUIRED"),
    }
    run = feed.harness.job("tables", START_MS, "--output", "json")
    printed = {each["name"]: each for each in map(json.loads, run.lines)}
    assert (run.result["listed"], run.result["problems"]) == (4, 2)
    assert [printed["lake.shop_t"][key] for key in ("source_table", "topics", "proved_ms")] == [
        "shop.t",
        ["Feed"],
        START_MS,
    ]
    assert (
        f"lake.shop_z: {printed['lake.shop_z']['problem']}"
        in feed.harness.commitlake("tables", "--store", store.uri).stderr
    )
    with pytest.raises(BadInput) as missing:
        store.sql("TABLE lake.shop_z")
    assert missing.value.code == "TARGET_NOT_FOUND"


@pytest.mark.slow
def test_sql_reads_tables_by_their_catalog_names(harness, spark, tmp_path, monkeypatch):
    feed, opened = Feed(harness()), []
    store = feed.store
    feed.append(person("INSERT", (1, "ann"), table="a_b"))
    feed.refresh()
    feed.append(person("INSERT", (2, "bob"), table="a-b"))  # the same name, and its directory sorts first
    feed.append({"id": 7}, topic="Orders")
    feed.refresh()
    store.materialize("Orders", to=tmp_path / "messages")
    suffixed = catalog_names(["shop", "a-b"])[1]
    monkeypatch.setattr(lake_sql, "Target", lambda *given: opened.append(given[1]) or Target(*given))

    def rows(statement):
        return [tuple(row) for row in store.sql(statement).rows.collect()]

    assert rows("SELECT 'lake.shop_a_b' AS text") == [("lake.shop_a_b",)]
    assert opened == []
    assert rows(
        "SELECT '😀 lake.shop_a_b', shop_a_b.id, Lake.shop_a_b.name, m.topic FROM `lake` . /* t */ shop_a_b "
        "JOIN messages m ON m.physical_offset = message_offset"
    ) == [("😀 lake.shop_a_b", 1, "ann", "Feed")]
    assert opened == [f"{feed.to}/shop/a_b"]
    # Neither a common table expression nor the store's view hides a table of the same name.
    assert rows(
        f"WITH shop_a_b AS (TABLE lake.{suffixed}) SELECT name, (SELECT max(name) FROM lake.shop_a_b), "
        "(SELECT count(*) FROM lake.messages), (SELECT count(*) FROM messages) FROM shop_a_b"
    ) == [("bob", "ann", 1, 3)]
    assert [row[0] for row in rows("SHOW TABLES IN lake")] == [
        "lake.messages",
        "lake.shop_a_b",
        f"lake.{suffixed}",
    ]
    assert rows("DESCRIBE lake.shop_a_b")[0][:2] == ("id", "int")
    assert not spark.catalog.databaseExists("lake")
    for statement, options, code in (
        ("TABLE lake.shop_ab", {}, "SQL_UNKNOWN_TABLE"),
        ("TABLE shop_a_b", {}, "SQL_UNKNOWN_TABLE"),
        ("DELETE FROM lake.shop_a_b", {}, "SQL_NOT_READ_ONLY"),
        ("TABLE lake.shop_a_b", {"as_of": "now"}, "CONFLICTING_OPTIONS"),
    ):
        with pytest.raises(BadInput) as refused:
            store.sql(statement, **options)
        assert refused.value.code == code, statement

    spark.sql(f"CREATE DATABASE named LOCATION '{tmp_path}/database'")
    try:
        feed.refresh(database="named")
        assert [spark.table(f"named.{name}").first().name for name in ("shop_a_b", suffixed)] == [
            "ann",
            "bob",
        ]
    finally:
        spark.sql("DROP DATABASE named CASCADE")


@pytest.mark.slow
def test_table_that_needs_a_rebuild_is_stopped(harness, spark, tmp_path):
    feed = Feed(harness())
    store = feed.store
    feed.append(created(), person("INSERT", (1, "ann")))
    feed.refresh()
    for topic in ("Orders", "Carts"):
        feed.append({"id": 1}, topic=topic)
        store.materialize(topic, to=tmp_path / topic)
    store.set_body_schema("Orders", "id BIGINT")
    feed.append({"id": 2}, topic="Orders")

    def listed():
        found = store.tables(now_ms=START_MS + 5_000).tables
        return {each.name: (each.status, each.code, each.complete_ms) for each in found}

    assert listed() == {
        "lake.carts": ("ok", None, START_MS + 5_000),
        "lake.orders": ("stopped", "TARGET_SCHEMA_CHANGED", None),
        "lake.shop_t": ("ok", None, 1000),
    }
    with pytest.raises(StoreError) as refused:
        store.materialize(to=tmp_path / "Orders")
    (orders,) = store.tables("lake.orders").tables
    assert (orders.problem, orders.rows, orders.lag_messages) == (str(refused.value), 1, 1)
    store.materialize(to=tmp_path / "Orders", rebuild=True)
    feed.harness.put(START_MS, {"topic": "Carts", "delay_level": 1})  # nothing delivers it
    assert [listed()[f"lake.{name}"][2] - START_MS for name in ("carts", "orders")] == [1_000, 5_000]

    # As if these two had been derived from another log.
    for uri in (str(tmp_path / "Carts"), state_uri(feed.to)):
        change_target(
            spark, uri, lambda change: change.commit(replace(change.target.position, fingerprint=1))
        )
    assert listed() == {
        "lake.carts": ("stopped", "TARGET_DIVERGED", None),
        "lake.orders": ("ok", None, START_MS + 5_000),
        "lake.shop_t": ("stopped", "TARGET_DIVERGED", None),
    }


def test_report_lists_problems_first_and_as_text():
    good = LakeTable(
        "lake.a",
        "/lake/a",
        ("A",),
        body_errors=4321,
        rows=1234,
        lag_messages=0,
        lag_seconds=0,
        proved_ms=START_MS,
    )
    bad = LakeTable("lake.b", "/lake/b", ("B", "C"), status="stopped", problem="Column <b> appeared.")
    page = render(Overview("store", START_MS, [lake.lake([good, bad])]))
    assert page.index(">lake.b<") < page.index(">lake.a<")
    assert all(
        text in page
        for text in ("2 tables, 1 with a problem.", "B, C", "1,234", ">4,321<", "Column &lt;b&gt; appeared.")
    )
    assert "#sql-" not in page.partition("<section")[2].partition("</section>")[0]


@pytest.mark.slow
def test_feed_of_a_newer_release_does_not_hide_other_targets(harness, tmp_path, monkeypatch):
    feed = Feed(harness())
    feed.append(person("INSERT", (1, "ann")))
    feed.append({"id": 1}, topic="Orders")
    feed.refresh()
    feed.store.materialize("Orders", to=tmp_path / "Orders")
    monkeypatch.setattr(stored_json, "VERSION", stored_json.VERSION - 1)
    found = {each.topic: each.problem for each in target_statuses(feed.store.snapshot())}
    assert found["Orders"] is None
    assert "A newer release of commitlake has written" in found["Feed"]
