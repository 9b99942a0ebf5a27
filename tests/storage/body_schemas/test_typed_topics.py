"""Typed topic views through the CLI, the Python API, catalogs and clusters."""

import base64
import json
import zlib

import pytest

from commitlake import BadInput, Cluster, Store
from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED
from tests.harness import START_MS
from tests.storage.body_schemas.samples import avro_body, avro_schema, descriptor_set, protobuf_body
from tests.storage.views.test_session_settings import UNUSUAL

pytestmark = pytest.mark.slow

TOPIC, VIEW = "shop%Order-Events", "topic_shop_order_events"


@pytest.fixture
def orders(harness):
    scenario = harness()
    scenario.append(
        {"topic": TOPIC, "body": b'{"amount": 1, "message": "hi", "flag": "red"}'},
        {"topic": TOPIC, "body": zlib.compress(b'{"amount": 2}'), "sys_flag": COMPRESSED},
        {"topic": TOPIC, "body": b"text"},
        {"topic": TOPIC.lower(), "body": b'{"amount": 40}'},
    )
    return scenario


def api(scenario):
    return Store(scenario.store.spark, scenario.store.uri)


def test_infer_record_query_and_delete(orders, tmp_path):
    def sql(statement):
        return [
            tuple(json.loads(line).values())
            for line in orders.job("sql", START_MS, statement, "--output", "json").lines
        ]

    def record(topic):
        return orders.run(
            "topics", START_MS, "body-schema", topic, "--format", "json", "--schema", file
        ).result

    file = tmp_path / "orders.ddl"
    inferred = orders.job("topics", START_MS, "infer-schema", TOPIC, "--out", file).result
    assert (inferred["schema"], inferred["skipped"]) == ("amount BIGINT, message STRING, flag STRING", 1)
    assert [record(TOPIC)["topics"] for _ in range(2)] == [1, 0]
    totals = "SELECT sum(amount), max(body_message), count(body_error), max(message.queue_offset) FROM "
    assert sql(totals + VIEW) == sql(f"{totals} `topic_{TOPIC}`") == [(3, "hi", 1, 2)]
    other = record(TOPIC.lower())["view"]
    assert sql(f"SELECT amount FROM {other}") == [(40,)]
    assert [row[0] for row in sql("SHOW VIEWS LIKE 'topic_shop*'")] == [VIEW, other]
    file.write_text("amount STRING")
    assert record(TOPIC)["error_code"] == "BODY_SCHEMA_INCOMPATIBLE"
    orders.job("topics", START_MS, "delete-body-schema", TOPIC)
    assert orders.run("sql", START_MS, f"TABLE {VIEW}").result["error_code"] == "SQL_UNKNOWN_TABLE"


def test_view_prunes_the_scan_in_any_session(orders, spark, capsys):
    orders.store.remove(orders.store.path_of("body_schemas"))  # as in a store of an earlier release
    with pytest.raises(BadInput) as missing:
        api(orders).topic(TOPIC)
    assert missing.value.code == "BODY_SCHEMA_NOT_FOUND"
    api(orders).set_body_schema(TOPIC, "amount INT")
    session = cloned(spark)
    for name, value in {**UNUSUAL, "spark.sql.maxMetadataStringLength": "5000"}.items():
        session.conf.set(name, value)
    rows = Store(session, orders.store.uri).topic(TOPIC)
    assert rows.columns == ["amount", "message", "body_error"]
    total = rows.where("message.queue_id = 0").groupBy("message.queue_id").sum("amount")
    assert total.collect() == [(0, 3)]
    total.explain()
    scans = [line for line in capsys.readouterr().out.splitlines() if "FileScan" in line]
    assert ["In(sys_flag" in scan for scan in scans] == [False, True]  # plain and compressed messages
    for scan in scans:
        assert f"EqualTo(topic,{TOPIC})" in scan
        assert "EqualTo(queue_id,0)" in scan
        assert scan.endswith("struct<topic:string,queue_id:int,sys_flag:int,body:binary>")


