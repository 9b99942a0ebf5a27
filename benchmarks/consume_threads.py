"""consume: throughput of a listener that waits 50 ms per message, with 1 and with 20 threads.

    .venv/bin/python benchmarks/consume_threads.py [--seconds 30]

Both runs get the same --max-seconds and a backlog that outlasts it. Rates include fetching, locking and committing.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

from benchmarks.figures import keep  # noqa: E402

CALL_SECONDS, THREADS, QUEUES = 0.05, 20, 4


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=30)
    seconds = parser.parse_args().seconds

    import commitlake

    def listen(message: commitlake.Message) -> commitlake.ConsumeStatus:
        time.sleep(CALL_SECONDS)
        return commitlake.ConsumeStatus.CONSUME_SUCCESS

    spark = commitlake.spark_session()
    with tempfile.TemporaryDirectory() as directory:
        store = commitlake.Store.create(spark, f"{directory}/store")
        # Twice what one task per queue can consume, so that the second run has a backlog on any machine.
        backlog = spark.range(round(2 * seconds / CALL_SECONDS * THREADS * QUEUES))
        store.put_messages(
            backlog.selectExpr("'T' AS topic", "lpad(id, 300, 'x') AS body"), batch_id="backlog"
        )
        store.dispatch()
        store.consume(group="g", topic="T", listener=listen, max_messages=64)  # warm-up
        rates = {}
        for threads in (THREADS, 1):
            began = time.perf_counter()
            result = store.consume(group="g", listener=listen, consume_threads=threads, max_seconds=seconds)
            elapsed = time.perf_counter() - began
            rates[threads] = result.consumed / elapsed
            print(
                f"{threads:2} threads: {result.consumed:6,} messages in {elapsed:.1f} s, {rates[threads]:.1f} messages/s"
            )
    print(f"{THREADS} threads are {rates[THREADS] / rates[1]:.1f} times as fast")
    keep(
        f"consume with a 50 ms listener and {THREADS} threads",
        rates[THREADS],
        "messages/s",
        one_thread=rates[1],
    )


if __name__ == "__main__":
    main()
