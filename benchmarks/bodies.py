"""Measure what decompression support costs queries over uncompressed bodies.

    .venv/bin/python benchmarks/bodies.py [--messages 1000000] [--rounds 5]

Bodies are 300 bytes. The baseline is the plain SQL view, which cannot decompress. Variants take turns, and times include
planning. The search is repeated after one compressed message is appended, with and without its topic.
"""

import argparse
import statistics
import sys
import tempfile
import time
import zlib
from pathlib import Path
from unittest.mock import patch

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

from pyspark.sql import functions as F  # noqa: E402

from benchmarks.dispatch import append, log_rows  # noqa: E402
from benchmarks.figures import keep  # noqa: E402
from commitlake.jobs.launch.session import session  # noqa: E402
from commitlake.pipelines.storage.provisioning.create import make_store  # noqa: E402
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED  # noqa: E402
from commitlake.pipelines.storage.store.commit import commit  # noqa: E402
from commitlake.pipelines.storage.store.plan import Plan  # noqa: E402
from commitlake.pipelines.storage.store.store import StoreTables  # noqa: E402
from commitlake.pipelines.storage.views.read import ViewReader  # noqa: E402
from commitlake.pipelines.storage.views.read_only_sql import QuerySession  # noqa: E402
from commitlake.schemas import COMMITLOG  # noqa: E402

SEARCH = "SELECT count(*) FROM {messages} WHERE body_text LIKE '%abcd%'"
GROUP = "SELECT topic, count(*) FROM {messages} GROUP BY topic"


def compare(store: StoreTables, title: str, query: str, rounds: int) -> None:
    """Print the median time of a query through `sql` and through `store.messages`, each with its baseline."""
    spark, statement = store.spark, query.format(messages="messages")
    readers = {
        "sql": lambda: QuerySession(spark, store.snapshot()).rows(statement),
        "store.messages": lambda: spark.sql(query, messages=store.messages),
    }
    for reader, plan in readers.items():
        times: dict[object, list[float]] = {ViewReader.frame: [], ViewReader.decompressed: []}
        for _ in range(1 + rounds):
            for view, seconds in times.items():
                with patch.object(ViewReader, "decompressed", view):
                    started = time.monotonic()
                    plan().collect()
                    seconds.append(time.monotonic() - started)
        plain, current = (statistics.median(seconds[1:]) for seconds in times.values())
        print(
            f"{title}, {reader}: {current:.2f} s, plain view {plain:.2f} s ({current / plain - 1:+.0%})",
            flush=True,
        )
        keep(f"{title}, {reader}", current, "s", plain_view=plain)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        store = make_store(StoreTables(session("bodies benchmark"), f"{directory}/store"))
        append(store, options.messages, 1, is_hot=False)
        compare(store, "body search", SEARCH, options.rounds)
        compare(store, "count by topic", GROUP, options.rounds)
        row = log_rows(
            store.spark, options.messages, options.messages + 1, 1, False, store.settings.segment_bytes
        )
        row = row.withColumns(
            {"topic": F.lit("zipped"), "sys_flag": F.lit(COMPRESSED), "body": F.lit(zlib.compress(b"abcd"))}
        )
        commit(store, lambda snapshot: Plan((snapshot.append(COMMITLOG, row),)))
        compare(store, "body search in a mixed log", SEARCH, options.rounds)
        compare(
            store, "body search in its uncompressed topics", f"{SEARCH} AND topic < 'zipped'", options.rounds
        )


if __name__ == "__main__":
    main()
