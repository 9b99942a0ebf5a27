"""Compute what a week of the shop of shop.py costs with the README's command, from a real run that has levelled off.

    .venv/bin/python benchmarks/shop_week.py [--minutes 8] [--versions 250] [--messages 1728000] [--every 1]
    .venv/bin/python benchmarks/shop_week.py --s3 --minutes 25 --messages 0 --kills 1 --slave --stream

The store has no settings, and starts with a day's messages. The service keeps `--versions` versions instead of 40,000, so
that its history levels off within minutes. The benchmark prints the costs at intervals. It fails if a message is lost,
early or reordered, or if the slave or the stream lacks one.

The week's disk space is the sum of:

- A week of messages, each as large as those at the start.
- The rest of the store at its peak, once every busy table has been cut.
- The further versions of the real history. Each has its commit, its data files and, for an hour, Hadoop's checksums of
  those. Every hundredth has a checkpoint, which lists the replaced files of the whole history.
- For the length of the history, the files that the daily maintenance has replaced: a day of the log, and at worst all of
  the derived tables.

The number of files peaks in the first hours instead, when the history reaches its limit with more checksums and checkpoints.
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
from commitlake.pipelines.maintenance.maintain.checkpoint_interval import SHORT_HISTORY_COMMITS
from commitlake.pipelines.maintenance.maintain.history_length import (
    FITTED_SHARE,
    MAX_VERSIONS,
    MIN_SECONDS,
    SPARSE_SHARE,
)
from commitlake.pipelines.maintenance.maintain.old_checkpoints import (
    COMMITS_PER_OLD_CHECKPOINT,
    UNCOMMITTED_MS,
)
from tests.s3.server import minio

RATE, GROUPS, SAMPLES, MESSAGES_PER_FILE = 20, 3, 18, 500_000
DAY_MESSAGES, BLOCK_BYTES = RATE * 86_400, 4_096
# A table with this many commits a minute has enough checkpoints to be cut within a run.
BUSY_COMMITS = 25
# A checkpoint's bytes for each replaced file that it lists.
TOMBSTONE_BYTES = 26

SERVICE = """
from commitlake.jobs.launch.cli import main
from commitlake.pipelines.maintenance.maintain import history_length
history_length.MAX_VERSIONS, history_length.MIN_SECONDS = {versions}, 10
main()
"""
FILL = """
import sys, commitlake
uri, directory, *groups = sys.argv[1:]
store = commitlake.Store(commitlake.spark_session(), uri)
store.put_messages(directory)
store.dispatch()
store.maintain()
store.maintain(purge=True)
for group in groups:
    store.reset_offsets(group=group, topic="orders", skip_accumulation=True)
"""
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
    """What a table gets per minute: commits, small data files, and the disk space of both.

    Attributes:
        checkpoint_bytes: The disk space of its latest checkpoint.
    """

    commits: float
    data_files: float
    size_bytes: float
    checkpoint_bytes: int


def fill(shop: Shop, work: Path, count: int) -> Counter[str]:
    """Put, dispatch and compact earlier orders, and move the groups past them. Returns each table's bytes of data."""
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
    shop.run_python("-c", FILL, shop.store, str(directory), *shop.groups)
    store, sizes = Path(shop.store), Counter[str]()
    for file in store.rglob("*part-*.parquet*"):  # with Hadoop's checksums
        sizes[file.relative_to(store).parts[0]] += file.stat().st_blocks * 512
    return sizes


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
            checkpoints = sorted(table.glob("_delta_log/0*.checkpoint.parquet"))
            checkpoint_bytes = checkpoints[-1].stat().st_blocks * 512 if checkpoints else 0
            rates[table.name] = TableRates(
                len(commits) / minutes, len(data) / minutes, sum(commits + data) / minutes, checkpoint_bytes
            )
    return rates


def uncut_since(store: Path, limit: int) -> float:
    """Return the time of one of the newest commits, from which on the history has every file."""
    times = []
    for file in store.glob("*/_delta_log/0*.json"):
        with suppress(FileNotFoundError):
            times.append(file.stat().st_mtime)
    return sorted(times)[-round(SPARSE_SHARE * limit) :][0]


def history_minutes(rates: Mapping[str, TableRates], versions: float) -> float:
    return versions / sum(each.commits for each in rates.values())


def further_history(rates: Mapping[str, TableRates], limit: int) -> tuple[float, float]:
    """Compute the files and bytes that the real history adds to one of `limit` versions, once both are level."""
    minutes = max(history_minutes(rates, FITTED_SHARE * MAX_VERSIONS), MIN_SECONDS / 60)
    measured_minutes = history_minutes(rates, FITTED_SHARE * limit)
    more = minutes - measured_minutes
    files = size_bytes = 0.0
    for each in rates.values():
        checksums = each.data_files * max(min(minutes, UNCOMMITTED_MS / 60_000) - measured_minutes, 0)
        checkpoints = each.commits * more / SHORT_HISTORY_COMMITS
        listed_bytes = each.data_files * more * TOMBSTONE_BYTES
        files += (each.commits + each.data_files) * more + checksums + 2 * checkpoints
        size_bytes += each.size_bytes * more + checksums * BLOCK_BYTES
        size_bytes += checkpoints * (each.checkpoint_bytes + listed_bytes + BLOCK_BYTES)
    return files, size_bytes


