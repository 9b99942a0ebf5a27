"""Random histories of an inbox with transactions, a gateway, kills and failovers, compared with a plain model."""

import itertools
import shutil
import subprocess
import sys
from contextlib import closing, suppress
from dataclasses import dataclass, field
from random import Random

import pytest

from commitlake import Producer, TransactionState
from commitlake.pipelines.brokers.gateway.protocol import OK, SEND_BATCH
from commitlake.pipelines.messaging.inbox.batch import ClaimedBatch
from commitlake.pipelines.messaging.inbox.kept import KeptBatches
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, PLAIN, ROLLED_BACK
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC
from tests.brokers.gateway.serving import Client, GatewayProcess, batch_of, send_fields, wait_until
from tests.harness import HALF, START_MS
from tests.messaging.inbox.drains import left_in
from tests.soak.crashes import JobAborted, around_commits
from tests.stored import log_records

# The gateway discards a transaction at its second UNKNOWN answer.
SETTINGS = {"brokerRole": "SYNC_MASTER", "inSyncReplicas": "2", "clockAheadMaxSec": "0"}
SETTINGS |= {"transactionCheckMax": "1", "transactionCheckInterval": "1"}
STEPS = ("send", "begin", "begin", "end", "end", "drain", "killed drain", "check", "replicate", "failover")
GATEWAY_STEPS = ("remote send", "remote begin", "remote end", "remote end", "restart")
ENDS = ("COMMIT", "ROLLBACK", "UNKNOWN", "death after the booking", "death before the booking")
REMOTE_ENDS = ("commit", "rollback", "discard")
SENDER = """
import sys, commitlake

def execute(_):
    print(flush=True)
    return commitlake.TransactionState[input()]

commitlake.Producer(sys.argv[1]).send_in_transaction(
    "T", sys.argv[2], local_transaction=execute, producer_group="g", unique_key="reused", now_ms=int(sys.argv[3])
)
"""


@dataclass
class Model:
    """`waiting` and `log` have (kind, body). The inbox has `sent`, `half` and `discarded`; a check adds its answer."""

    booked: set[str] = field(default_factory=set)
    waiting: list[tuple[str, str]] = field(default_factory=list)
    log: list[tuple[str, str]] = field(default_factory=list)
    replicated: int = 0

    def bodies(self, *kinds):
        return [body for kind, body in self.log if kind in kinds]

    def drain(self):
        self.log, self.waiting = self.log + self.waiting, []

    def check(self):
        ended = self.bodies("commit", "rollback")
        open_halves = [body for body in self.bodies("half") if body not in ended]
        self.log += [("commit" if body in self.booked else "rollback", body) for body in open_halves]

    def fail_over(self):
        lost = [entry for entry in self.log[self.replicated :] if entry[0] in ("sent", "half", "discarded")]
        self.log, self.waiting = self.log[: self.replicated], lost + self.waiting


