"""The file layout of derived tables."""

from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import duckdb
import polars as pl
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.storage.dispatch import layout
from commitlake.pipelines.storage.dispatch.follow import plan_dispatch
from commitlake.pipelines.storage.dispatch.layout import (
    LARGE_WRITE_SETTINGS,
    QueueSpan,
    file_count,
    in_hash_order,
    queue_spans,
)
from commitlake.pipelines.storage.dispatch.runs import plan_merge
from commitlake.pipelines.storage.rocketmq.names import SCHEDULE_TOPIC
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CONSUME_QUEUE, DERIVED, MESSAGE_INDEX
from tests.storage.dispatch.log_rows import append, log_rows, properties
from tests.stored import table_rows

# How Parquet calls an encoding that keeps what a number differs from the one before it.
DIFFERENCES = "DELTA_BINARY_PACKED"
MESSAGE = {"properties": properties(UNIQ_KEY="u", TAGS="TagA", KEYS="k")}


@pytest.mark.quick
def test_files_hold_at_most_a_million_rows() -> None:
    assert [file_count(rows) for rows in (0, 1, 1_000_000, 1_000_001)] == [1, 1, 1, 2]


def test_queue_range_is_half_open(spark: SparkSession) -> None:
    spans = queue_spans(log_rows(spark, {"queue_offset": 5}, {"queue_offset": 7}, {"queue_id": 1}))
    assert sorted(spans, key=lambda span: span.queue_id) == [
        QueueSpan("orders", 0, 5, 8), QueueSpan("orders", 1, 2, 3),
    ]  # fmt: skip
    assert sum(span.entries for span in spans) == 4


def test_nearby_hashes_share_a_file(spark: SparkSession, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "SINGLE_TASK_ROWS", 1)
    monkeypatch.setattr(layout, "ROWS_PER_FILE", 2)
    hashes = [2**31 - 1, 0, 2**30, 2**30 - 1]
    rows = spark.createDataFrame([(each,) for each in hashes], "key_hash int")
    found = (
        in_hash_order(rows, len(hashes)).select("key_hash", F.spark_partition_id().alias("file")).collect()
    )
    assert [(row.file, row.key_hash) for row in found] == [(0, 0), (0, 2**30 - 1), (1, 2**30), (1, 2**31 - 1)]


def test_large_output_is_sorted_into_disjoint_files(
    store: StoreTables, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layout, "SINGLE_TASK_ROWS", 10)
    monkeypatch.setattr(layout, "MAX_UNSHUFFLED_ROWS", 10)
    monkeypatch.setattr(layout, "ROWS_PER_FILE", 10)
    hot = [{"queue_id": 0, "queue_offset": place} for place in range(36)]
    cold = [{"queue_id": 1 + place, "queue_offset": 7} for place in range(4)]
    append(store, *[{**MESSAGE, **row} for row in hot + cold])
    commit(store, plan_dispatch)
    files = store.consume_queue.selectExpr("input_file_name() AS file", "queue_id", "queue_offset")
    spans = files.groupBy("file").agg({"*": "count"}).collect()
    assert sorted(row[1] for row in spans) == [10, 10, 10, 10]
    by_file: dict[str, list[tuple[int, int]]] = {}
    for row in files.collect():
        by_file.setdefault(row.file, []).append((row.queue_id, row.queue_offset))
    in_files = sorted(by_file.values())
    assert [place for places in in_files for place in places] == [(0, place) for place in range(36)] + [
        (1 + place, 7) for place in range(4)
    ]


