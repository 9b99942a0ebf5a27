"""A shop on the queue service: how late its messages are, what the service costs, and whether every message arrives.

    .venv/bin/python benchmarks/shop.py [--ways service,streaming] [--loads 20x3,20x10,200x3,2000x3] [--seconds 300]

A load is RATExGROUPS. Every tenth order is delayed by five seconds. The group `shipping` is orderly, `billing` fails once on
every fiftieth order, `audit` reads one tag, and any further group reads everything. Above 200 messages a second, the orders
are sent with `send_batch`. The way `streaming` is the baseline in shop_streaming.py, of which only the delay of plain
messages and the costs are comparable. The figures leave out the first `--warm-up` seconds, so run this on an idle machine.

With `--unique`, the orders are a unique topic. `--stored` first puts that many messages into another topic.

With `--kills`, the service is killed that often and restarted, and `--standby` adds a second instance once the first works.
With `--restarts`, it gets SIGTERM and ten seconds later SIGKILL, as a container does. The benchmark fails if the service
loses a message, delivers one early or reorders a customer's orders, or if it repeats a call although it had no `--kills`.
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

import psutil

from commitlake import Producer
from commitlake.pipelines.engine.runtime.profiles import LOCAL_PROFILE

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

from benchmarks.figures import keep  # noqa: E402
from tests.s3.server import FaultProxy, minio  # noqa: E402

DELAY_SECONDS, CUSTOMERS, PATIENCE_SECONDS = 5, 37, 300
# The time between a container's SIGTERM and its SIGKILL.
GRACE_SECONDS = 10
MAX_SINGLE_SENDS, BATCHES_PER_SECOND = 200, 20
GROUP_OPTIONS = {"shipping": "orderly = true", "billing": "", "audit": 'filter = "paid"'}
FILL = """
import sys
sys.path.append({project!r})
from benchmarks.unique_put import fill
fill({store!r}, "history", {count})
"""
LISTENER = """
import json, os, time
from commitlake import ConsumeStatus

def listen(message, context):
    order = json.loads(message.body)["order"]
    is_refused = context.group == "billing" and order % 50 == 7 and message.reconsume_times == 0
    calls = os.open({calls!r}, os.O_WRONLY | os.O_APPEND)
    os.write(calls, f"{{context.group}} {{order}} {{time.time()}} {{is_refused:d}}\\n".encode())
    os.close(calls)
    if is_refused:
        raise ConnectionError("the payment provider did not answer")
    return ConsumeStatus.CONSUME_SUCCESS
