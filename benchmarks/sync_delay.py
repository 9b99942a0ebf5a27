"""Measure the delay from a broker to a table under `sync --every 1`.

    python benchmarks/sync_delay.py [--messages 120] [--warm-ups 20] [--idle-topics 20]

A name server and a 5.3.3 broker run on loopback, and need the jars of `make prepare-slow`. `sync` runs as a process of its
own, over all topics. One topic gets a JSON message about every second, at random moments, and the others have one message
each. A message's delay lasts from the broker's acknowledgement to the Delta commit that has its row, so it includes the
wait for the next round, dispatches and Delta checkpoints.
"""

import argparse
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pyarrow.parquet as pq

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.figures import keep
from tests.brokers.remoting.real_cluster import ADMIN, RealCluster, real_cluster

TOPIC, PATIENCE_SECONDS = "Orders", 600


def commit_times(table: Path) -> dict[int, float]:
    """Return when each message's row was first committed, in epoch seconds, by its id."""
    times: dict[int, float] = {}
    for commit in sorted(table.glob("_delta_log/*.json")):
        for action in map(json.loads, commit.read_text().splitlines()):
            if "add" in action:
                for number in pq.ParquetFile(table / action["add"]["path"]).read(["id"])["id"].to_pylist():
                    times.setdefault(number, commit.stat().st_mtime)
    return times


def measure(work: Path, servers: RealCluster, count: int, warm_ups: int, idle_topics: int) -> None:
    for topic in (TOPIC, *(f"Idle{number}" for number in range(idle_topics))):
        servers.do("create", topic=topic, queues=4)
        servers.send(topic, [json.dumps({"id": -1, "status": "new", "amount": 0.5})])
    table, log, noise = work / "lake" / TOPIC, work / "sync.log", random.Random(0)
    arguments = [
        "--store",
        work / "store",
        "--namesrv",
        servers.namesrv,
        "--to",
        table.parent,
        "--every",
        "1",
    ]
    command = [sys.executable, "-m", "commitlake", "sync", *map(str, arguments)]
    with (
        log.open("w") as output,
        subprocess.Popen(command, env=os.environ | ADMIN, stdout=output, stderr=output) as process,
    ):

        def wait_for(number: int) -> dict[int, float]:
            deadline = time.monotonic() + PATIENCE_SECONDS
            while number not in (times := commit_times(table)):
                if process.poll() is not None or time.monotonic() > deadline:
                    raise SystemExit(f"message {number} did not arrive:\n{log.read_text()[-4_000:]}")
                time.sleep(1)
            return times

        try:
            wait_for(-1)  # topics are created in alphabetical order, so this is the last
            sent = {}
            for number in range(warm_ups + count):
                time.sleep(noise.uniform(0.5, 1.5))
                servers.send(TOPIC, [json.dumps({"id": number, "status": "paid", "amount": number + 0.5})])
                sent[number] = time.time()
            times = wait_for(warm_ups + count - 1)
        finally:
            process.terminate()
    delays = sorted(times[number] - sent[number] for number in range(warm_ups, warm_ups + count))
    median, best, worst = statistics.median(delays), delays[0], delays[-1]
    print(f"broker to table, {count} messages: median {median:.1f} s, best {best:.1f} s, worst {worst:.1f} s")
    keep("sync: broker to table", median, "s", worst=worst)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--messages", type=int, default=120)
    arguments.add_argument("--warm-ups", type=int, default=20)
    arguments.add_argument("--idle-topics", type=int, default=20)
    options = arguments.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="commitlake-bench-") as name,
        real_cluster(5, Path(name), ["broker-a"]) as servers,
    ):
        measure(Path(name), servers, options.messages, options.warm_ups, options.idle_topics)


if __name__ == "__main__":
    main()
