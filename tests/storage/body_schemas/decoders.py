"""Record schemas and decode bodies without a store."""

import logging
from types import SimpleNamespace

from pyspark.sql import functions as F

from commitlake.pipelines.storage.body_schemas.decoding import decode_sql, typed_rows
from commitlake.pipelines.storage.body_schemas.json_function import json_function_sql
from commitlake.pipelines.storage.body_schemas.operation import next_version
from commitlake.pipelines.storage.body_schemas.parsing import parse_schema

# In an expected result: the body must have an error.
ERROR = object()
_EXACT_TIMES = {
    "timestampFormat": "yyyy-MM-dd HH:mm:ss.SSSSSS",
    "timestampNTZFormat": "yyyy-MM-dd HH:mm:ss.SSSSSS",
    "timeZone": "UTC",
}


def history_of(spark, format, *schemas, **options):
    """Record version N at time 100 * N. A schema may be a pair of its content and its own options."""
    history = []
    for number, schema in enumerate(schemas, start=1):
        schema, own = schema if isinstance(schema, tuple) else (schema, {})
        context = SimpleNamespace(spark=spark, now_ms=100 * number, info=logging.info)
        content = schema if isinstance(schema, bytes) else schema.encode()
        previous = history[-1] if history else None
        proposed = parse_schema(context, "T", format, content, None, {**options, **own}, previous)
        history.append(next_version({"T": history} if history else {}, proposed))
    return history


def messages_of(spark, bodies, stored_ms=1000):
    rows = [("T", stored_ms, body.encode() if isinstance(body, str) else body) for body in bodies]
    return spark.createDataFrame(rows, "topic string, store_timestamp long, payload binary")


def typed(spark, history, bodies, stored_ms=1000):
    """Return the typed view of the bodies, after checking that the Java and SQL decoders agree on them."""
    messages = messages_of(spark, bodies, stored_ms)
    view = typed_rows(messages, history)
    if json_function_sql(spark, history, "payload"):
        compare_decoders(messages, history)
    return view.drop("message")


def compare_decoders(messages, history):
    """Check that every outcome of the Java decoder is the SQL decoder's. Return both, as JSON, with each body."""
    forms = {
        "java": json_function_sql(messages.sparkSession, history, "payload"),
        "sql": decode_sql(history, "payload"),
    }
    outcomes = messages.selectExpr("payload", *(f"{sql} AS {name}" for name, sql in forms.items()))
    rows = outcomes.select(
        "payload", *(F.to_json(name, _EXACT_TIMES).alias(name) for name in forms)
    ).collect()
    different = [row for row in rows if row.java not in (None, row.sql)]
    assert not different, different[:5]
    return rows


def decode(spark, history, bodies, stored_ms=1000):
    """Return the fields of each body as a tuple, or its error."""
    decoded = typed(spark, history, bodies, stored_ms).collect()
    return [row.body_error or row[:-1] for row in decoded]


def decode_to_dicts(spark, history, bodies, stored_ms=1000):
    """Return the fields of each body as a dict with timestamps in UTC, or its error."""
    rows = typed(spark, history, bodies, stored_ms).toArrow().to_pylist(maps_as_pydicts="strict")
    return [row.pop("body_error") or row for row in rows]


def differences(bodies, decoded, expected):
    """List the bodies whose result is not the expected one. A string expects an error that contains it."""

    def agrees(found, wanted):
        if wanted is ERROR or isinstance(wanted, str):
            return isinstance(found, str) and (wanted is ERROR or wanted in found)
        return _comparable(found) == _comparable(wanted)

    triples = zip(bodies, decoded, expected, strict=True)
    return [(body, found, wanted) for body, found, wanted in triples if not agrees(found, wanted)]


def assert_decodes(spark, history, expected, stored_ms=1000):
    """Check a mapping from each body to its non-null fields, or to a part of its error."""
    decoded = decode_to_dicts(spark, history, list(expected), stored_ms)
    found = differences(expected, decoded, expected.values())
    assert not found, found[:5]


def _comparable(value):
    """Drop null fields, and represent floats exactly, so that NaN equals NaN and -0.0 differs from 0.0."""
    if isinstance(value, dict):
        return {name: _comparable(each) for name, each in value.items() if each is not None}
    if isinstance(value, list):
        return [_comparable(each) for each in value]
    return ("float", value.hex()) if isinstance(value, float) else value
