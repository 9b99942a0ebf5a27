"""`sync` takes patterns for topics and for the tables of feeds."""

import json

import pytest

from commitlake import BadInput, Store
from commitlake.pipelines.brokers.archive.operation import expect_valid_names
from commitlake.pipelines.brokers.archive.survey import ArchiveRequest
from tests.lake.feeds.messages import canal_ddl, person
from tests.lake.feeds.recordings import apart_from_start
from tests.workflows.sync.lakes import canal, query
from tests.workflows.sync.test_sync import send


@pytest.mark.parametrize(
    ("patterns", "wanted", "named"),
    [
        (["!*_test"], ["Orders", "cdc_shop"], []),
        (["cdc*", "Orders", "!*_test"], ["Orders", "cdc_shop"], ["Orders"]),
        (["*"], ["Orders", "cdc_shop", "cdc_test"], []),
        (["TBW102", "cdc_test", "!cdc*"], ["TBW102"], ["TBW102"]),
    ],
)
def test_patterns_choose_among_the_topics_of_users(patterns, wanted, named):
    request = ArchiveRequest(None, patterns)
    topics = ["Orders", "cdc_shop", "cdc_test", "TBW102", "%RETRY%group"]
    assert (list(filter(request.wants, topics)), request.named) == (wanted, named)


@pytest.mark.parametrize("pattern", ["!", "cdc.*", "!!a"])
def test_invalid_pattern_is_refused(pattern):
    with pytest.raises(BadInput):
        expect_valid_names([pattern], None)


@pytest.mark.slow
def test_selection_covers_later_topics_and_can_change(cluster, spark, tmp_path, caplog):
    store, lake = Store(spark, tmp_path / "store"), tmp_path / "lake"

    def sync(key, **options):
        send(
            cluster,
            "cdc_shop",
            *(canal("INSERT", {"id": key, "item": "tea"}, name) for name in ("carts", "audit")),
        )
        store.sync(cluster.address, "cdc*,app_*,!*_test", to=str(lake), **options)
        return {
            each.name: [key for (key,) in query(each, "id", "id")] for each in (lake / "canal/shop").iterdir()
        }

    send(cluster, "app_test", "hello")
    send(cluster, "Logs", "hello")
    assert sync("1", tables="!*.audit") == {"carts": [1]}
    assert "'app_*'" in caplog.text
    send(cluster, "app_orders", '{"id": 1}')
    assert sync("2") == {"carts": [1, 2]}
    assert sorted(each.name for each in lake.iterdir()) == ["app_orders", "canal"]
    assert sync("3", tables="shop.audit") == {"carts": [1, 2], "audit": [1, 2, 3]}
    assert sync("4", tables="*") == {"carts": [1, 2, 3, 4], "audit": [1, 2, 3, 4]}


@pytest.mark.slow
def test_feed_reports_messages_that_the_cluster_deleted(cluster, spark, tmp_path):
    store, lake = Store(spark, tmp_path / "store"), tmp_path / "lake"
    changes = [canal("INSERT", {"id": key, "item": "tea"}) for key in "123"]
    send(cluster, "Binlog", changes[0])
    store.sync(cluster.address, to=str(lake))
    send(cluster, "Binlog", *changes[1:])
    cluster.a.min_offsets["Binlog", 0] = 2
    assert store.sync(cluster.address, to=str(lake)).lost == 1
    (table,) = apart_from_start(store.materialize(to=str(lake / "canal"), rebuild=True))
    assert (table.status, table.code) == ("inexact", "FEED_ROWS_MISSING")


@pytest.mark.slow
def test_loss_before_the_first_message_spares_a_later_table(cluster, spark, tmp_path):
    store, lake = Store(spark, tmp_path / "store"), tmp_path / "lake"
    cluster.create("Binlog", 1, brokers="a")
    store.sync(cluster.address, to=str(lake))
    create = canal_ddl("CREATE TABLE t (id int PRIMARY KEY, name varchar(20))") | {"type": "CREATE"}
    cluster.a.add("Binlog", 0, "expired", json.dumps(create), json.dumps(person("INSERT", (1, "tea"))))
    cluster.a.min_offsets["Binlog", 0] = 1
    assert store.sync(cluster.address, to=str(lake)).lost == 1
    (table,) = store.materialize(to=str(lake / "canal"), rebuild=True).tables
    assert (table.status, query(lake / "canal/shop/t", "id, name", "id")) == ("ok", [(1, "tea")])
