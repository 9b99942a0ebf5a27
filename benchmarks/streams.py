"""Compare `Store.stream` with Delta's own streaming source on the same log.

    .venv/bin/python benchmarks/streams.py [--batches 6] [--rounds 3] [--warm-ups 1] [--idle 5]

A round runs each query in turn, with Spark's default trigger and a `noop` sink. A query gets `--batches` puts of 100
messages, one micro-batch each, and then idles for `--idle` seconds. The CPU time includes the puts, so they also run alone.
"""

import argparse
import statistics
import sys
import tempfile
import time
import uuid
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from pyspark.sql import DataFrame

from commitlake import Store, spark_session

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
from benchmarks.figures import keep
from benchmarks.import_store import timed
from benchmarks.small_jobs import write_input

TOPIC, MESSAGES = "orders", 100


def put(store: Store) -> None:
    name = uuid.uuid4().hex
    source = write_input(store, name, [{"topic": TOPIC, "body": name.ljust(300)}] * MESSAGES)
    assert store.put_messages(source).appended == MESSAGES


def series(store: Store, rows: DataFrame | None, batches: int, idle: float) -> Iterator[tuple[str, float]]:
    """Yield the name and the seconds of each measurement of one query."""
    query = None
    if rows is not None:
        writer = rows.select("physical_offset", "body").writeStream.format("noop")
        query = writer.option("checkpointLocation", f"{store.uri}-{uuid.uuid4()}").start()
        query.processAllAvailable()

    def put_and_read() -> None:
        put(store)
        if query is not None:
            query.processAllAvailable()

    for _ in range(batches):
        yield "CPU time of a put and its micro-batch", timed(put_and_read)[1]
    yield "CPU time per idle second", timed(lambda: time.sleep(idle))[1] / idle
    if query is not None:
        query.stop()
        progress = [each for each in query.recentProgress if each.numInputRows][-batches:]
        assert [each.sink.numOutputRows for each in progress] == [MESSAGES] * batches, progress
        yield from (("micro-batch", each.durationMs["triggerExecution"] / 1_000) for each in progress)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--batches", type=int, default=6)
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--warm-ups", type=int, default=1)
    options.add_argument("--idle", type=float, default=5)
    asked = options.parse_args()
    found: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as work:
        store = Store.create(spark_session("stream benchmark"), Path(work, "store"))
        put(store)
        plain = store.spark.readStream.format("delta").load(f"{store.uri}/commitlog")
        ways = {"stream": store.stream(TOPIC), "plain Delta source": plain, "no query": None}
        for number in range(asked.warm_ups + asked.rounds):
            for way, rows in ways.items():
                for name, seconds in series(store, rows, asked.batches, asked.idle):
                    if number >= asked.warm_ups:
                        found[name][way].append(seconds)
    for name, by_way in found.items():
        medians = {way: statistics.median(seconds) for way, seconds in by_way.items()}
        print(f"{name}: " + ", ".join(f"{way} {seconds:.2f} s" for way, seconds in medians.items()))
        keep(f"stream: {name}", medians.pop("stream"), "s", **medians)


if __name__ == "__main__":
    main()
