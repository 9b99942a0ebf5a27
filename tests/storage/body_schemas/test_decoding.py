"""Each format decodes good bodies and reports bad ones without failing the query."""

from datetime import datetime
from decimal import Decimal

import pytest

from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.body_schemas import jars
from commitlake.pipelines.storage.body_schemas.versions import InvalidSchemaError
from tests.storage.body_schemas.decoders import decode, history_of
from tests.storage.body_schemas.samples import (
    avro_body,
    avro_record,
    avro_schema,
    descriptor_set,
    protobuf_body,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("production_engine")]


def test_json(spark):
    history = history_of(
        spark,
        "json",
        "id INT NOT NULL, `it's {a.b}` DECIMAL(4, 2), lines ARRAY<STRUCT<n: INT NOT NULL>>, at TIMESTAMP_NTZ",
    )
    good = b"""{"id": 1, "it's {a.b}": 1.5, "lines": [{"n": 2}], "at": "2026-01-02T03:04:05", "other": 1}"""
    bad = {
        **dict.fromkeys(
            [b"", b"text", b"null", b"7", b'[{"id": 1}]', b'{"id": 1', b"\xff", b"[" * 5000], "JSON object"
        ),
        b"{}": "field id is missing",
        b'{"id": "x"}': "field id is not",
        b'{"id": 99999999999}': "field id is not",
        b'{"id": 1, "at": "noon"}': "field at is not",
        b"""{"id": 1, "it's {a.b}": 1000}""": "decimal(4,2)",
        b'{"id": 1, "lines": [{}]}': "lines.n",
        b'{"id": 1, "lines": [{"n": "x"}]}': "type",
    }
    first, *errors = decode(spark, history, [good, *bad])
    assert first == (1, Decimal("1.5"), [(2,)], datetime(2026, 1, 2, 3, 4, 5))
    assert [error for error, part in zip(errors, bad.values(), strict=True) if part not in error] == []


def test_time_in_the_wrong_unit_is_an_error(spark):
    as_json = history_of(spark, "json", "at TIMESTAMP, days ARRAY<DATE>")
    good, *errors = decode(
        spark, as_json, [b'{"at":1798077600}', b'{"at":1798077600123}', b'{"days":["+58948-01-01"]}']
    )
    as_avro = history_of(spark, "avro", avro_schema(at={"type": "long", "logicalType": "timestamp-millis"}))
    good_avro, error = decode(spark, as_avro, [avro_body(1798077600 * 10**3), avro_body(1798077600 * 10**6)])
    assert good[0].timestamp() == good_avro[0].timestamp() == 1798077600
    assert all("9999" in each for each in (*errors, error))


def test_decimal_comma_is_an_error(spark):
    history = history_of(
        spark, "json", "note STRING, amount DECIMAL(8, 2), fees MAP<STRING, ARRAY<DECIMAL(8, 2)>>"
    )
    good = [b'{"note":"1,5","amount":"12.50","fees":{"a":[1,2]}}', b'{"note":"1,5"}']
    bad = [b'{"amount":"12,50"}', b'{"amount":"1,250.00"}', b'{"fees":{"a":["0,5"]}}']
    full, sparse, *errors = decode(spark, history, good + bad)
    assert (full, sparse) == (("1,5", Decimal("12.5"), {"a": [1, 2]}), ("1,5", None, None))
    assert all("comma" in error for error in errors)


@pytest.mark.parametrize("stored_ms", [150, 250])
def test_avro_versions_decode_whenever_they_were_stored(spark, stored_ms):
    def lines(**fields):
        return {"type": "array", "items": avro_record("Line", **fields)}

    old = avro_schema(id="int", lines=lines(sku="string"))
    new = avro_schema(id="long", lines=lines(sku="string", n="int"), city="string")
    bodies = [avro_body(1, 1, "a", 0), avro_body(2, 1, "b", 3, 0, "Oslo")]
    bad = [b"", b'{"id": 1}', bodies[1] + b"\0", bodies[1][:-1]]
    decoded = decode(spark, history_of(spark, "avro", old, new), [*bodies, *bad], stored_ms)
    assert decoded[:2] == [(1, [("a", None)], None), (2, [("b", 3)], "Oslo")]
    assert all("Avro" in error for error in decoded[2:])


def test_protobuf_zero_is_null_only_before_the_field_existed(spark):
    old, new = descriptor_set(id="uint32"), descriptor_set(id="uint32", paid="bool")
    history = history_of(spark, "protobuf", old, new)
    bodies = [protobuf_body(old, id=0), protobuf_body(new, id=2**32 - 1, paid=True)]
    assert decode(spark, history, bodies, stored_ms=150) == [(0, None), (2**32 - 1, True)]
    zero, *errors = decode(spark, history, [bodies[0], b'{"id": 1}', bodies[1][:-1], b"\x0a\x01a"])
    assert zero == (0, False)
    assert all("Protobuf" in error for error in errors)


@pytest.mark.parametrize(
    ("format", "schema"),
    [
        *(
            ("json", text)
            for text in ("", "INT", "a NUMBER", "a INT, A INT", "a MAP<INT, INT>", "{", '{"a": 1}')
        ),
        ("json", avro_schema(id="int")),
        ("avro", "id INT"),
        ("avro", avro_schema(id="integer")),
        ("avro", avro_schema(parent=["null", "Order"])),
        ("protobuf", 'syntax = "proto3"; message Order {}'),
    ],
)
def test_invalid_schema_is_rejected(spark, format, schema):
    with pytest.raises(InvalidSchemaError):
        history_of(spark, format, schema)


def test_recursive_avro_field_is_named(spark):
    tree = avro_record("Tree", children={"type": "array", "items": "Tree"})
    with pytest.raises(InvalidSchemaError, match=r"root\.children has the recursive type Tree"):
        history_of(spark, "avro", avro_schema(id="int", root=tree))


def test_foreign_session_is_told_which_package_it_lacks(spark, monkeypatch):
    monkeypatch.setattr(jars.HadoopRuntime, "has_class", lambda *_: False)  # other tests load the jar
    session = cloned(spark)
    session.conf.unset(jars.AUTO_LOAD_FORMATS)
    with pytest.raises(BadInput, match=f"spark-avro_2.13:{spark.version}"):
        jars.enable_format(session, "avro")
