"""After a compatible schema change, a refresh gives the rows that the new schema gives."""

from decimal import Decimal

import pytest
from pyspark.sql import types as t

from commitlake.pipelines.lake.topics.schema_changes import rounded_columns
from tests.lake.scenario import Scenario

ODD = 2**53 + 1  # the smallest integer that a double rounds


def test_rounded_integers_are_found_at_any_depth(spark):
    values = {
        "exact": f"{2**60}L",
        "missing": "CAST(NULL AS BIGINT)",
        "odd": f"{ODD}L",
        "largest": f"{2**63 - 1}L",
        "nested": f"map('k', array(named_struct('n', 1L), named_struct('n', {-ODD}L)))",
        "text": f"'{ODD}'",
    }
    rows = spark.range(1).selectExpr(*(f"{sql} AS {name}" for name, sql in values.items()))
    doubles = t.StructType.fromDDL(rows.schema.simpleString().replace("bigint", "double"))
    assert rounded_columns(rows, doubles) == ["odd", "largest", "nested"]
    assert rounded_columns(rows, rows.schema) == []


@pytest.mark.slow
def test_widening_applies_the_bodies_that_did_not_fit(harness):
    orders = Scenario(harness(), "id INT, amount DECIMAL(6, 2)")
    current = Scenario(orders.harness, to=f"{orders.to}-current")
    amounts = [(1, "900"), (1, "25000"), (2, "30000"), (2, "5"), (3, "40000"), (3, "0")]
    orders.append(*({"id": key, "amount": int(amount)} for key, amount in amounts))
    assert orders.materialize()["body_errors"] == 3
    current.materialize("--upsert-key", "id", "--delete-where", "amount = 0", "--select", "id, amount")
    orders.record("id INT, amount DECIMAL(18, 2)")
    assert (orders.materialize()["body_errors"], current.materialize()["body_errors"]) == (0, 0)
    assert orders.values("id", "amount") == [(key, Decimal(amount)) for key, amount in amounts]
    assert current.state("id", "amount") == {1: 25_000, 2: 5}


@pytest.mark.slow
def test_added_field_is_filled_from_retained_messages(harness):
    orders = Scenario(harness(), "id INT, items ARRAY<STRUCT<n: INT>>")
    orders.append({"id": 1, "items": [{"n": 1}]}, {"id": 2, "items": [{"n": 2, "sku": "x"}]})
    orders.materialize("--upsert-key", "id")
    orders.record("id INT, items ARRAY<STRUCT<sku: STRING, n: INT>>")
    orders.materialize()
    assert orders.state("id", "items") == {1: [{"sku": None, "n": 1}], 2: [{"sku": "x", "n": 2}]}


@pytest.mark.slow
def test_widening_to_double_reports_what_it_would_round(harness):
    orders = Scenario(harness(), "n BIGINT, ratio FLOAT")
    orders.append({"n": 1}, {"n": 2, "ratio": 0.1}, {"n": ODD})
    orders.materialize()
    orders.record("n DOUBLE, ratio DOUBLE")
    assert orders.materialize()["body_errors"] == 1
    assert orders.values("n", "ratio") == [(1.0, None), (2.0, 0.1), (None, None)]


@pytest.mark.slow
def test_upsert_after_a_field_is_added_to_map_values(harness):
    orders = Scenario(harness(), "id INT, items MAP<STRING, STRUCT<n: INT>>")
    orders.append({"id": 1, "items": {"a": {"n": 1}}}, {"id": 2, "items": {"b": {"n": 2}}})
    orders.materialize("--upsert-key", "id")
    orders.record("id INT, items MAP<STRING, STRUCT<note: STRING, n: INT>>")
    orders.append({"id": 2, "items": {"b": {"n": 3, "note": "x"}}})
    assert orders.materialize()["written"] == 1
    assert orders.state("id", "items") == {1: {"a": {"note": None, "n": 1}}, 2: {"b": {"note": "x", "n": 3}}}
