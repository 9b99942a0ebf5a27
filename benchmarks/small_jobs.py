"""The fixed cost of a small put, dispatch and deliver: Delta commits, Spark jobs and seconds in a warm session.

    .venv/bin/python benchmarks/small_jobs.py [--rounds 5]

Each round puts ten messages, one of them delayed, into an existing topic. The counts include the commit to `job_runs`.
"""

import argparse
import io
import json
import statistics
import sys
import tempfile
import time
from collections import Counter
from contextlib import redirect_stdout
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

from benchmarks.figures import keep  # noqa: E402
from commitlake.jobs.launch.cli import run  # noqa: E402
from commitlake.jobs.launch.session import session  # noqa: E402

START_MS = 1_700_000_000_000
MESSAGES = [{"topic": "T", "keys": f"k{number}", "body": "now"} for number in range(9)]
DELAYED = {"topic": "T", "body": "later", "delay_level": 1}


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--rounds", type=int, default=5)
    with tempfile.TemporaryDirectory() as work:
        measure(Path(work), options.parse_args().rounds)


def measure(work: Path, rounds: int) -> None:
    scheduler = session("small jobs benchmark", is_small=True)._jsparkSession.sparkContext().dagScheduler()
    store = work / "store"
    command(store, "create_store", START_MS)
    costs: dict[str, list[tuple[float, int, Counter[str]]]] = {}
    for number in range(rounds + 1):  # the first creates the topic and warms up
        now_ms, source = START_MS + number * 60_000, work / f"{number}.jsonl"
        source.write_text("".join(json.dumps(message) + "\n" for message in (*MESSAGES, DELAYED)))
        steps = {
            "put": ("put_messages", now_ms, "--input", source),
            "dispatch": ("dispatch", now_ms),
            "deliver": ("deliver", now_ms + 2_000),
            "dispatch of the delivery": ("dispatch", now_ms + 2_000),
            "idle run_cycle": ("run_cycle", now_ms + 3_000),
        }
        for name, arguments in steps.items():
            before, jobs, began = commits(store), scheduler.numTotalJobs(), time.monotonic()
            command(store, *arguments)
            cost = (time.monotonic() - began, scheduler.numTotalJobs() - jobs, commits(store) - before)
            costs.setdefault(name, []).append(cost)
    for name, (_, *measured) in costs.items():
        seconds = statistics.median(cost[0] for cost in measured)
        _, jobs, tables = min(measured, key=lambda cost: cost[1])  # a round without Delta checkpoints
        print(
            f"{name:<25}{seconds:6.2f} s {jobs:3} Spark jobs {tables.total():2} commits  {' '.join(sorted(tables))}"
        )
        keep(f"small {name}", seconds, "s")
        keep(f"small {name}: Spark jobs", jobs, "jobs", Delta_commits=tables.total())


def commits(store: Path) -> Counter[str]:
    return Counter(file.parts[-3] for file in store.glob("*/_delta_log/*.json"))


def command(store: Path, name: str, now_ms: int, *arguments: object) -> None:
    try:
        with redirect_stdout(io.StringIO()):
            run([name, "--store", str(store), "--now", str(now_ms), "--quiet", *map(str, arguments)])
    except SystemExit as end:
        if end.code:
            raise


if __name__ == "__main__":
    main()
