"""Real RocketMQ 5.3.3 brokers with a slave, tiered storage, compaction, light queues and topic types. No Spark."""

import time

import pytest

from commitlake.pipelines.brokers.archive.survey import ArchiveRequest, survey_cluster
from commitlake.pipelines.brokers.publish.sending import OutgoingMessage, SendRules, send_messages
from commitlake.pipelines.brokers.remoting import errors
from commitlake.pipelines.brokers.remoting.access import resolve_access
from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.brokers.remoting.pulled_records import parse_records
from commitlake.pipelines.brokers.remoting.pulling import identity_at
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue
from commitlake.pipelines.errors import StoreError
from tests.brokers.remoting.source_calls import Stream, read

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("use_keys"),
    pytest.mark.filterwarnings("ignore:reading .* from .*broker-"),
]


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.2)


def survey(servers, topic, earlier=None, **options):
    positions = {queue: state.position for queue, state in earlier.states.items()} if earlier else {}
    return survey_cluster(ArchiveRequest(resolve_access(servers.namesrv), [topic], **options), positions)


def publish(address, topic, *properties, body=b"m"):
    """Send one message per properties string, skipping rejected ones."""
    access = resolve_access(address)
    with Client(access) as client:
        rules = SendRules(access, {topic: client.route(topic)}, skip_rejected=True)
    rows = [
        OutgoingMessage("T", 0, 0, 0, topic, n, n, 0, 0, 0, body, each.encode())
        for n, each in enumerate(properties)
    ]
    return send_messages(rows, rules)["T", 0]


def test_default_slave(start_cluster):
    settings = {
        "master": {"brokerName": "broker-a", "brokerRole": "ASYNC_MASTER"},
        "slave": {"brokerName": "broker-a", "brokerRole": "SLAVE", "brokerId": 1},
    }
    servers = start_cluster(5, "master", "slave", "broker-b", settings=settings)
    assert servers.listening_hosts() == {"127.0.0.1"}
    servers.do("create", topic="T", queues=1)
    servers.send("T", ["a0", "b0"])
    options = {"namesrv": servers.namesrv, "topic": "T"}
    stream, before = Stream(options), survey(servers, "T", start="last")
    assert stream.next_batch() == ["a0", "b0"]
    servers.send("T", ["a1", "b1"])
    wait_until(lambda: servers.do("end_offset", broker="slave", topic="T") == 2)
    servers.do("stop", broker="master")
    with Client(resolve_access(servers.namesrv)) as client:
        wait_until(lambda: "broker-a" in client.masterless_brokers())

    (failure,) = survey(servers, "T", before).failures.values()
    assert (failure.code, "slaveReadEnable" in str(failure)) == ("ROCKETMQ_UNREACHABLE", True)
    with pytest.warns(UserWarning, match="slaveReadEnable"):
        assert stream.next_batch() == ["b1"]
    with pytest.raises(StoreError, match="slaveReadEnable"):
        read(options)
    servers.do("slave_reads", broker="slave")
    assert stream.next_batch() == ["a1"]
    assert survey(servers, "T", before).failures == {}


def test_tiered_storage(start_cluster, tmp_path):
    settings = {
        "messageStorePlugIn": "org.apache.rocketmq.tieredstore.TieredMessageStore",
        "tieredBackendServiceProvider": "org.apache.rocketmq.tieredstore.provider.PosixFileSegment",
        "tieredStoreFilePath": str(tmp_path),
        "tieredStoreIndexFileMaxHashSlotNum": 1_000,
        "tieredStoreIndexFileMaxIndexNum": 4_000,
        "tieredStoreGroupCommitTimeout": 3_600_000,
        "mappedFileSizeCommitLog": 4_096,
    }
    servers = start_cluster(5, "broker-a", settings={"broker-a": settings})
    servers.do("create", topic="T", queues=2)
    servers.send("T", "abcd")
    options, queue = {"namesrv": servers.namesrv, "topic": "T"}, RemoteQueue("T", "broker-a", 0)
    stream, before = Stream(options), survey(servers, "T", start="last")
    assert stream.next_batch() == [*"acbd"]
    servers.do("create", topic="Filler", queues=1)
    servers.send("Filler", ["x" * 3_500])  # starts another log file
    servers.do("upload", broker="broker-a", topic="T")
    servers.send("T", "ef")
    with Client(resolve_access(servers.namesrv)) as client:
        address = client.address_of(queue)
        assert identity_at(client, queue, address, 1).message_id != before.states[queue].position.message_id
        assert client.pull_one(queue, address, 0).max_offset == 2

    position = survey(servers, "T", before, recover=True).states[queue].position
    assert (position.next_offset, position.end_offset) == (2, 3)
    assert stream.next_batch() == [*"ef"]
    assert read(options) == [*"acebdf"]