def first_peak_files(rates: Mapping[str, TableRates]) -> float:
    """Compute the files of a history that has reached its limit, and has yet to be shortened.

    A table's newest commits then have three checksum files each, and every fiftieth commit has a checkpoint.
    """
    minutes, files = history_minutes(rates, MAX_VERSIONS), 0.0
    for each in rates.values():
        commits = each.commits * minutes
        unthinned = min(commits, 2 * COMMITS_PER_OLD_CHECKPOINT)
        checksum_minutes = min(minutes, unthinned / each.commits + UNCOMMITTED_MS / 60_000)
        files += commits + 3 * unthinned + 2 * commits / 50 + each.data_files * (minutes + checksum_minutes)
    return files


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
        for log in () if asked.s3 else Path(shop.store).glob("*/_delta_log"):
            versions = [int(name[:20]) for name in os.listdir(log) if name[20:] == ".json"]
            used["versions"] += len(versions)
            used[f"first version of {log.parent.name}"] = min(versions, default=0)
        samples.append(used)
        minutes = (used["seconds"] - earlier["seconds"]) / 60
        stored = (
            f"{(used['S3 requests'] - earlier['S3 requests']) / minutes:,.0f} requests per minute"
            if asked.s3
            else f"{used['versions']:,} versions, {used['new files']:,} files, {used['MB of disk']:,.0f} MB of disk"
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
    asked: argparse.Namespace,
    samples: Sequence[Counter[str]],
    rates: Mapping[str, TableRates],
    filled: Counter[str],
) -> None:
    """Print the run's peaks, and the week that follows from them and its rates."""
    memory_mb = max(each["memory"] for each in samples[len(samples) // 3 :])
    print(f"peak after the first third: {memory_mb:,.0f} MB of memory")
    keep("shop: memory of a long run", memory_mb, "MB")
    if not rates:
        return
    print("commits per minute: " + ", ".join(f"{name} {each.commits:.1f}" for name, each in rates.items()))
    busy = [name for name, each in rates.items() if each.commits >= BUSY_COMMITS]
    level = [each for each in samples if busy and all(each[f"first version of {name}"] for name in busy)]
    if len(level) < SAMPLES / 4:
        print(
            "the history has not levelled off for a quarter of the run; raise --minutes or lower --versions"
        )
    else:
        print_week(asked, level, rates, filled)


def print_week(
    asked: argparse.Namespace,
    level: Sequence[Counter[str]],
    rates: Mapping[str, TableRates],
    filled: Counter[str],
) -> None:
    """Print the parts of the week's peak and their sum. `level` has the samples since the history levelled off."""
    low, high = (choose(each["versions"] for each in level) for choose in (min, max))
    print(
        f"level for {(level[-1]['seconds'] - level[0]['seconds']) / 60:.1f} minutes, at {low:,} to {high:,} versions"
    )
    per_day = DAY_MESSAGES / max(asked.messages, 1)
    measured_files = max(each["new files"] for each in level)
    parts = {
        "a week of messages": (0, 7 * per_day * filled.total()),
        "the rest of the store, as measured": (
            measured_files,
            1e6 * max(each["MB of disk"] for each in level) - filled.total(),
        ),
        "the rest of the history": further_history(rates, asked.versions),
    }
    files, size_bytes = (sum(part[index] for part in parts.values()) for index in (0, 1))
    for name, part in (parts | {"after a week": (files, size_bytes)}).items():
        print(f"{name}: {part[1] / 1e9:.2f} GB" + (f", {part[0]:,.0f} files" if part[0] else ""))
    log_bytes, derived_bytes = (
        per_day * filled["commitlog"],
        7 * per_day * (filled.total() - filled["commitlog"]),
    )
    print(
        f"replaced by the daily maintenance: {log_bytes / 1e9:.2f} GB of log, up to {derived_bytes / 1e9:.2f} GB of derived"
    )
    size_bytes += log_bytes + derived_bytes
    files = max(files, measured_files + first_peak_files(rates))
    print(f"the week's peaks: {size_bytes / 1e9:.2f} GB, {files:,.0f} files")
    keep("shop: disk space of a week", size_bytes / 1e6, "MB")
    keep("shop: files of a week", files, "files")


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
        s3 = stack.enter_context(minio(work)) if asked.s3 else None
        shop = Shop(
            work, "service", GROUPS, asked, s3, program=("-c", SERVICE.format(versions=asked.versions))
        )
        slave, rates = f"{os.path.dirname(shop.store)}/slave", dict[str, TableRates]()
        filled = fill(shop, work, asked.messages) if asked.messages else Counter[str]()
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
                since = max(samples[0]["seconds"], uncut_since(Path(shop.store), asked.versions))
                rates = table_rates(Path(shop.store), since, time.time())
        print_costs(asked, samples, rates, filled)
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
    options.add_argument("--minutes", type=float, default=8)
    options.add_argument(
        "--versions", type=int, default=250, help="the limit of the history, instead of 40,000"
    )
    options.add_argument(
        "--messages", type=int, default=DAY_MESSAGES, help="how many the store has at the start"
    )
    options.add_argument(
        "--warm-up", type=float, default=45, help="seconds after the start that do not count"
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
