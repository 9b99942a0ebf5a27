"""RocketMQ's Java, Go and Python clients against the command `gateway` of the installed wheel, with signatures.

test_java_clients.py has Java's kinds of send.
"""

import base64
import platform
import sys
import time

import pytest

from commitlake.pipelines.brokers.gateway.protocol import parse_properties
from commitlake.pipelines.messaging.inbox.writing import row_of
from commitlake.pipelines.storage.rocketmq.limits import DISCARDED_BY
from tests.brokers.gateway.java_producers import java_producers
from tests.brokers.gateway.other_producers import other_producers
from tests.brokers.gateway.serving import KEYS, GatewayProcess, publish, wait_until
from tests.messaging.inbox.drains import waiting_rows

pytestmark = pytest.mark.slow

PYTHON = pytest.param(
    "python",
    marks=pytest.mark.skipif(
        (sys.platform, platform.machine()) != ("linux", "x86_64"),
        reason="its wheel is for x86-64, and needs Linux",
    ),
)
STORED = """
    SELECT tags, sha2(body, 256) AS sha256, queue_id, keys, properties['note'] AS note, properties['cut'] AS cut
    FROM messages WHERE topic = 'T' ORDER BY physical_offset"""


def producers(client, directory, port):
    if client.startswith("java"):
        return java_producers(int(client[-1]), directory, port)
    return other_producers(client, directory, port)


@pytest.mark.parametrize("client", ["go", PYTHON])
def test_each_kind_of_send(client, installed, opened, inbox, tmp_path):
    store = opened(clockAheadMaxSec="0")
    store.drain(inbox)
    with (
        GatewayProcess(inbox, keys=KEYS, command=[installed.command]) as gateway,
        producers(client, tmp_path / "client", gateway.port) as sender,
    ):
        sent = sender.do("kinds", topic="T")["sent"]
        result = gateway.stop()
        assert (result["messages"], result["refused"]) == (len(sent), 0), gateway.log
    drained = store.drain(inbox)
    assert (drained.rejected, drained.quarantined, drained.has_more) == (0, 0, False)
    now_ms = time.time_ns() // 1_000_000
    assert [store.deliver(now_ms=now_ms + minutes * 60_000).delivered for minutes in (10, 61)] == [0, 2]
    rows = store.sql(STORED, decompress=True).rows.collect()
    assert sorted((row.tags, row.sha256) for row in rows) == sorted(
        (each["kind"], each["sha256"]) for each in sent
    )
    assert {(*row["keys"], row.note) for row in rows} == {("order-1", "客户-2", 'a "line"\nand 😀')}
    assert {(each["sha256"], each["queue"]) for each in sent if "queue" in each} <= {
        (row.sha256, row.queue_id) for row in rows
    }
    assert [row.cut for row in rows if row.cut] == ["订\ufffd"] * (client == "go")
    selected = [row.queue_id for row in rows if row.tags == "selected"]
    assert selected[:5] == selected[5:]
    ordered = ("synchronous", "compressed", "batch", "selected")
    assert [row.sha256 for row in rows if row.tags in ordered] == [
        each["sha256"] for each in sent if each["kind"] in ordered
    ]


def open_bodies(inbox):
    """List the open transactions twice, because a listing can miss a file that is being renamed."""
    while True:
        try:
            bodies = {
                row_of(path.read_bytes())["body"].decode() for _ in range(2) for path in inbox.glob("*.half")
            }
        except FileNotFoundError:
            continue
        return bodies - {"ping"}


def ended(inbox):
    """Return the bodies that the store would deliver, and those that it would discard."""
    bodies = {False: [], True: []}
    for row in waiting_rows(inbox):
        is_discarded = DISCARDED_BY in parse_properties(row["properties_raw"])
        bodies[is_discarded].append(base64.b64decode(row["body_base64"]).decode())
    return sorted(bodies[False]), bodies[True]


@pytest.mark.parametrize("client", ["java 4", "java 5", "go", PYTHON])
def test_each_outcome_of_a_transaction_across_kills(client, installed, inbox, tmp_path):
    """No check is due until the second part, and the checker contradicts each outcome that the sender reports."""
    publish(inbox, transactionTimeOut=10**9)
    with GatewayProcess(inbox, keys=KEYS, command=[installed.command]) as gateway:
        with producers(client, tmp_path / "client", gateway.port) as sender:

            def transact(body, local, check, **options):
                return sender.do("transact", topic="T", body=body, local=local, check=check, **options)

            def reconnect():
                """An end request is one-way, so it would be lost on a connection whose end is not noticed yet."""
                wait_until(lambda: "failure" not in transact("ping", "ROLLBACK", "ROLLBACK"))

            reconnect()
            results = []
            for local, check in [("COMMIT", "ROLLBACK"), ("ROLLBACK", "COMMIT")]:
                results.append(transact(f"{local} at once", local, check))
                wait_until(lambda: f"{local} at once" not in open_bodies(inbox))  # noqa: B023

                assert transact(f"{local} after a kill", local, check, pause=True) == {"paused": True}
                gateway.kill()
                gateway.start()
                reconnect()
                results.append(sender.do("resume"))
                wait_until(lambda: f"{local} after a kill" not in open_bodies(inbox))  # noqa: B023
                assert "warning" not in gateway.log

                assert transact(f"{local} during a kill", local, local, pause=True) == {"paused": True}
                gateway.kill()
                sender.do("resume")
                gateway.start()
                reconnect()
            results += [
                transact(f"{check} by a check", "UNKNOWN", check)
                for check in ("COMMIT", "ROLLBACK", "UNKNOWN")
            ]
        offsets = [each["offset"] for each in results]
        assert offsets == sorted(set(offsets))
        assert offsets[0] >= 0
        assert all(each["transaction_id"] == each["key"] for each in results if "transaction_id" in each)
        assert {"COMMIT by a check", "ROLLBACK by a check", "UNKNOWN by a check"} <= open_bodies(inbox)

        # A new process of the same group is asked.
        with producers(client, tmp_path / "client", gateway.port) as sender:
            reconnect()
            publish(inbox, transactionTimeOut=1, transactionCheckInterval=200, transactionCheckMax=2)
            wait_until(lambda: not open_bodies(inbox))
            assert gateway.stop()["refused"] == 0, gateway.log
    committed = [f"COMMIT {when}" for when in ("after a kill", "at once", "by a check", "during a kill")]
    assert ended(inbox) == (committed, ["UNKNOWN by a check"])


@pytest.mark.parametrize("version", [4, 5])
def test_exception_of_javas_checker_uses_up_no_check(version, installed, inbox, tmp_path):
    publish(inbox, transactionTimeOut=1, transactionCheckInterval=1, transactionCheckMax=0)
    with (
        GatewayProcess(inbox, keys=KEYS, command=[installed.command]) as gateway,
        java_producers(version, tmp_path / "java", gateway.port) as java,
    ):
        java.do("transact", topic="T", body="paid", local="UNKNOWN", check="COMMIT after three exceptions")
        wait_until(lambda: not open_bodies(inbox))
    assert ended(inbox) == (["paid"], [])
