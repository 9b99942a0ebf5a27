"""Measure the highest rate that `sync` sustains from a real broker, for a JSON topic and for a Canal feed.

    python benchmarks/sync_rate.py [--every 10] [--first 60000] [--rounds 3] [--warm-ups 5]

A rate is sustained if a round takes no longer than its messages took to arrive. Each round therefore gets as many messages
as the round before it would have handled in `--every` seconds, which converges on the highest such rate. About every
third round dispatches. The producer runs between rounds, so only the broker shares the machine with `sync`.

A name server and a 5.3.3 broker run on loopback, and need the jars of `make prepare-slow`. The JSON topic has four queues of
200-byte bodies. The feed has one queue, as Canal has by default, and one row per message. Half of its changes insert a row,
and the others update one of the 100,000 rows before the round. Each run also prints the disk space of a message, with
its index entries, and of a row.
"""

import argparse
import json
import os
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from unittest.mock import patch

import pyarrow.parquet as pq
from deltalake import DeltaTable

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.figures import keep
from benchmarks.peer.orders import COLUMNS
from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.size_of_work import Workload
from commitlake.pipelines.workflows.sync import operation
from tests.brokers.remoting.real_cluster import ADMIN, RealCluster, real_cluster

QUEUES, RECENT_ROWS = 4, 100_000
# The producer takes every 31st line of a file of bodies, so it sends each once if their number is no multiple of that.
STRIDE, MOST_LINES = 31, 100_000


def order(key: int, status: str) -> dict[str, object]:
    noise = random.Random(key)
    return {
        "id": key,
        "buyer": f"buyer-{noise.randrange(10**6)}",
        "status": status,
        "amount": noise.randrange(10**5) / 100,
        "placed_at": "2026-03-02 10:00:00",
        "note": noise.randbytes(40).hex(),
    }


def json_bodies() -> Callable[[int], Iterator[str]]:
    keys = count()
    return lambda number: (json.dumps(order(next(keys), "new")) for _ in range(number))


def canal_bodies() -> Callable[[int], Iterator[str]]:
    """The producer shuffles the bodies, so only rows of earlier rounds are updated."""
    keys, noise, rounds = count(), random.Random(0), count()

    def change(kind: str, key: int, status: str, now_ms: int) -> str:
        row = {name: str(value) for name, value in order(key, status).items()}
        source = {"database": "shop", "table": "orders", "es": now_ms, "ts": now_ms, "isDdl": False}
        own = {"type": kind, "data": [row], "old": [{"status": "new"}] if kind == "UPDATE" else None}
        return json.dumps(source | own | {"mysqlType": COLUMNS, "pkNames": ["id"]})

    def bodies(number: int) -> Iterator[str]:
        nonlocal keys
        end, status, now_ms = next(keys), f"step {next(rounds)}", time.time_ns() // 1_000_000
        keys = count(end)
        for index in range(number):
            if end and index % 2:
                yield change("UPDATE", noise.randrange(max(0, end - RECENT_ROWS), end), status, now_ms)
            else:
                yield change("INSERT", next(keys), "new", now_ms)

    return bodies


def send(servers: RealCluster, topic: str, bodies: Iterator[str], number: int, file: Path) -> None:
    while number:
        lines = min(number, MOST_LINES)
        lines -= QUEUES * (lines % STRIDE == 0)
        file.write_text("".join(f"{next(bodies)}\n" for _ in range(lines)))
        servers.do("fill", topic=topic, messages=lines, bodies=str(file))
        number -= lines
    time.sleep(2)  # the broker builds its consume queues in the background


def current_size(directory: Path) -> tuple[int, int]:
    """Return the bytes and rows in the current files of the tables below a directory."""
    files = [file for log in directory.glob("**/_delta_log") for file in DeltaTable(log.parent).file_uris()]
    return sum(map(os.path.getsize, files)), sum(pq.read_metadata(file).num_rows for file in files)


def measure(work: Path, servers: RealCluster, options: argparse.Namespace, every: float, case: str) -> None:
    is_feed, topic = "feed" in case, f"Rate{time.time_ns()}"
    bodies, number, measured = canal_bodies() if is_feed else json_bodies(), options.first, []
    servers.do("create", topic=topic, queues=1 if is_feed else QUEUES)
    work.mkdir()
    with ExitStack() as stack:
        store = str(work / "store")
        run = Run(
            "sync", store, quiet=True, workload=Workload.of("sync", store, {"every": every}), at_end=stack
        )
        job = operation.SyncJob(run, servers.namesrv, str(work / "lake"), topic)
        for index in range(1 + options.warm_ups + options.rounds):
            send(servers, topic, bodies(number), number, work / "bodies.txt")
            began = time.monotonic()
            result = job.run_round()
            measured.append((number, seconds := time.monotonic() - began))
            assert (result.archived, result.lag, result.body_errors) == (number, 0, 0), result
            assert result.written >= number / 2 if is_feed else result.written == number, result
            if index:  # the first round creates the table
                number = max(1, round(number * every / seconds / QUEUES)) * QUEUES
    sent = sum(each for each, _ in measured)
    stored, (table_bytes, rows) = current_size(work / "store")[0], current_size(work / "lake")
    print(
        f"{case}: {stored / sent:.0f} bytes per message in the store, {table_bytes / rows:.0f} per row in the table"
    )
    shutil.rmtree(work)
    messages, seconds = map(sum, zip(*measured[-options.rounds :], strict=True))
    print(
        f"{case}, --every {every:g}: {messages / seconds:,.0f} messages/s, in rounds of "
        f"{messages / options.rounds:,.0f} messages and {seconds / options.rounds:.1f} s",
        flush=True,
    )
    keep(f"sync: {case}, every {every:g} s", messages / seconds, "messages/s")


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--every", default="10")
    arguments.add_argument("--first", type=int, default=60_000, help="messages at first; a multiple of 4")
    arguments.add_argument("--rounds", type=int, default=3)
    arguments.add_argument("--warm-ups", type=int, default=5)
    options = arguments.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="commitlake-bench-") as name,
        patch.dict(os.environ, ADMIN),
        real_cluster(5, Path(name), ["broker-a"], ["-Xmx2g", "-XX:+UseParallelGC"]) as servers,
    ):
        for every in map(float, options.every.split(",")):
            for case in ("JSON topic", "Canal feed"):
                measure(Path(name) / "case", servers, options, every, case)


if __name__ == "__main__":
    main()
