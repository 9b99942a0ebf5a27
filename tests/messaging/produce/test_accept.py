"""Converting input rows to messages: properties, size and queue selection."""

from typing import Any

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.rocketmq.compression import Codec, unpacked
from tests.harness import START_MS
from tests.messaging.produce.input_rows import accepted_rows
from tests.model.log import Message, record_size


def test_properties_use_rocketmq_order_and_drop_empty_values(spark: SparkSession) -> None:
    full, empty = accepted_rows(
        spark,
        {"unique_key": "U", "properties": {"p": "1"}, "keys": ["k1", "k2"], "tags": "t"},
        {"unique_key": "", "properties": {}, "keys": [], "tags": ""},
    )
    assert full.stored_properties == "TAGS\x01t\x02KEYS\x01k1 k2\x02p\x011\x02UNIQ_KEY\x01U\x02"
    assert (full.makes_key, empty.makes_key) == (False, True)
    assert empty.stored_properties == ""


@pytest.mark.parametrize(
    ("row", "properties"),
    [
        ({"tags": "é"}, "TAGS\x01é\x02UNIQ_KEY\x01" + "0" * 32 + "\x02"),
        ({"unique_key": "U"}, "UNIQ_KEY\x01U\x02"),
        ({"properties_raw": "a\x01b\x02"}, "a\x01b\x02"),
        ({"topic": "t" * 130, "unique_key": "U"}, "UNIQ_KEY\x01U\x02"),
    ],
    ids=["with a key that the put makes", "with one of its own", "as they are stored", "a V2 record"],
)
def test_message_size_equals_record_size(spark: SparkSession, row: dict[str, Any], properties: str) -> None:
    [message] = accepted_rows(spark, {"body": "bödy", **row})
    body = "bödy".encode()
    assert message.size_bytes == record_size(Message(message.topic, body, properties))
    assert message.wire_bytes == len(body) + len(properties.encode())


def test_parked_size_counts_the_parking_topic_and_one_queue_digit(
    spark: SparkSession,
) -> None:
    [message] = accepted_rows(spark, {"unique_key": "U", "delay_level": 1})
    properties = "UNIQ_KEY\x01U\x02DELAY\x011\x02REAL_TOPIC\x01T\x02REAL_QID\x010\x02"
    assert message.size_bytes == record_size(Message("SCHEDULE_TOPIC_XXXX", b"b", properties))


def test_body_may_come_as_text_or_in_base64(spark: SparkSession) -> None:
    rows = accepted_rows(spark, {"body": "a", "body_base64": None}, {"body": None, "body_base64": "AP8="})
    assert [bytes(row.stored_body) for row in rows] == [b"a", b"\x00\xff"]


@pytest.mark.parametrize(
    ("type_name", "key", "java_hash"),
    [
        ("string", "order-1", -1_207_111_310),
        ("string", "é", 233),
        ("int", -5, -5),
        ("long", 2**31 - 1, 2**31 - 1),  # what fits an Integer is one
        ("long", 2**31, -(2**31)),  # a Long: its halves, one xor the other
        ("long", -(2**31) - 1, -(2**31)),
        ("long", 2**32, 1),
    ],
)
def test_sharding_key_uses_the_java_hash(
    spark: SparkSession, type_name: str, key: str | int, java_hash: int
) -> None:
    [message] = accepted_rows(spark, {"sharding_key": key}, types={"sharding_key": type_name})
    assert message.shard == java_hash


def test_large_bodies_are_compressed_and_flagged(spark: SparkSession) -> None:
    large = "x" * 100
    long, short, already = accepted_rows(
        spark, {"body": large}, {"body": large[1:]}, {"body": large, "sys_flag": 1}, compress_over=100, codec=Codec.zlib
    )  # fmt: skip
    assert long.stored_sys_flag == 0x1 | 0x300
    assert unpacked(bytes(long.stored_body), long.stored_sys_flag, 1_000) == large.encode()
    assert (bytes(short.stored_body), short.stored_sys_flag) == (large[1:].encode(), 0)
    assert (bytes(already.stored_body), already.stored_sys_flag) == (large.encode(), 1)


def test_host_flags_follow_the_hosts(spark: SparkSession) -> None:
    six, four = accepted_rows(
        spark, {"born_host": "[::1]:1", "sys_flag": 0}, {"born_host": "10.0.0.1:1", "sys_flag": 0x30}
    )
    assert (six.stored_sys_flag, four.stored_sys_flag) == (0x10, 0)
    assert six.size_bytes == four.size_bytes + 12


def test_numeric_time_column_is_milliseconds(spark: SparkSession) -> None:
    [message] = accepted_rows(spark, {"born_timestamp": str(START_MS)}, types={"born_timestamp": "string"})
    assert message.born_timestamp == START_MS


def test_column_of_an_unusable_type_is_rejected(spark: SparkSession) -> None:
    with pytest.raises(BadInput, match="queue_id has the type boolean; expected whole numbers"):
        accepted_rows(spark, {"queue_id": True}, types={"queue_id": "boolean"})
