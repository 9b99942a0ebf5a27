"""Compare archive with RocketMQ's Java pull consumer, and publish with its Java producer's batch send.

    python benchmarks/live_cluster.py [--messages 1000000] [--rounds 3] [--warm-ups 1]

A name server and two 5.3.3 brokers with ACL 2.0 run on loopback, and need the jars of `make prepare-slow`. The topic has 8
queues of 300-byte bodies that do not compress well. The Java clients use one thread per queue, and the consumer runs twice:
it discards what it pulls, and it writes each queue to a Parquet file with the store's compression, without merging them.
Each archive goes into a new store that has seen the topic while it was empty, in a warm session. A replay and a relay
then send its messages. In the relay, the two brokers' lanes alternate within each of the store's queues.
Finally the topics of all rounds are archived in one run, to compare memory at a larger backlog.
"""

import argparse
import os
import random
import shutil
import statistics
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import psutil
import pyarrow.dataset
import pyspark

from commitlake import Store
from commitlake.jobs.launch.session import session

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.figures import keep
from tests.brokers.remoting.real_cluster import ADMIN, RealCluster, real_cluster

QUEUES_PER_BROKER = 4
# The jars of Spark that Parquet's writer needs.
PARQUET_JARS = (
    "parquet-",
    "hadoop-client-",
    "slf4j-api",
    "jcl-over-slf4j",
    "commons-pool-",
    "aircompressor",
    "jts-core",
)
COMPARED = (("archive", "java_consumer_to_parquet"), ("publish", "java_producer"), ("relay", "java_producer"))


@contextmanager
def peak_memory(servers: RealCluster) -> Iterator[dict[str, int]]:
    """Sample the resident megabytes of Spark's JVM, and of the driver and Python workers together."""
    peaks, done = defaultdict[str, int](int), threading.Event()

    def sample() -> None:
        while True:
            totals = defaultdict[str, int](int)
            for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
                try:
                    if process.pid != servers.process.pid:
                        totals["JVM" if process.name() == "java" else "Python"] += (
                            process.memory_info().rss >> 20
                        )
                except psutil.Error:
                    continue  # it has exited
            peaks.update({name: max(peaks[name], total) for name, total in totals.items()})
            if done.wait(0.5):
                return

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        yield peaks
    finally:
        done.set()
        sampler.join()


def measure(work: Path, servers: RealCluster, count: int, rounds: int, warm_ups: int) -> None:
    spark, bodies, noise = session("benchmark"), work / "bodies.txt", random.Random(0)
    bodies.write_text("".join(f"{noise.randbytes(150).hex()}\n" for _ in range(100_003)))
    empty = Store.create(spark, work / "empty").uri

    def new_store() -> Store:
        return Store(spark, shutil.copytree(empty, work / f"store-{time.time_ns()}"))

    def archive(store: Store, topics: list[str]) -> tuple[float, dict[str, int]]:
        with peak_memory(servers) as memory:
            began = time.monotonic()
            archived = store.archive(servers.namesrv, topics).archived
            seconds = time.monotonic() - began
        assert archived == count * len(topics), archived
        return archived / seconds, dict(memory)

    def java(command: str, topic: str, **more: str) -> float:
        done = servers.do(command, topic=topic, messages=count, bodies=str(bodies), **more)
        assert done["messages"] == count, done
        return float(count / done["seconds"])

    def java_to_parquet(topic: str) -> float:
        with tempfile.TemporaryDirectory(dir=work) as directory:
            rate = java("drain_to", topic, sink="ParquetSink", directory=directory)
            assert pyarrow.dataset.dataset(directory).count_rows() == count
        return rate

    def publish(store: Store, target: str, **selection: str) -> float:
        began = time.monotonic()
        assert store.publish(servers.namesrv, to_topic=target, **selection).published == count
        return count / (time.monotonic() - began)

    def new_topic(name: str) -> str:
        servers.do("create", topic=name, queues=QUEUES_PER_BROKER)
        return name

    rates, topics = defaultdict[str, list[float]](list), []
    for number in range(warm_ups + rounds):
        topics.append(new_topic(f"Sent{number}"))
        store = new_store()
        store.archive(servers.namesrv, topics[-1])
        rates["java_producer"].append(java("fill", topics[-1]))
        rates["java_consumer"].append(java("drain", topics[-1]))
        rates["java_consumer_to_parquet"].append(java_to_parquet(topics[-1]))
        rate, memory = archive(store, topics[-1:])
        rates["archive"].append(rate)
        rates["publish"].append(publish(store, new_topic(f"Published{number}"), where="true"))
        store.dispatch()
        rates["relay"].append(publish(store, new_topic(f"Relayed{number}"), group="relay", topic=topics[-1]))
        shutil.rmtree(store.uri)
        print(", ".join(f"{name} {found[-1]:,.0f}/s" for name, found in rates.items()), flush=True)
    median = {name: statistics.median(found[warm_ups:]) for name, found in rates.items()}
    for own, other in COMPARED:
        print(f"{own}: {median[own]:,.0f} messages/s, {median[own] / median[other]:.2f} × {other}")
        keep(own, median[own], "messages/s", **{other: median[other]})
    print(f"java_consumer: {median['java_consumer']:,.0f} messages/s")
    rate, larger = archive(new_store(), topics)
    print(
        f"peak MB for {count:,} messages: {memory}; for {count * len(topics):,}: {larger}, at {rate:,.0f} messages/s"
    )


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--messages", type=int, default=1_000_000, help="a multiple of 8")
    arguments.add_argument("--rounds", type=int, default=3)
    arguments.add_argument("--warm-ups", type=int, default=1)
    options = arguments.parse_args()
    spark_jars = (Path(pyspark.__file__).parent / "jars").iterdir()
    sink = [
        Path(__file__).with_name("ParquetSink.java"),
        *(each for each in spark_jars if each.name.startswith(PARQUET_JARS)),
    ]
    with (
        tempfile.TemporaryDirectory(prefix="commitlake-bench-") as name,
        patch.dict(os.environ, ADMIN),
        real_cluster(
            5, Path(name), ["broker-a", "broker-b"], ["-Xmx2g", "-XX:+UseParallelGC"], more_code=sink
        ) as servers,
    ):
        measure(Path(name), servers, options.messages, options.rounds, options.warm_ups)


if __name__ == "__main__":
    main()
