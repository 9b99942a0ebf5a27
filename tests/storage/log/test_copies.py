"""Copies of log rows: their fields, size, offsets and uniqueness."""

from collections.abc import Callable
from typing import Any

import pyarrow as pa
import pytest
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.log.copies import (
    CopyPlan,
    copies_of,
    kept_body_bytes,
    plan_copies,
)
from tests.harness import START_MS, StoreHarness
from tests.storage.dispatch.log_rows import log_rows


def test_copy_keeps_unchanged_fields_and_its_lineage(spark: SparkSession) -> None:
    decided = {"claim": F.lit("settle"), "purpose": F.lit("deliver"), "order": F.lit(0)}
    rows = log_rows(
        spark,
        {"topic": "W", "queue_id": 2, "flag": 9, "properties": "a\x01b\x02", "body": b"abc"},
        {"origin_offset": 40, "reconsume_times": 3},
    ).withColumns(decided)
    first, second = copies_of(rows, {"topic": F.lit("T")}).collect()
    assert (first.topic, first.queue_id, first.flag, first.properties, first.body) == (
        "T", 2, 9, "a\x01b\x02", b"abc",
    )  # fmt: skip
    assert (first.source_offset, first.origin_offset, first.prepared_transaction_offset) == (0, 0, 0)
    assert (second.source_offset, second.origin_offset, second.reconsume_times) == (100, 40, 3)
    assert (first.due_ms, first.due_after_ms, first.rank) == (None, None, 0)


@pytest.mark.parametrize(
    ("topic", "sys_flag", "size"),
    [
        ("T", 0, 91 + 1 + 3 + 4),
        ("T", 0x10, 91 + 12 + 1 + 3 + 4),  # born at an IPv6 address
        ("T", 0x30, 91 + 24 + 1 + 3 + 4),  # and stored at one
        ("t" * 128, 0, 91 + 1 + 128 + 3 + 4),  # a V2 record
    ],
)
def test_body_length_is_derived_from_record_size(
    spark: SparkSession, topic: str, sys_flag: int, size: int
) -> None:
    given = {"topic": topic, "sys_flag": sys_flag, "properties": "a\x01b\x02", "size_bytes": size}
    row = log_rows(spark, {**given, "body": b"not read"}).select(kept_body_bytes().alias("bytes")).first()
    assert row is not None
    assert row.bytes == 3


def copied(store: StoreHarness, now: int, *chosen: dict[str, Any]) -> CopyPlan:
    """A plan of copies as they are; of rows chosen without a purpose none."""
    columns = {"order": 0, "claim": "x", "purpose": "copy"}
    types = {"source_offset": pa.int64(), "order": pa.int64(), "claim": pa.string(), "purpose": pa.string()}
    if any("rank" in row for row in chosen):
        types["rank"] = pa.int32()
    table = pa.Table.from_pylist([columns | row for row in chosen], pa.schema(list(types.items())))
    return plan_copies(store.store.snapshot(), table, lambda rows: copies_of(rows, {}), now, "run")


@pytest.mark.parametrize("ranks", [(0, 0), (0, 1)], ids=["the same twice", "two of one claim"])
def test_duplicate_selection_is_not_copied(
    harness: Callable[..., StoreHarness], ranks: tuple[int, int]
) -> None:
    store = harness()
    store.append({"topic": "orders"})
    with pytest.raises(StoreError, match="offset 0 was selected 2 times"):
        copied(
            store, START_MS, *[{"source_offset": 0, "order": n, "rank": rank} for n, rank in enumerate(ranks)]
        )


def test_copies_with_different_claims_are_both_written(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness()
    (row,) = store.append({"topic": "orders"})
    settle, mark = {"rank": 0, "claim": "settle"}, {"rank": 1, "claim": "mark"}
    plan = copied(store, START_MS, *[{"source_offset": 0, **each} for each in (mark, settle)])
    found = sorted(plan.writes[0].rows.collect(), key=lambda row: row.physical_offset)
    assert [(each.claim, each.queue_offset) for each in found] == [("settle", 1), ("mark", 2)]
    assert found[0].physical_offset == row.size_bytes


def test_missing_sources_yield_no_copy_and_store_times_never_decrease(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness()
    first, second = store.append({"topic": "orders"}, {"topic": "orders"})
    end = second.physical_offset + second.size_bytes
    plan = copied(
        store,
        START_MS - 1_000,
        {"source_offset": first.physical_offset},
        {"source_offset": second.physical_offset, "purpose": None},
        {"source_offset": 77},
    )
    assert (plan.rows_by_purpose, plan.passed_over) == ({"copy": 1}, 1)
    assert (plan.log_offsets.next_offset, plan.log_offsets.last_store_timestamp) == (
        end + first.size_bytes,
        START_MS,
    )
    [row] = plan.writes[0].rows.collect()
    assert (row.physical_offset, row.source_offset, row.queue_offset, row.store_timestamp) == (
        end,
        0,
        2,
        START_MS,
    )
    nothing = copied(store, START_MS, {"source_offset": 77}, {"source_offset": 0, "purpose": None})
    assert (nothing.writes, nothing.passed_over) == ((), 1)
