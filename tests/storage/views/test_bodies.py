"""Compressed bodies are readable as text."""

import json
import zlib

import lz4.frame
import pyarrow.parquet as pq
import pytest
import zstandard
from pyspark import cloudpickle

from commitlake import BadInput, Store
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED, LZ4, MULTI_TAGS, ZLIB, ZSTD
from commitlake.pipelines.storage.views import bodies
from commitlake.pipelines.storage.views.read_only_sql import may_read_body_text

CODECS = {0: zlib.compress, ZLIB: zlib.compress, LZ4: lz4.frame.compress, ZSTD: zstandard.compress}
TEXT = "订单 " * 30_000


@pytest.mark.parametrize("codec", CODECS)
def test_decompression_is_bounded(codec):
    body, size = CODECS[codec](TEXT.encode()), len(TEXT.encode())
    assert bodies.decompressor(size)(body, COMPRESSED | codec) == TEXT.encode()
    assert bodies.decompressor(size - 1)(body, COMPRESSED | codec) is None


@pytest.mark.parametrize("codec", CODECS)
def test_corrupt_body_has_no_content(codec):
    for body in (CODECS[codec](TEXT.encode())[:-3], b"not compressed"):
        assert bodies.decompressor(10**6)(body, COMPRESSED | codec) is None


def test_decoder_is_pickled_by_value():
    decode = bodies.decompressor(1)
    assert cloudpickle.loads(cloudpickle.dumps(decode)).__globals__ is not decode.__globals__


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("SELECT topic, COUNT(*) FROM messages GROUP BY 1", False),
        ("SELECT count(*) FROM messages WHERE BODY_TEXT LIKE '%a%'", True),
        ("SELECT to_json(struct(m.*)) FROM messages m", True),
        ("TABLE messages", True),
        ("FROM messages |> LIMIT 1", True),
        ("SELECT count(*) FROM message_traces", True),
    ],
)
def test_statements_that_need_decompression(statement, expected):
    assert may_read_body_text(statement) is expected


@pytest.mark.slow
def test_every_reader_decompresses(commitlake, harness, monkeypatch):
    monkeypatch.setattr(bodies, "_BATCH_BYTES", 10)  # several output batches per input batch
    scenario = harness(maxUnpackedBytes=str(len(TEXT.encode())))
    stored = [(COMPRESSED | codec, compress(TEXT.encode())) for codec, compress in CODECS.items()]
    stored += [
        (0, b"plain"),
        (COMPRESSED, zlib.compress(TEXT.encode() + b"!")),
        (COMPRESSED, zlib.compress(b"\xff")),
    ]
    scenario.append(
        *(
            {
                "topic": "%DLQ%g",
                "queue_offset": offset,
                "sys_flag": flag,
                "body": body,
                "properties": "KEYS\x01k\x02",
            }
            for offset, (flag, body) in enumerate(stored)
        )
    )
    expected = dict(enumerate([TEXT] * 4 + ["plain", None, None]))
    for view in (scenario.store.messages, scenario.store.dead_letters):
        assert dict(view.select("queue_offset", "body_text").collect()) == expected
    for command in (("sql", "SELECT * FROM messages"), ("query", "by-key", "k", "--topic", "%DLQ%g")):
        run = commitlake(*command, "--store", scenario.store.uri, "--output", "json")
        assert {row["queue_offset"]: row["body_text"] for row in map(json.loads, run.lines)} == expected, (
            run.stderr
        )


@pytest.mark.slow
def test_older_dataframe_never_hides_a_compressed_body(harness):
    scenario = harness()
    older = scenario.store.messages
    scenario.append({"sys_flag": COMPRESSED, "body": zlib.compress(b"text")})
    assert older.count() == 1
    with pytest.raises(Exception, match="USER_RAISED_EXCEPTION"):
        older.select("body_text").collect()
    assert scenario.store.messages.first().body_text == "text"


@pytest.mark.slow
def test_bodies_compressed_by_java_clients(real_broker):
    compressed = real_broker("4.9.7-plain").store.messages.where(bodies.is_compressed())
    lengths = [row[0] for row in compressed.selectExpr("octet_length(body_text)").collect()]
    assert min(lengths) >= 4096


def test_compressed_bodies_are_recognized(spark):
    compressed = [zlib.compress(b"text", level) for level in (1, 5, 6, 9)]
    compressed += [lz4.frame.compress(b"text"), zstandard.compress(b"text")]
    others = [b"", b"x^2", b"\x08\x96\x01", b"\xff"]
    rows = spark.createDataFrame([(body,) for body in compressed + others], "body binary")
    found = [row[0] for row in rows.select(bodies.looks_compressed(rows.body)).collect()]
    assert found == [True] * len(compressed) + [False] * len(others)


@pytest.mark.slow
def test_decompress_returns_binary_bodies(commitlake, harness, tmp_path):
    scenario, content = harness(), b"\xff\x00" * 100
    scenario.append(
        *({"sys_flag": COMPRESSED | codec, "body": compress(content)} for codec, compress in CODECS.items()),
        {"sys_flag": MULTI_TAGS, "body": b"plain"},
        {"topic": "damaged", "sys_flag": COMPRESSED, "body": b"not compressed"},
    )
    store = Store(scenario.store.spark, scenario.store.uri)
    expected = [(content, 0, None)] * 4 + [(b"plain", MULTI_TAGS, "plain")]
    plain = store.decompress(store.messages)
    assert plain.dtypes == store.messages.dtypes
    rows = plain.where("topic = 'T'").orderBy("physical_offset").select("body", "sys_flag", "body_text")
    assert rows.collect() == expected
    with pytest.raises(Exception, match=f"BODY_UNREADABLE.* offset {scenario.rows()[-1].physical_offset} "):
        plain.select("body").collect()
    with pytest.raises(BadInput, match="sys_flag"):
        store.decompress(store.messages.select("body"))

    statement = "SELECT body, sys_flag, body_text FROM messages WHERE topic = 'T' ORDER BY physical_offset"
    run = commitlake("sql", statement, "--store", store.uri, "--decompress", "--out", tmp_path / "a.parquet")
    assert run.exit_status == 0, run.stderr
    assert [tuple(row.values()) for row in pq.read_table(tmp_path / "a.parquet").to_pylist()] == expected
