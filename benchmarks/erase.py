"""Measure the erasure of ten messages from a compacted store: its time, and the bytes that it rewrites.

    .venv/bin/python benchmarks/erase.py [--messages 2000000]

Messages of 300 bytes in 20 topics of 8 queues, dispatched and maintained. The ten are spread evenly over the log, which is
the worst case. Ten neighboring messages are then erased for comparison.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

from benchmarks.dispatch import APPENDS, append  # noqa: E402
from benchmarks.figures import keep  # noqa: E402

ERASED = 10


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--messages", type=int, default=2_000_000)
    messages = options.parse_args().messages

    from commitlake import Store
    from commitlake.jobs.launch.session import session
    from commitlake.pipelines.storage.provisioning.create import make_store
    from commitlake.pipelines.storage.store.store import StoreTables

    spark = session("erase benchmark")
    with tempfile.TemporaryDirectory() as work:
        tables = make_store(StoreTables(spark, f"{work}/store"))
        store = Store(spark, tables.uri)
        started = time.monotonic()
        append(tables, messages, APPENDS, is_hot=False)
        store.dispatch()
        store.maintain()
        seconds = time.monotonic() - started
        files, size = 0, 0
        for name in ("commitlog", "consume_queue", "message_index"):
            (detail,) = spark.sql(f"DESCRIBE DETAIL delta.`{tables.uri}/{name}`").collect()
            files, size = files + detail.numFiles, size + detail.sizeInBytes
        print(
            f"{messages:,} messages in {files} files of {size / 1e6:,.0f} MB, built in {seconds:.0f} s",
            flush=True,
        )

        def erase(name: str, numbers: range) -> None:
            keys = ", ".join(f"'order-{number}'" for number in numbers[:ERASED])
            started = time.monotonic()
            result = store.erase(f"arrays_overlap(keys, array({keys}))", "benchmark")
            seconds = time.monotonic() - started
            assert result.erased == ERASED
            print(
                f"  {name:<28}{seconds:7.1f} s, rewrote {result.files_rewritten} files of "
                f"{result.bytes_rewritten / 1e6:,.0f} MB ({result.bytes_rewritten / size:.0%})",
                flush=True,
            )
            keep(f"erase {name}", seconds, "s")
            keep(f"erase {name}: rewritten", result.bytes_rewritten / 1e6, "MB", the_store=size / 1e6)

        erase("ten scattered messages", range(7, messages, messages // ERASED + 1))
        erase("ten neighboring messages", range(8, messages))
        started = time.monotonic()
        assert store.erase("false", "benchmark", purge=True).state == "complete"
        seconds = time.monotonic() - started
        print(f"  {'purge of both':<28}{seconds:7.1f} s")
        keep("purge erased files", seconds, "s")


if __name__ == "__main__":
    main()
