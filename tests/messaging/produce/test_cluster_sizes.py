"""A put's tasks grow with the cluster, its log does not depend on it, and its driver holds only one append's sizes."""

import hashlib
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyspark import SparkContext

from benchmarks.peer.spark_work import spark_work
from commitlake.pipelines.messaging.inputs import splits
from commitlake.pipelines.messaging.produce import arrange, counted_input, whole_batches
from tests.conftest import write_jsonl
from tests.harness import START_MS, StoreHarness
from tests.messaging.produce.puts import put, put_error
from tests.stored import table_rows

KIB = 1024
Cores = Callable[[int], None]


@pytest.fixture
def cores(monkeypatch: pytest.MonkeyPatch) -> Cores:
    """Scale the split sizes down from MiB to KiB. `cores(n)` sets the cluster's size."""
    for name in ("MIN_SPLIT_BYTES", "MAX_SPLIT_BYTES", "MIN_TASK_BYTES"):
        monkeypatch.setattr(splits, name, getattr(splits, name) // KIB)
    for name in ("SMALL_FILE_BYTES", "FILE_BYTES", "MAX_SPLIT_BYTES"):
        monkeypatch.setattr(arrange, name, getattr(arrange, name) // KIB)
    return lambda count: monkeypatch.setattr(SparkContext, "defaultParallelism", count)


@pytest.fixture
def passes(monkeypatch: pytest.MonkeyPatch) -> list[list]:
    """The splits that each counting pass has returned to the driver."""
    found, count = [], counted_input.counted_splits
    monkeypatch.setattr(
        counted_input, "counted_splits", lambda *given: found.append(count(*given)) or found[-1]
    )
    return found


def body(number: int) -> str:
    return hashlib.sha512(str(number).encode()).hexdigest()[: 100 + number % 20]


def lines(directory: Path, rows: int = 1_100, more: Callable[[int], dict] = lambda n: {}) -> Path:
    """Write about 150 KiB, which are eight splits on few cores."""
    return write_jsonl(
        directory / "in.jsonl", [{"topic": "T", "body": body(n), **more(n)} for n in range(rows)]
    )


def log(store: StoreHarness) -> list[tuple]:
    return [
        (row.physical_offset, row.topic, row.queue_id, row.queue_offset, bytes(row.body), row.properties)
        for row in store.rows()
    ]


def log_files(store: StoreHarness) -> int:
    return len(list(Path(store.store.uri, "commitlog").rglob("part-*.parquet")))


@pytest.mark.slow
def test_large_file_gets_more_tasks_on_more_cores(harness, tmp_path, cores: Cores) -> None:
    source, small, large = lines(tmp_path), harness(), harness()
    cores(2)
    put(small, source)
    cores(400)
    put(large, source)
    assert (log_files(small), log_files(large)) == (8, -(-source.stat().st_size // (8 * KIB)))
    assert log(large) == log(small)


@pytest.mark.parametrize(
    ("kind", "first", "second"),
    [("in order", 2, 400), ("in order", 400, 2), ("sorted", 2, 400), ("sorted batches", 400, 2)],
)
def test_put_resumes_on_a_cluster_of_another_size(
    harness, tmp_path, monkeypatch, crash_after, cores: Cores, first: int, second: int, kind: str
) -> None:
    rows, size = 600, 7 if kind == "sorted batches" else 1
    more = {
        "in order": lambda n: {},
        "sorted": lambda n: {"arrival": -n},
        "sorted batches": lambda n: {"arrival": -(n // size), "batch": f"b{n // size}"},
    }[kind]
    source, store = lines(tmp_path, rows, more), harness()
    monkeypatch.setattr(whole_batches, "ONE_FILE_BYTES", 0)
    cores(first)
    with crash_after(1):
        put(store, source)
    stored = len(store.rows())
    monkeypatch.setattr(counted_input, "APPEND_BYTES", 2**30)
    cores(second)
    assert put(store, source) == (rows - stored, stored)
    order = sorted(range(rows), key=lambda n: more(n).get("arrival", 0))
    assert [bytes(row.body).decode() for row in store.rows()] == [body(n) for n in order]
    queues_of_batch = {(n // size, row.queue_id) for n, row in zip(order, store.rows(), strict=True)}
    assert len(queues_of_batch) == -(-rows // size)


def test_batch_id_is_compared_per_append_on_any_cluster(harness, tmp_path, monkeypatch, cores: Cores) -> None:
    source, store = lines(tmp_path, 600), harness()
    monkeypatch.setattr(counted_input, "APPEND_ROWS", 400)
    cores(400)
    assert put(store, source, batch_id="a") == (600, 0)
    assert len({row.append_id for row in store.rows()}) == 2
    cores(2)
    assert put(store, source, batch_id="a") == (0, 600)
    source.write_text(source.read_text().replace(body(599), body(599)[::-1]))
    assert put_error(store, source, batch_id="a") == "BATCH_ID_REUSED"


def test_more_cores_make_larger_appends(harness, tmp_path, monkeypatch, cores: Cores) -> None:
    source, appends = lines(tmp_path, 300), []
    monkeypatch.setattr(counted_input, "APPEND_BYTES", 50_000)
    for count in (2, 4):
        cores(count)
        put(store := harness(), source)
        appends.append(len({row.append_id for row in store.rows()}))
    assert appends == [2, 1]


@pytest.mark.parametrize(
    ("batch", "one_file_bytes", "files"),
    [
        ("id div 25", 0, 4),
        ("id div 7", 0, 4),
        ("if(id between 20 and 80, 1, null)", 0, 2),
        ("id div 7", 2**20, 1),
    ],
    ids=["undivided", "divided", "whole partitions", "small"],
)
def test_dataframe_with_batches_is_staged_by_several_tasks(
    harness, spark, monkeypatch, cores: Cores, batch: str, one_file_bytes: int, files: int
) -> None:
    monkeypatch.setattr(whole_batches, "ONE_FILE_BYTES", one_file_bytes)
    rows = spark.range(0, 100, 1, 4).selectExpr(
        "'T' AS topic", "sha2(string(id), 512) AS body", f"{batch} AS Batch"
    )
    small, large = harness(), harness()
    cores(2)
    put(small, rows, batch_id="a")
    cores(400)
    put(large, rows, batch_id="a")
    assert (log_files(small), log_files(large)) == (1, files)
    assert log(large) == log(small)


def test_batches_in_a_row_group_that_spans_splits(harness, tmp_path, cores: Cores) -> None:
    table = pa.table(
        {"topic": ["T"] * 400, "body": [body(n) for n in range(400)], "batch": [n // 100 for n in range(400)]}
    )
    pq.write_table(table, tmp_path / "in.parquet")
    assert put(store := harness(), tmp_path / "in.parquet") == (400, 0)
    assert [row.queue_id for row in store.rows()] == [n // 100 for n in range(400)]


def test_driver_gets_the_sizes_of_one_append_at_a_time(harness, spark, tmp_path, monkeypatch, passes) -> None:
    """The input is a Delta table with timers for many queues, batches, an invalid row and an invalid batch."""
    source = str(tmp_path / "table")
    spark.range(0, 1_200, 1, 3).selectExpr(
        "CASE id WHEN 500 THEN 'no good' WHEN 901 THEN 'U' ELSE 'T' END AS topic",
        "string(id) AS body",
        f"if(id % 10 = 5, {START_MS + 60_000}, null) AS deliver_at_ms",
        "if(id % 100 < 3 AND id > 600, string(id div 100), null) AS batch",
    ).write.format("delta").save(source)
    monkeypatch.setattr(counted_input, "APPEND_ROWS", 400)
    stores = []
    for at_once_bytes in (2**20, 100):
        monkeypatch.setattr(counted_input, "COUNT_AT_ONCE_BYTES", at_once_bytes)
        stores.append(store := harness())
        store.job("topics", START_MS, "create", "T", "--queues", 16)
        passes.clear()
        assert put(store, source, on_bad="quarantine") == (1_196, 0)
        assert len(table_rows(store.store, "rejected_messages")) == 4
    assert [[split.rows for split in found if split.sizes is not None] for found in passes] == [
        [],
        [400],
        [400],
        [400],
    ]
    assert log(stores[1]) == log(stores[0])


@pytest.mark.usefixtures("production_engine")
def test_each_further_timer_returns_a_few_bytes(harness, spark, tmp_path) -> None:
    """The table has too many files to ask for each one's size, and the topic's queue ids differ in length."""
    returned = []
    for rows in (2_000, 22_000):
        source, store = str(tmp_path / f"table{rows}"), harness()
        timers = spark.range(0, rows, 1, 40).selectExpr(
            "'T' AS topic",
            "repeat('x', pmod(hash(id), 500)) AS body",
            f"{START_MS + 60_000} AS deliver_at_ms",
        )
        timers.write.format("delta").save(source)
        store.job("topics", START_MS, "create", "T", "--queues", 16)
        work, counts = spark_work(spark, partial(put, store, source))
        assert counts == (rows, 0)
        returned.append(work.result_bytes)
    assert returned[1] - returned[0] < 4 * 20_000
