"""Time one check of `Store.wait_consumed`, against a plain Delta query that counts the put's messages per queue.

    .venv/bin/python benchmarks/wait_consumed.py [--messages 200000] [--rounds 5] [--warm-ups 2]

The messages have 300-byte bodies, and the group has no filter. Unread and consumed messages are counted from the group's
offsets, and retrying ones need the view `message_states`. Everything runs in one session.
"""

import argparse
import statistics
import sys
import tempfile
from pathlib import Path

from pyspark.sql import functions as F

from commitlake import ConsumeStatus, Store, spark_session

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
from benchmarks.figures import keep
from benchmarks.import_store import timed
from benchmarks.put_messages import messages

TOPIC, GROUP, FEW = "orders", "shipping", 100


def measure(store: Store, count: int, rounds: int, warm_ups: int) -> None:
    source = messages(store.spark, count, hot=False).drop("queue_id").withColumn("topic", F.lit(TOPIC))
    put = store.put_messages(source, batch_id=f"put-{count}", dispatch=True)
    store.subscribe(group=GROUP, topic=TOPIC)
    log = store.spark.read.format("delta").load(f"{store.uri}/commitlog")
    rows = log.where(F.col("physical_offset").between(put.first_offset, put.next_offset - 1))

    def plain() -> None:
        assert sum(size for _, size in rows.groupBy("queue_id").count().collect()) == count

    def report(name: str, **states: int) -> None:
        def check() -> None:
            found = store.wait_consumed(GROUP, put.receipt, no_wait=True).states
            assert found == {state: size for state, size in states.items() if size}, found

        pairs = [(timed(check)[0], timed(plain)[0]) for _ in range(warm_ups + rounds)]
        own, baseline = map(statistics.median, zip(*pairs[warm_ups:], strict=True))
        print(f"{count:,} messages, {name}: {own:.2f} s; plain count {baseline:.2f} s", flush=True)
        keep(f"wait for {count:,} messages, {name}", own, "s", plain_Delta_count=baseline)

    report("all unread", waiting=count)
    store.consume(group=GROUP, topic=TOPIC, listener=lambda _: ConsumeStatus.CONSUME_SUCCESS, batch_size=32)
    report("all consumed", consumed=count)
    for retried in (FEW, count) if count > FEW else ():
        store.send_back(rows.select("physical_offset").orderBy("physical_offset").limit(retried), group=GROUP)
        report(f"{retried:,} retrying", retrying=retried, consumed=count - retried)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--messages", type=int, default=200_000)
    options.add_argument("--rounds", type=int, default=5)
    options.add_argument("--warm-ups", type=int, default=2)
    asked = options.parse_args()
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as work:
        store = Store.create(spark_session("wait benchmark"), Path(work, "store"))
        for count in sorted({FEW, asked.messages}):
            measure(store, count, asked.rounds, asked.warm_ups)


if __name__ == "__main__":
    main()