def test_check_body_rejects_or_quarantines(harness):
    scenario = harness()
    compressed = base64.b64encode(zlib.compress(b'{"amount": 2}')).decode()
    source = scenario.input(
        {"topic": TOPIC, "body": '{"amount": 1}'},
        {"topic": TOPIC, "body_base64": compressed, "sys_flag": COMPRESSED},
        {"topic": TOPIC, "body": '{"amount": "many"}'},
        {"topic": "Untyped", "body": "text"},
    )
    put = ("put_messages", START_MS, "--input", source, "--check-body")
    assert scenario.run(*put).result["error_code"] == "BODY_SCHEMA_NOT_FOUND"
    api(scenario).set_body_schema(TOPIC, "amount INT")
    rejected = scenario.run(*put)
    assert rejected.result["error_code"] == "INVALID_ROWS"
    assert "line 3" in rejected.stderr
    result = scenario.job(*put, "--on-bad", "quarantine", "--compress-over", 5).result
    assert (result["appended"], result["rejected"]) == (3, 1)
    assert "amount" in scenario.store.rejected_messages.first().reason


def test_content_rules_see_typed_and_message_columns(orders):
    def suite():
        import great_expectations as gx

        rules = [
            gx.expectations.ExpectColumnValuesToBeBetween(column="amount", max_value=1),
            gx.expectations.ExpectColumnValuesToBeNull(column="body_error"),
            gx.expectations.ExpectColumnValuesToBeInSet(column="flag", value_set=[0]),
            gx.expectations.ExpectColumnValuesToBeInSet(column="body_flag", value_set=["red"]),
        ]
        return gx.ExpectationSuite(name="orders", expectations=rules)

    api(orders).set_body_schema(TOPIC, "amount INT, flag STRING")
    result = api(orders).validate(expectations=suite, topic=TOPIC, failed_to="quarantine")
    assert ([finding.broken for finding in result.findings], result.quarantined) == ([1, 1, 0, 0], 2)


def test_registered_views_follow_the_schemas(orders, spark):
    store, descriptors = api(orders), descriptor_set(id="int32")
    orders.append(
        {"topic": "a", "body": avro_body(5)},
        {"topic": "a", "body": zlib.compress(avro_body(6)), "sys_flag": COMPRESSED},
        {"topic": "p", "body": protobuf_body(descriptors, id=7)},
    )
    store.set_body_schema("a", avro_schema(id="int"), format="avro")
    store.set_body_schema("p", descriptors, format="protobuf")
    totals = "SELECT sum(id), count(body_error) FROM "
    assert store.sql(f"{totals} topic_a").rows.first() == (11, 0)
    try:
        store.register(database="typed")
        assert [spark.sql(f"{totals} typed.topic_{name}").first() for name in "ap"] == [(5, 1), (7, 0)]
        spark.sql("CREATE VIEW typed.topic_own AS SELECT 1 AS one")
        store.delete_body_schema("a")
        store.register(database="typed")
        assert [spark.catalog.tableExists(f"typed.topic_{name}") for name in ("a", "own")] == [False, True]
    finally:
        spark.sql("DROP DATABASE IF EXISTS typed CASCADE")


def test_cluster_applies_one_schema_to_every_broker(orders, harness, spark):
    second = harness()
    second.append({"topic": TOPIC, "body": b'{"amount": 10}'})
    api(orders).set_body_schema(TOPIC, "amount INT")
    cluster = Cluster(spark, {"a": orders.store.uri, "b": second.store.uri})
    totals = "SELECT broker_name, sum(amount) FROM {} GROUP BY 1"
    assert dict(cluster.sql(totals.format(VIEW)).rows.collect()) == {"a": 3, "b": 10}
    try:
        cluster.register(database="brokers")
        assert dict(spark.sql(totals.format(f"brokers.{VIEW}")).collect()) == {"a": 1, "b": 10}
    finally:
        for database in ("brokers", "brokers_a", "brokers_b"):
            spark.sql(f"DROP DATABASE IF EXISTS {database} CASCADE")
    api(second).set_body_schema(TOPIC, "amount STRING")
    with pytest.raises(BadInput) as conflict:
        cluster.topic(TOPIC)
    assert conflict.value.code == "BODY_SCHEMA_CONFLICT"
