"""RocketMQ's own Java clients, 4.9.7 and 5.3.3, against the command `gateway` of the installed wheel."""

import os
import shutil
import signal
import subprocess
import time
from collections import defaultdict
from contextlib import closing, suppress
from pathlib import Path

import pytest

from commitlake.pipelines.brokers.gateway.protocol import (
    DENIED,
    ILLEGAL,
    UNSUPPORTED,
    parse_properties,
)
from commitlake.pipelines.brokers.remoting.access import Keys
from commitlake.pipelines.messaging.inbox.store_rules import TopicRule
from tests.brokers.gateway.java_producers import QUICK, java_producers
from tests.brokers.gateway.serving import KEYS, Client, GatewayProcess, publish, wait_until
from tests.brokers.remoting.real_cluster import make_certificate
from tests.messaging.inbox.drains import waiting_rows
from tests.prerequisites import needs_linux
from tests.stored import log_records

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("version", [4, 5])]

QUICK_CHECKS = {
    "transactionTimeOut": "200",
    "transactionCheckInterval": "500",
    "transactionCheckMax": "1000000",
}
OFTEN_CONNECTING = (*QUICK, "-Dheartbeat.ms=500")
# The client's own "No route info", without a broker's code.
NO_ROUTE = -1
STORED = """
    SELECT unique_key, tags, queue_id, sha2(body, 256) AS sha256, flag, keys, properties['note'] AS note, born_host
    FROM messages WHERE topic = 'T' ORDER BY physical_offset"""


def test_each_kind_of_send(version, installed, opened, inbox, tmp_path):
    store = opened(clockAheadMaxSec="0", **QUICK_CHECKS)
    store.drain(inbox)
    with (
        GatewayProcess(inbox, keys=KEYS, command=[installed.command]) as gateway,
        java_producers(version, tmp_path / "java", gateway.port) as java,
    ):
        java.do("kinds", topic="T")
        # Twice, because a listing can miss a file that is being renamed.
        wait_until(lambda: not any(any(inbox.glob("*.half")) for _ in range(2)))
        report = java.do("report")
        assert gateway.stop()["refused"] == 0
    sent = {each["key"]: each for each in report["sent"]}
    assert {each["kind"] for each in report["checked"]} >= {"committed by a check", "rolled back by a check"}
    assert all(each == sent[each["key"]] for each in report["checked"])
    assert ("recalled" in {each["kind"] for each in sent.values()}) == (version == 5)

    drained = store.drain(inbox)
    assert (drained.rejected, drained.quarantined, drained.has_more) == (0, 0, False)
    now_ms = time.time_ns() // 1_000_000
    assert [store.deliver(now_ms=now_ms + minutes * 60_000).delivered for minutes in (10, 61)] == [0, 4]
    rows = store.sql(STORED, decompress=True).rows.collect()
    expected = [each for each in sent.values() if not each["kind"].startswith(("rolled back", "recalled"))]
    assert sorted((row.unique_key, row.tags, row.queue_id, row.sha256) for row in rows) == sorted(
        (each["key"], each["kind"], each["queue"], each["sha256"]) for each in expected
    )
    assert {(row.flag, *row["keys"], row.note, row.born_host.partition(":")[0]) for row in rows} == {
        (-7, "order-1", "客户-2", 'a "line"\nand 😀', "127.0.0.1")
    }
    # The client itself can reorder its asynchronous and one-way sends.
    ordered = ("synchronous", "largest", "batch", "selected", "committed")
    assert [row.unique_key for row in rows if row.tags in ordered] == [
        each["key"] for each in expected if each["kind"] in ordered
    ]


def test_refusals_reach_the_application_over_tls(version, installed, inbox, tmp_path):
    certificate, key = make_certificate(tmp_path)
    publish(
        inbox,
        {"T": TopicRule(2, 2), "Other": TopicRule(2, 2), "Closed": TopicRule(2, 2, "it is read-only")},
        autoCreateTopicEnable="false",
        maxMessageSize=1_000,
    )
    verifying = {"enable": "true", "test.mode.enable": "false", "client.authServer": "true"}
    verifying["client.trustCertPath"] = certificate
    options = (*QUICK, *(f"-Dtls.{name}={value}" for name, value in verifying.items()))
    with GatewayProcess(
        inbox,
        "--tls-cert",
        certificate,
        "--tls-key",
        key,
        "--topic",
        "*,!Other",
        keys=KEYS,
        command=[installed.command],
    ) as gateway:
        with java_producers(version, tmp_path / "java", gateway.port, java_options=options) as java:
            cases = [("T", 1_000), ("T", 1_001), ("New", 100), ("Other", 100), ("Closed", 100)]
            replies = [java.do("send", topic=topic, bytes=size) for topic, size in cases]
            replies.append(java.do("pull", topic="T"))
        with java_producers(
            version, tmp_path / "java", gateway.port, Keys(KEYS.access_key, "wrong"), options
        ) as java:
            replies.append(java.do("send", topic="T", bytes=100))
        assert [reply["code"] for reply in replies] == [
            0,
            ILLEGAL,
            NO_ROUTE,
            NO_ROUTE,
            DENIED,
            UNSUPPORTED,
            DENIED,
        ], replies
        assert "No route info" in replies[2]["text"]
        assert "autoCreateTopicEnable" in gateway.log
        assert "it is read-only" in replies[4]["text"]
        assert gateway.stop()["messages"] == 1


