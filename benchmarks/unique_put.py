"""Time puts and small drains into a unique topic of a large store, beside the same into an ordinary topic.

    .venv/bin/python benchmarks/unique_put.py [--stored 12000000] [--messages 200000] [--rounds 3] [--warm-ups 2]

All stored messages are in the unique topic and within its window, so no lookup can skip them. Each has a unique key and
one more key in the index. The two topics alternate in one warm session, and the store is dispatched between rounds.
Stored keys are consecutive numbers. The puts have such keys or random ones, and the sends random ones.
"""

import argparse
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from itertools import product
from pathlib import Path

from pyspark.sql import DataFrame, SparkSession

from commitlake import Producer, Store
from commitlake.jobs.launch.session import session

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.figures import keep

TOPICS = ORDINARY, UNIQUE = "ordinary", "unique"
KEYS = {"consecutive": "concat('invoice-', id)", "random": "md5(string(id))"}
SENDS_PER_CYCLE, CYCLES_PER_ROUND = (20, 500), 2


def invoices(spark: SparkSession, first: int, count: int, keys: str = "consecutive") -> DataFrame:
    return spark.range(first, first + count).selectExpr(
        f"{KEYS[keys]} AS unique_key",
        "concat('customer-', id % 100000) AS keys",
        "to_json(named_struct('invoice', id, 'note', repeat(md5(string(id)), 5))) AS body",
    )


def fill(uri: str, topic: str, count: int) -> None:
    """Put and dispatch this many messages."""
    spark = session("benchmark")
    Store(spark, uri).put_messages(invoices(spark, 0, count), topic=topic, dispatch=True)


def seconds_of(call: Callable[[], object]) -> float:
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--stored", type=int, default=12_000_000)
    arguments.add_argument("--messages", type=int, default=200_000)
    arguments.add_argument("--rounds", type=int, default=3)
    arguments.add_argument("--warm-ups", type=int, default=2)
    options = arguments.parse_args()
    spark, count = session("benchmark"), options.messages
    times: dict[tuple[str, str], list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as root:
        store, producer = Store.create(spark, f"{root}/store"), Producer(f"{root}/inbox")
        for topic in TOPICS:
            store.create_topic(topic, queues=4)
        fill(store.uri, UNIQUE, options.stored)
        store.update_topic(UNIQUE, unique_for="30d")

        def put(source: str, topic: str, expected: int) -> None:
            assert store.put_messages(f"{root}/{source}", topic=topic).appended == expected

        def cycle(topic: str, sends: int) -> float:
            producer.send_batch([{"topic": topic, "body": "x" * 200}] * sends)
            return seconds_of(partial(store.run_cycle, inbox=f"{root}/inbox", maintain=False))

        for number in range(options.warm_ups + options.rounds):
            first, measured = options.stored + number * count, defaultdict(list)
            for keys, topic in product(KEYS, TOPICS):
                source = f"{keys}-{topic}-{number}"
                invoices(spark, first, count, keys).write.parquet(f"{root}/{source}")
                measured[f"put of {count:,} {keys} keys", topic] += [
                    seconds_of(partial(put, source, topic, count))
                ]
                store.dispatch()
            for sends, topic in product(SENDS_PER_CYCLE * CYCLES_PER_ROUND, TOPICS):
                measured[f"cycle of {sends}", topic] += [cycle(topic, sends)]
            for case, seconds in measured.items() if number >= options.warm_ups else ():
                times[case] += seconds
        invoices(spark, first, count).write.parquet(f"{root}/rerun")
        rerun_seconds = seconds_of(partial(put, "rerun", UNIQUE, 0))
    for step in dict.fromkeys(step for step, _ in times):
        ordinary, unique = (statistics.median(times[step, topic]) for topic in TOPICS)
        name = f"unique {step} on a store of {options.stored:,}"
        print(
            f"{name}: {unique:.2f} s, and {ordinary:.2f} s for an ordinary topic ({unique / ordinary:.2f} ×)"
        )
        keep(name, unique, "s", ordinary_topic=ordinary)
    print(f"a first rerun of {count:,} repeats: {rerun_seconds:.2f} s")


if __name__ == "__main__":
    main()
