"""Measure what the shop of shop.py costs in the long run, on a store that already has a week of its messages.

    .venv/bin/python benchmarks/shop_week.py [--history 0.25] [--minutes 90] [--messages 12000000] [--every 1]
    .venv/bin/python benchmarks/shop_week.py --s3 --minutes 25 --messages 0 --kills 1 --slave --stream

The run is real, and its history is short so that the costs level off within it. The benchmark prints them at intervals.
It fails if a message is lost, early or reordered, or if the slave or the stream lacks one. `--history 0` keeps the default.

From the measured rates it then computes the costs with an hour of history and with the default week:

- Each commit leaves its own file and its data files for the length of the history. The default week ends on the eighth day.
- With a short history, a table also keeps the commits since its last two checkpoints, and Hadoop's checksums of data files.
- With the default week, a busy table keeps one checkpoint per 1,000 commits, which lists a week of replaced files.
"""

import argparse
import binascii
import os
import statistics
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.figures import keep
from benchmarks.shop import (
    CUSTOMERS,
    DELAY_SECONDS,
    PATIENCE_SECONDS,
    Shop,
    count_reordered,
    first_calls,
    is_delayed,
)
from tests.s3.server import minio

RATE, GROUPS, SAMPLES, MESSAGES_PER_FILE = 20, 3, 18, 500_000
WEEK_MINUTES, KEPT_MINUTES = 7 * 1_440, 8 * 1_440
# A checkpoint's bytes for each replaced file that it lists.
TOMBSTONE_BYTES = 26

STREAM = """
import json, signal, sys, threading, commitlake
def note(rows, _):
    with open("streamed", "a") as file:
        file.writelines(f"{json.loads(row.body_text)['order']}\\n" for row in rows.select("body_text").collect())
stopped = threading.Event()
rows = commitlake.Store(commitlake.spark_session(), sys.argv[1]).stream("orders", from_offset=0)
signal.signal(signal.SIGTERM, lambda *_: stopped.set())
writer = rows.writeStream.foreachBatch(note).trigger(processingTime="30 seconds")
query = writer.option("checkpointLocation", "stream").start()
while not stopped.is_set() and not query.awaitTermination(1):
    pass
query.stop()
"""
COMPARISON = """
import sys, commitlake
master, slave = (commitlake.Store(commitlake.spark_session(), uri).commitlog.drop("append_seq") for uri in sys.argv[1:])
if missing := master.exceptAll(slave).count():
    sys.exit(f"the slave lacks {missing} records")
"""


@dataclass(frozen=True)
class TableRates:
    """What a table gets per minute: commits, small data files, and the disk space of both."""

    commits: float
    data_files: float
    size_bytes: float


def fill(shop: Shop, work: Path, count: int) -> None:
    """Put, dispatch and compact earlier orders, and move the groups past them."""
    directory, noise = work / "earlier", np.random.default_rng(0)
    directory.mkdir()
    for first in range(0, count, MESSAGES_PER_FILE):
        numbers = np.arange(first, min(first + MESSAGES_PER_FILE, count))
        notes = pa.array(np.frombuffer(binascii.hexlify(noise.bytes(100 * len(numbers))), "S200")).cast(
            pa.string()
        )
        text = pa.array(numbers).cast(pa.string())
        columns = {
            "topic": pa.repeat("orders", len(numbers)),
            "body": pc.binary_join_element_wise('{"order": -', text, ', "note": "', notes, '"}', ""),
            "tags": np.where(numbers % 2, "paid", "new"),
            "keys": pc.binary_join_element_wise("earlier-", text, ""),
            "queue_id": (numbers % CUSTOMERS % 4).astype("int32"),
        }
        pq.write_table(pa.table(columns), directory / f"{first:09d}.parquet", compression="zstd")
    shop.run_job("put_messages", "--input", str(directory))
    for job in ("dispatch", "maintain"):
        shop.run_job(job)
    for group in shop.groups:
        shop.run_job("reset_offsets", "--group", group, "--topic", "orders", "--skip-accumulation")


@contextmanager
def serving(shop: Shop) -> Iterator[None]:
    """Run the service and send orders during the block, and then wait until the groups have consumed them."""
    done = threading.Event()

    def send() -> None:
        while not done.is_set():
            shop.send_orders(RATE, 1)

    sending = threading.Thread(target=send, daemon=True)
    try:
        sending.start()
        shop.start_instance()
        yield
        done.set()
        sending.join()
        deadline = time.time() + PATIENCE_SECONDS
        while (lost := shop.unconsumed()) and time.time() < deadline and shop.instances[0].poll() is None:
            time.sleep(2)
        shop.stop()
        if lost:
            raise SystemExit(f"{lost} messages were lost:\n{shop.last_output()}")
    finally:
        done.set()
        while shop.instances:
            shop.kill_oldest_instance()