"""


@dataclass(frozen=True)
class Call:
    group: str
    order: int
    time: float
    has_failed: bool


def is_delayed(order: int) -> bool:
    return order % 10 == 3


def is_paid(order: int) -> bool:
    return order % 2 == 1


class Shop:
    """The shop's files in the directory `work`, and the processes that serve it. `root` is the URI of an HDFS.

    `program` has the arguments with which Python starts the service's command line.
    """

    def __init__(
        self,
        work: Path,
        way: str,
        groups: int,
        asked: argparse.Namespace,
        s3: FaultProxy | None,
        root: str | None = None,
        program: Sequence[str] = ("-m", "commitlake"),
    ) -> None:
        self._work, self._s3, self.variables = work, s3, dict(os.environ)
        self._python, self._producer = str(asked.python), Producer(work / "inbox")
        self.store = f"{root or work}/store" if s3 is None else f"s3a://{s3.new_bucket()}/store"
        if s3 is not None:
            self.variables["COMMITLAKE_SPARK_CONF"] = str(
                s3.write_profile(work / "minio.conf", LOCAL_PROFILE)
            )
        self.groups = [*GROUP_OPTIONS, *(f"group{number}" for number in range(len(GROUP_OPTIONS), groups))]
        self.sent_at: list[float] = []
        self.keeps_sending = False
        self.instances: list[subprocess.Popen[bytes]] = []
        (work / "calls").touch()
        (work / "shop_listener.py").write_text(LISTENER.format(calls=str(work / "calls")))
        table = '[groups.{}]\ntopic = "orders"\nlistener = "shop_listener:listen"\n{}\n'
        (work / "consumers.toml").write_text(
            "".join(table.format(group, GROUP_OPTIONS.get(group, "")) for group in self.groups)
        )
        if way == "streaming":
            self._command = [asked.python, str(PROJECT / "benchmarks" / "shop_streaming.py"), self.store]
            return
        self._command = [asked.python, *program, "run_cycle", "--store", self.store]
        self._command += ["--every", str(asked.every), "--consumers", "consumers.toml", "--inbox", "inbox"]
        self.run_job("create_store")

    def run_job(self, name: str, *arguments: str) -> None:
        self.run_python("-m", "commitlake", name, "--store", self.store, *arguments)

    def run_python(self, *words: str) -> None:
        if self.start_python(*words).wait():
            raise SystemExit(self.last_output())

    def start_python(self, *words: str) -> subprocess.Popen[bytes]:
        return self._open([self._python, *words])

    def start_instance(self) -> None:
        self.instances.append(self._open(self._command))

    def kill_oldest_instance(self) -> None:
        instance = self.instances.pop(0)
        for process in _family(instance.pid) if instance.poll() is None else ():
            with suppress(psutil.NoSuchProcess):
                process.kill()
        instance.wait()

    def restart(self) -> float:
        """Replace the oldest instance as a container runtime does. Return the seconds that it took to stop."""
        began = time.time()
        self.instances[0].terminate()
        with suppress(subprocess.TimeoutExpired):
            if self.instances[0].wait(GRACE_SECONDS):
                raise SystemExit(f"the service has failed to stop:\n{self.last_output()}")
        seconds = time.time() - began
        self.kill_oldest_instance()
        self.start_instance()
        return seconds

    def stop(self) -> None:
        for instance in self.instances:
            instance.terminate()
        if {instance.wait(PATIENCE_SECONDS) for instance in self.instances} != {0}:
            raise SystemExit(f"the service has failed:\n{self.last_output()}")
        self.instances = []

    def last_output(self) -> str:
        return (self._work / "log").read_text()[-4_000:]

    def send_orders(self, rate: float, seconds: float) -> None:
        producer, began = self._producer, time.time()
        size = 1 if rate <= MAX_SINGLE_SENDS else round(rate / BATCHES_PER_SECOND)
        for sent in count(0, size):
            if sent >= int(rate * seconds) and not self.keeps_sending:
                return
            time.sleep(max(0, began + sent / rate - time.time()))
            orders = [_order(len(self.sent_at) + number) for number in range(size)]
            self.sent_at += [time.time()] * size
            producer.send_batch(orders) if size > 1 else producer.send(**orders[0])

    def calls(self) -> list[Call]:
        lines = map(str.split, (self._work / "calls").read_text().split("\n")[:-1])
        return [Call(group, int(order), float(at), failed == "1") for group, order, at, failed in lines]

    def unconsumed(self) -> int:
        expected = len(self.sent_at) * (len(self.groups) - 1) + sum(map(is_paid, range(len(self.sent_at))))
        return expected - len({(call.group, call.order) for call in self.calls() if not call.has_failed})

    def usage(self) -> Counter[str]:
        """Return the totals so far: the instances' CPU time and memory, and the store's files, space and requests."""
        used: Any = Counter({"seconds": time.time()})
        for process in (each for instance in self.instances for each in _family(instance.pid)):
            with suppress(psutil.NoSuchProcess):
                used["CPU seconds"] += sum(process.cpu_times()[:4])
                used["memory"] += process.memory_info().rss / 1e6
        for directory, _, names in os.walk(self.store):
            for name in names:
                with suppress(FileNotFoundError):
                    used["MB of disk"] += os.stat(f"{directory}/{name}").st_blocks * 512 / 1e6
                    used["new files"] += 1
        used["S3 requests"] = 0 if self._s3 is None else len(self._s3.requests)
        return Counter(used)

    def _open(self, words: Sequence[str]) -> subprocess.Popen[bytes]:
        with (self._work / "log").open("a") as log:
            return subprocess.Popen(words, cwd=self._work, env=self.variables, stdout=log, stderr=log)


def _order(number: int) -> dict[str, Any]:
    return {
        "topic": "orders",
        "body": json.dumps({"order": number, "note": random.randbytes(100).hex()}),
        "tags": "paid" if is_paid(number) else "new",
        "keys": f"order-{number}",
        "sharding_key": f"customer-{number % CUSTOMERS}",
        **({"delay": f"{DELAY_SECONDS}s"} if is_delayed(number) else {}),
    }


def _family(pid: int) -> list[psutil.Process]:
    with suppress(psutil.NoSuchProcess):
        return [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]
    return []


def first_calls(calls: Sequence[Call]) -> list[Call]:
    """Return each group's first call for each order, in the order of the calls."""
    firsts: dict[tuple[str, int], Call] = {}
    for call in calls:
        firsts.setdefault((call.group, call.order), call)
    return list(firsts.values())


def count_reordered(calls: Sequence[Call]) -> int:
    """Count the undelayed orders that `shipping` first saw after a later one of the same customer."""
    latest, reordered = dict[int, int](), 0
    for call in first_calls(calls):
        if call.group == "shipping" and not is_delayed(call.order):
            reordered += call.order < latest.get(call.order % CUSTOMERS, -1)
            latest[call.order % CUSTOMERS] = call.order
    return reordered


def _wait_for_all_groups(shop: Shop, since: float) -> None:
    while {call.group for call in shop.calls() if call.time > since} != set(shop.groups):
        if time.time() > since + PATIENCE_SECONDS:
            raise SystemExit(f"the service has stopped calling:\n{shop.last_output()}")
        time.sleep(0.5)


def _kill_and_restart(shop: Shop, with_standby: bool) -> float:
    """Return the seconds from a kill until every group has been called again."""
    shop.kill_oldest_instance()
    killed_at = time.time()
    if not with_standby:
        shop.start_instance()
    _wait_for_all_groups(shop, killed_at)
    if with_standby:
        shop.start_instance()
    return time.time() - killed_at


