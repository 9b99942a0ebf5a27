"""A group `g` whose listener notes its calls. A body such as `a3` is a message of the tenant `a`."""

import uuid

from tests.harness import START_MS
from tests.messaging.consume.instances import RunningInstances

HOLD_MS = 120_000
LATER_MS = START_MS + HOLD_MS
LISTENERS = """
import os, time
from pathlib import Path
from commitlake import ConsumeStatus, RetryLater

HERE = Path({directory!r})

def applies(what, body):
    return (HERE / f"{{what}}-{{body}}").exists() or (HERE / f"{{what}}-{{body[0]}}").exists()

def listen(message):
    body = message.body.decode()
    with open(HERE / "calls", "a") as calls:
        calls.write(f"{{body}} {{time.time()}}\\n")
    while applies("slow", body):
        time.sleep(0.01)
    if applies("busy", body):
        raise RetryLater("2m") from OSError("down")
    if applies("brief", body):
        raise RetryLater("1ms")
    if applies("crash", body):
        os._exit(7)
    return ConsumeStatus.RECONSUME_LATER if applies("fail", body) else ConsumeStatus.CONSUME_SUCCESS

def listen_to_list(messages, context):
    assert len({{each.properties.get("tenant") for each in messages}}) == 1
    for index, message in enumerate(messages):
        listen(message)
        context.ack_index = index
    return ConsumeStatus.CONSUME_SUCCESS
"""


def bodies(tenant, count, first=0):
    return [f"{tenant}{number}" for number in range(first, first + count)]


class Tenants(RunningInstances):
    def __init__(self, store, directory, monkeypatch):
        super().__init__(store, monkeypatch)
        self.directory, self.module = directory, f"listeners_{uuid.uuid4().hex}"
        (directory / f"{self.module}.py").write_text(LISTENERS.format(directory=str(directory)))
        monkeypatch.syspath_prepend(directory)

    def put(self, bodies, now_ms=START_MS, **columns):
        """A body's last digit is its tag, and the tenant `_` stands for none. A column may be a function of the body."""
        rows = [
            {
                "topic": "T",
                "body": body,
                "tags": body[-1],
                "properties": {"tenant" if body[0] != "_" else "x": body[0]},
            }
            | {name: value(body) if callable(value) else value for name, value in columns.items()}
            for body in bodies
        ]
        self.store.run_cycle(self.store.spark.createDataFrame(rows), now_ms=now_ms, maintain=False)

    def set(self, **behaviours):
        """Make some tenants or bodies `busy`, `brief`ly busy, `slow`, `fail` or `crash`, and all others succeed."""
        wanted = {f"{what}-{name}" for what, names in behaviours.items() for name in names.split()}
        for file in self.directory.glob("*-*"):
            if file.name not in wanted:
                file.unlink()
        for name in wanted:
            (self.directory / name).touch()

    def timed_calls(self):
        (file := self.directory / "calls").touch()
        return [(body, float(at)) for body, at in map(str.split, file.read_text().split("\n")[:-1])]

    def calls(self):
        """Return the bodies of the new calls."""
        calls = [body for body, _ in self.timed_calls()]
        (self.directory / "calls").unlink()
        return calls

    def begin(self, now_ms=START_MS, listener="listen", **options):
        return self.start(f"{self.module}:{listener}", now_ms=now_ms, **{"fair_by": "tenant", **options})

    def run(self, delivery, now_ms=START_MS, listener="listen", **options):
        if delivery == "tasks":
            options = {"fair_by": "tenant", "listener": f"{self.module}:{listener}", **options}
            return self.store.consume(group="g", topic="T", now_ms=now_ms, **options)
        instance = self.begin(now_ms, listener, **options)
        assert not instance.consumer.delivery.needs_slot
        return instance.poll().followed_by(instance.stop())

    def lag(self):
        return sum(row.lag for row in self.store.query("consumer-status", group="g").rows.collect())
