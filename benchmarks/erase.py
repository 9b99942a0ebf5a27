"""Measure the erasure of ten messages from a compacted store: its time, and the bytes that it rewrites.

    .venv/bin/python benchmarks/erase.py [--messages 2000000]

Messages of 300 bytes in 20 topics of 8 queues, dispatched and maintained. The ten are spread evenly over the log, which is
the worst case. Ten neighboring messages are then erased for comparison. The run fails unless the replaced files are
exactly those that held the messages.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

from benchmarks.dispatch import APPENDS, RECORD_BYTES, append  # noqa: E402
from benchmarks.figures import keep  # noqa: E402
from benchmarks.import_store import timed  # noqa: E402

ERASED = 10
TABLES = ("commitlog", "consume_queue", "message_index")


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--messages", type=int, default=2_000_000)
    messages = options.parse_args().messages

    from pyspark.sql import functions as F

    from commitlake import Store
    from commitlake.jobs.launch.session import session
    from commitlake.pipelines.storage.provisioning.create import make_store
    from commitlake.pipelines.storage.store.store import StoreTables

    spark = session("erase benchmark")
    with tempfile.TemporaryDirectory() as work:
        tables = make_store(StoreTables(spark, f"{work}/store"))
        store = Store(spark, tables.uri)

        def files_with(table: str, offsets: list[int] | None = None) -> dict[str, int]:
            """Return the size of each current file of a table, or of those with a row at one of the offsets."""
            rows = spark.read.format("delta").load(f"{store.uri}/{table}")
            if offsets is not None:
                rows = rows.where(F.col("physical_offset").isin(offsets))
            return dict(rows.select("_metadata.file_name", "_metadata.file_size").distinct().collect())

        def erase(name: str, numbers: range) -> None:
            keys = ", ".join(f"'order-{number}'" for number in numbers)
            where, offsets = f"arrays_overlap(keys, array({keys}))", [each * RECORD_BYTES for each in numbers]
            before = {table: files_with(table) for table in TABLES}
            holding = {table: files_with(table, offsets) for table in TABLES}
            searched, _ = timed(lambda: store.erase(where, "benchmark", dry_run=True))
            started = time.monotonic()
            result = store.erase(where, "benchmark", purge=False)
            seconds = time.monotonic() - started
            print(f"{name}: {seconds:.1f} s (a dry run takes {searched:.1f} s)", flush=True)
            for table, files in before.items():
                replaced = files.keys() - files_with(table).keys()
                print(
                    f"  {table:<14} rewrote {len(replaced)} of {len(files)} files ({len(holding[table])} held them), "
                    f"{sum(files[each] for each in replaced) / 1e6:,.1f} of {sum(files.values()) / 1e6:,.1f} MB",
                    flush=True,
                )
                assert replaced == holding[table].keys(), table
            held = [size for files in holding.values() for size in files.values()]
            assert (result.erased, result.files_rewritten, result.bytes_rewritten) == (
                ERASED,
                len(held),
                sum(held),
            )
            total = sum(size for files in before.values() for size in files.values())
            keep(f"erase {name}", seconds, "s", a_dry_run=searched)
            keep(f"erase {name}: rewritten", sum(held) / 1e6, "MB", the_store=total / 1e6)

        started = time.monotonic()
        append(tables, messages, APPENDS, is_hot=False)
        store.dispatch()
        store.maintain()
        print(f"{messages:,} messages, built in {time.monotonic() - started:.0f} s", flush=True)
        step = messages // ERASED
        erase("ten scattered messages", range(step // 2, ERASED * step, step))
        erase("ten neighboring messages", range(ERASED))
        started = time.monotonic()
        result = store.erase("false", "benchmark", purge=True)
        seconds = time.monotonic() - started
        assert result.state == "complete", result.waiting_for
        print(f"purge of both: {seconds:.1f} s")
        keep("purge erased files", seconds, "s")


if __name__ == "__main__":
    main()