@pytest.mark.slow
def test_unshuffled_rows_are_sorted_within_each_task(
    store: StoreTables, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layout, "SINGLE_TASK_ROWS", 10)
    for _ in range(4):  # a file of the log each
        append(store, *[{**MESSAGE, "queue_id": number % 3, "queue_offset": number} for number in range(10)])
    commit(store, plan_dispatch)
    files = sorted(Path(store.uri, "consume_queue").glob("*.parquet"))
    in_files = [pq.read_table(file, columns=["topic", "queue_id", "queue_offset"]) for file in files]
    assert len(in_files) == 2
    assert all(
        rows.equals(rows.sort_by([(name, "ascending") for name in rows.schema.names])) for rows in in_files
    )
    assert len(list(Path(store.uri, "message_index").glob("*.parquet"))) == 2
    assert (
        store.consume_queue.select("physical_offset").distinct().count()
        == len(table_rows(store, "commitlog"))
        == 40
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "unmoved",
    [
        pytest.param(1_000, id="sorted where they are read"),
        pytest.param(4, id="moved"),
    ],
)
def test_delta_encoded_files_keep_every_row(
    store: StoreTables, monkeypatch: pytest.MonkeyPatch, unmoved: int
) -> None:
    """Covers a rebuild, a dispatch and a merge. Other Delta readers can read the files too."""
    monkeypatch.setattr(layout, "SINGLE_TASK_ROWS", 4)
    monkeypatch.setattr(layout, "MAX_UNSHUFFLED_ROWS", unmoved)
    store = StoreTables.open(
        cloned(store.spark), store.uri
    )  # its session compiles plans once it has many rows
    waiting = {"topic": SCHEDULE_TOPIC, "queue_id": 1, "due_ms": 5_000, "origin_offset": 7}
    copied = {"claim": "c", "purpose": "retry", "source_offset": 100, "origin_offset": 100}
    for each in (MESSAGE, {**MESSAGE, **waiting, **copied}):
        append(store, *[{**each, "queue_offset": place} for place in range(10)])
    commit(store, plan_dispatch)
    few = rows_of(store)
    assert [len(rows) for rows in few.values()] == [20, 40, 10, 10]
    assert encodings(store) == set()

    monkeypatch.setattr(layout, "LARGE_WRITE_ROWS", 5)
    configured = {name: store.spark.conf.get(name, None) for name in LARGE_WRITE_SETTINGS}
    commit(store, partial(plan_dispatch, rebuild=True))
    assert encodings(store) == {DIFFERENCES}
    assert rows_of(store) == few
    append(store, *[{**MESSAGE, "queue_offset": 10 + place} for place in range(10)])
    commit(store, plan_dispatch)
    many = rows_of(store)
    for table in (CONSUME_QUEUE, MESSAGE_INDEX):
        assert commit(store, partial(plan_merge, table=table, fan_in=2)).result["files_compacted"] >= 2
        read = DeltaTable(store.path(table))
        by_others = (
            read.to_pyarrow_table(),
            duckdb.read_parquet(read.file_uris()).to_arrow_table(),
            pl.scan_delta(store.path(table)).collect().to_arrow(),
        )
        for found in by_others:
            assert (
                sorted(tuple(row[name] for name in table.names) for row in found.to_pylist())
                == many[table.name]
            )
    assert encodings(store) == {DIFFERENCES}
    assert rows_of(store) == many
    assert {name: store.spark.conf.get(name, None) for name in LARGE_WRITE_SETTINGS} == configured


def rows_of(store: StoreTables) -> dict[str, list[tuple[Any, ...]]]:
    return {table.name: sorted(map(tuple, store.read(table).collect())) for table in DERIVED}


def encodings(store: StoreTables) -> set[str]:
    """Those of physical offsets in the files that both tables have now, as far as they keep differences."""
    files = [*store.consume_queue.inputFiles(), *store.message_index.inputFiles()]
    found = []
    for file in files:
        group = pq.read_metadata(unquote(urlsplit(file).path)).row_group(0)
        columns = [group.column(place) for place in range(group.num_columns)]
        found += [
            {DIFFERENCES} & {*column.encodings}
            for column in columns
            if column.path_in_schema == "physical_offset"
        ]
    assert len(found) == len(files) > 0
    assert all(each == found[0] for each in found)
    return found[0]
