"""The `rocketmq` data source against a fake cluster. Most tests drive its readers as Spark does, without a session."""

import zlib

import pytest

from commitlake import RocketmqSource
from commitlake.pipelines.errors import BadInput, StoreError
from tests.brokers.remoting.fake_cluster import STORED_MS
from tests.brokers.remoting.source_calls import Stream, read

pytestmark = pytest.mark.filterwarnings("ignore:reading .* from broker-")


@pytest.fixture
def options(cluster):
    cluster.create("T")
    for number in range(4):
        cluster.a.add("T", 0, f"a{number}", stored_ms=STORED_MS + number)
    cluster.b.add("T", 0, "b0")
    return {"namesrv": cluster.address, "topic": "T"}


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ({}, "a0 a1 a2 a3 b0"),
        ({"startingOffsets": "latest"}, ""),
        (
            {
                "startingOffsets": '{"T": {"broker-a": {"0": 2}}}',
                "endingOffsets": '{"T": {"broker-a": {"0": 3}}}',
            },
            "a2 b0",
        ),
        ({"startingTime": str(STORED_MS + 1), "endingTime": str(STORED_MS + 3)}, "a1 a2"),
    ],
)
def test_batch_range(options, more, expected):
    assert read(options | more) == expected.split()


@pytest.mark.parametrize(
    "more",
    [
        {"startingOffset": "first"},
        {"secretKey": "x"},
        {"startingOffsets": "[1]"},
        {"startingOffsets": '{"T": {"broker-a": {"0": 9}}}'},
        {"startingOffsets": '{"T": {"broker-z": {"0": 0}}}'},
        {"startingOffsets": "first", "startingTime": "-1h"},
        {"failOnDataLoss": "no"},
        {"tag": "||"},
        {"tag": "amount > 5"},
        {"tag": "paid,shipped"},
        {"tag": "paid*"},
        {"maxOffsetsPerTrigger": "0"},
        {"topic": "Missing"},
    ],
)
def test_invalid_option(options, more):
    with pytest.raises(BadInput):
        read(options | more)


def test_expired_start_is_data_loss_only_if_requested(options, cluster):
    cluster.a.min_offsets["T", 0] = 2
    assert read(options) == ["a2", "a3", "b0"]
    options |= {"startingOffsets": '{"T": {"broker-a": {"0": 1}}}'}
    with pytest.raises(StoreError) as raised:
        read(options)
    assert raised.value.code == "ROCKETMQ_DATA_LOSS"
    with pytest.warns(UserWarning, match="no longer has 1 "):
        assert read(options | {"failOnDataLoss": "false"}) == ["a2", "a3", "b0"]


def test_read_fails_without_an_expected_broker(options, cluster):
    options |= {"brokers": "broker-a, broker-b"}
    assert len(read(options)) == 5
    cluster.advertised["broker-b"] = None
    for start in (read, lambda options: Stream(options).next_batch()):
        with pytest.raises(StoreError, match=r"^\[ROCKETMQ_UNREACHABLE\] The .* on 'broker-b'"):
            start(options)


def test_read_resumes_after_dropped_connection(options, cluster):
    cluster.a.add("T", 0, *["m"] * 100)
    drops = [None]
    cluster.a.fault = lambda _, fields, __: drops.pop() if drops and fields["queueOffset"] == "64" else False
    assert (len(read(options)), drops) == (105, [])


def test_stream_from_last_reads_new_queues_from_their_start(options, cluster):
    stream = Stream(options | {"startingOffsets": "last"})
    assert stream.next_batch() == []
    cluster.create("T", 2)
    cluster.a.add("T", 0, "a4")
    cluster.a.add("T", 1, "new")
    assert stream.next_batch() == ["a4", "new"]


def test_stream_keeps_position_of_absent_broker_across_restarts(options, cluster):
    stream = Stream(options)
    assert len(stream.next_batch()) == 5
    cluster.advertised["broker-b"] = None
    for _ in range(2):
        stream = Stream(options, stream.offset)
        assert stream.next_batch() == []
        assert stream.next_batch() == []
    del cluster.advertised["broker-b"]
    cluster.b.add("T", 0, "b1")
    assert Stream(options, stream.offset).next_batch() == ["b1"]


