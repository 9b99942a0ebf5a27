"""Measure queries on one topic out of 100, before and after `maintain` sorts the log.

    .venv/bin/python benchmarks/topic_queries.py [--messages 5000000] [--rounds 5]

Topics are interleaved message by message, and bodies are 300 bytes of JSON. The baseline for the sum is a plain Delta table
partitioned by topic. Times include planning. Run it with 2000000 and 20000000 messages to see how time and memory scale.
Peak memory is the resident size of the driver, its JVM and the Python workers together. Needs Linux, for the bytes read.
"""

import argparse
import shutil
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

import duckdb  # noqa: E402
import psutil  # noqa: E402
from pyspark.sql import DataFrame, SparkSession  # noqa: E402
from pyspark.sql import functions as F  # noqa: E402

from benchmarks.figures import keep  # noqa: E402
from commitlake import ConsumeStatus, Store  # noqa: E402
from commitlake.jobs.launch.session import session  # noqa: E402
from commitlake.pipelines.reading.query.lookup import message_at, messages_at_offset, messages_by_key  # noqa: E402
from commitlake.schemas import COMMITLOG  # noqa: E402

TOPICS, CHOSEN = 100, 42
TOPIC = f"topic-{CHOSEN}"
MESSAGES_PER_PUT = 1_000_000
WARM_UPS = 2
SUM = "sum of a topic's JSON field"


def messages(spark: SparkSession, first: int, end: int) -> DataFrame:
    """Generate the messages numbered [first, end). Each has its number as `amount` and in its key."""
    number = F.col("id")
    note = F.rpad(F.sha2(number.cast("string"), 512), 272, " lorem ipsum")
    return spark.range(first, end, 1, 4).select(
        F.format_string("topic-%02d", number % TOPICS).alias("topic"),
        F.to_json(F.struct(number.alias("amount"), note.alias("note"))).cast("binary").alias("body"),
        F.format_string("order-%d", number).alias("keys"),
    )


def sum_amounts(rows: DataFrame, total: int) -> None:
    amount = F.get_json_object("body_text", "$.amount").cast("long")
    (found,) = rows.where(F.col("topic") == TOPIC).agg(F.sum(amount)).collect()
    assert found[0] == sum(range(CHOSEN, total, TOPICS))


def workloads(store: Store, total: int) -> dict[str, Callable[[], None]]:
    """Return the measured operations by name. Each checks its result."""
    middle = total // TOPICS // 2 * TOPICS + CHOSEN
    key, groups = f"order-{middle}", count()
    (wanted,) = messages_by_key(store.snapshot(), TOPIC, key).rows.collect()

    def found(rows: DataFrame) -> None:
        assert rows.collect() == [wanted]

    def consume() -> None:
        result = store.consume(
            group=f"group-{next(groups)}",
            topic=TOPIC,
            from_="first",
            listener=lambda _: ConsumeStatus.CONSUME_SUCCESS,
        )
        assert result.consumed == len(range(CHOSEN, total, TOPICS))

    return {
        SUM: lambda: sum_amounts(store.messages, total),
        "lookup by key": lambda: found(messages_by_key(store.snapshot(), TOPIC, key).rows),
        "lookup by physical offset": lambda: found(
            messages_at_offset(store.snapshot(), wanted.physical_offset)
        ),
        "lookup by queue offset": lambda: found(
            message_at(store.snapshot(), TOPIC, wanted.queue_id, wanted.queue_offset).rows
        ),
        "consuming a small topic": consume,
    }


def seconds_of(work: Callable[[], object]) -> float:
    started = time.monotonic()
    work()
    return time.monotonic() - started


def over_processes(measure: Callable[[psutil.Process], int]) -> int:
    """Sum a measurement over this process and its descendants."""
    total = 0
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with suppress(psutil.Error):  # a worker has exited
            total += measure(process)
    return total


def report_time_and_memory(name: str, work: Callable[[], object]) -> None:
    done = threading.Event()

    def peak_bytes() -> int:
        peak = 0
        while not peak or not done.wait(0.2):
            peak = max(peak, over_processes(lambda process: process.memory_info().rss))
        return peak

    with ThreadPoolExecutor(1) as pool:
        peak = pool.submit(peak_bytes)
        try:
            seconds = seconds_of(work)
        finally:
            done.set()
    print(f"{name}: {seconds:.2f} s, peak memory {peak.result() / 1e9:.1f} GB", flush=True)


def report_bytes_read(store: Store, total: int) -> None:
    """Print the share of the log's file bytes that the sum reads, as counted by the operating system."""
    files = store.snapshot().all_files(COMMITLOG)
    paths, log_bytes = (
        [f"{store.path(COMMITLOG)}/{file.name}" for file in files],
        sum(file.size for file in files),
    )
    query = "SELECT sum((decode(body) ->> 'amount')::BIGINT) FROM read_parquet(?) WHERE topic = ?"
    readers = {
        "Spark": lambda: sum_amounts(store.messages, total),
        "DuckDB": lambda: duckdb.connect().execute(query, [paths, TOPIC]).fetchall(),
    }
    for name, read in readers.items():
        read()  # loading code also counts as reading
        before = over_processes(lambda process: process.io_counters().read_chars)
        seconds = seconds_of(read)
        read_bytes = over_processes(lambda process: process.io_counters().read_chars) - before
        print(
            f"{name} reads {read_bytes / log_bytes:.1%} of {log_bytes / 1e6:.0f} MB in {seconds:.2f} s",
            flush=True,
        )


def compare(unsorted: Store, store: Store, plain: str, total: int, rounds: int) -> None:
    """Print each workload's median time on both layouts, then the bytes that the sum reads."""
    before, after = (workloads(each, total) for each in (unsorted, store))
    for name in before:
        variants = {"sorted": after[name], "before_maintain": before[name]}
        if name == SUM:
            variants["partitioned_by_topic"] = lambda: sum_amounts(
                store.spark.read.format("delta").load(plain), total
            )
        times = [[seconds_of(work) for work in variants.values()] for _ in range(WARM_UPS + rounds)]
        medians = dict(
            zip(variants, map(statistics.median, zip(*times[WARM_UPS:], strict=True)), strict=True)
        )
        print(
            f"{name}: " + ", ".join(f"{label} {value:.2f} s" for label, value in medians.items()),
            flush=True,
        )
        keep(name, medians.pop("sorted"), "s", **medians)
    report_time_and_memory(SUM, after[SUM])
    for label, each in (("Before", unsorted), ("After", store)):
        print(f"{label} maintain:")
        report_bytes_read(each, total)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--messages", type=int, default=5_000_000)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    spark, total = session("topic queries benchmark"), options.messages
    with tempfile.TemporaryDirectory() as directory:
        unsorted, plain = Store.create(spark, f"{directory}/unsorted"), f"{directory}/plain"
        for first in range(0, total, MESSAGES_PER_PUT):
            unsorted.put_messages(
                messages(spark, first, min(first + MESSAGES_PER_PUT, total)), batch_id=f"b{first}"
            )
        unsorted.dispatch()
        texts = unsorted.commitlog.select("topic", F.col("body").cast("string").alias("body_text"))
        texts.repartition("topic").write.format("delta").partitionBy("topic").save(plain)
        # Keep both layouts, so that they can take turns in an equally warm JVM.
        store = Store(spark, shutil.copytree(unsorted.uri, f"{directory}/sorted"))
        report_time_and_memory(f"maintain of {total:,} messages", store.maintain)
        compare(unsorted, store, plain, total, options.rounds)


if __name__ == "__main__":
    main()
