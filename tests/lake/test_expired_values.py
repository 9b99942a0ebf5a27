"""An inferred schema holds the rows of expired messages, and those rows follow its types."""

from decimal import Decimal
from types import SimpleNamespace

import pytest
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.lake.targets.columns import RESERVED, portable_schema
from commitlake.pipelines.lake.targets.position import Position
from commitlake.pipelines.lake.topics.expired_values import expired_shape
from commitlake.pipelines.lake.topics.retyping import retyped_rows
from commitlake.pipelines.storage.body_schemas.shapes import summarize
from commitlake.pipelines.storage.body_schemas.widening import widen

ODD = 2**53 + 1
# By field: SQL for its expired value, its value in a retained body, and the type and expired value that result.
CASES = {
    "small": ("7L", "0.5", "double", 7.0),
    "large": (f"{-ODD}L", "0.5", "decimal(38,1)", -ODD),
    "items": (f"array(map('k', {ODD}L))", '[{"1": 0.5}]', "array<map<string,decimal(38,1)>>", [{"k": ODD}]),
    "stock": (f"named_struct('7', {ODD}L, '8', 1L)", '{"1": 0.5}', "map<string,decimal(38,1)>", {"7": ODD, "8": 1}),
    "huge": (f"CAST({10**37} AS DECIMAL(38, 0))", "0.25", "string", str(10**37)),
    "money": ("CAST(19.99 AS DECIMAL(18, 2))", "0.5", "double", 19.99),
    "exact": (f"{ODD}.25BD", "1", "decimal(38,2)", Decimal(f"{ODD}.25")),
    "code": ("'A-3'", "4", "string", "A-3"),
    "gone": ("true", "null", "boolean", True),
    "day": ("DATE'2026-01-31'", '"2026-02-01"', "string", "2026-01-31"),
    "bytes": ("unhex(repeat('FF', 60))", '"AA=="', "string", "/" * 80),
}  # fmt: skip


@pytest.mark.slow
def test_no_expired_value_is_lost(spark):
    rows = spark.range(1).selectExpr(*(f"{case[0]} AS {name}" for name, case in CASES.items()))
    target = SimpleNamespace(
        rows=rows.withColumn("message_offset", F.lit(5)), position=Position(9, body_schema=1)
    )
    body = "{" + ", ".join(f'"{name}": {case[1]}' for name, case in CASES.items()) + "}"
    found = summarize([body.encode()], None).root
    retained = widen(StructType(), found).fields
    assert expired_shape(target, retained, 5) is None
    found.merge(expired_shape(target, retained, 6))
    fields = widen(StructType(), found).fields
    assert {each.name: each.dataType.simpleString() for each in fields} == {
        name: case[2] for name, case in CASES.items()
    }
    schema = portable_schema(fields, None, RESERVED)
    assert retyped_rows(rows, schema).to(schema).first().asDict() == {
        name: case[3] for name, case in CASES.items()
    }
