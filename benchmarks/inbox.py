"""The time of a `Producer.send`, and of draining that many single sends in a warm session.

    .venv/bin/python benchmarks/inbox.py [--files 100,1000,10000] [--rounds 5] [--warm-ups 5]

A send is compared with writing and flushing a plain file, and a drain with putting the same messages from one file. The
warm-ups use the first number of files. A drain's figures include the commit to `job_runs`.
"""

import argparse
import os
import statistics
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

import commitlake  # noqa: E402
from benchmarks.figures import keep  # noqa: E402
from benchmarks.small_jobs import Cost, Meter, expect  # noqa: E402
from commitlake.api.method import OperationMethod  # noqa: E402
from commitlake.pipelines.messaging.inbox.operation import drain_inbox  # noqa: E402

BODY = "x" * 200
SENDS = 300


class DrainingStore(commitlake.Store):
    drain = OperationMethod(drain_inbox, "run_cycle")


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--files", default="100,1000,10000")
    options.add_argument("--rounds", type=int, default=5)
    options.add_argument("--warm-ups", type=int, default=5)
    asked = options.parse_args()
    with tempfile.TemporaryDirectory() as work:
        measure_sends(Path(work))
        measure_drains(Path(work), [*map(int, asked.files.split(","))], asked.rounds, asked.warm_ups)


def measure_sends(work: Path) -> None:
    producer = commitlake.Producer(work / "sends")

    def write_plain() -> None:
        with (work / uuid.uuid4().hex).open("w") as file:
            print(BODY, file=file, flush=True)
            os.fsync(file.fileno())

    send = partial(producer.send, "T", BODY, keys="k")
    send_batch = partial(producer.send_batch, [{"topic": "T", "body": BODY, "keys": "k"}] * 100)
    rounds = [[seconds_of(each) for each in (write_plain, send, send_batch)] for _ in range(SENDS)]
    plain, *measured = zip(*rounds, strict=True)
    baseline = statistics.median(plain)
    for name, seconds in zip(("send", "send a batch of 100"), measured, strict=True):
        median, slow = statistics.median(seconds), statistics.quantiles(seconds, n=100)[-1]
        print(f"{name:<32}{median:8.4f} s, 99th percentile {slow:.4f} s; a plain file {baseline:.4f} s")
        keep(f"inbox: {name}", median, "s", plain_file=baseline)


def measure_drains(work: Path, counts: list[int], rounds: int, warm_ups: int) -> None:
    spark = commitlake.spark_session("inbox benchmark")
    meter, store = Meter(spark), DrainingStore.create(spark, work / "store")
    inbox, cost = work / "inbox", partial(meter.cost, Path(store.uri))
    producer = commitlake.Producer(inbox)

    def one_round(files: int, has_delays: bool) -> tuple[Cost, Cost]:
        for number in range(files):
            producer.send(
                "T", BODY, keys=f"k{number}", delay="1h" if has_delays and number % 10 == 0 else None
            )
        joined = work / f"{uuid.uuid4().hex}.jsonl"
        joined.write_bytes(b"".join(path.read_bytes() for path in inbox.glob("*.jsonl")))
        drained = cost(lambda: expect(store.drain(inbox).appended, files))
        return drained, cost(lambda: expect(store.put_messages(joined).appended, files))

    for number in range(warm_ups):
        one_round(counts[0], number % 2 == 0)
    for files, has_delays in ((counts[0], True), *((files, False) for files in counts)):
        drains, puts = zip(*(one_round(files, has_delays) for _ in range(rounds)), strict=True)
        name = f"drain {files:,} files" + ", 10% delayed" * has_delays
        seconds, baseline = (statistics.median(each.seconds for each in costs) for costs in (drains, puts))
        jobs, calls, commits = (
            statistics.median_low(getattr(each, count) for each in drains)
            for count in ("jobs", "calls", "commits")
        )
        print(
            f"{name:<32}{seconds:8.2f} s, {jobs} Spark jobs, {calls:,} py4j calls, {commits} commits; "
            f"a put of one file {baseline:.2f} s"
        )
        keep(f"inbox: {name}", seconds, "s", put_of_one_file=baseline)


def seconds_of(operation: Callable[[], object]) -> float:
    began = time.monotonic()
    operation()
    return time.monotonic() - began


if __name__ == "__main__":
    main()
