"""Measure how often `sync --every 10` updates a topic's table beside a large feed table that it keeps rewriting.

    python benchmarks/sync_spacing.py [--rows 5000000] [--every 10] [--rounds 30]

The feed table has about 95 MB and no deletion vectors. A fake cluster gets one update of a random row per second, and one
message of the other topic per round. The periods are those between the commit files of the tables.
"""

import argparse
import json
import math
import random
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.canal_messages import bulk_inserts, canal_change
from benchmarks.figures import keep
from benchmarks.sync_width import send
from commitlake import Store
from commitlake.jobs.launch.repeating import CONCURRENT_STEPS
from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.session import session
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from commitlake.pipelines.workflows.sync.operation import SyncJob
from tests.brokers.remoting.fake_cluster import fake_cluster


def load(store: Store, feed: Path, rows: int) -> None:
    messages = bulk_inserts(store.spark, "Binlog", "orders", rows)
    store.put_messages(messages.selectExpr("*", "0 AS queue_id"), batch_id="load")
    store.materialize("Binlog", to=str(feed), changes="canal")


def periods(table: Path, since: float) -> list[float]:
    """Return the seconds between the refreshes of a table, or until its only one."""
    refreshes = (
        each for each in table.glob("_delta_log/*.json") if '"commitlake.offset"' in each.read_text()
    )
    times = sorted(at for each in refreshes if (at := each.stat().st_mtime) > since)
    return [later - earlier for earlier, later in pairwise(times if len(times) > 1 else [since, *times])]


def data_bytes(table: Path) -> int:
    return sum(each.stat().st_size for each in table.glob("*.parquet"))


def measure(work: Path, stack: ExitStack, rows: int, every: float, rounds: int) -> None:
    spark = session("commitlake benchmark", has_many_queries=True, **CONCURRENT_STEPS)
    cluster, large, keys = (
        stack.enter_context(fake_cluster()),
        work / "lake/canal/shop/orders",
        random.Random(1),
    )
    load(Store.create(spark, work / "store"), work / "lake/canal", rows)
    print(f"the feed table has {data_bytes(large) / 1e6:.0f} MB", flush=True)
    for topic in ("Orders", "Binlog"):
        cluster.create(topic, brokers="a")
    run = Run("sync", str(work / "store"), quiet=True, at_end=stack)
    job = SyncJob(run, cluster.address, str(work / "lake"))

    lags: list[float] = []

    def step() -> None:
        send(cluster, "Orders", json.dumps({"id": keys.randrange(rows)}))
        updates = (
            canal_change("UPDATE", "orders", keys.randrange(rows), "paid") for _ in range(math.ceil(every))
        )
        send(cluster, "Binlog", *updates)
        lags.append(job.run_round().deferred_seconds or 0)

    step()  # creates the other table
    began, before = time.time(), data_bytes(large)
    with job.repeating(every):
        Schedule(every, every * rounds).repeat(run, step)
    beside, own = periods(work / "lake/Orders", began), periods(large, began)
    mean, median, worst = statistics.mean(beside), statistics.median(beside), max(beside)
    print(f"the topic's table: every {mean:.1f} s on average, median {median:.1f} s, worst {worst:.1f} s")
    per_hour = (data_bytes(large) - before) / (len(own) + 1) * 3600 / statistics.mean(own)
    print(f"the feed table: every {statistics.mean(own):.1f} s, deferred for up to {max(lags):.1f} s")
    print(f"at that rate, it replaces {per_hour / 1e9:.1f} GB per hour")
    keep(
        "sync: period beside a large keyed table",
        mean,
        "s",
        worst=worst,
        the_large_table=statistics.mean(own),
    )


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--rows", type=int, default=5_000_000)
    arguments.add_argument("--every", type=float, default=10)
    arguments.add_argument("--rounds", type=int, default=30)
    options = arguments.parse_args()
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as name, ExitStack() as stack:
        measure(Path(name), stack, options.rows, options.every, options.rounds)


if __name__ == "__main__":
    main()
