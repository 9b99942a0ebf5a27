"""Targets and feed tables keep the right rows, or ask for a rebuild, whatever other engines do to them."""

import shutil
from pathlib import Path

import pytest

from commitlake.pipelines.engine.spark_internals import delta_transaction
from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.lake.targets import target
from commitlake.pipelines.maintenance.maintain.targets import maintain_targets
from commitlake.pipelines.storage.store.sql_text import delta_table
from tests.lake import trino
from tests.lake.feeds.messages import Feed, canal_ddl, canal_rows, person
from tests.lake.scenario import TOPIC, Scenario
from tests.maintenance.erase.scan import files_with

pytestmark = pytest.mark.slow

MARKER, SCHEMA = "zqalice", "id INT, name STRING"
COLUMN_MAPPING = "SET TBLPROPERTIES (delta.columnMapping.mode = 'name')"


def people(*names):
    return [{"id": key, "name": name} for key, name in enumerate(names, 1)]


def alter(spark, path, change):
    spark.sql(f"ALTER TABLE {delta_table(path)} {change}")


def spark_rows(spark, path, *columns):
    """delta-rs cannot read a table with column mapping."""
    return sorted(map(tuple, spark.read.format("delta").load(path).select(*columns).collect()), key=repr)


def lose_last_commit(path, with_hadoop_checksum=False):
    last = max(Path(path, "_delta_log").glob("*.json"))
    last.unlink()
    if with_hadoop_checksum:
        last.with_name(f".{last.name}.crc").unlink()


def refusal(refresh):
    with pytest.raises(StoreError) as raised:
        refresh()
    assert raised.value.code == "TARGET_MODIFIED"
    return str(raised.value)


def test_trino_may_delete_rows_but_not_update_them(harness):
    orders = Scenario(harness(), SCHEMA)
    orders.append(*people("ann", "bob"))
    orders.materialize()
    trino.delete(orders.to, lambda row: row["id"] == 1)
    orders.append({"id": 3, "name": "cy"})
    orders.materialize()
    assert orders.values("name") == ["bob", "cy"]

    trino.merge(orders.to, lambda rows: [row | {"name": "x"} for row in rows])
    assert "MERGE" in refusal(orders.api.materialize)
    orders.materialize("--rebuild")
    assert orders.values("name") == ["ann", "bob", "cy"]

    trino.delete(orders.to, lambda row: row["id"] == 1)
    trino.vacuum(orders.to)
    assert orders.target.foreign_changes() == ["MERGE"]


def test_erasure_covers_trino_files_and_leaves_the_table_readable(harness):
    orders = Scenario(harness(), SCHEMA)
    orders.put(*people(MARKER, "bob"))
    orders.materialize("--select", "id, name")
    for _ in range(2):  # leaves a current and a replaced file
        trino.optimize(orders.to)
    notes = Path(orders.to, "README")
    notes.write_text("Not a data file")
    assert sum(name.startswith(trino.QUERY_ID) for name in files_with(MARKER, orders.to)) == 2

    result = orders.api.erase(f"name = '{MARKER}'", "ticket 1", topic=TOPIC, purge=True)
    assert (result.state, files_with(MARKER, orders.to), notes.exists()) == ("complete", [], True)
    assert not Path(orders.to, "_delta_log", f"{0:020}.json").exists()
    assert (trino.latest_version(orders.to), orders.values("name")) == (
        orders.target.version.version,
        ["bob"],
    )

    Path(orders.to, "_delta_log", "_last_checkpoint").unlink()  # as release 0.4 left it
    maintain_targets(orders.context, dry_run=False)
    assert trino.latest_version(orders.to) == orders.target.version.version


def test_deleted_keys_survive_trinos_vacuum(harness):
    orders = Scenario(harness(), "id INT, status STRING, n INT")
    orders.append({"id": 1, "status": "gone", "n": 5}, {"id": 2, "status": "new", "n": 1})
    orders.materialize("--upsert-key", "id", "--order-by", "n", "--delete-where", "status = 'gone'")
    shutil.move(
        f"{orders.to}/_delta_log/.deleted_keys", f"{orders.to}/_deleted_keys"
    )  # as release 0.4 wrote them
    orders.append({"id": 1, "status": "late", "n": 2})
    orders.materialize()
    maintain_targets(orders.context, dry_run=False)
    trino.vacuum(orders.to)
    orders.append({"id": 1, "status": "later", "n": 3})
    orders.materialize()
    assert orders.state("id", "status") == {2: "new"}


