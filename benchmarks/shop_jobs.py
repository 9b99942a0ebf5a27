"""Run other jobs beside a busy writer. Count the races that they lose, and time the pauses that they cause.

    .venv/bin/python benchmarks/shop_jobs.py [--writer shop|sync] [--storages local,hdfs,s3] [--messages 200000]

The writer is the shop of shop.py, or `sync --every 1` of a real broker that gets 20 messages a second. The jobs run one
after another in a session of this process. A writer that yields to another's turn counts as having lost. A pause is the
longest time in which one of the shop's groups gets no call, or in which `sync` commits nothing to its table.
"""

import argparse
import json
import logging
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from commitlake import ConsumeStatus, Message, Store, spark_session
from commitlake.pipelines.engine.spark_internals.hadoop_runtime import HadoopRuntime
from commitlake.pipelines.storage.store import retries

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.figures import keep
from benchmarks.shop import PATIENCE_SECONDS, Shop
from benchmarks.shop_week import GROUPS, RATE, serving
from tests.brokers.remoting.real_cluster import ADMIN, real_cluster
from tests.hdfs import mini_hdfs
from tests.s3.server import OFFLINE, minio

# Returns the times at which each of the writer's outputs has advanced, in order.
Progress = Callable[[], list[list[float]]]


class LostRaces(logging.Handler):
    """The most attempts that a commit of this process has lost."""

    most = 0

    def emit(self, record: Any) -> None:
        self.most = max(self.most, record.args[0])


@contextmanager
def busy_shop(shop: Shop, work: Path) -> Iterator[Progress]:
    with serving(shop):
        yield lambda: [
            sorted(call.time for call in shop.calls() if call.group == each) for each in shop.groups
        ]


@contextmanager
def busy_sync(shop: Shop, work: Path) -> Iterator[Progress]:
    done, servers_at, table = threading.Event(), work / "servers", work / "lake" / "orders"
    servers_at.mkdir()
    with real_cluster(5, servers_at, ["broker-a"]) as servers, (work / "log").open("a") as log:
        servers.do("create", topic="orders", queues=4)

        def send() -> None:
            while not done.wait(0.25):
                servers.send("orders", [json.dumps({"order": random.randrange(10**9)})] * (RATE // 4))

        command = [sys.executable, "-m", "commitlake", "sync", "--store", shop.store, "--every", "1"]
        command += ["--namesrv", servers.namesrv, "--to", str(table.parent)]
        (sending := threading.Thread(target=send)).start()
        with subprocess.Popen(command, env=shop.variables | ADMIN, stdout=log, stderr=log) as process:
            try:
                yield lambda: [sorted(each.stat().st_mtime for each in table.glob("_delta_log/[0-9]*.json"))]
            finally:
                process.terminate()
                done.set()
                sending.join()
        if process.returncode:
            raise SystemExit(f"sync has failed:\n{shop.last_output()}")


def jobs_on(store: Store, work: Path, messages: int) -> Mapping[str, Callable[[], object]]:
    def refuse(message: Message) -> ConsumeStatus:
        return ConsumeStatus.RECONSUME_LATER

    bulk = work / "bulk.parquet"
    bodies = [random.randbytes(100).hex() for _ in range(messages)]
    pq.write_table(pa.table({"topic": ["bulk"] * messages, "body": bodies}), bulk)
    return {
        "send": lambda: store.send("other", "one"),
        "put_messages": lambda: store.put_messages(str(bulk)),
        "consume": lambda: store.consume(
            group="outside", topic="orders", listener=refuse, max_messages=5, max_reconsume_times=0
        ),
        "redrive": lambda: store.redrive("topic = '%DLQ%outside'", group_only=True),
        "maintain": store.maintain,
        "erase": lambda: store.erase("topic = 'other'", "benchmark"),
        "backup": lambda: store.backup(str(work / "backup")),
        "validate": store.validate,
    }


def wait_for_progress(progress: Progress, shop: Shop) -> None:
    began = time.time()
    while not all(times and times[-1] > began for times in progress()):
        if time.time() > began + PATIENCE_SECONDS:
            raise SystemExit(f"the writer has stalled:\n{shop.last_output()}")
        time.sleep(1)


def measure(storage: str, asked: argparse.Namespace, lost: LostRaces) -> None:
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as name, ExitStack() as stack:
        work, runs = Path(name), []
        s3 = stack.enter_context(minio(work)) if storage == "s3" else None
        root = stack.enter_context(mini_hdfs(work)) if storage == "hdfs" else None
        shop, spark = Shop(work, "service", GROUPS, asked, s3, root), spark_session()
        if s3 is not None:
            HadoopRuntime(spark).configure(s3.hadoop_settings)
        jobs = jobs_on(Store(spark, shop.store), work, asked.messages)
        with (busy_shop if asked.writer == "shop" else busy_sync)(shop, work) as progress:
            time.sleep(asked.warm_up)
            wait_for_progress(progress, shop)
            for job, run in jobs.items():
                lost.most, began = 0, time.time()
                run()
                runs.append((job, lost.most, began, time.time()))
            wait_for_progress(progress, shop)
            gaps = [gap for times in progress() for gap in pairwise(times)]
    print(f"beside {asked.writer}, on {storage}")
    for job, races, began, ended in runs:
        pause = max(end - start for start, end in gaps if start < ended and end > began)
        print(f"  {job}: {ended - began:.0f} s, lost races {races}, longest pause {pause:.0f} s", flush=True)
        keep(f"{job} beside {asked.writer} on {storage}: longest pause", pause, "s")


def main() -> None:
    options = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    options.add_argument("--writer", choices=("shop", "sync"), default="shop")
    options.add_argument("--storages", default="local,hdfs,s3")
    options.add_argument("--messages", type=int, default=200_000, help="the size of the put")
    options.add_argument("--warm-up", type=float, default=60)
    options.set_defaults(every=1, python=sys.executable)
    asked, lost = options.parse_args(), LostRaces()
    if unknown := set(storages := asked.storages.split(",")) - {"local", "hdfs", "s3"}:
        options.error(f"unknown storages: {', '.join(sorted(unknown))}")
    os.environ.update(OFFLINE)  # before the JVM starts
    retries.log.addHandler(lost)
    retries.log.setLevel(logging.INFO)
    for storage in storages:
        measure(storage, asked, lost)


if __name__ == "__main__":
    main()
