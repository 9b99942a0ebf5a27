"""Compare a round of `sync` in which many tables change with plain Delta appends.

    python benchmarks/sync_width.py [--tables 50] [--rounds 5] [--warm-ups 2]

A fake cluster has that many JSON topics, and a Canal feed with as many tables. Each gets one message before each round.
After each round, the same session appends one row to a plain Delta table several times. Two last rounds, in which only the
topics and only the feed change, count the Spark jobs.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
import uuid
from contextlib import ExitStack
from pathlib import Path

from pyspark.sql import SparkSession

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.canal_messages import canal_change
from benchmarks.figures import keep
from benchmarks.peer.usage import own_cpu_seconds
from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.session import session
from commitlake.pipelines.workflows.sync.operation import SyncJob
from tests.brokers.remoting.fake_cluster import FakeCluster, fake_cluster

APPENDS_PER_ROUND = 5


def send(cluster: FakeCluster, topic: str, *bodies: str) -> None:
    """The messages are a little old, or `sync` would wait for other queues to catch up with them."""
    cluster.a.add(topic, 0, *bodies, stored_ms=time.time_ns() // 1_000_000 - 2_000)


def next_job_id(spark: SparkSession) -> int:
    """Run one job, and return its number among all jobs of the application."""
    group = uuid.uuid4().hex
    spark.sparkContext.setJobGroup(group, "count the jobs")
    spark.range(1).collect()
    while not (found := spark.sparkContext.statusTracker().getJobIdsForGroup(group)):
        time.sleep(0.01)  # the tracker is updated asynchronously
    return int(found[0])


def measure(work: Path, stack: ExitStack, count: int, rounds: int, warm_ups: int) -> None:
    spark = session("commitlake benchmark", has_many_queries=True, keeps_running=True)
    cluster = stack.enter_context(fake_cluster())
    for topic in ("Binlog", *(f"T{index}" for index in range(count))):
        cluster.create(topic, brokers="a")
    job = SyncJob(
        Run("sync", str(work / "store"), quiet=True, at_end=stack), cluster.address, str(work / "lake")
    )

    def timed_round(number: int, topics: int, feed_tables: int) -> float:
        for index in range(topics):
            send(cluster, f"T{index}", json.dumps({"id": number}))
        send(
            cluster,
            "Binlog",
            *(canal_change("INSERT", f"t{index}", number, "new") for index in range(feed_tables)),
        )
        began = time.perf_counter()
        result = job.run_round()
        assert result.written == topics + feed_tables, result
        return time.perf_counter() - began

    def timed_append() -> float:
        began = time.perf_counter()
        spark.range(1, numPartitions=1).write.format("delta").mode("append").save(str(work / "plain"))
        return time.perf_counter() - began

    print(f"creating {2 * count} tables: {timed_round(0, count, count):.1f} s", flush=True)
    seconds, cpu, appends = [], [], []
    for number in range(1, 1 + warm_ups + rounds):
        before = own_cpu_seconds()
        seconds.append(timed_round(number, count, count))
        cpu.append(own_cpu_seconds() - before)
        appends.append(statistics.median(timed_append() for _ in range(APPENDS_PER_ROUND)))
        print(
            f"  round {number}: {seconds[-1]:.1f} s, {cpu[-1]:.1f} CPU s; a plain append: {appends[-1]:.3f} s",
            flush=True,
        )
    median, append = statistics.median(seconds[warm_ups:]), statistics.median(appends[warm_ups:])
    print(f"a round: {median:.1f} s, per table {median / (2 * count) / append:.2f} × a plain append")
    keep(f"sync: a round of {2 * count} tables", median, "s", as_many_plain_appends=2 * count * append)
    print(f"its CPU time: {(cpu_median := statistics.median(cpu[warm_ups:])):.1f} s")
    keep(f"sync: CPU time of a round of {2 * count} tables", cpu_median, "s")
    for name, topics, feed_tables in (("topics", count, 0), ("feed tables", 0, count)):
        first = next_job_id(spark)
        taken = timed_round(1 + warm_ups + rounds, topics, feed_tables)
        jobs = next_job_id(spark) - first - 1
        print(
            f"only the {name}: {taken:.1f} s, and {jobs} Spark jobs, or {jobs / count:.2f} per table",
            flush=True,
        )


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--tables", type=int, default=50, help="topics, and as many feed tables")
    arguments.add_argument("--rounds", type=int, default=5)
    arguments.add_argument("--warm-ups", type=int, default=2)
    options = arguments.parse_args()
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as name, ExitStack() as stack:
        measure(Path(name), stack, options.tables, options.rounds, options.warm_ups)


if __name__ == "__main__":
    main()