def test_selector_sees_all_queues_of_a_topic_that_was_missing(version, installed, inbox, tmp_path):
    publish(inbox, autoCreateTopicEnable="false")
    with (
        GatewayProcess(inbox, keys=KEYS, command=[installed.command]) as gateway,
        java_producers(version, tmp_path / "java", gateway.port) as java,
    ):
        assert java.do("send", topic="T", bytes=100)["code"] != 0
        publish(inbox, {"T": TopicRule(8, 8)}, autoCreateTopicEnable="false")
        wait_until(lambda: java.do("send", topic="T", bytes=100)["code"] == 0)
    assert [row["queue_id"] for row in waiting_rows(inbox)] == [7]


def test_restarted_producer_is_asked_about_an_earlier_transaction(version, installed, inbox, tmp_path):
    publish(inbox, **QUICK_CHECKS)
    with GatewayProcess(inbox, keys=KEYS, command=[installed.command]) as gateway:
        with closing(Client(gateway.address, KEYS)) as crashed:
            crashed.begin(properties={"UNIQ_KEY": "K", "TAGS": "earlier"}, group="shop")
        with java_producers(version, tmp_path / "java", gateway.port, java_options=OFTEN_CONNECTING) as java:
            if version == 5:  # version 4 connects even while it is idle
                java.do("send", topic="T", bytes=100)
            assert wait_until(lambda: java.do("report")["checked"])[0]["key"] == "K"


def await_more(java, count=150):
    start = java.do("progress")["sent"]
    wait_until(lambda: java.do("progress")["sent"] > start + count)


def finish_load(java, inbox):
    """Stop sending, and wait until each local transaction's outcome has reached the gateway."""
    await_more(java)
    java.do("stop")
    report = java.do("report")

    def has_decided_half(path):
        with suppress(FileNotFoundError):
            return any(key.encode() in path.read_bytes() for key in report["outcomes"])
        return True  # a check has renamed it

    # Twice, because a listing can miss a file that is being renamed. A half message whose reply was lost stays open.
    wait_until(lambda: not any(any(map(has_decided_half, inbox.glob("*.half"))) for _ in range(2)))
    return report


def assert_acknowledged_are_stored(report, store, inbox):
    while (drained := store.drain(inbox)).has_more:
        pass
    assert (drained.rejected, (inbox / "_quarantine").exists()) == (0, False)
    stored = defaultdict(set)
    for row in log_records(store):
        stored[parse_properties(row.properties)["UNIQ_KEY"]].add(row.topic)
    rolled_back = {key for key, commits in report["outcomes"].items() if not commits}
    assert [
        each for each in report["sent"] if each["key"] not in rolled_back and stored[each["key"]] != {"T"}
    ] == []
    assert rolled_back
    assert not any(stored[key] for key in rolled_back)


@pytest.mark.parametrize("failure", ["kill", pytest.param("power cut", marks=needs_linux)])
def test_no_acknowledged_message_is_lost(version, failure, installed, opened, inbox, tmp_path):
    store = opened(**QUICK_CHECKS)
    store.drain(inbox)
    command = (
        [installed.command]
        if failure == "kill"
        else [installed.python, Path(__file__).with_name("power_cut.py")]
    )
    options = (*OFTEN_CONNECTING, "-Dtimeout.ms=2000")  # version 4 notices a lost reply only by its timeout
    with (
        GatewayProcess(inbox, keys=KEYS, command=command) as gateway,
        java_producers(version, tmp_path / "java", gateway.port, java_options=options) as java,
    ):
        java.do("load", topic="T", threads=8)
        for _ in range(5):
            await_more(java)
            gateway.process.send_signal(signal.SIGKILL if failure == "kill" else signal.SIGUSR1)
            gateway.process.communicate()
            gateway.start()
        report = finish_load(java, inbox)
        gateway.stop()
    assert_acknowledged_are_stored(report, store, inbox)


@needs_linux
def test_full_disk_refuses_sends_until_there_is_room(version, installed, opened, inbox, tmp_path):
    # The inbox is a small file system that only the gateway's process has mounted.
    mounting = ("unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=64m inbox "$0" && exec "$@"', inbox)
    if not shutil.which("unshare") or subprocess.run([*mounting, "true"], capture_output=True).returncode:
        pytest.skip("needs user namespaces, to mount a small file system")
    with (
        GatewayProcess(inbox, keys=KEYS, command=(*mounting, installed.command)) as gateway,
        java_producers(version, tmp_path / "java", gateway.port, java_options=OFTEN_CONNECTING) as java,
    ):
        mounted = Path(f"/proc/{gateway.process.pid}/root{inbox}")
        publish(mounted, **QUICK_CHECKS)
        wait_until(lambda: java.do("send", topic="T", bytes=100)["code"] == 0)
        java.do("load", topic="T", threads=8)
        await_more(java)
        with (mounted / "_ballast").open("wb", buffering=0) as ballast, suppress(OSError):
            while ballast.write(bytes(1024**2)):
                pass
        wait_until(lambda: java.do("progress")["failures"].get("14", 0) > 20)
        os.unlink(mounted / "_ballast")
        report = finish_load(java, mounted)
        assert java.do("progress")["failures"].keys() == {"14"}
        for path in mounted.glob("*.jsonl"):
            shutil.copy2(path, inbox)
        gateway.stop()
    assert_acknowledged_are_stored(report, opened(), inbox)