@contextmanager
def beside(shop: Shop, *words: str) -> Iterator[None]:
    """Run another Python program during the block. It must still be running at its end."""
    process = shop.start_python(*words)
    try:
        yield
        process.terminate()
        if process.wait(PATIENCE_SECONDS):
            raise SystemExit(f"a job beside the shop has failed:\n{shop.last_output()}")
    finally:
        process.kill()


def table_rates(store: Path, since: float, until: float) -> dict[str, TableRates]:
    """Measure each table's growth between two times, from files that the history has not yet deleted."""

    def new_sizes(files: Iterator[Path]) -> list[int]:
        found = []
        for file in files:
            with suppress(FileNotFoundError):
                if since <= (status := file.stat()).st_mtime < until:
                    found.append(status.st_blocks * 512)
        return found

    rates, minutes = {}, (until - since) / 60
    for table in sorted(log.parent for log in store.glob("*/_delta_log")):
        commits, data = new_sizes(table.glob("_delta_log/0*.json")), new_sizes(table.rglob("part-*.parquet"))
        if commits:
            rates[table.name] = TableRates(
                len(commits) / minutes, len(data) / minutes, sum(commits + data) / minutes
            )
    return rates


def default_week(rates: Mapping[str, TableRates]) -> tuple[float, float]:
    """Compute the files and bytes of the default history at its peak."""
    files = sum(each.commits + each.data_files for each in rates.values()) * KEPT_MINUTES
    checkpoints = (
        each.commits * KEPT_MINUTES / 1_000 * each.data_files * WEEK_MINUTES * TOMBSTONE_BYTES
        for each in rates.values()
    )
    return files, sum(each.size_bytes for each in rates.values()) * KEPT_MINUTES + sum(checkpoints)


def longer_history(rates: Mapping[str, TableRates], minutes: float) -> tuple[float, float]:
    """Compute the files and bytes that further minutes of a short history add."""
    checksums = sum(each.data_files for each in rates.values())
    files = sum(each.commits + each.data_files for each in rates.values()) + checksums
    return files * minutes, (sum(each.size_bytes for each in rates.values()) + 4_096 * checksums) * minutes


def delays_of(shop: Shop, since: float) -> list[float]:
    """Return the sorted delays of the plain orders whose first call came after a time."""
    calls = (call for call in first_calls(shop.calls()) if call.time >= since and not is_delayed(call.order))
    return sorted(call.time - shop.sent_at[call.order] for call in calls)


