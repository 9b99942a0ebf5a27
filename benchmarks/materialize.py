"""Measure materialized tables against the typed view and against a Delta table written by hand from that view.

    .venv/bin/python benchmarks/materialize.py [--messages 2000000] [--new 10000] [--rounds 3] [--view-rounds 1]

One topic holds JSON orders of about 150 bytes. The upsert target keeps one row per order. Its first refresh updates orders
that are spread over all its files, and the later ones update the same orders, which are then in a file of their own. Times
include planning, in a JVM that has done the same work on a small store. Run it with 2000000 and 20000000 messages to see
how a refresh scales. `--only append` or `--only upsert` measures one target.

A first materialization is also compared with a plain `from_json` and a Delta write of the same columns.
"""

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

from delta.tables import DeltaTable  # noqa: E402
from pyspark.sql import DataFrame, SparkSession  # noqa: E402
from pyspark.sql import functions as F  # noqa: E402

from benchmarks.figures import keep  # noqa: E402
from commitlake import Store  # noqa: E402
from commitlake.jobs.launch.session import session  # noqa: E402
from commitlake.pipelines.lake.targets.columns import DATE, OFFSET, VERSION  # noqa: E402

TOPIC = "orders"
SCHEMA = "id BIGINT, region STRING, amount DECIMAL(18, 2), status STRING, note STRING"
UPSERT = {"select": "id, region, amount, status, note", "upsert_key": "id"}
MESSAGES_PER_PUT, WARM_UP_MESSAGES = 2_000_000, 50_000


def orders(spark: SparkSession, first: int, end: int, step: int = 1, status: str = "new") -> DataFrame:
    number = F.col("id")
    body = F.struct(
        number,
        F.format_string("region-%d", number % 10).alias("region"),
        (number % 1000).alias("amount"),
        F.lit(status).alias("status"),
        F.sha2(number.cast("string"), 256).alias("note"),
    )
    return spark.range(first, end, step, 2).select(
        F.lit(TOPIC).alias("topic"), F.to_json(body).cast("binary").alias("body")
    )


def seconds_of(work: Callable[[], object]) -> float:
    started = time.monotonic()
    work()
    return time.monotonic() - started


def report(name: str, seconds: float, **beside: float) -> None:
    others = "".join(
        f", {label.replace('_', ' ')} {value:.2f} s (ratio {seconds / value:.2f})"
        for label, value in beside.items()
    )
    print(f"{name}: {seconds:.2f} s{others}", flush=True)
    keep(name, seconds, "s", **beside)


def measure(
    spark: SparkSession, directory: str, total: int, options: argparse.Namespace, show: Callable[..., None]
) -> None:
    store = Store.create(spark, f"{directory}/store")
    target, by_hand, current = (f"{directory}/{name}" for name in ("target", "by-hand", "current"))
    for first in range(0, total, MESSAGES_PER_PUT):
        store.put_messages(orders(spark, first, min(first + MESSAGES_PER_PUT, total)), batch_id=f"b{first}")
    store.set_body_schema(TOPIC, format="json", schema=SCHEMA)

    def write_by_hand() -> None:
        rows = store.topic(TOPIC).withColumn("day", F.to_date("message.store_time"))
        rows.write.format("delta").partitionBy("day").save(by_hand)

    def write_with_from_json(like: str) -> float:
        """Time `from_json` and a Delta write with the columns and partitioning of the target at `like`."""
        columns = spark.read.format("delta").load(like).columns
        partitions = DeltaTable.forPath(spark, like).detail().collect()[0].partitionColumns
        started = time.monotonic()
        messages = store.messages.where(F.col("topic") == TOPIC)
        rows = messages.select(
            F.from_json(F.col("body").cast("string"), SCHEMA).alias("fields"),
            F.struct(*messages.columns).alias("message"),
            F.lit(None).cast("string").alias("body_error"),
            F.col("physical_offset").alias(OFFSET),
            F.col("physical_offset").alias(VERSION),
            F.to_date("store_time").alias(DATE),
        ).select("fields.*", "*")
        rows.select(*columns).write.format("delta").partitionBy(*partitions).save(f"{like}-from-json")
        return time.monotonic() - started

    def refresh(to: str, expected: int, **definition: str) -> float:
        started = time.monotonic()
        assert store.materialize(TOPIC, to=to, **definition).written == expected
        return time.monotonic() - started

    def aggregate(rows: Callable[[], DataFrame]) -> float:
        def run() -> None:
            sums = rows().groupBy("region").agg(F.sum("amount")).collect()
            assert sum(row[1] for row in sums) == total // 1000 * 499_500 + sum(range(total % 1000))

        return seconds_of(run)

    new = min(options.new, total)

    def refresh_after_put(to: str, batch_id: str) -> float:
        step = total // new
        store.put_messages(orders(spark, 0, new * step, step, batch_id), batch_id=batch_id)
        return refresh(to, new)

    if options.only != "upsert":
        show(
            "first materialization",
            refresh(target, total),
            from_json=write_with_from_json(target),
            hand_made_table=seconds_of(write_by_hand),
        )
        times = [
            [aggregate(lambda path=path: spark.read.format("delta").load(path)) for path in (target, by_hand)]
            for _ in range(2 + 2 * options.rounds)
        ]
        of_target, of_hand = map(statistics.median, zip(*times[2:], strict=True))
        of_view = statistics.median(aggregate(lambda: store.topic(TOPIC)) for _ in range(options.view_rounds))
        show("aggregate over two fields of a target", of_target, hand_made_table=of_hand, typed_view=of_view)
        appends = [refresh_after_put(target, f"append-{number}") for number in range(options.rounds)]
        show(f"refresh with {new:,} new messages", statistics.median(appends))
    if options.only != "append":
        show(
            "first materialization with upserts",
            refresh(current, total, **UPSERT),
            from_json=write_with_from_json(current),
        )
        show(f"refresh with {new:,} scattered upserts", refresh_after_put(current, "scattered"))
        upserts = [refresh_after_put(current, f"upsert-{number}") for number in range(options.rounds)]
        show("refresh with the same keys again", statistics.median(upserts))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--messages", type=int, default=2_000_000)
    parser.add_argument("--new", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--view-rounds", type=int, default=1)
    parser.add_argument("--only", choices=("append", "upsert"))
    options = parser.parse_args()
    spark = session("materialize benchmark")
    if options.messages > WARM_UP_MESSAGES:
        with tempfile.TemporaryDirectory() as directory:
            once = argparse.Namespace(**vars(options) | {"rounds": 1})
            measure(spark, directory, WARM_UP_MESSAGES, once, lambda *_, **__: None)
    with tempfile.TemporaryDirectory() as directory:
        measure(spark, directory, options.messages, options, report)


if __name__ == "__main__":
    main()