def test_stream_waits_for_a_lagging_slave(options, cluster):
    stream = Stream(options)
    stream.next_batch()
    on_master = list(cluster.a.queues["T", 0])
    cluster.slaves.add("broker-a")
    cluster.a.slave_read_enable = True
    del cluster.a.queues["T", 0][1:]
    stream = Stream(options, stream.offset)
    assert stream.next_batch() == []
    assert stream.next_batch() == []
    cluster.slaves.clear()
    cluster.a.queues["T", 0] = on_master
    cluster.a.add("T", 0, "a4")
    assert Stream(options, stream.offset).next_batch() == ["a4"]


def test_stream_fails_on_recreated_queue(options, cluster):
    stream = Stream(options)
    stream.next_batch()
    del cluster.a.queues["T", 0][1:]
    with pytest.raises(StoreError) as raised:
        stream.next_batch()
    assert raised.value.code == "ROCKETMQ_DATA_LOSS"


@pytest.mark.parametrize(("messages", "restarts"), [(6, False), (6, True), (4, True)])
def test_stream_detects_recreated_queue_that_reached_its_offset(options, cluster, messages, restarts):
    strict, lenient = Stream(options), Stream(options | {"failOnDataLoss": "false"})
    assert strict.next_batch() == lenient.next_batch()
    new = [f"new{number}" for number in range(messages)]
    cluster.a.queues["T", 0].clear()
    cluster.a.add("T", 0, *new)
    with pytest.raises(StoreError) as raised:
        (Stream(options, strict.offset) if restarts else strict).next_batch()
    assert raised.value.code == "ROCKETMQ_DATA_LOSS"
    if restarts:
        lenient = Stream(options | {"failOnDataLoss": "false"}, lenient.offset)
    with pytest.warns(UserWarning, match="recreated"):
        assert lenient.next_batch() == new
    assert lenient.next_batch() == []


def test_stream_continues_after_its_last_message_expired(options, cluster):
    stream = Stream(options)
    stream.next_batch()
    cluster.a.min_offsets["T", 0] = 4
    cluster.a.add("T", 0, "a4")
    assert Stream(options, stream.offset).next_batch() == ["a4"]


def test_stream_goes_on_without_a_default_slave(options, cluster):
    stream = Stream(options)
    stream.next_batch()
    cluster.slaves.add("broker-a")
    cluster.a.add("T", 0, "a4")
    cluster.b.add("T", 0, "b1")
    with pytest.warns(UserWarning, match="slaveReadEnable"):
        assert stream.next_batch() == ["b1"]
    stream = Stream(options, stream.offset)
    with pytest.warns(UserWarning, match="slaveReadEnable"):
        assert stream.next_batch() == stream.next_batch() == []
    cluster.slaves.clear()
    assert Stream(options, stream.offset).next_batch() == ["a4"]


@pytest.mark.parametrize("revealed_by", ["slave", "order"])
def test_batch_fails_if_the_cluster_reveals_a_stopped_broker(options, cluster, revealed_by):
    if revealed_by == "slave":
        cluster.slaves.add("broker-a")
    else:
        cluster.advertised["broker-a"], cluster.order_topics["T"] = None, "broker-a:1;broker-b:1"
    for more in ({}, {"brokers": "broker-a", "failOnDataLoss": "false"}):
        with pytest.raises(StoreError, match=r"^\[ROCKETMQ_UNREACHABLE\] .*broker-a"):
            read(options | more)
    for more in ({"brokers": "broker-b"}, {"failOnDataLoss": "false"}):
        with pytest.warns(UserWarning, match="broker-a"):
            assert read(options | more) == ["b0"]


def test_batch_reports_its_brokers(options, cluster):
    cluster.advertised["broker-b"] = None
    with pytest.warns(UserWarning, match=r"reading T from broker-a\."):
        assert len(read(options)) == 4


def test_batch_names_a_masterless_broker_outside_the_route(options, cluster):
    cluster.slaves.add("broker-b")
    del cluster.b.topics["T"]  # a slave does not register its topics with a restarted name server
    with pytest.warns(UserWarning, match="broker-b has no master"):
        assert len(read(options)) == 4


def test_batch_reads_beyond_the_tier(options, cluster):
    cluster.a.uploaded["T", 0] = 2
    assert read(options) == ["a0", "a1", "a2", "a3", "b0"]


