"""The recipe in docs/webhooks.md, read from the page, and the steps that its test and benchmarks/fairness.py share."""

import re
import shlex
import subprocess
import sys
import threading
import time
import tomllib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import reduce
from itertools import cycle

import psutil
from pyspark.sql import functions as F

from commitlake import Producer
from tests.paths import PROJECT
from tests.scenarios.webhook_api import BULK, DOWN, HEALTHY, LIMITED, SLOW

PAGE = (PROJECT / "docs" / "webhooks.md").read_text(encoding="utf-8")
FILES = dict(re.findall(r"(?ms)^```(?:python|toml)\n# (\S+)\n(.*?)^```$", PAGE))
TOPIC, GROUP = "changes", "webhooks"
RATE_PER_KEY = tomllib.loads(FILES["consumers.toml"])["groups"][GROUP]["max_rate_per_key"]


def command_of(job):
    """Return the page's only command of a job."""
    (command,) = re.findall(rf"(?m)^commitlake {job} .*$", PAGE)
    return command


CREATE = f"{command_of('create_store')}\n{command_of('topics')}\n"
SERVE, CANCEL = command_of("run_cycle"), command_of("cancel")

TRICKLE_PER_SECOND, URGENT_MESSAGES = 10, 10
PATIENCE_SECONDS = 180


def write_files(directory):
    for name, content in FILES.items():
        (directory / name).write_text(content, encoding="utf-8")


def arguments_of(command):
    """Return the arguments with which this Python runs a command of the recipe."""
    return [sys.executable, "-m", *shlex.split(command)]


class Service:
    """The recipe's service in a directory. Leaving the context kills it."""

    def __init__(self, directory, url, run, environment):
        self.log = directory / f"service-{run}.log"
        variables = {**environment, "WEBHOOK_URL": f"{url}/{run}", "no_proxy": "127.0.0.1"}
        with self.log.open("w") as output:
            self.process = subprocess.Popen(
                arguments_of(SERVE), cwd=directory, env=variables, stdout=output, stderr=output
            )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()

    def wait_until(self, condition, what, *, pause=0.2, patience=PATIENCE_SECONDS):
        """Raise TimeoutError if the condition stays false, or ChildProcessError if the service ends first."""
        deadline = time.monotonic() + patience
        while not condition():
            if self.process.poll() is not None:
                raise ChildProcessError(f"The service ended before {what}:\n{self.last_output()}")
            if time.monotonic() > deadline:
                raise TimeoutError(f"Waited {patience:.0f} s for {what}:\n{self.last_output()}")
            time.sleep(pause)

    def last_output(self):
        return self.log.read_text(errors="replace")[-4_000:]

    def kill(self):
        """Send SIGKILL to the service, its JVM and its listeners."""
        if self.process.poll() is None:
            root = psutil.Process(self.process.pid)
            for each in (root, *root.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    each.kill()
        self.process.wait()

    def stop(self):
        """Send SIGTERM, and return the exit status."""
        self.process.terminate()
        return self.process.wait(PATIENCE_SECONDS)


class Traffic:
    """Sends the tenants' messages, and remembers them.

    Attributes:
        counts: The number of messages per tenant.
        sent_at: By unique key, the `time.monotonic` just before each send through the inbox.
    """

    def __init__(self, store, inbox):
        self._store, self._producer = store, Producer(inbox)
        self.counts, self.sent_at = Counter(), {}

    def put_backlogs(self, sizes):
        """Store some tenants' messages in one put, tenant by tenant."""
        backlogs = (
            self._store.spark.range(size).selectExpr(
                f"concat('{tenant}-', id) AS unique_key",
                f"map('tenant', '{tenant}') AS properties",
                "to_json(struct(id, sha2(string(id), 256) AS digest)) AS body",
            )
            for tenant, size in sizes.items()
        )
        self._store.put_messages(reduce(lambda rows, more: rows.union(more), backlogs), topic=TOPIC)
        self.counts.update(sizes)

    def send_urgent(self):
        """Send some messages of the backlog's tenant with a priority, and return their unique keys."""
        return {*self._send([BULK] * URGENT_MESSAGES, priority=1)}

    @contextmanager
    def trickle(self):
        """Keep sending to each tenant in turn, except for the one with the large backlog."""
        stop = threading.Event()

        def send():
            due = time.monotonic()
            for tenant in cycle((*HEALTHY, DOWN, SLOW, LIMITED)):
                self._send([tenant])
                due += 1 / TRICKLE_PER_SECOND
                if stop.wait(due - time.monotonic()):
                    return

        with ThreadPoolExecutor() as pool:
            sending = pool.submit(send)
            try:
                yield
            finally:
                stop.set()
        sending.result()

    def _send(self, tenants, **more):
        began = time.monotonic()
        keys = self._producer.send_batch(
            {"topic": TOPIC, "body": "{}", "properties": {"tenant": tenant}, **more} for tenant in tenants
        )
        self.sent_at.update(dict.fromkeys(keys, began))
        self.counts.update(tenants)
        return keys


def has_repeated_backlog(api):
    """Return whether the second service has got past the backlog's calls that the first had not recorded.

    If they were cancelled before that, the view would differ from the API's record.
    """
    return len(api.delivered(BULK, run=2) - api.delivered(BULK, run=1)) > URGENT_MESSAGES + RATE_PER_KEY


def has_delivered_others(api, traffic):
    return len(api.delivered() - api.delivered(BULK)) >= traffic.counts.total() - traffic.counts[BULK]


def lag_of(store):
    return sum(row.lag for row in store.query("consumer-status", group=GROUP).rows.collect())


@dataclass(frozen=True)
class Account:
    """The messages' final states, once the group is idle.

    Attributes:
        states: The number of messages by tenant and state.
        consumed: The unique keys of the consumed messages.
        records: The log's records in the topic, its retries and its dead letters.
        repeats_within_a_run: The messages that one start of the service has delivered more than once.
    """

    states: dict[tuple[str, str], int]
    consumed: set[str]
    records: int
    lag: int = 0
    key_positions: int = 0
    repeats_within_a_run: int = 0

    @classmethod
    def expected(cls, api, traffic):
        """Every message was delivered, except for the cancelled rest of the large backlog."""
        called = len(api.delivered(BULK))
        states = {(tenant, "consumed"): count for tenant, count in traffic.counts.items()}
        states |= {(BULK, "consumed"): called, (BULK, "cancelled"): traffic.counts[BULK] - called}
        return cls(
            {key: count for key, count in states.items() if count}, api.delivered(), traffic.counts.total()
        )

    @classmethod
    def found(cls, api, store):
        rows = (
            store.message_states.where(f"topic = '{TOPIC}'")
            .groupBy(F.expr("properties['tenant']").alias("tenant"), "state")
            .agg(
                F.expr("count(*) AS messages"),
                F.expr("collect_list(IF(state = 'consumed', unique_key, NULL)) AS consumed"),
            )
            .collect()
        )
        deliveries = Counter((each.run, each.key) for each in api.calls(status=200))
        return cls(
            {(row.tenant, row.state): row.messages for row in rows},
            {key for row in rows for key in row.consumed},
            store.messages.where(f"topic IN ('{TOPIC}', '%RETRY%{GROUP}', '%DLQ%{GROUP}')").count(),
            lag_of(store),
            store.key_positions.count(),
            sum(count > 1 for count in deliveries.values()),
        )
