"""Measure what a round writes to a large feed table, with and without deletion vectors.

    .venv/bin/python benchmarks/large_tables.py [--rows 5000000] [--updates 10] [--rounds 8]

A Canal table gets `--updates` single-row updates per round, of random keys or of the newest 20,000. The default is one
update per second at `--every 10`, so a day has 8,640 rounds. The bytes include the Delta log. Times are medians, without the
first round.
"""

import argparse
import json
import random
import statistics
import sys
import tempfile
from functools import partial
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

from pyspark.sql import DataFrame, SparkSession  # noqa: E402

from benchmarks.canal_messages import bulk_inserts, row_change  # noqa: E402
from benchmarks.change_feeds import TOPIC, seconds_of  # noqa: E402
from benchmarks.figures import keep  # noqa: E402
from commitlake import Store  # noqa: E402
from commitlake.jobs.launch.session import session  # noqa: E402

ROUNDS_PER_DAY, RECENT_KEYS = 8640, 20_000


def updates(spark: SparkSession, keys: list[int], status: str) -> DataFrame:
    messages = [(TOPIC, json.dumps(row_change("UPDATE", "t0", key, status)).encode()) for key in keys]
    return spark.createDataFrame(messages, "topic string, body binary").coalesce(1)


def size_of(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())


def measure(spark: SparkSession, directory: str, options: argparse.Namespace) -> None:
    store, table = Store.create(spark, f"{directory}/store"), Path(directory, "feed/shop/t0")
    refresh = partial(store.materialize, TOPIC, to=f"{directory}/feed", changes="canal")
    store.put_messages(bulk_inserts(spark, TOPIC, "t0", options.rows), batch_id="new")
    seconds = seconds_of(refresh)
    print(f"{options.rows:,} rows: {size_of(table) / 1e6:.0f} MB, loaded in {seconds:.1f} s", flush=True)
    chooser, every_key = random.Random(1), range(options.rows)
    cases = {
        "recent keys": (every_key[-RECENT_KEYS:], False),
        "random keys with deletion vectors": (every_key, True),
        "random keys": (every_key, False),
    }
    for name, (keys, deletion_vectors) in cases.items():
        refresh(deletion_vectors=deletion_vectors)
        before, times = size_of(table), []
        for number in range(options.rounds + 1):
            batch = f"{name} {number}".replace(" ", "-")
            store.put_messages(
                updates(spark, chooser.sample(keys, options.updates), batch[-16:]), batch_id=batch
            )
            times.append(seconds_of(refresh))
        written, seconds = (size_of(table) - before) / len(times), statistics.median(times[1:])
        print(
            f"{options.updates} updates of {name}: {seconds:.2f} s and {written / 1e3:,.0f} kB per round, "
            f"{written * ROUNDS_PER_DAY / 1e9:.2f} GB per day",
            flush=True,
        )
        keep(f"round with {options.updates} updates of {name}", seconds, "s")
        keep(f"written per round with {options.updates} updates of {name}", written, "bytes")
    assert spark.read.format("delta").load(str(table)).count() == options.rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rows", type=int, default=5_000_000)
    parser.add_argument("--updates", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=8)
    with tempfile.TemporaryDirectory() as directory:
        measure(session("large table benchmark"), directory, parser.parse_args())


if __name__ == "__main__":
    main()
