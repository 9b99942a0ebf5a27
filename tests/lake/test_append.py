"""Append targets: contents, schema changes, and the guards on the location."""

import zlib
from datetime import date
from pathlib import Path

import pytest
from deltalake import DeltaTable

from commitlake import BadInput
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED
from commitlake.pipelines.storage.store.sql_text import delta_table
from tests.harness import START_MS
from tests.lake.scenario import DAY_MS, READERS, TOPIC, Scenario

pytestmark = pytest.mark.slow


def test_other_engines_read_what_the_view_shows(harness):
    schema = "id INT, amount DECIMAL(9, 2), at TIMESTAMP, `unit price` DOUBLE, items ARRAY<STRUCT<`sku;id`: STRING>>"
    orders = Scenario(harness(), schema, None)
    first = {
        "id": 1,
        "amount": 2.5,
        "at": "9000-01-02T03:04:05Z",
        "unit price": 0.5,
        "items": [{"sku;id": "a"}],
    }
    orders.append(first, b"not json", properties="TAGS\x01paid\x02")
    orders.harness.append({"topic": "Other"})
    result = orders.api.materialize(TOPIC, to=Path(orders.to))
    assert (result.written, result.body_errors) == (2, 1)
    orders.append(zlib.compress(b'{"id": 3}'), sys_flag=COMPRESSED, store_timestamp=START_MS + DAY_MS)
    assert orders.materialize()["written"] == 1
    version = orders.target.version.version
    assert (orders.materialize()["written"], orders.target.version.version) == (0, version)

    def comparable(row, price, sku):
        items, message = [item[sku] for item in row["items"] or ()], row["message"]
        of_message = [message[name] for name in ("physical_offset", "tags", "body_text", "body")]
        return row["id"], row["amount"], row["at"], row[price], items, row["body_error"], of_message

    view = orders.api.topic(TOPIC).orderBy("message.physical_offset").toArrow().to_pylist()
    expected = [comparable(row, "unit price", "sku;id") for row in view]
    assert [row[0] for row in expected] == [1, None, 3]
    for read in READERS:
        rows = sorted(read(orders.to), key=lambda row: row["message_offset"])
        assert [comparable(row, "unit_price", "sku_id") for row in rows] == expected, read.__name__
        assert [row["message_date"] for row in rows] == [date(2023, 11, day) for day in (14, 14, 15)]
    table = DeltaTable(orders.to)
    assert (table.metadata().partition_columns, table.protocol().min_reader_version) == (["message_date"], 1)


def test_added_and_widened_fields(harness):
    orders = Scenario(harness(), "id INT, address STRUCT<city: STRING>")
    orders.append({"id": 1, "address": {"city": "a"}, "remark": "early"})
    orders.materialize()
    files = set(DeltaTable(orders.to).file_uris())
    orders.record("note STRING, id INT, address STRUCT<zip: STRING, city: STRING>")
    orders.append({"id": 2, "address": {"city": "b", "zip": "9"}, "note": "n"})
    assert orders.materialize()["written"] == 1
    assert files < set(DeltaTable(orders.to).file_uris())
    expected = [(1, None, {"zip": None, "city": "a"}), (2, "n", {"zip": "9", "city": "b"})]
    for read in READERS:
        found = sorted((row["id"], row["note"], row["address"]) for row in read(orders.to))
        assert found == expected, read.__name__

    orders.record("note STRING, id BIGINT, address STRUCT<zip: STRING, city: STRING>")
    orders.append({"id": 2**40})
    assert orders.materialize()["written"] == 1
    assert orders.values("id", "note", "address") == [*expected, (2**40, None, None)]

    orders.record("note STRING, id BIGINT, address STRUCT<zip: STRING, city: STRING>, remark STRING")
    orders.materialize()
    assert orders.values("remark") == ["early", None, None]

    assert orders.error("--partition-by", "note") == "TARGET_DEFINITION_CHANGED"
    assert orders.materialize("--rebuild", "--partition-by", "note")["written"] == 3
    assert orders.values("note") == [None, "n", None]
    assert DeltaTable(orders.to).metadata().partition_columns == ["note"]


