"""Compare a round of `sync` on a new store with one after days of `--every 10`.

    python benchmarks/old_store.py [--days 7,30] [--rounds 50] [--warm-ups 10]

A fake cluster has a JSON topic and a Canal feed, which get messages before each round. Every store runs its first rounds.
In the old ones, the tables that a round commits to then get a history of empty commits, as long as those days would leave.
The stores take turns in one session, so that they share the machine's noise. Fifty rounds include each table's checkpoint
and Delta's log cleanup, which count towards the mean. A month takes five million hard links.
"""

import argparse
import json
import math
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.figures import keep
from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.session import session
from commitlake.pipelines.workflows.sync.operation import SyncJob
from tests.brokers.remoting.fake_cluster import FakeCluster, fake_cluster
from tests.old_logs import CHECKPOINT_INTERVAL, age_table

ROUNDS_PER_DAY, FIRST_ROUNDS = 8_640, 3


def send(cluster: FakeCluster, number: int) -> None:
    now_ms = time.time_ns() // 1_000_000
    change = {
        "data": [{"id": str(number), "status": "new"}],
        "database": "shop",
        "table": "orders",
        "type": "INSERT",
        "isDdl": False,
        "mysqlType": {"id": "bigint", "status": "varchar(16)"},
        "pkNames": ["id"],
        "es": now_ms,
        "ts": now_ms,
    }
    for topic, body in (("Orders", {"id": number}), ("Binlog", change)):
        cluster.a.add(topic, 0, json.dumps(body), stored_ms=now_ms - 2_000)


def commit_counts(work: Path) -> dict[Path, int]:
    return {log.parent: len(list(log.glob("*.json"))) for log in work.rglob("_delta_log")}


def measure(work: Path, stack: ExitStack, ages: list[float], rounds: int, warm_ups: int) -> None:
    spark = session("commitlake benchmark", has_many_queries=True, keeps_running=True)
    cluster = stack.enter_context(fake_cluster())
    for topic in ("Orders", "Binlog"):
        cluster.create(topic, brokers="a")
    homes = {days: work / f"{days:g} days" for days in (0.0, *ages)}
    jobs = {
        days: SyncJob(
            Run("sync", str(home / "store"), quiet=True, at_end=stack), cluster.address, str(home / "lake")
        )
        for days, home in homes.items()
    }

    def run_rounds(numbers: range) -> dict[float, list[float]]:
        seconds: dict[float, list[float]] = {days: [] for days in jobs}
        for number in numbers:
            send(cluster, number)
            turn = number % len(jobs)
            for days in [*jobs][turn:] + [*jobs][:turn]:
                began = time.perf_counter()
                result = jobs[days].run_round()
                seconds[days].append(time.perf_counter() - began)
                assert result.archived == result.written == 2, result
        return seconds

    run_rounds(range(1))
    before = commit_counts(work)
    run_rounds(range(1, FIRST_ROUNDS))
    for table, count in commit_counts(work).items():
        if per_round := (count - before.get(table, count)) // (FIRST_ROUNDS - 1):
            days = next(days for days, home in homes.items() if table.is_relative_to(home))
            if days:
                # Whole intervals, so that all stores write their checkpoints in the same rounds.
                intervals = math.ceil(per_round * days * ROUNDS_PER_DAY / CHECKPOINT_INTERVAL)
                age_table(spark, table, intervals * CHECKPOINT_INTERVAL, days)
    seconds = run_rounds(range(FIRST_ROUNDS, FIRST_ROUNDS + warm_ups + rounds))
    for name, average in (("median", statistics.median), ("mean", statistics.mean)):
        new = average(seconds[0][warm_ups:])
        print(f"{name} round, new store: {new:.2f} s")
        for days in ages:
            old = average(seconds[days][warm_ups:])
            print(f"{name} round, after {days:g} days: {old:.2f} s, {old / new:.2f} ×")
            keep(f"sync: {name} round after {days:g} days", old, "s", new_store=new)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--days", default="7,30")
    arguments.add_argument("--rounds", type=int, default=50)
    arguments.add_argument("--warm-ups", type=int, default=10)
    options = arguments.parse_args()
    ages = [float(days) for days in options.days.split(",")]
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as name, ExitStack() as stack:
        measure(Path(name), stack, ages, options.rounds, options.warm_ups)


if __name__ == "__main__":
    main()
