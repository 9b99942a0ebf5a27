"""An existing table gains the Delta features that its new columns need."""

from datetime import datetime

import pytest
from deltalake import DeltaTable

from commitlake.pipelines.engine.spark_internals import delta_transaction
from commitlake.pipelines.errors import StoreError
from tests.lake.feeds.messages import Feed, canal_ddl, canal_rows, person
from tests.lake.feeds.recordings import apart_from_start
from tests.lake.scenario import Scenario

pytestmark = pytest.mark.slow

PAID = datetime(2026, 1, 31, 20)


def test_body_schema_gains_a_local_time(harness):
    orders = Scenario(harness(), "id INT")
    orders.append({"id": 1})
    orders.materialize()
    assert DeltaTable(orders.to).protocol().min_reader_version == 1
    orders.record("id INT, payment STRUCT<at: TIMESTAMP_NTZ>")
    orders.append({"id": 2, "payment": {"at": str(PAID)}})
    orders.materialize()
    assert orders.values("id", "payment") == [(1, None), (2, {"at": PAID})]
    assert DeltaTable(orders.to).protocol().reader_features == ["timestampNtz"]


def test_table_that_its_first_datetime_stopped_resumes(harness, monkeypatch, caplog):
    feed = Feed(harness())
    feed.append(person("INSERT", (1, "a")))
    feed.refresh()
    row = {"id": "2", "name": "b", "paid": str(PAID)}
    feed.append(
        canal_ddl("ALTER TABLE t ADD COLUMN paid datetime"),
        canal_rows("INSERT", [row], id="int", name="varchar(20)", paid="datetime"),
    )
    with monkeypatch.context() as as_released:
        as_released.setattr(delta_transaction, "feature_properties", lambda schema: {})
        with pytest.raises(StoreError):
            feed.refresh()
    assert "DELTA_FEATURES_REQUIRE_MANUAL_ENABLEMENT" in caplog.text
    assert [table.status for table in apart_from_start(feed.refresh())] == ["ok"]
    assert feed.rows(columns=("id", "paid")) == [(1, None), (2, PAID)]