@pytest.fixture(scope="module")
def servers(start_cluster):
    settings = {
        "compactionMappedFileSize": 46_000,
        "compactionCqMappedFileSize": 4_600,
        "compactionScheduleInternal": 500,
        "maxOffsetMapSize": 1024**2,
        "enableLmq": "true",
        "enableMultiDispatch": "true",
        "maxMessageSize": 100_000,
    }
    return start_cluster(5, "broker-a", settings={"broker-a": settings})


def test_compaction(servers):
    servers.do("create", topic="Latest", queues=1, attributes={"cleanup.policy": "COMPACTION"})
    before, queue = survey(servers, "Latest"), RemoteQueue("Latest", "broker-a", 0)
    keys = [f"KEYS\x01{'rare' if number == 20 else 'common'}\x02" for number in range(200)]
    progress = publish(servers.namesrv, "Latest", *keys, "", "", body=b"m" * 1_000)
    assert (progress.published, progress.rejected) == (200, 2)
    with Client(resolve_access(servers.namesrv)) as client:
        wait_until(lambda: client.pull_one(queue, client.address_of(queue), 0).min_offset == 20)
    assert survey(servers, "Latest", before).states[queue].lost == 0
    options = {"namesrv": servers.namesrv, "topic": "Latest"}
    assert (
        1
        < len(read(options))
        == len(read(options | {"startingOffsets": '{"Latest": {"broker-a": {"0": 1}}}'}))
        < 100
    )


def test_light_queue_gets_published_messages(servers):
    servers.do("create", topic="Devices", queues=1)
    properties = "KEYS\x01k\x02INNER_MULTI_DISPATCH\x01%LMQ%door\x02"
    assert publish(servers.namesrv, "Devices", properties, properties).published == 2
    wait_until(lambda: servers.do("end_offset", broker="broker-a", topic="Devices") == 2)
    assert servers.do("end_offset", broker="broker-a", topic="%LMQ%door") == 2


def test_size_limits(servers):
    servers.do("create", topic="Large", queues=1)
    short, long = "KEYS\x01k\x02", f"KEYS\x01k\x02own\x01{'x' * 32_740}\x02"
    progress = publish(servers.namesrv, "Large", short, long, short, short, body=b"m" * 60_000)
    assert (progress.published, progress.rejected, progress.failure) == (3, 1, None)
    assert len(servers.read("Large", at_least=3)) == 3


def test_broker_filters_by_tag(servers):
    servers.do("create", topic="Tagged", queues=1)
    publish(servers.namesrv, "Tagged", *["TAGS\x01other\x02"] * 2_000, body=b"other")
    servers.do(
        "send", topic="Tagged", messages=[{"body": tag, "tags": tag} for tag in ("Aa", "BB", "paid", "x")]
    )
    assert read({"namesrv": servers.namesrv, "topic": "Tagged", "tag": "paid || Aa"}) == ["Aa", "paid"]
    with Client(resolve_access(servers.namesrv)) as client:
        queue = RemoteQueue("Tagged", "broker-a", 0)
        connection = client.broker("broker-a", client.address_of(queue))
        client.start_pull(connection, queue, 1_990, 32, "paid")
        assert parse_records(client.finish_pull(connection, queue).records).queue_offset.tolist() == [2_002]


def test_proxy_checks_topic_types(servers, monkeypatch):
    servers.do("create", topic="DefaultHeartBeatSyncerTopic", queues=1)  # the proxy needs it
    servers.do("create", topic="Timed", queues=1, attributes={"message.type": "DELAY"})
    servers.do("create", topic="Hidden", queues=1)
    servers.do("start_proxy")
    progress = publish(servers.address("proxy"), "Timed", "", "")
    assert (progress.rejected, progress.failure.code) == (0, "ROCKETMQ_TOPIC_TYPE_MISMATCH")

    access = resolve_access(servers.address("proxy"))
    with Client(access) as client:
        rules = SendRules(access, {"Hidden": client.route("Hidden")}, skip_rejected=True)
    monkeypatch.setattr(errors, "PATIENCE_SECONDS", 0)
    servers.do("stop", broker="broker-a")
    try:
        progress = send_messages([OutgoingMessage("T", 0, 0, 0, "Hidden", 0, 0, 0, 0, 0, b"m", b"")], rules)[
            "T", 0
        ]
    finally:
        servers.do("start", broker="broker-a")
    assert (progress.rejected, progress.failure.is_transient) == (0, True)