class History:
    def __init__(self, opened, inbox, chance, gateway):
        self.opened, self.inbox, self.chance, self.gateway = opened, inbox, chance, gateway
        self.remote, self.remote_ends = {}, itertools.cycle(chance.sample(REMOTE_ENDS, len(REMOTE_ENDS)))
        self.model, self.master, self.running, self.now_ms = Model(), opened(**SETTINGS), {}, START_MS
        self.ends = itertools.cycle(chance.sample(ENDS, len(ENDS)))
        self.add_slave()
        self.drain()  # publishes the settings

    def take(self, step):
        self.now_ms += 60_000
        getattr(self, step.replace(" ", "_"))()
        records = [(row.topic, bytes(row.body).decode()) for row in log_records(self.master)]
        delivered, sent = [body for topic, body in records if topic == "T"], self.model.bodies("sent")
        assert sorted(delivered) == sorted(self.model.bodies("sent", "commit"))
        assert [body for body in delivered if body in sent] == sent
        assert {body for topic, body in records if topic == HALF} == set(self.model.bodies("half"))
        assert [body for topic, body in records if topic == DISCARD_TOPIC] == self.model.bodies("discarded")

    def add_slave(self):
        self.slave = self.opened(brokerRole="SLAVE", brokerId="1")
        self.replicate()

    def send(self):
        Producer(self.inbox).send("T", body := str(self.now_ms), now_ms=self.now_ms)
        self.model.booked.add(body)
        self.model.waiting.append(("sent", body))

    def begin(self):
        command = [sys.executable, "-c", SENDER, self.inbox, body := str(self.now_ms), body]
        self.running[body] = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert self.running[body].stdout.readline() == "\n"

    def end(self):
        if not self.running:
            self.begin()
        body, end = self.chance.choice(sorted(self.running)), next(self.ends)
        sender = self.running.pop(body)
        if end.startswith("death"):
            sender.kill()
        sender.communicate(end)
        if end in ("COMMIT", "UNKNOWN", "death after the booking"):
            self.model.booked.add(body)
        if end != "ROLLBACK":
            self.model.waiting.append(("sent" if end == "COMMIT" else "half", body))

    def connect(self):
        return closing(Client(self.gateway.address))

    def remote_send(self):
        bodies = [f"{self.now_ms}.{number}" for number in range(2)]
        with self.connect() as client:
            batch = batch_of(*((body.encode(), {}) for body in bodies))
            assert client.request(SEND_BATCH, send_fields(), batch).code == OK
        self.model.booked.update(bodies)
        self.model.waiting += [("sent", body) for body in bodies]

    def remote_begin(self):
        with self.connect() as client:
            body = f"remote {self.now_ms}"
            self.remote[body] = client.begin(body.encode(), {"CHECK_IMMUNITY_TIME_IN_SECONDS": "1000000"})

    def remote_end(self):
        """After the first outcome, the gateway may be killed, and then it gets both outcomes again."""
        end = next(self.remote_ends)
        if end == "discard":
            body = f"discarded {self.now_ms}"
            with self.connect() as client:
                transaction = client.begin(body.encode(), {"CHECK_IMMUNITY_TIME_IN_SECONDS": "0"})
                for _ in range(2):
                    client.checked()
                    client.checks.clear()
                    wait_until(lambda: client.checked().count(transaction) > 1)  # silence uses up nothing
                    assert client.answer(transaction, PLAIN).code == OK
            self.model.waiting.append(("discarded", body))
        else:
            if not self.remote:
                self.remote_begin()
            transaction = self.remote.pop(body := self.chance.choice(sorted(self.remote)))
            with self.connect() as client:
                client.end(transaction, COMMITTED if end == "commit" else ROLLED_BACK)
        if end == "commit":
            self.model.booked.add(body)
            self.model.waiting.append(("sent", body))
        if self.chance.random() < 0.5:
            self.restart()
        with self.connect() as client:
            client.end(transaction, COMMITTED)
            client.end(transaction, ROLLED_BACK)

    def restart(self):
        self.gateway.kill()
        self.gateway.start()

    def drain(self):
        self.master.drain(self.inbox, now_ms=self.now_ms)
        self.model.drain()

    def killed_drain(self):
        remaining = itertools.count(self.chance.randrange(6), -1)

        def kill_when_due():
            if next(remaining) <= 0:
                raise JobAborted

        with (
            around_commits(kill_when_due, (ClaimedBatch, "record"), (KeptBatches, "keep")),
            suppress(JobAborted),
        ):
            self.master.drain(self.inbox, now_ms=self.now_ms)
        if self.chance.random() < 0.5:
            self.promote()
            self.drain()
            self.add_slave()
        else:
            self.drain()

    def check(self):
        booked = frozenset(self.model.booked)

        def look_up(message):
            return TransactionState.COMMIT if message.body.decode() in booked else TransactionState.ROLLBACK

        self.master.check_transactions(checker={"g": look_up}, now_ms=self.now_ms)
        self.model.check()

    def replicate(self):
        self.slave.replicate(master=self.master.uri, now_ms=self.now_ms)
        self.model.replicated = len(self.model.log)

    def promote(self):
        shutil.rmtree(self.master.uri)
        self.master = self.slave
        self.master.promote(accept_loss=True, now_ms=self.now_ms)
        self.model.fail_over()

    def failover(self):
        self.promote()
        self.add_slave()


@pytest.fixture
def gateway(inbox):
    with GatewayProcess(inbox) as started:
        yield started


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_topic_gets_exactly_the_booked_messages(opened, inbox, gateway, seed):
    chance = Random(seed)
    history, steps = History(opened, inbox, chance, gateway), STEPS * 3 + GATEWAY_STEPS * 2
    try:
        for step in chance.sample(steps, len(steps)):
            print(step, flush=True)
            history.take(step)
        while history.remote:
            history.take("remote end")
        for step in (*["end"] * len(history.running), "drain", "check", "replicate", "drain"):
            history.take(step)
    finally:
        for sender in history.running.values():
            sender.kill()
            sender.communicate()
    assert sorted(history.model.bodies("sent", "commit")) == sorted(history.model.booked)
    assert left_in(inbox) == []
