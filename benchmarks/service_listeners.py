"""The queue service's listeners: how fast they drain a backlog, and how much memory they need.

    .venv/bin/python benchmarks/service_listeners.py [--messages 1000000] [--rounds 3] [--groups 10] [--seconds 20]

One topic has 300-byte messages in 8 queues. Each round starts a service with a new group, and ends when its listener has
seen the last message. The baseline is the same listener in Spark tasks, where a Spark cluster calls it. The CPU time is that
of all processes. Memory is the proportional set size. It is measured with many groups that have each read some messages,
and with one group whose first call hangs for `--seconds` in front of the whole backlog.
"""

import argparse
import gc
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from itertools import count
from pathlib import Path
from typing import Any
from unittest import mock

import psutil

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

from benchmarks.figures import keep  # noqa: E402
from benchmarks.peer.usage import own_cpu_seconds  # noqa: E402

QUEUES, MARK_EVERY = 8, 125
LISTENERS = f"""
import hashlib, time
from pathlib import Path
from commitlake import ConsumeStatus

def mark(message):
    if message.queue_offset % {MARK_EVERY} == {MARK_EVERY - 1}:
        with open(Path(WORK, "marks"), "ab") as marks:
            marks.write(b".")
    return ConsumeStatus.CONSUME_SUCCESS

def lists(messages):
    for message in messages:
        mark(message)
    return ConsumeStatus.CONSUME_SUCCESS

def read(message):
    hashlib.sha256(message.body).digest()
    message.properties.get("KEYS")
    return mark(message)

def wait(message):
    time.sleep(0.01)
    return mark(message)

def hang(message):
    while (message.queue_id, message.queue_offset) == (0, 0) and Path(WORK, "hang").exists():
        time.sleep(0.1)
    return mark(message)
"""
# The listener, its options and its topic. The topic `short` has a fiftieth of the messages.
DRAINS = {
    "lists of 32": ("bench_listeners:lists", "batch_size = 32", "long"),
    "lists of 32 in Spark tasks": ("bench_listeners:lists", "batch_size = 32", "long"),
    "one message per call": ("bench_listeners:read", "", "long"),
    "orderly": ("bench_listeners:read", "orderly = true", "long"),
    "10 ms per call in 20 threads": ("bench_listeners:wait", "consume_threads = 20", "short"),
}


def memory_mb() -> Counter[str]:
    """Return the memory of this process, of the JVM and of the other processes."""
    own, used = psutil.Process(), Counter[str]()
    for process in (own, *own.children(recursive=True)):
        with suppress(psutil.Error):
            kind = "driver" if process == own else "JVM" if process.name() == "java" else "other processes"
            info = process.memory_full_info()
            used[kind] += getattr(info, "pss", info.uss) // 1_000_000
    return used


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--messages", type=int, default=1_000_000)
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--groups", type=int, default=10)
    options.add_argument("--seconds", type=float, default=20)
    asked = options.parse_args()

    import commitlake
    from commitlake.jobs.launch.session import session
    from commitlake.pipelines.messaging.consume.push.push_delivery import PushDelivery

    # As `run_cycle --every` starts it.
    settings = {"spark.scheduler.mode": "FAIR", "spark.commitlake.listeners": "1"}
    spark = session("service benchmark", has_many_queries=True, keeps_running=True, **settings)
    names = count()
    with tempfile.TemporaryDirectory() as directory:
        work, unit = Path(directory), QUEUES * MARK_EVERY
        (work / "bench_listeners.py").write_text(f"WORK = {directory!r}\n{LISTENERS}")
        store = commitlake.Store.create(spark, work / "store")
        sizes = {"long": asked.messages, "short": asked.messages // 50, "tiny": 0}
        sizes = {topic: max(size // unit, 1) * unit for topic, size in sizes.items()}
        for topic, size in sizes.items():
            store.create_topic(topic, queues=QUEUES)
            store.put_messages(_messages(spark, topic, size), dispatch=True)

        @contextmanager
        def service(listener: str, more: str, topic: str, groups: int = 1) -> Iterator[Callable[[], None]]:
            """Run a service with new groups. Yields a function that waits until they have read their topic."""
            table = f'topic = "{topic}"\nlistener = "{listener}"\n{more}\n'
            (work / "groups.toml").write_text(
                "".join(f"[groups.g{next(names)}]\n{table}" for _ in range(groups))
            )
            (work / "marks").write_bytes(b"")
            runner = commitlake.Runner(every=1)
            with ThreadPoolExecutor() as pool:
                running = pool.submit(runner.run, store.run_cycle, consumers=work / "groups.toml")

                def wait() -> None:
                    while (work / "marks").stat().st_size < groups * sizes[
                        topic
                    ] // MARK_EVERY and not running.done():
                        time.sleep(0.02)

                try:
                    yield wait
                finally:
                    runner.stop()
            consumed = [each.consumed for each in (running.result().consumers or {}).values()]
            if consumed != [sizes[topic]] * groups:
                raise AssertionError(f"expected {sizes[topic]} consumed messages per group: {consumed}")

        def report(what: str, before: Counter[str]) -> None:
            used = memory_mb()
            print(
                f"  {what}: "
                + ", ".join(f"{kind} {mb:,} MB ({mb - before[kind]:+,})" for kind, mb in used.items())
            )
            keep(f"service memory outside the JVM: {what}", used.total() - used["JVM"], "MB")

        before = memory_mb()
        with service("bench_listeners:read", "", "tiny", asked.groups) as wait:
            wait()
            report(f"{asked.groups} groups", before)
        gc.collect()
        before = memory_mb()
        (work / "hang").touch()
        with service("bench_listeners:hang", "consume_threads = 8", "long") as wait:
            time.sleep(asked.seconds)
            report(f"{sizes['long']:,} messages behind a hung call", before)
            (work / "hang").unlink()
            wait()
        for what, (listener, more, topic) in DRAINS.items():
            seconds, cpu = [], []
            for _ in range(asked.rounds):
                began, used = time.monotonic(), own_cpu_seconds()
                in_tasks = mock.patch.object(PushDelivery, "start", return_value=None)
                with (
                    in_tasks if "Spark tasks" in what else nullcontext(),
                    service(listener, more, topic) as wait,
                ):
                    wait()
                    seconds.append(time.monotonic() - began)
                    cpu.append(own_cpu_seconds() - used)
            rate = sizes[topic] / statistics.median(seconds)
            print(
                f"  {what}: {rate:,.0f} messages/s ({', '.join(f'{each:.1f} s' for each in seconds)}), "
                f"{statistics.median(cpu) / sizes[topic] * 1e6:.1f} CPU microseconds per message",
                flush=True,
            )
            keep(f"service drains a backlog: {what}", rate, "messages/s")


def _messages(spark: Any, topic: str, size: int) -> Any:
    return spark.range(size).selectExpr(
        f"'{topic}' AS topic",
        f"CAST(id % {QUEUES} AS INT) AS queue_id",
        "concat('order-', id) AS keys",
        "concat(sha2(CAST(id AS STRING), 256), repeat('x', 80)) AS body",
    )


if __name__ == "__main__":
    main()
