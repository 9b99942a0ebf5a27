"""Putting DataFrames, and sending single messages."""

import shutil
import uuid
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake import BadInput, Store
from commitlake.pipelines.messaging.produce import put_dataframe
from commitlake.pipelines.messaging.produce.staging import rows_checksum
from commitlake.pipelines.storage.log import staging_area
from tests.harness import START_MS, StoreHarness
from tests.messaging.produce.conftest import CrashAfter
from tests.messaging.produce.puts import put, put_error
from tests.model.log import read_properties
from tests.races import in_threads
from tests.stored import table_rows


def numbered(spark: SparkSession, count: int, prefix: str = "") -> DataFrame:
    """Return one message per partition, from a session other than the store's."""
    body = F.concat(F.lit(prefix), F.col("id").cast("string"))
    rows = spark.newSession().range(0, count, 1, max(count, 1))
    return rows.select(F.lit("T").alias("topic"), body.alias("body"), F.lit(None).alias("tags"))


def staged(store: StoreHarness) -> list[Path]:
    return list(Path(store.store.uri).glob("_staging/*"))


def test_completed_batch_id_appends_nothing(
    harness: Callable[..., StoreHarness], spark: SparkSession
) -> None:
    store = harness()
    assert put(store, numbered(spark, 3), batch_id="a") == (3, 0)
    assert put(
        store, numbered(spark, 3).orderBy(F.desc("body")).select("tags", "body", "topic"), batch_id="a"
    ) == (0, 3)
    assert (store.bodies(), staged(store)) == (["0", "1", "2"], [])


@pytest.mark.slow
@pytest.mark.parametrize("has_checksum", [True, False], ids=["checksum", "entry of an earlier release"])
def test_used_batch_id_refuses_other_rows(harness, spark, monkeypatch, has_checksum):
    store, rows = harness(), numbered(spark, 2)
    with monkeypatch.context() as patch:
        if not has_checksum:
            patch.setattr(put_dataframe, "rows_checksum", lambda *_: None)
        put(store, rows, batch_id="night")
    corrected = rows.replace("1", "one")
    assert put_error(store, numbered(spark, 3), batch_id="night") == "BATCH_ID_REUSED"
    assert put_error(store, corrected, batch_id="night") == "BATCH_ID_REUSED"
    assert put_error(store, rows, batch_id="night", topic="other") == "BATCH_ID_REUSED"
    assert put(store, rows, batch_id="night") == (0, 2)
    assert (store.bodies(), staged(store)) == (["0", "1"], [])


def test_checksum_tells_apart_nulls_maps_and_repeated_rows(spark):
    queries = [
        "SELECT 'a' AS tags, NULL AS keys, map('p', '1') AS properties",
        "SELECT NULL AS tags, 'a' AS keys, map('p', '1') AS properties",
        "SELECT 'a' AS tags, NULL AS keys, map('p', '2') AS properties",
        "SELECT 'a' AS tags, NULL AS keys, map('p', '1') AS properties FROM range(3)",
    ]
    assert len({rows_checksum(spark.sql(query), "") for query in queries}) == len(queries)


@pytest.mark.slow
def test_shuffled_random_rows_are_evaluated_once(
    harness: Callable[..., StoreHarness], spark: SparkSession
) -> None:
    store = harness()
    random_body = F.udf(lambda: "x" * (uuid.uuid4().int % 100)).asNondeterministic()
    rows = spark.range(200).repartition(3).select(F.lit("T").alias("topic"), random_body().alias("body"))
    assert put(store, rows) == (200, 0)
    assert put(store, rows, selector=lambda queues, message, key: queues[-1]) == (200, 0)
    assert {row.queue_id for row in store.rows()[200:]} == {3}
    assert put(store, rows.limit(0), batch_id="empty", selector="random") == (0, 0)
    assert staged(store) == []
    store.assert_log_invariants()


@pytest.mark.slow
def test_interrupted_batch_resumes_from_staged_rows(
    harness: Callable[..., StoreHarness], spark: SparkSession, crash_after: CrashAfter, tmp_path: Path
) -> None:
    store = harness()
    with crash_after(1):
        put(store, numbered(spark, 3, "first"), batch_id="a")
    (directory,) = staged(store)
    shutil.move(directory, tmp_path / "moved")
    assert put_error(store, numbered(spark, 5), batch_id="a") == "BATCH_NOT_RESUMABLE"
    shutil.move(tmp_path / "moved", directory)
    with mock.patch.object(staging_area, "ABANDONED_MS", 0):
        assert staging_area.delete_abandoned(store.store, dry_run=False) == 0
    assert put(store, numbered(spark, 3, "first"), batch_id="a") == (2, 1)
    assert (store.bodies(), staged(store)) == (["first0", "first1", "first2"], [])


@pytest.mark.slow
def test_interrupted_batch_is_completed_before_other_rows_are_refused(harness, spark, crash_after):
    store = harness()
    with crash_after(1):
        put(store, numbered(spark, 2, "first"), batch_id="a")
    assert put_error(store, numbered(spark, 2, "second"), batch_id="a") == "BATCH_ID_REUSED"
    assert (store.bodies(), staged(store)) == (["first0", "first1"], [])


