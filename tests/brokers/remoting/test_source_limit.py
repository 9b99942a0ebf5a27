"""The data source's `maxOffsetsPerTrigger`, against a fake cluster."""

import pytest

from commitlake import RocketmqSource
from commitlake.pipelines.errors import StoreError
from tests.brokers.remoting.source_calls import Stream


@pytest.fixture
def options(cluster):
    cluster.create("T")
    cluster.a.add("T", 0, "a0", "a1", "a2", "a3")
    cluster.b.add("T", 0, "b0")
    return {"namesrv": cluster.address, "topic": "T", "maxOffsetsPerTrigger": "2"}


@pytest.mark.parametrize("restarts", [False, True])
def test_queues_share_the_limit(options, restarts):
    stream, batches = Stream(options), []
    for _ in range(4):
        batches.append(stream.next_batch())
        stream = Stream(options, stream.offset) if restarts else stream
    assert batches == [["a0", "b0"], ["a1", "a2"], ["a3"], []]


def test_limit_counts_from_the_oldest_message(options, cluster):
    cluster.a.min_offsets["T", 0] = 2
    stream = Stream(options | {"maxOffsetsPerTrigger": "1"})
    assert sorted(stream.next_batch() for _ in range(4)) == [[], ["a2"], ["a3"], ["b0"]]


def test_limit_can_be_added_to_a_checkpoint(options, cluster):
    unlimited = Stream({"namesrv": cluster.address, "topic": "T"})
    unlimited.next_batch()
    cluster.a.add("T", 0, "a4", "a5", "a6")
    assert Stream(options, unlimited.offset).next_batch() == ["a4", "a5"]


def test_limit_keeps_the_position_of_an_absent_broker(options, cluster):
    stream = Stream(options)
    stream.next_batch()
    cluster.advertised["broker-a"] = None
    stream = Stream(options, stream.offset)
    assert stream.next_batch() == []
    cluster.advertised.clear()
    assert Stream(options, stream.offset).next_batch() == ["a1", "a2"]


def test_limit_does_not_hide_a_recreated_queue(options, cluster):
    stream = Stream(options)
    stream.next_batch()
    cluster.a.queues.clear()
    cluster.a.add("T", 0, *"mmmm")
    with pytest.raises(StoreError) as raised:
        stream.next_batch()
    assert raised.value.code == "ROCKETMQ_DATA_LOSS"


def test_available_now_ends_at_the_first_backlog(options, cluster):
    stream = Stream(options)
    stream.reader.prepareForTriggerAvailableNow()
    cluster.create("T", 2)
    cluster.a.add("T", 0, "late")
    cluster.a.add("T", 1, "new")
    assert [len(stream.next_batch()) for _ in range(4)] == [2, 2, 1, 0]
    assert Stream(options, stream.offset).next_batch() == ["late", "new"]


@pytest.mark.slow
def test_micro_batches_in_spark(spark, options, tmp_path):
    spark.dataSource.register(RocketmqSource)
    writer = spark.readStream.format("rocketmq").options(**options).load().writeStream
    writer = writer.option("checkpointLocation", str(tmp_path / "checkpoint")).trigger(availableNow=True)
    query = writer.start(str(tmp_path / "out"), "parquet")
    try:
        assert query.awaitTermination(120)
    finally:
        query.stop()
    assert [each.numInputRows for each in query.recentProgress] == [2, 2, 1]


def test_one_micro_batch_keeps_the_position_of_a_default_slave(options, cluster):
    del options["maxOffsetsPerTrigger"]
    stream = Stream(options)
    stream.next_batch()
    cluster.slaves.add("broker-a")
    stream = Stream(options, stream.offset)
    with pytest.warns(UserWarning, match="slaveReadEnable"):
        assert stream.next_batch() == []
    cluster.slaves.clear()
    cluster.a.add("T", 0, "a4")
    assert Stream(options, stream.offset).next_batch() == ["a4"]
