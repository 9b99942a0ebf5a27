"""The demo's source, read with commitlake's client. No Spark."""

import json
import signal
import socket
import sys
from collections import Counter
from subprocess import PIPE, Popen

import pytest

from commitlake.pipelines.brokers.broker_files.records import bodies
from commitlake.pipelines.brokers.recorded_shop import serve_shop
from commitlake.pipelines.brokers.remoting import client as codes
from commitlake.pipelines.brokers.remoting.access import host_and_port, resolve_access
from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.brokers.remoting.errors import RemotingError
from commitlake.pipelines.brokers.remoting.pulling import pull_range, queue_bounds
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue
from tests.conftest import run_job

QUEUE = RemoteQueue("%DLQ%shipping", "broker-a", 0)


@pytest.fixture(scope="module")
def address():
    with serve_shop() as served:
        yield served


@pytest.fixture
def client(address):
    with Client(resolve_access(address)) as opened:
        yield opened


def messages_of(client, topic):
    route = client.route(topic)
    ranges = [queue_bounds(client, queue, route.brokers["broker-a"]) for queue in route.read_queues]
    windows = [window for each in ranges for window in pull_range(client, each)]
    assert not any(window.lost for window in windows)
    return [body for window in windows for body in bodies(window.records).to_pylist()]


def test_every_recorded_message_is_served(client):
    counts = {topic: len(messages_of(client, topic)) for topic in client.topics()}
    assert counts.pop("Binlog") == 283
    assert (counts["OrderTopic"], counts["PaymentTopic"], sum(counts.values())) == (261, 83, 703)
    assert client.masterless_brokers() == {}
    assert client.find_route("Orders") is None


def test_change_feed_has_the_orders_of_the_topic(client):
    events = map(json.loads, messages_of(client, "OrderTopic"))
    changes = map(json.loads, messages_of(client, "Binlog"))
    rows = [row for change in changes if change["table"] == "orders" for row in change["data"] or ()]
    assert Counter((int(row["id"]), row["status"], float(row["amount"])) for row in rows) == Counter(
        (event["order_id"], event["status"], event["amount"]) for event in events
    )


@pytest.mark.parametrize(
    ("offset", "code", "next_offset"),
    [(0, codes.SUCCESS, 1), (1, codes.AT_END, 1), (5, codes.OFFSET_MOVED, 1), (-1, codes.OFFSET_MOVED, 0)],
)
def test_pull_reports_the_bounds(client, address, offset, code, next_offset):
    reply = client.pull_one(QUEUE, address, offset)
    assert (reply.code, reply.next_offset, reply.min_offset, reply.max_offset) == (code, next_offset, 0, 1)


def test_writes_are_refused(client, address):
    assert client.route(QUEUE.topic).write_queues == []
    with pytest.raises(RemotingError, match="read-only"):
        client.send(QUEUE, address, b"hello", "")
    with pytest.raises(RemotingError, match="read-only"):
        client.commit_offset(QUEUE, address, 1)
    assert len(messages_of(client, QUEUE.topic)) == 1


def test_server_survives_bad_requests(client, address):
    with socket.create_connection(host_and_port(address), 30) as browser:
        browser.sendall(b"GET / HT")
        assert browser.recv(1) == b""
    assert (
        client.broker("broker-a", address).request(codes.PULL, {"topic": "Binlog"}).code == codes.SYSTEM_ERROR
    )
    assert "Binlog" in client.topics()


@pytest.mark.parametrize("options", [["--serve"], []])
def test_port_in_use_is_reported_and_nothing_is_written(address, tmp_path, options):
    run = run_job(["demo", *options, "--dir", str(tmp_path), "--port", address.partition(":")[2]])
    assert run.result["error_code"] == "PORT_UNAVAILABLE"
    assert list(tmp_path.iterdir()) == []


def test_command_serves_until_it_is_stopped(tmp_path):
    command = [sys.executable, "-m", "commitlake", "demo", "--serve", "--port", "0"]
    with Popen(command, cwd=tmp_path, stdout=PIPE, stderr=PIPE, text=True) as server:
        try:
            assert "recording" in server.stderr.readline()
            words = server.stderr.readline().split()
            served = words[words.index("--namesrv") + 1]
            with Client(resolve_access(served)) as client:
                assert "OrderTopic" in client.topics()
        finally:
            server.send_signal(signal.SIGTERM)
        assert json.loads(server.stdout.read())["namesrv"] == served
    assert served.startswith("127.0.0.1:")
    assert (server.returncode, list(tmp_path.iterdir())) == (0, [])