def measure(way: str, rate: float, groups: int, asked: argparse.Namespace) -> dict[str, float]:
    """Run the shop, print its figures and return them."""
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as work, ExitStack() as stack:
        s3 = stack.enter_context(minio(Path(work))) if asked.s3 else None
        shop, pauses, stops = Shop(Path(work), way, groups, asked, s3), [], []
        if way == "service" and asked.stored:
            shop.run_python("-c", FILL.format(project=str(PROJECT), store=shop.store, count=asked.stored))
        if way == "service" and asked.unique:
            shop.run_job("topics", "create", "orders", "--queues", "4", "--unique-for", "30d")
        sending = threading.Thread(target=shop.send_orders, args=(rate, asked.seconds), daemon=True)
        try:
            shop.keeps_sending = True  # until the last restart, even beyond `--seconds`
            sending.start()
            began = time.time()
            shop.start_instance()
            if asked.standby:
                _wait_for_all_groups(shop, began)
                shop.start_instance()
            time.sleep(max(began + asked.warm_up - time.time(), 0))
            before = shop.usage()
            for _ in range(asked.kills):
                time.sleep(random.uniform(0, 15))
                pauses.append(_kill_and_restart(shop, asked.standby))
            for _ in range(asked.restarts):
                time.sleep(random.uniform(0, 15))
                stops.append(shop.restart())
                _wait_for_all_groups(shop, time.time())
            shop.keeps_sending = False
            sending.join()
            after, deadline = shop.usage(), time.time() + PATIENCE_SECONDS
            while (lost := shop.unconsumed()) and time.time() < deadline and shop.instances[0].poll() is None:
                time.sleep(2)
            shop.stop()
        finally:
            shop.keeps_sending = False
            while shop.instances:
                shop.kill_oldest_instance()
        calls, output = shop.calls(), shop.last_output()

    def delay(call: Call) -> float:
        return call.time - shop.sent_at[call.order] - DELAY_SECONDS * is_delayed(call.order)

    figures, firsts = dict[str, float](), first_calls(calls)
    measured = [call for call in firsts if shop.sent_at[call.order] >= before["seconds"]] or firsts
    for name, are_delayed in (("send", False), ("due", True))[: 1 if way == "streaming" else 2]:
        delays = sorted(delay(call) for call in measured if is_delayed(call.order) == are_delayed)
        figures[f"{name} to listener, median"] = delays[len(delays) // 2]
        figures[f"{name} to listener, 99th percentile"] = delays[int(0.99 * (len(delays) - 1))]
    if pauses:
        figures["longest pause after a kill"] = max(pauses)
    if stops:
        figures["longest stop after SIGTERM"] = max(stops)
    print(f"{way}, {rate:g} messages/s, {groups} groups")
    print("".join(f"  {name}: {value:.1f} s\n" for name, value in figures.items()), end="")
    if not (pauses or stops):
        minutes = (after["seconds"] - before["seconds"]) / 60
        for name in ("CPU seconds", *(("S3 requests",) if asked.s3 else ("new files", "MB of disk"))):
            figures[f"{name} per minute"] = (after[name] - before[name]) / minutes
            print(f"  {name} per minute: {figures[f'{name} per minute']:,.1f}")
    repeated = len(calls) - len({(call.group, call.order, call.has_failed) for call in calls})
    print(f"  memory: {after['memory']:,.0f} MB; repeated calls: {repeated:,}", flush=True)
    early, reordered = sum(delay(call) < -0.001 for call in firsts), count_reordered(calls)
    if way == "service" and (lost or early or reordered or (repeated and not asked.kills)):
        raise SystemExit(
            f"{lost} messages were lost, {early} early, {reordered} reordered and {repeated} repeated:\n"
            + output
        )
    return figures


def main() -> None:
    options = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    options.add_argument("--ways", default="service,streaming")
    options.add_argument("--loads", default="20x3,20x10,200x3,2000x3")
    options.add_argument("--seconds", type=float, default=300)
    options.add_argument("--warm-up", type=float, default=180)
    options.add_argument("--every", type=float, default=1)
    options.add_argument("--kills", type=int, default=0)
    options.add_argument("--restarts", type=int, default=0)
    options.add_argument("--standby", action="store_true")
    options.add_argument("--unique", action="store_true")
    options.add_argument("--stored", type=int, default=0)
    options.add_argument("--s3", action="store_true", help="keep the store in a local MinIO")
    options.add_argument("--python", default=sys.executable, help="the interpreter of the release to measure")
    asked = options.parse_args()
    first, *others = asked.ways.split(",")
    if unknown := {first, *others} - {"service", "streaming"}:
        options.error(f"unknown ways: {', '.join(sorted(unknown))}")
    for load in asked.loads.split(","):
        rate, groups = map(int, load.split("x"))
        figures = measure(first, rate, groups, asked)
        baselines = {way: measure(way, rate, groups, asked) for way in others}
        for name, value in figures.items():
            unit = next((each for each in ("files", "MB", "requests") if each in name), "s")
            beside = {way: each[name] for way, each in baselines.items() if name in each}
            keep(f"shop, {rate} messages/s and {groups} groups: {name}", value, unit, **beside)


if __name__ == "__main__":
    main()