def test_topic_without_schema_gets_delivered_messages(harness):
    orders = Scenario(harness())
    orders.append(zlib.compress(b"\xff"), b"corrupt", sys_flag=COMPRESSED)
    orders.harness.put(
        START_MS,
        {"topic": TOPIC, "body": '{"id": 1}', "delay_ms": 5_000},
        {"topic": TOPIC, "body": "half", "transaction": True, "producer_group": "p"},
    )
    assert orders.materialize()["body_errors"] == 1
    assert orders.values("body_text", "body") == [(None, b"\xff"), (None, None)]
    orders.harness.deliver(START_MS + 10_000)
    assert orders.materialize()["written"] == 1
    assert orders.values("body_text") == [None, None, '{"id": 1}']

    orders.record("id INT")
    assert orders.error() == "TARGET_SCHEMA_CHANGED"
    orders.materialize("--rebuild")
    assert orders.values("id") == [None, None, 1]


def test_invalid_options_create_nothing(harness):
    orders = Scenario(harness(), "id INT, tags ARRAY<STRING>")
    orders.append({"id": 1})
    for arguments, code in [
        (("--select", "reflect('java.lang.System', 'exit', 1)"), "SQL_NOT_READ_ONLY"),
        (("--select", "SELECT * FROM messages"), "INVALID_SELECT"),
        (("--select", "count(*) AS n"), "INVALID_SELECT"),
        (("--select", "SELECT id FROM topic_orders LIMIT 1"), "INVALID_SELECT"),
        (("--select", "lag(id) OVER (ORDER BY id) AS before"), "INVALID_SELECT"),
        (("--select", "nothing"), "INVALID_SQL"),
        (("--select", "id, 1 AS ID"), "INVALID_TARGET_COLUMN"),
        (("--select", "NULL AS nothing"), "INVALID_TARGET_COLUMN"),
        (("--partition-by", "tags"), "INVALID_TARGET_COLUMN"),
        (("--upsert-key", "nothing"), "INVALID_TARGET_COLUMN"),
        (("--upsert-key", "id", "--delete-where", "id"), "INVALID_PREDICATE"),
        (("--topic", "Odrers"), "TOPIC_NOT_FOUND"),
        (("--topic", "Other", "--topic", "Orders"), "CONFLICTING_OPTIONS"),
        (("--to", f"{orders.store.uri}/orders"), "TARGET_OVERLAPS"),
        (("--to", "nowhere.orders"), "DATABASE_NOT_FOUND"),
        (("--unregister",), "TARGET_NOT_FOUND"),
    ]:
        assert orders.error(*arguments) == code, arguments
    assert not Path(orders.to).exists()
    assert orders.store.materialized_tables.isEmpty()


def test_foreign_data_is_never_overwritten(harness, tmp_path):
    orders = Scenario(harness())
    orders.append({})
    orders.store.spark.range(2).write.format("delta").save(orders.to)
    (tmp_path / "files").mkdir()
    (tmp_path / "files" / "notes.txt").write_text("mine")
    for to in (orders.to, tmp_path / "files", tmp_path / "files" / "notes.txt"):
        assert orders.error("--to", to, "--rebuild", "--take-over") == "TARGET_NOT_EMPTY"
    assert DeltaTable(orders.to).version() == 0


def test_restored_target_is_reported(harness):
    orders = Scenario(harness(), "id INT")
    for number in (1, 2):
        orders.append({"id": number})
        orders.materialize()
    orders.store.spark.sql(f"RESTORE TABLE {delta_table(orders.to)} TO VERSION AS OF 1")
    assert orders.error() == "TARGET_MODIFIED"
    orders.materialize("--rebuild")
    orders.store.spark.sql(f"DELETE FROM {delta_table(orders.to)} WHERE id = 1")
    orders.append({"id": 3})
    orders.materialize()
    assert orders.values("id") == [2, 3]


def test_catalog_table(harness, tmp_path):
    orders = Scenario(harness(), "id INT", "shop.orders")
    spark = orders.store.spark
    orders.append({"id": 1})
    spark.sql(f"CREATE DATABASE shop LOCATION '{tmp_path / 'shop db'}'")
    try:
        assert orders.api.materialize(TOPIC, to="shop.orders", select="id + 1 AS next").written == 1
        orders.append({"id": 2})
        assert orders.api.materialize().written == 1
        assert orders.api.materialize(to="shop.orders").written == 0
        with pytest.raises(BadInput, match=r"the store's targets are: .*/orders\."):
            orders.api.materialize(to="shop.ordres")
        assert sorted(row.next for row in spark.table("shop.orders").collect()) == [2, 3]
        assert (tmp_path / "shop db" / "orders" / "_delta_log").is_dir()
        assert orders.api.materialize(to="shop.orders", unregister=True).targets == 1
        assert orders.api.materialize().targets == 0
    finally:
        spark.sql("DROP DATABASE shop CASCADE")
