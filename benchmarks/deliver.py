"""Measure the latency of a `deliver` run and its bulk throughput.

    python benchmarks/deliver.py [--messages 1000000] [--rounds 3] [--warm-ups 2]

Uses 300-byte timed messages in one warm session. Times runs with 1,000 and with no due messages, for a small and a large
backlog. Then delivers the whole backlog, due in log order and in random order, against a put of the same rows.
"""

import argparse
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.session import session
from commitlake.pipelines.messaging.delay.operation import DeliverResult, deliver
from commitlake.pipelines.storage.dispatch.operation import dispatch
from commitlake.pipelines.storage.store.store import StoreTables

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.figures import keep
from benchmarks.put_messages import messages, new_store, put

NOW = 1_700_000_000_000
DUE = 1_000
DAY_MS, HOUR_MS = 86_400_000, 3_600_000


def run_at(store: StoreTables, now_ms: int) -> Run:
    return Run("deliver", store.uri, now_ms, quiet=True)


def timed(work: Callable[[], DeliverResult]) -> tuple[float, DeliverResult]:
    started = time.monotonic()
    result = work()
    return time.monotonic() - started, result


def parked_store(spark: SparkSession, work: Path, name: str, count: int, spread_ms: int = 1) -> StoreTables:
    """Create a store with `count` timed messages: 1,000 due in a minute and the rest in a day.

    Args:
        spread_ms: The range over which the later due times are scattered.
    """
    source = work / f"{name}-input"
    day = F.lit(DAY_MS) + F.pmod(F.xxhash64("id"), F.lit(spread_ms))
    wait = F.when(F.col("id") % max(count // DUE, 1) == 0, 60_000).otherwise(day)
    numbered = messages(spark, count, False).withColumn("id", F.monotonically_increasing_id())
    numbered.withColumn("delay_ms", wait.cast("long")).drop("id").write.mode("overwrite").parquet(str(source))
    store = new_store(spark, work / name)
    put(spark, store, source, "parked")
    dispatch(run_at(store, NOW))
    return store


def ticks(spark: SparkSession, work: Path, count: int, rounds: int, warm_ups: int) -> None:
    figures = {}
    for name, parked in (("few", min(10_000, count // 2)), ("many", count)):
        store = parked_store(spark, work, name, parked)
        deliver(run_at(store, NOW))  # warm
        idle = [timed(lambda store=store: deliver(run_at(store, NOW + 1)))[0] for _ in range(5)]
        due, result = timed(lambda store=store: deliver(run_at(store, NOW + 61_000)))
        figures[name] = due
        print(
            f"{parked:>9,} parked: {result.delivered:,} due {due:5.2f} s; nothing due {statistics.median(idle):5.2f} s",
            flush=True,
        )
        keep(f"deliver with nothing due, {name} parked", statistics.median(idle), "s")
        shutil.rmtree(work / f"{name}-input")
    print(f"  many / few {figures['many'] / figures['few']:.2f} ×")
    everything(spark, work, store, count, rounds, warm_ups)


def everything(
    spark: SparkSession, work: Path, in_order: StoreTables, count: int, rounds: int, warm_ups: int
) -> None:
    in_any_order = parked_store(spark, work, "any-order", count, HOUR_MS)
    deliver(run_at(in_any_order, NOW + 61_000))
    source = work / "plain-input"
    messages(spark, count, False).write.parquet(str(source))
    plain = new_store(spark, work / "plain")
    stores = {"in the order of the log": in_order, "in any order": in_any_order}
    speeds: dict[str, list[float]] = {what: [] for what in ("put", *stores)}
    for turn in range(warm_ups + rounds):
        for number, (what, store) in enumerate(stores.items()):
            copy = work / f"copy-{turn}-{number}"
            shutil.copytree(store.uri, copy)
            due = run_at(StoreTables(spark, str(copy)), NOW + 2 * DAY_MS)
            seconds, result = timed(lambda due=due: deliver(due))
            shutil.rmtree(copy)
            if turn >= warm_ups:
                speeds[what].append(result.delivered / seconds)
        seconds = put(spark, plain, source, f"turn-{turn}")
        if turn >= warm_ups:
            speeds["put"].append(count / seconds)
    theirs = statistics.median(speeds["put"])
    for what in stores:
        ours = statistics.median(speeds[what])
        print(
            f"  {result.delivered:,} due {what:24} {ours:,.0f} messages/s; put_messages {theirs:,.0f} messages/s; "
            f"deliver / put {ours / theirs:.2f} × (medians of {rounds} rounds in turn, after {warm_ups})",
            flush=True,
        )
        keep(f"deliver all due {what}", ours, "messages/s", put_messages=theirs)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--messages", type=int, default=1_000_000)
    arguments.add_argument("--rounds", type=int, default=3)
    arguments.add_argument("--warm-ups", type=int, default=2)
    options = arguments.parse_args()
    spark = session("benchmark")
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as directory:
        ticks(spark, Path(directory), options.messages, options.rounds, options.warm_ups)
    print(
        "Bottlenecks: query planning for a small run; encoding bodies for a large one, plus a shuffle and sort if the "
        "messages are not due in log order."
    )


if __name__ == "__main__":
    main()