def test_column_mapping_keeps_earlier_rows(harness):
    orders = Scenario(harness(), "id INT, who STRUCT<name: STRING>")
    spark = orders.store.spark
    orders.append({"id": 1, "who": {"name": "ann"}})
    orders.materialize()
    alter(spark, orders.to, COLUMN_MAPPING)
    orders.record("id INT, who STRUCT<name: STRING, age: INT>, city STRING")
    orders.append({"id": 2, "who": {"name": "bob", "age": 3}, "city": "Ulm"}, b"no JSON")
    assert orders.materialize()["body_errors"] == 1
    rows = [(1, "ann", None, None), (2, "bob", 3, "Ulm"), (None,) * 4]
    assert spark_rows(spark, orders.to, "id", "who.*", "city") == rows

    alter(spark, orders.to, "DROP COLUMN city")
    assert "DROP COLUMNS" in refusal(orders.api.materialize)
    orders.materialize("--rebuild")
    assert spark_rows(spark, orders.to, "id", "who.*", "city") == rows


def test_column_mapping_keeps_the_rows_of_a_feed(harness):
    feed = Feed(harness())
    spark, table = feed.harness.store.spark, f"{feed.to}/shop/t"
    feed.append(person("INSERT", (1, "a")))
    feed.refresh()
    alter(spark, table, COLUMN_MAPPING)
    feed.append(canal_ddl("ALTER TABLE t ADD COLUMN n int"))
    feed.refresh()
    assert spark_rows(spark, table, "id", "name", "n") == [(1, "a", None)]

    alter(spark, table, "RENAME COLUMN name TO other")
    feed.append(
        canal_rows("INSERT", [{"id": "2", "name": "b", "n": "7"}], id="int", name="varchar(20)", n="int")
    )
    refusal(feed.refresh)
    feed.refresh(rebuild=True)
    assert spark_rows(spark, table, "id", "name", "n") == [(1, "a", None), (2, "b", 7)]


def test_rows_that_column_mapping_has_hidden_are_reported(harness, monkeypatch):
    orders = Scenario(harness(), "id INT")
    spark = orders.store.spark
    orders.append({"id": 1})
    orders.materialize()
    alter(spark, orders.to, COLUMN_MAPPING)
    orders.record(SCHEMA)
    with monkeypatch.context() as as_released:
        as_released.setattr(delta_transaction, "with_mapping_of", lambda stored, schema: schema)
        orders.materialize()
    assert spark_rows(spark, orders.to, "id") == [(None,)]
    assert "column mapping" in refusal(orders.api.materialize)
    assert "Move the directory away" in refusal(
        lambda: orders.api.materialize(TOPIC, to=orders.to, rebuild=True)
    )
    shutil.move(orders.to, f"{orders.to}-old")
    orders.materialize("--rebuild")
    assert orders.values("id") == [1]


def lose_an_insert(harness):
    orders = Scenario(harness(), SCHEMA)
    for key in (1, 2):
        orders.append({"id": key, "name": "a"})
        orders.materialize("--upsert-key", "id")
    lose_last_commit(orders.to, with_hadoop_checksum=True)
    return orders


def upsert_in_a_new_session(orders, key, name, *options):
    forget_logs(orders.store.spark)
    orders.append({"id": key, "name": name})
    orders.materialize(*options)


@pytest.mark.parametrize("is_replaced", [False, True], ids=["missing", "replaced by another tool"])
def test_lost_commit_needs_a_rebuild(harness, is_replaced):
    orders = lose_an_insert(harness)
    if is_replaced:
        forget_logs(orders.store.spark)
        alter(orders.store.spark, orders.to, "SET TBLPROPERTIES (team = 'sales')")
    for _ in range(2):
        assert "commit file was lost" in refusal(orders.api.materialize)
    upsert_in_a_new_session(orders, 3, "a", "--rebuild")
    upsert_in_a_new_session(orders, 2, "b")
    assert orders.state("id", "name") == {1: "a", 2: "b", 3: "a"}


def test_duplicates_of_an_unnoticed_lost_commit_can_be_repaired(harness, monkeypatch):
    orders = lose_an_insert(harness)
    with monkeypatch.context() as as_released:
        as_released.setattr(target.TableLog, "has_lost_commit", lambda log, version: False)
        as_released.setattr(DeltaSnapshot, "has_stale_checksum", False)
        for key, name in ((3, "a"), (4, "a"), (2, "b")):
            upsert_in_a_new_session(orders, key, name)
    assert orders.values("id").count(2) > 1
    for checksum in Path(orders.to, "_delta_log").glob("[0-9]*.crc"):
        checksum.unlink()
    upsert_in_a_new_session(orders, 2, "c", "--rebuild")
    assert orders.state("id", "name") == {1: "a", 2: "c", 3: "a", 4: "a"}


def test_lost_commit_of_a_feed_needs_a_rebuild(harness):
    feed = Feed(harness())
    for key in (1, 2):
        feed.append(person("INSERT", (key, "a")))
        feed.refresh()
    lose_last_commit(f"{feed.to}/_feed")
    feed.refresh()  # finishes the last round again
    lose_last_commit(f"{feed.to}/shop/t")
    feed.append(person("INSERT", (3, "a")))
    assert "commit file was lost" in refusal(feed.refresh)
    feed.refresh(rebuild=True)
    assert feed.rows() == [(1, "a"), (2, "a"), (3, "a")]
