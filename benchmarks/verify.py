"""Compare `verify` with a plain JDBC read and Delta write, and watch the driver's memory.

    python benchmarks/verify.py [--rows 1000000,5000000]

The table, MySQL and the plain copy are those of `snapshot.py`. `verify` is timed on the equal table, as the better of two
runs like the copy, and once after every row has been changed without the binlog. The heap is measured in that last run,
after a full collection, while it waits for the feed.
"""

import json
import sys
import time
from pathlib import Path
from unittest.mock import patch

import psutil

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.change_feeds import seconds_of
from benchmarks.figures import keep
from benchmarks.snapshot import fill, main, plain_copy_seconds
from benchmarks.sync_width import canal_change, send
from commitlake import Store
from commitlake.jobs.launch.session import session
from commitlake.pipelines.workflows.verify.waiting import FeedWatch
from tests.brokers.remoting.fake_cluster import fake_cluster
from tests.databases.servers import MySql
from tests.soak.worker import live_heap_mb


def measure(work: Path, database: MySql, name: str, rows: int) -> None:
    spark, url = session("commitlake benchmark"), f"jdbc:mysql://127.0.0.1:{database.port}/{name}"
    store, lake, wait, found = Store(spark, work / "store"), str(work / "lake"), FeedWatch.wait, {}
    fill(database, name, rows)
    with fake_cluster() as cluster:
        cluster.create("Binlog", brokers="a")
        # Its time is in the future, so the feed is past every read.
        change = json.loads(canal_change("INSERT", "other", 1, "new")) | {"es": 2**42, "database": name}
        send(cluster, "Binlog", json.dumps(change))
        store.sync(cluster.address, to=lake, snapshot=url)

    def weigh_and_wait(*arguments: object) -> None:
        began = time.perf_counter()
        heap, python = live_heap_mb(spark), psutil.Process().memory_info().rss >> 20
        print(f"{rows:,} different rows: heap {heap:.0f} MB, Python {python} MB", flush=True)
        found["weighing"] = time.perf_counter() - began
        wait(*arguments)

    verdicts = []

    def verify_seconds() -> float:
        return seconds_of(lambda: verdicts.extend(store.verify(lake, url, tables="*.orders").tables))

    equal = min(verify_seconds() for _ in range(2))
    baseline = plain_copy_seconds(spark, url, rows, work)
    if name != "warm_up":
        print(
            f"{rows:,} equal rows: {equal:.1f} s; a plain copy {baseline:.1f} s; {equal / baseline:.1f} times",
            flush=True,
        )
        keep(f"verify: {rows:,} equal rows", equal, "s", plain_copy=baseline)
    database.run(f"UPDATE {name}.orders SET status = 'paid'")
    with patch.object(FeedWatch, "wait", weigh_and_wait):
        different = verify_seconds() - found["weighing"]
    assert [(each.equal, each.different) for each in verdicts] == [(rows, 0), (rows, 0), (0, rows)], verdicts
    print(f"{rows:,} different rows: {different:.1f} s", flush=True)


if __name__ == "__main__":
    main(measure, __doc__)
