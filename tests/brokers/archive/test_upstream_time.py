"""Archived messages by their upstream store time: in the browser, lookups, typed views and targets."""

from dataclasses import replace

import pytest

from commitlake import Store
from commitlake.pipelines.monitoring.ui import results
from commitlake.pipelines.monitoring.ui.request import SearchRequest
from commitlake.pipelines.storage.body_schemas.upstream_field import names_upstream
from tests.brokers.remoting.fake_cluster import STORED_MS
from tests.harness import raw

DAY_MS = 86_400_000


@pytest.fixture
def backfilled(cluster, spark, store):
    """Ids 1 to 3, stored upstream on consecutive days. They are archived in the order 2, 3, 1. Id 4 is the store's own."""
    opened = Store(spark, store.uri)
    cluster.create("T", 2, brokers="a")
    for queue_id, numbers in ((0, (2, 3)), (1, (1,))):
        for number in numbers:
            properties = raw(KEYS="k", UNIQ_KEY=f"U{number}")
            cluster.a.add(
                "T",
                queue_id,
                f'{{"id": {number}}}',
                stored_ms=STORED_MS + number * DAY_MS,
                properties=properties,
            )
        opened.archive(cluster.address, "T")
    opened.send("T", '{"id": 4}', keys="k")
    return opened


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("id, t.Message . `upstream`.store_time", True),
        ("'it''s', message.upstream -- it's", True),
        ("upstream, last_message.upstream, message.upstream_id", False),
        ("'message.upstream' /* message.upstream */ -- message.upstream", False),
    ],
)
def test_mention_of_upstream(sql, expected):
    assert names_upstream(sql) is expected


@pytest.mark.slow
def test_browser_searches_and_orders_by_upstream_time(backfilled, monkeypatch):
    def pages(request):
        page = results.find_messages(backfilled.snapshot(), request)
        ids = "".join(each.preview[-2] for each in page.messages)
        return [ids, *([] if page.next_before is None else pages(replace(request, before=page.next_before)))]

    assert pages(SearchRequest(topic="T", begin=STORED_MS + DAY_MS, end=STORED_MS + 2 * DAY_MS)) == ["21"]
    monkeypatch.setattr(results, "PAGE_SIZE", 2)
    assert pages(SearchRequest(key="k")) == ["43", "21"]
    monkeypatch.setattr(results, "MAX_COUNTED_RECORDS", 2)
    assert pages(SearchRequest(topic="T")) == ["43", "21"]


@pytest.mark.slow
def test_lookups_filter_and_order_by_upstream_time(backfilled):
    def ids(**times):
        return "".join(
            row.body_text[-2] for row in backfilled.query("by-key", "k", topic="T", **times).rows.collect()
        )

    assert ids() == "4321"
    assert ids(begin=STORED_MS + DAY_MS, end=STORED_MS + 2 * DAY_MS) == "21"


@pytest.mark.slow
def test_typed_views_and_targets_have_upstream_on_request(backfilled, spark, tmp_path):
    backfilled.set_body_schema("T", "id INT")
    assert backfilled.topic("T").schema["message"].dataType.names == backfilled.messages.columns
    expected = [(1, STORED_MS + DAY_MS), (2, STORED_MS + 2 * DAY_MS), (3, STORED_MS + 3 * DAY_MS), (4, None)]
    stored = "unix_millis(message.upstream.store_time)"
    assert backfilled.topic("T", upstream=True).selectExpr("id", stored).orderBy("id").collect() == expected
    assert backfilled.sql(f"SELECT id, {stored} FROM topic_t ORDER BY id").rows.collect() == expected

    select = "id, CAST(message.upstream.store_time AS DATE) AS day"
    backfilled.materialize("T", to=str(tmp_path / "t"), select=select, partition_by="day")
    rows = spark.read.format("delta").load(str(tmp_path / "t")).orderBy("id").collect()
    assert [str(row.day) for row in rows] == ["2023-11-15", "2023-11-16", "2023-11-17", "None"]