def watch(shop: Shop, asked: argparse.Namespace) -> list[Counter[str]]:
    """Print the costs at intervals, and kill the service at some. Returns the samples."""
    samples, kills = (
        [shop.usage()],
        {SAMPLES * (each + 1) // (asked.kills + 1) for each in range(asked.kills)},
    )
    for number in range(1, SAMPLES + 1):
        time.sleep(max(0, samples[0]["seconds"] + asked.minutes * 60 * number / SAMPLES - time.time()))
        earlier, used = samples[-1], shop.usage()
        samples.append(used)
        minutes = (used["seconds"] - earlier["seconds"]) / 60
        stored = (
            f"{(used['S3 requests'] - earlier['S3 requests']) / minutes:,.0f} requests per minute"
            if asked.s3
            else f"{used['new files']:,} files, {used['MB of disk']:,.0f} MB of disk"
        )
        print(
            f"after {(used['seconds'] - samples[0]['seconds']) / 60:.1f} minutes: {stored}, {used['memory']:,.0f} MB of "
            f"memory, {max(used['CPU seconds'] - earlier['CPU seconds'], 0) / minutes:.0f} s of CPU time per minute, "
            f"worst delay {max(delays_of(shop, earlier['seconds']), default=0):.1f} s",
            flush=True,
        )
        if number in kills:
            shop.kill_oldest_instance()
            shop.start_instance()
    return samples


def print_costs(
    asked: argparse.Namespace, samples: Sequence[Counter[str]], rates: Mapping[str, TableRates]
) -> None:
    """Print the peaks of the run's last two thirds, and the costs that follow from its rates."""
    late = samples[len(samples) // 3 :]
    files, disk_mb, memory_mb = (
        max(each[name] for each in late) for name in ("new files", "MB of disk", "memory")
    )
    print(
        f"peaks after the first third: {files:,} files, {disk_mb:,.0f} MB of disk, {memory_mb:,.0f} MB of memory"
    )
    keep("shop: memory of a long run", memory_mb, "MB")
    if not rates:
        return
    print("commits per minute: " + ", ".join(f"{name} {each.commits:.1f}" for name, each in rates.items()))
    if 0 < asked.history <= 1:
        more_files, more_bytes = longer_history(rates, (1 - asked.history) * 60)
        print(
            f"with an hour of history: {files + more_files:,.0f} files, {disk_mb + more_bytes / 1e6:,.0f} MB"
        )
        keep("shop: disk space with an hour of history", disk_mb + more_bytes / 1e6, "MB")
    week_files, week_bytes = default_week(rates)
    print(
        f"the default week adds {week_files / 1e6:.2f} million files and {week_bytes / 1e9:.1f} GB to the messages"
    )


def audit(shop: Shop, since: float) -> None:
    """Print the delays of the plain orders after a time. Fails if a call was early or out of order."""
    calls, delays = first_calls(shop.calls()), delays_of(shop, since)
    median, high = statistics.median(delays), delays[int(0.99 * (len(delays) - 1))]
    print(f"send to listener: median {median:.1f} s, 99th percentile {high:.1f} s, worst {delays[-1]:.1f} s")
    keep("shop, long run: send to listener, worst", delays[-1], "s")
    due = (call.time - shop.sent_at[call.order] - DELAY_SECONDS * is_delayed(call.order) for call in calls)
    if (early := sum(each < -0.001 for each in due)) or count_reordered(calls):
        raise SystemExit(f"{early} messages were early, and {count_reordered(calls)} reordered")
    print(f"all {len(shop.sent_at):,} messages reached their groups")


def wait_for_stream(shop: Shop, file: Path) -> None:
    deadline = time.time() + PATIENCE_SECONDS
    while missing := set(range(len(shop.sent_at))) - set(map(int, file.read_text().split("\n")[:-1])):
        if time.time() > deadline:
            raise SystemExit(f"the stream lacks {len(missing)} messages:\n{shop.last_output()}")
        time.sleep(2)
    print("the stream has read every message")


def compare_slave(shop: Shop, slave: str) -> None:
    shop.run_python("-m", "commitlake", "replicate", "--store", slave)
    shop.run_python("-c", COMPARISON, shop.store, slave)
    print("the slave has every record")


def measure(work: Path, asked: argparse.Namespace) -> None:
    with ExitStack() as stack:
        shop = Shop(work, "service", GROUPS, asked, stack.enter_context(minio(work)) if asked.s3 else None)
        slave, rates = f"{os.path.dirname(shop.store)}/slave", dict[str, TableRates]()
        if asked.history:
            shop.run_job("settings", "set", f"historyReservedTime={asked.history}")
        if asked.messages:
            fill(shop, work, asked.messages)
        if asked.slave:
            stack.enter_context(
                beside(
                    shop,
                    "-m",
                    "commitlake",
                    "replicate",
                    "--store",
                    slave,
                    "--master",
                    shop.store,
                    "--every",
                    "10",
                )
            )
        with serving(shop):
            time.sleep(asked.warm_up)
            if asked.stream:
                (work / "streamed").touch()
                stack.enter_context(beside(shop, "-c", STREAM, shop.store))
            samples = watch(shop, asked)
            if not asked.s3:
                minutes = min(asked.minutes, 60 * (asked.history or 168))
                rates = table_rates(Path(shop.store), time.time() - 60 * minutes, time.time())
        print_costs(asked, samples, rates)
        audit(shop, samples[0]["seconds"])
        if asked.stream:
            wait_for_stream(shop, work / "streamed")
        if asked.slave:
            compare_slave(shop, slave)


def main() -> None:
    options = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    options.add_argument("--every", type=float, default=1)
    options.add_argument("--minutes", type=float, default=90)
    options.add_argument("--history", type=float, default=0.25, help="historyReservedTime; 0 leaves it unset")
    options.add_argument(
        "--messages", type=int, default=12_000_000, help="how many the store has at the start"
    )
    options.add_argument(
        "--warm-up", type=float, default=120, help="seconds after the start that do not count"
    )
    options.add_argument("--kills", type=int, default=0)
    options.add_argument("--s3", action="store_true", help="keep the store in a local MinIO")
    options.add_argument("--slave", action="store_true", help="replicate the store meanwhile")
    options.add_argument(
        "--stream", action="store_true", help="follow the topic with Structured Streaming meanwhile"
    )
    options.add_argument("--python", default=sys.executable, help="the interpreter of the release to measure")
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as work:
        measure(Path(work), options.parse_args())


if __name__ == "__main__":
    main()
