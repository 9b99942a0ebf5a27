"""With `omit_bodies`, a row loses its body only if its columns hold all of it."""

import json
import time

import pytest
from pyspark.sql.types import StructType

from commitlake import Store
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.storage.body_schemas.json_function import fits_exactly_sql
from commitlake.pipelines.storage.body_schemas.versions import SchemaVersion
from tests.workflows.sync.lakes import query

HOUR_MS = 3_600_000
HELD = [
    '{"id": 1, "amount": 12.50, "items": [{"sku": "a"}], "tags": {"x": null}}',
    '{"amount": 1e3, "price": 0.10, "new": null}',
    '{"at": "2026-03-02 10:00:00", "day": "2026-03-02"}',
    '{"at": "2026-03-02T10:00:00Z"}',
    "{}",
]
NOT_HELD = [
    '{"id": 1, "new": 2}',
    '{"items": [{"sku": "a", "new": []}]}',
    '{"id": 1, "id": 2}',
    '{"amount": 0.12345678901234567890123}',
    '{"price": 0.105}',
    '{"at": "2026-03-02T10:00:00+08:00"}',
    '{"at": "2026-03-02T10:00:00.0000001Z"}',
    '{"id": "x"}',
    "hello",
]


def test_only_bodies_without_further_values_fit_exactly(spark):
    fields = StructType.fromDDL(
        "id BIGINT, amount DOUBLE, price DECIMAL(9, 2), at TIMESTAMP, day DATE, items ARRAY<STRUCT<sku STRING>>, "
        "tags MAP<STRING, STRING>"
    )
    schema = SchemaVersion("T", 1, "json", "", 0, None, fields.json(), "topic_t")
    assert schema.options.allow_rounding
    bodies = spark.createDataFrame([(each,) for each in (*HELD, *NOT_HELD)], "text string")
    assert [
        row.text for row in bodies.where(fits_exactly_sql(spark, schema, "binary(text)")).collect()
    ] == HELD


def test_definition_remembers_that_bodies_were_omitted():
    plain = Definition("T")
    assert plain.with_options(omit_bodies=False) == plain
    omitting = plain.with_options(omit_bodies=True)
    assert (omitting.with_options(), omitting.changed_options(plain)) == (omitting, [])
    for later in (omitting.with_options(omit_bodies=False), omitting.with_options(select="id")):
        assert Definition.from_json(later.to_json()).omit_bodies is False
    with pytest.raises(BadInput) as rejection:
        plain.with_options(upsert_key="id", omit_bodies=True)
    assert rejection.value.code == "CONFLICTING_OPTIONS"


@pytest.mark.slow
def test_rows_without_bodies_are_widened_and_erased_after_expiry(cluster, spark, new_store, tmp_path):
    settings = {"mappedFileSizeCommitLog": "4096", "clockAheadMaxSec": "0"}
    store, table = Store(spark, new_store(**settings).uri), tmp_path / "lake" / "Orders"
    noon = (time.time_ns() // 10**6 // (24 * HOUR_MS) - 1) * 24 * HOUR_MS + 12 * HOUR_MS
    later = {"now_ms": noon + 3 * HOUR_MS}
    cluster.create("Orders", brokers="a")
    bodies = [
        {"n": 1, "message": "ann", "ship to": {"zip code": "A"}},
        {"n": 2, "message": "bob", "pad": "x" * 2500},
        {"n": 3, "message": "cy", "N": 4},
        {"n": 4, "pad": "x" * 2500},
    ]
    cluster.a.add("Orders", 0, *map(json.dumps, bodies))
    store.sync(cluster.address, to=table.parent, omit_bodies=True, now_ms=noon)
    assert store.maintain(retention_hours=1, now_ms=noon + 2 * HOUR_MS).segments_expired == 1
    cluster.a.add("Orders", 0, '{"n": "five"}', "hello")
    store.sync(cluster.address, to=table.parent, **later)
    kept = json.dumps(bodies[2])
    rows = [("1", None), ("2", None), ("3", kept), ("4", None), ("five", None), (None, "hello")]
    assert query(table, "n, message.body_text") == rows
    assert query(table, "message.body IS NULL") == [(text is None,) for _, text in rows]

    with pytest.raises(StoreError) as rejection:
        store.erase("contains(body_text, 'ann')", "request 1", **later)
    assert rejection.value.code == "EXPIRED_DATA_NOT_SEARCHED"
    store.erase(
        "coalesce(body_message = 'ann' AND `ship to`.`zip code` = 'A', false)",
        "request 2",
        topic="Orders",
        **later,
    )
    assert query(table, "n, message.body_text") == rows[1:]
