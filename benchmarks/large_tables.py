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

from benchmarks.change_feeds import COLUMNS, TOPIC, seconds_of  # noqa: E402
from benchmarks.figures import keep  # noqa: E402
from commitlake import Store  # noqa: E402
from commitlake.jobs.launch.session import session  # noqa: E402

ROUNDS_PER_DAY, RECENT_KEYS, ROWS_PER_MESSAGE = 8640, 20_000, 100


def inserts(spark: SparkSession, rows: int) -> DataFrame:
    key = f"string(id * {ROWS_PER_MESSAGE} + n)"
    row = f"""map('id', {key}, 'status', 'new', 'amount', concat(id % 1000, '.50'),
        'placed_at', '2026-03-02 10:00:00', 'note', md5({key}))"""
    types = ", ".join(f"'{name}', '{mysql}'" for name, (mysql, _) in COLUMNS.items())
    body = f"""to_json(named_struct(
        'data', transform(sequence(0, {ROWS_PER_MESSAGE - 1}), n -> {row}), 'database', 'shop', 'isDdl', false,
        'mysqlType', map({types}), 'pkNames', array('id'), 'table', 't0', 'type', 'INSERT'))"""
    return spark.range(0, rows // ROWS_PER_MESSAGE, 1, 2).selectExpr(
        f"'{TOPIC}' AS topic", f"binary({body}) AS body"
    )


def updates(spark: SparkSession, keys: list[int], status: str) -> DataFrame:
    def body(key: int) -> bytes:
        row = {
            "id": str(key),
            "status": status,
            "amount": "1.50",
            "placed_at": "2026-03-02 10:00:00",
            "note": "x",
        }
        types = {name: mysql for name, (mysql, _) in COLUMNS.items()}
        envelope = {"database": "shop", "table": "t0", "isDdl": False, "mysqlType": types, "pkNames": ["id"]}
        return json.dumps(envelope | {"type": "UPDATE", "data": [row], "old": [{"status": "new"}]}).encode()

    return spark.createDataFrame([(TOPIC, body(key)) for key in keys], "topic string, body binary").coalesce(
        1
    )


def size_of(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())


def measure(spark: SparkSession, directory: str, options: argparse.Namespace) -> None:
    store, table = Store.create(spark, f"{directory}/store"), Path(directory, "feed/shop/t0")
    refresh = partial(store.materialize, TOPIC, to=f"{directory}/feed", changes="canal")
    store.put_messages(inserts(spark, options.rows), batch_id="new")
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
