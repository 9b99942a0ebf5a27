"""The proposal for a sample, without Spark."""

import json

import pytest

from commitlake.pipelines.storage.body_schemas.proposal import Proposal, propose
from commitlake.pipelines.storage.body_schemas.shapes import MAX_KEYS, summarize


def proposal_for(*bodies, **given):
    texts = [json.dumps(body) if isinstance(body, dict) else body for body in bodies]
    encoded = [text.encode() if isinstance(text, str) else text for text in texts]
    whole = propose(summarize(encoded, given.get("charset")), given)
    in_parts = summarize(encoded[:1], given.get("charset"))
    in_parts.merge(summarize(encoded[1:], given.get("charset")))
    assert propose(in_parts, given) == whole
    return whole


def types(proposal):
    return {field.name: field.dataType.simpleString() for field in proposal.fields}


def test_fields_keep_the_order_of_the_bodies():
    proposal = proposal_for({"z": 1, "a": {"y": 1, "b": 1}}, {"z": 1, "m": 1, "a": None}, {"other": 1})
    assert (
        proposal.fields.simpleString() == "struct<z:bigint,m:bigint,a:struct<y:bigint,b:bigint>,other:bigint>"
    )


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        (["1", "null"], "bigint"),
        (["1", "0.10", "0.10000000000000001", "NaN"], "double"),
        ([str(2**63)], "decimal(38,0)"),
        ([str(2**53 + 1), "0.5"], "decimal(38,1)"),
        (["1.234567890123456789"], "decimal(38,18)"),
        (["9" * 39], "string"),
        (["1e999"], "string"),
        (["1", '"1"'], "string"),
        (["true"], "boolean"),
        (["null"], "string"),
        (["{}"], "map<string,string>"),
        (["[]"], "array<string>"),
        (['[{"a": 1}, {"b": [true]}]'], "array<struct<a:bigint,b:array<boolean>>>"),
    ],
)
def test_type_holds_every_value(values, expected):
    assert types(proposal_for(*(f'{{"v": {value}}}' for value in values))) == {"v": expected}


@pytest.mark.parametrize(
    "objects",
    [
        [{"1001": 1, "2026-01-31": 2}],
        [{f"sku-{n}": n} for n in range(30)],
        [{f"key{n}": n for n in range(MAX_KEYS + 5)}],
    ],
)
def test_changing_keys_become_a_map(objects):
    assert types(proposal_for(*({"stock": each} for each in objects))) == {"stock": "map<string,bigint>"}


def test_wide_object_stays_a_struct():
    row = {f"column{n}": "text" for n in range(100)}
    assert proposal_for(*[{"row": row}] * 30).fields["row"].dataType.names == list(row)


def test_names_that_cannot_be_columns_are_noted():
    proposal = proposal_for({"userid": 1, "": 1, "${a}": 1}, {"userId": 2}, {"userId": 3})
    assert types(proposal) == {"userId": "bigint"}
    assert "userid" in proposal.fields["userId"].metadata["comment"]
    assert [any(name in note for note in proposal.notes) for name in ("userid", "''", "${a}")] == [True] * 3


def test_times_need_their_zone_and_unit():
    body = {"gmtCreate": 1769860800123, "orderId": 1769860800123, "paid": "2026-01-31 20:00:00"}
    plain = proposal_for(body)
    assert (types(plain), plain.options) == (
        {"gmtCreate": "bigint", "orderId": "bigint", "paid": "string"},
        {},
    )
    assert plain.notes == [
        "infer the schema with --epoch-unit milliseconds to read gmtCreate as TIMESTAMP",
        "infer the schema with --time-zone ZONE to read paid as TIMESTAMP",
    ]
    options = {"time_zone": "Asia/Shanghai", "epoch_unit": "milliseconds"}
    timed = proposal_for(body, **options)
    assert (types(timed), timed.options) == (
        {"gmtCreate": "timestamp", "orderId": "bigint", "paid": "timestamp"},
        options,
    )


@pytest.mark.parametrize(
    ("bodies", "options"),
    [
        (['{"a":"测试"}'.encode("gbk"), '{"a":"x"}'], {"charset": "gbk"}),
        (['{"a":"测试"}'.encode("gbk"), '{"a":"测试"}'], {}),
        (
            ['{"a":"张三"}'.encode("gbk"), '{"a":"郑伟"}'.encode("gbk")],
            {"charset": "gbk"},
        ),  # 郑伟 is valid UTF-8
        (['{"a":"张三"}'.encode("gbk"), *['{"a":"Zürich"}'] * 3], {}),
        (['{"a":"Zürich"}'], {}),
        (['{"a":"Zürich"}'.encode("latin-1"), '{"a":"x"}'], {}),
        (['{"a":{1:2}}', '{"a":{}}'], {"unquoted_keys": True}),
        ([b'\0\0\0\0\x07{"a":1}'], {"framing": "confluent"}),
        ([(2**57 + 1).to_bytes(8) + b'{"a":1}'], {"framing": "rocketmq"}),
        ([b'\0\0\0\0\x07{"a":1}', '{"a":1}', '{"a":2}'], {}),
    ],
)
def test_options_are_detected(bodies, options):
    assert proposal_for(*bodies).options == options


def test_other_bodies_are_skipped():
    sample = summarize([None, b"", b"text", b"[1]", b"\xff", b"[" * 5000, b'{"a": 1}'], None)
    assert sample.root.kinds == {"object": 1}
    assert proposal_for("text", "{}") == Proposal()