@pytest.mark.slow
def test_batch_without_appends_is_staged_again_if_its_files_are_lost(
    harness: Callable[..., StoreHarness], spark: SparkSession, crash_after: CrashAfter
) -> None:
    store = harness()
    with crash_after(0):
        put(store, numbered(spark, 2, "lost"), batch_id="a")
    shutil.rmtree(*staged(store))
    assert put(store, numbered(spark, 1), batch_id="a") == (1, 0)
    assert store.bodies() == ["0"]


def test_rejected_dataframe_does_not_use_up_its_id(
    harness: Callable[..., StoreHarness], spark: SparkSession
) -> None:
    store, rows = harness(), numbered(spark, 2)
    assert put_error(store, rows.withColumn("topic", F.lit("no good")), batch_id="a") == "INVALID_ROWS"
    assert put_error(store, rows, batch_id=7) == "INVALID_BATCH_ID"
    for unusable in (spark.readStream.format("rate").load(), rows.select("body", "body"), [{"topic": "T"}]):
        assert put_error(store, unusable, batch_id="a") == "INVALID_OPTION"
    assert staged(store) == []
    assert put(store, rows.withColumn("batch", F.lit("one")), batch_id="a") == (2, 0)
    assert [row.queue_id for row in store.rows()] == [0, 0]


@pytest.mark.slow
def test_concurrent_puts_of_one_id_store_one_dataframe(
    harness: Callable[..., StoreHarness], spark: SparkSession
) -> None:
    store = harness()

    def outcome(name: str) -> str:
        try:
            put(store, numbered(spark, 2, name), batch_id="a")
        except BadInput as failure:
            return failure.code
        return name

    refusal, winner = sorted(in_threads(lambda: outcome("x"), lambda: outcome("y")))
    assert (refusal, store.bodies()) == ("BATCH_ID_REUSED", [f"{winner}0", f"{winner}1"])


@pytest.mark.slow
def test_late_failure_without_an_id_warns_of_duplicates(harness, spark, crash_after, capsys):
    store = harness()
    with crash_after(1):
        put(store, numbered(spark, 2))
    assert (store.bodies(), capsys.readouterr().err.count("a retry appends them again")) == (["0"], 1)


def test_send_puts_and_dispatches(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    options = ("--tags", "paid", "--keys", "a b", "--keys", "c", "--property", "p=1=2")
    sent = store.job("send", START_MS, "--topic", "T", "héllo", *options).result
    (row,) = store.rows()
    assert bytes(row.body).decode() == "héllo"
    assert read_properties(row.properties) == {
        "TAGS": "paid",
        "KEYS": "a b c",
        "p": "1=2",
        "UNIQ_KEY": sent["unique_key"],
    }
    assert (sent["queue_offset"], sent["due_ms"], len(table_rows(store.store, "consume_queue"))) == (
        0,
        None,
        1,
    )


@pytest.mark.slow
def test_send_with_delay_schedules_the_message(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    for options, code in ((("T", "--delay", "10"), "INVALID_DURATION"), (("no good",), "INVALID_ROWS")):
        assert (
            store.job("send", START_MS, "b", "--topic", *options, exit_status=2).result["error_code"] == code
        )
    assert store.job("send", START_MS, "--topic", "T", "", "--delay", "10m").result["queue_offset"] is None
    assert [store.deliver(START_MS + ms)["delivered"] for ms in (598_000, 600_000)] == [0, 1]


@pytest.mark.slow
def test_empty_dataframe_leaves_its_id_free(harness, spark):
    store, rows = harness(), numbered(spark, 2)
    assert [put(store, rows.limit(0), batch_id="night") for _ in range(2)] == [(0, 0)] * 2
    assert put_error(store, rows.withColumn("topic", F.lit("no good")), batch_id="night") == "INVALID_ROWS"
    assert staged(store) == []
    assert [put(store, rows, batch_id="night") for _ in range(2)] == [(2, 0), (0, 2)]
    assert (store.bodies(), staged(store)) == (["0", "1"], [])


COLLATED = """
    SELECT 'T' COLLATE UTF8_LCASE AS topic, named_struct('items', array(text)) AS body, text AS tags, text AS unique_key,
        array(text) AS keys, map('p', text) AS properties, text AS sharding_key
    FROM (SELECT col1 COLLATE UTF8_LCASE AS text FROM VALUES ('{}'), ('{}'))"""


@pytest.mark.slow
@pytest.mark.parametrize("form", ["dataframe", "parquet"])
def test_collated_strings_are_put_as_plain_text(harness, spark, tmp_path, form):
    store, rows = harness(), spark.sql(COLLATED.format("a", "A")).coalesce(1)
    Store(spark, store.store.uri).create_topic("T", unique_for="1h")
    if form == "parquet":
        rows.write.parquet(str(tmp_path / form))
    assert put(store, rows if form == "dataframe" else tmp_path / form, batch_id="night") == (2, 0)
    assert store.bodies() == ['{"items":["a"]}', '{"items":["A"]}']
    assert [(row.queue_id, read_properties(row.properties)) for row in store.rows()] == [
        (ord(text) % 4, {"TAGS": text, "KEYS": text, "p": text, "UNIQ_KEY": text}) for text in "aA"
    ]


@pytest.mark.slow
def test_batch_id_compares_collated_strings_exactly(harness, spark):
    store, query = harness(), "SELECT 'T' AS topic, '{}' COLLATE UTF8_LCASE AS body"
    put(store, spark.sql(query.format("a")), batch_id="night")
    assert put_error(store, spark.sql(query.format("A")), batch_id="night") == "BATCH_ID_REUSED"