@pytest.mark.parametrize("restarts", [False, True])
def test_stream_continues_after_an_upload(options, cluster, restarts):
    stream = Stream(options)
    stream.next_batch()
    cluster.a.uploaded["T", 0] = 4
    stream = Stream(options, stream.offset) if restarts else stream
    assert stream.next_batch() == []
    cluster.a.add("T", 0, "a4")
    assert stream.next_batch() == ["a4"]


@pytest.mark.parametrize("added", [[], ["a4"]])
def test_stream_resumes_checkpoint_of_0_3_0(options, cluster, added):
    checksum = zlib.crc32(f"0A00000100002A9F{4_000:016X} {STORED_MS + 3}".encode())
    offset = {
        "queues": {"T": {"broker-a": {"0": 4}, "broker-b": {"0": 1}}},
        "last": {"T": {"broker-a": {"0": checksum}}},
        "absent": {},
        "slaves": [],
    }
    cluster.a.add("T", 0, *added)
    assert Stream(options, offset).next_batch() == added


def test_stream_resumes_checkpoint_with_absent_broker(options, cluster):
    offset = {
        "queues": {"T": {"broker-a": {"0": 4}}},
        "last": {},
        "absent": {"T": {"broker-b": {"0": 1}}},
        "slaves": [],
    }
    cluster.b.add("T", 0, "b1")
    assert Stream(options, offset).next_batch() == ["b1"]


def test_compaction_is_no_data_loss(options, cluster):
    stream = Stream(options)
    stream.next_batch()
    cluster.a.add("T", 0, "a4", "a5", "a6", "a7")
    cluster.a.compact("T", 0, [5, 7])
    assert read(options) == ["a5", "a7", "b0"]
    assert stream.next_batch() == ["a5", "a7"]


def test_broker_applies_the_tag_filter(options, cluster):
    # "Aa" and "BB" have the same hash.
    for tag, count in (("Aa", 1), ("other", 3_000), ("BB", 1), ("paid", 1), ("other", 5)):
        cluster.a.add("T", 0, *[tag] * count, properties=f"TAGS\x01{tag}\x02")
    options |= {"tag": "paid || Aa"}
    assert read(options) == ["Aa", "paid"]
    assert len(cluster.a.requests) < 40
    assert Stream(options).next_batch() == ["Aa", "paid"]


def test_tag_filter_does_not_hide_expired_messages(options, cluster):
    stream = Stream(options | {"tag": "paid"})
    assert stream.next_batch() == []
    cluster.a.add("T", 0, "expires", "kept", properties="TAGS\x01paid\x02")
    cluster.a.min_offsets["T", 0] = 5
    with pytest.raises(StoreError) as raised:
        stream.next_batch()
    assert raised.value.code == "ROCKETMQ_DATA_LOSS"


@pytest.mark.slow
def test_batch_and_stream_in_spark(spark, cluster, tmp_path):
    cluster.create("T")
    properties = "TAGS\x01paid\x02KEYS\x01k1 k2\x02UNIQ_KEY\x01U\x02region\x01欧洲\x02"
    cluster.a.add("T", 0, zlib.compress(b"first"), sys_flag=0x301, properties=properties)
    spark.dataSource.register(RocketmqSource)
    rows = spark.read.format("rocketmq").option("namesrv", cluster.address).load("T")
    (row,) = rows.selectExpr("*", "unix_millis(store_time) AS stored_ms").collect()
    assert (row.body, row.tags, row.keys, row.unique_key) == (b"first", "paid", ["k1", "k2"], "U")
    assert (row.broker_name, row.properties["region"], row.stored_ms) == ("broker-a", "欧洲", STORED_MS)

    def run_stream():
        stream = spark.readStream.format("rocketmq").option("namesrv", cluster.address).load("T")
        query = stream.writeStream.option("checkpointLocation", str(tmp_path / "checkpoint")).start(
            str(tmp_path / "out"), "parquet"
        )
        try:
            query.processAllAvailable()
        finally:
            query.stop()

    run_stream()
    cluster.b.add("T", 0, "second")
    run_stream()
    assert sorted(row.body for row in spark.read.parquet(str(tmp_path / "out")).collect()) == [
        b"first",
        b"second",
    ]
