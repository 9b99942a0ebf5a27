"""Parquet, Delta and DataFrame inputs, and request files."""

import datetime as dt
import io
import json
import uuid
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from commitlake.pipelines.engine.runtime import query_size
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.files import list_input
from commitlake.pipelines.messaging.inputs.messages import open_input
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.requests import read_requests

REQUEST = {"physical_offset": "long", "message_id": "string"}


def parquet(**columns):
    buffer = io.BytesIO()
    pq.write_table(pa.table(columns), buffer)
    return buffer.getvalue()


def test_each_file_has_its_own_units_and_types(read):
    files = {
        "a.parquet": parquet(
            body=["a"], delay_ms=pa.array([5], pa.duration("s")), keys=[20260921001], tags=[None]
        ),
        "b.parquet": parquet(
            body=["b"], delay_ms=pa.array([1_500_000], pa.duration("ns")), keys=[20260921000.0], tags=["t"]
        ),
    }
    rows = read(files, topic="T")
    assert [(row["delay_ms"], row["keys"], row["tags"]) for row in rows] == [
        (5_000, "20260921001", None),
        (2, "20260921000", "t"),
    ]


def test_duration_in_a_later_file_is_not_read_as_milliseconds(read):
    files = {
        "a.parquet": parquet(body=["a"], delay_ms=[5]),
        "b.parquet": parquet(body=["b"], delay_ms=[dt.timedelta(seconds=5)]),
    }
    with pytest.raises(BadInput, match="delay_ms"):
        read(files, topic="T")


def test_float_ids_are_exact_or_invalid(read):
    keys = [0.0, 100.0, 12345678.9, float("nan"), 2.0**60]
    *exact, rounded = read({"a.parquet": parquet(body=["b"] * 5, keys=keys)}, topic="T", keep_invalid=True)
    assert [(row["keys"], row["reason"]) for row in exact] == [
        ("0", None),
        ("100", None),
        ("12345678.9", None),
        (None, None),
    ]
    assert "keys" in rounded["reason"]


def test_unreadable_column_can_be_ignored(read):
    born = pa.array([dt.datetime(2026, 9, 21, 22, 13, 20)], pa.timestamp("ns"))
    file = parquet(body=[{"n": 1}], id=pa.array([uuid.UUID(int=1).bytes], pa.uuid()), born_timestamp=born)
    [row] = read({"a.parquet": file}, topic="T", ignore_extra_columns=True, time_zone="Asia/Shanghai")
    assert (row["body"], row["born_timestamp"]) == ('{"n":1}', 1_790_000_000_000)


def test_table_row_as_body(read):
    created = dt.datetime(2026, 9, 21, microsecond=123_456, tzinfo=dt.UTC)
    file = parquet(
        id=[7], total=[Decimal("12345678.90")], note=[None], created=[created], __index_level_0__=[3]
    )
    [row] = read(
        {"region=eu/a.parquet": file},
        topic="T",
        row_as_body=True,
        columns={"sharding_key": "id", "tags": "region"},
    )
    assert (row["shard"], row["tags"]) == (7, "eu")
    assert json.loads(row["body"], parse_float=str) == {
        "id": 7, "total": "12345678.90", "note": None, "created": "2026-09-21T00:00:00.123456Z", "region": "eu",
    }  # fmt: skip


@pytest.mark.slow
def test_delta_table_is_detected_and_can_be_read_in_part(spark, tmp_path):
    spark.range(0, 2, 1, 2).selectExpr("'T' AS topic", "string(id) AS body").write.format("delta").save(
        str(tmp_path)
    )
    listing = list_input(spark, tmp_path)
    source = open_input(spark, listing.with_files(listing.files[1:]))
    assert (source.format, [row.body for row in source.read(spark).collect()]) == ("delta", ["1"])


def test_requests_follow_file_order_in_any_dialect(spark, tmp_path):
    assert read_requests(spark, tmp_path, REQUEST).collect() == []
    (tmp_path / "a.csv").write_text("commitLogOffset,note\n5.0,x\n")
    (tmp_path / "b.csv").write_text("CommitLogOffset\tNote\r\n3\ty\r\n4\tz\r\n", encoding="utf-16")
    requests = read_requests(spark, tmp_path, REQUEST, InputOptions(ignore_extra_columns=True))
    assert sorted(map(tuple, requests.collect())) == [(0, 5, None), (1, 3, None), (2, 4, None)]


def test_requests_from_a_dataframe(spark):
    requests = read_requests(
        spark, spark.range(7, 8), REQUEST, InputOptions(columns={"physical_offset": "id"})
    )
    assert [tuple(row) for row in requests.collect()] == [(0, 7, None)]
    with pytest.raises(BadInput) as raised:
        read_requests(spark, spark.sql("SELECT 1.5 AS physical_offset"), REQUEST)
    assert raised.value.code == "INVALID_REQUESTS"


@pytest.mark.parametrize(("count", "is_small"), [(1, True), (query_size.SMALL_ROWS + 1, False)])
def test_many_requests_end_the_settings_for_small_data(spark, count, is_small):
    session = query_size.operation_session(spark)
    query_size.assume_small_reads(session)
    read_requests(session, spark.range(count).toDF("physical_offset"), REQUEST)
    assert query_size.has_one_partition(session) == is_small
