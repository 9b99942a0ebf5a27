"""Measure how late a timed message reaches its listener, in each way of running the queue.

    python benchmarks/due_to_listener.py [--ways service,loop] [--groups 1,10] [--messages 30] [--lead 100] [--idle 30]

The ways are:

    service   `run_cycle --every 1 --consumers consumers.toml`
    loop      a Python program that calls `run_cycle` and each group's `consume` in turn, in one session
    commands  `run_cycle --every 1`, and each group's `consume` started again whenever it ends
    cycle     the DAG `cycle` under Airflow's scheduler, which needs `make airflow`
    tick      the DAG `tick`

A message is due every four seconds, from `--lead` seconds after the put. An earlier one warms up the listeners. CPU time is
that of the whole machine, so run this on an idle one.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

from benchmarks.figures import keep  # noqa: E402

COMMITLAKE = (sys.executable, "-m", "commitlake")
SPACING_SECONDS, PATIENCE_SECONDS, AIRFLOW_PORT = 4, 900, "22180"
LISTENER = """
import time
from commitlake import ConsumeStatus

def listen(message):
    with open({calls!r}, "a") as calls:
        calls.write(f"{{message.body.decode()}} {{time.time()}}\\n")
    return ConsumeStatus.CONSUME_SUCCESS
"""
LOOP = """
import sys, time, commitlake, shipping
store = commitlake.Store(commitlake.spark_session(), "store")
while True:
    began = time.monotonic()
    store.run_cycle()
    for group in sys.argv[1:]:
        store.consume(group=group, topic="OrderTopic", listener=shipping.listen)
    time.sleep(max(0, began + 1 - time.monotonic()))
"""


class Deployment:
    """A store, its listeners and the processes that run them, in the directory `work`."""

    def __init__(self, stack: ExitStack, work: Path, groups: Sequence[str]) -> None:
        self._stack, self._work, self._groups, self._variables = stack, work, groups, dict(os.environ)
        self._log = stack.enter_context((work / "log").open("w"))
        (work / "calls").touch()
        (work / "shipping.py").write_text(LISTENER.format(calls=str(work / "calls")))
        table = '[groups.{}]\ntopic = "OrderTopic"\nlistener = "shipping:listen"\n'
        (work / "consumers.toml").write_text("".join(map(table.format, groups)))
        self.run(*COMMITLAKE, "create_store", "--store", "store")

    def run(self, *words: str) -> None:
        if self._open(words).wait():
            raise SystemExit(f"{words} failed:\n{self.last_output()}")

    def last_output(self) -> str:
        return (self._work / "log").read_text()[-4_000:]

    def put(self, due_times: Sequence[int]) -> None:
        rows = [{"body": "warm-up", "delay_ms": 5_000}]
        rows += [{"body": str(due), "deliver_at_ms": due * 1000} for due in due_times]
        lines = (json.dumps({"topic": "OrderTopic", "tags": "paid"} | row) + "\n" for row in rows)
        (self._work / "in.jsonl").write_text("".join(lines))
        self.run(*COMMITLAKE, "put_messages", "--store", "store", "--input", "in.jsonl")

    def prepare_airflow(self, dag: str) -> None:
        settings = {"store": str(self._work / "store"), "consumers": str(self._work / "consumers.toml")}
        self._variables |= {
            "PATH": f"{PROJECT}/.airflow/venv/bin:{os.environ['PATH']}",
            "AIRFLOW_HOME": str(self._work),
            "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
            "AIRFLOW__CORE__PARALLELISM": "4",
            "AIRFLOW__API__HOST": "127.0.0.1",
            "AIRFLOW__API__BASE_URL": f"http://127.0.0.1:{AIRFLOW_PORT}",
            "AIRFLOW_CONN_SPARK_DEFAULT": json.dumps({"conn_type": "spark", "host": "local[*]"}),
            "AIRFLOW_VAR_COMMITLAKE": json.dumps(settings | {"profile": "spark-conf/ticks.conf"}),
        }
        self.run(*COMMITLAKE, "install_dags", "--to", "dags")
        self.run("airflow", "db", "migrate")
        self.run("airflow", "pools", "import", "dags/pools.json")
        self.run("airflow", "dags", "reserialize")
        self.run("airflow", "dags", "unpause", "--yes", dag)

    def start(self, way: str) -> None:
        cycle = (*COMMITLAKE, "run_cycle", "--store", "store", "--every", "1")
        commands: list[tuple[str, ...]]
        if way == "service":
            commands = [(*cycle, "--consumers", "consumers.toml")]
        elif way == "loop":
            commands = [(sys.executable, "-c", LOOP, *self._groups)]
        elif way == "commands":
            consume = (
                *COMMITLAKE,
                "consume",
                "--store=store",
                "--topic=OrderTopic",
                "--listener=shipping:listen",
            )
            again = ("sh", "-c", 'while :; do "$@"; done', "sh", *consume)
            commands = [cycle, *((*again, "--group", group) for group in self._groups)]
        else:
            services = (
                ("api-server", "--port", AIRFLOW_PORT),
                ("scheduler", "--skip-serve-logs"),
                ("dag-processor",),
            )
            commands = [("airflow", *service) for service in services]
        for words in commands:
            self._stack.callback(_kill, self._open(words))

    def delays(self) -> list[float]:
        calls = (line.split() for line in (self._work / "calls").read_text().split("\n")[:-1])
        return [float(called) - int(due) for due, called in calls if due != "warm-up"]

    def _open(self, words: Sequence[str]) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            words, cwd=self._work, env=self._variables, stdout=self._log, stderr=self._log
        )


def _kill(process: subprocess.Popen[bytes]) -> None:
    parent = psutil.Process(process.pid)
    for each in (parent, *parent.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            each.kill()
    process.wait()


def cpu_seconds() -> float:
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system)


def measure(way: str, groups: int, asked: argparse.Namespace) -> float:
    """Print the figures of one way, and return its median delay."""
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as work, ExitStack() as stack:
        deployment = Deployment(stack, Path(work), [f"group{number}" for number in range(groups)])
        if way in ("cycle", "tick"):
            deployment.prepare_airflow(way)
        first = int(time.time()) + asked.lead
        deployment.put([first + number * SPACING_SECONDS for number in range(asked.messages)])
        deployment.start(way)
        time.sleep(max(0, first - time.time()))
        before, began = cpu_seconds(), time.time()
        while len(delays := deployment.delays()) < asked.messages * groups:
            if time.time() > first + PATIENCE_SECONDS:
                raise SystemExit(f"only {len(delays)} calls were made:\n{deployment.last_output()}")
            time.sleep(1)
        busy = (cpu_seconds() - before) / (time.time() - began) * 60
        time.sleep(asked.idle / 3)
        before = cpu_seconds()
        time.sleep(asked.idle)
        idle = (cpu_seconds() - before) / asked.idle * 60
    median = statistics.median(delays)
    print(
        f"{way}, {groups} groups: median {median:.1f} s late, from {min(delays):.1f} to {max(delays):.1f} s; "
        f"{busy:.0f} CPU seconds per minute, and {idle:.0f} when idle",
        flush=True,
    )
    return median


def main() -> None:
    arguments = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    arguments.add_argument("--ways", default="service,loop")
    arguments.add_argument("--groups", default="1,10")
    arguments.add_argument("--messages", type=int, default=30)
    arguments.add_argument("--lead", type=int, default=100)
    arguments.add_argument("--idle", type=float, default=30)
    asked = arguments.parse_args()
    first, *others = asked.ways.split(",")
    if unknown := {first, *others} - {"service", "loop", "commands", "cycle", "tick"}:
        arguments.error(f"unknown ways: {', '.join(sorted(unknown))}")
    for groups in map(int, asked.groups.split(",")):
        median = measure(first, groups, asked)
        beside = {way: measure(way, groups, asked) for way in others}
        keep(f"{first}: due message to listener, {groups} groups", median, "s", **beside)


if __name__ == "__main__":
    main()
