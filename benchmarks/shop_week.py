"""Measure what the shop of shop.py costs in the long run: its memory, and the files and speed of a week-old store.

    .venv/bin/python benchmarks/shop_week.py [--every 1] [--minutes 60] [--days 8]

The shop first runs for `--minutes`. Each busy table then gets the commits and replaced files that its measured rates leave
in `--days`. Eight days are the peak, because the first daily maintenance after a week deletes those files. They are hard
links, so they count with the mean size of the real ones, in blocks of 4 kB. An old checkpoint counts with the size of the
one that lists a week of replaced files. The shop then continues on that store, first alone and then beside `maintain`.
"""

import argparse
import math
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from commitlake.jobs.launch.session import session
from commitlake.pipelines.maintenance.maintain.checkpoint_interval import (
    BUSY_COMMITS,
    fit_checkpoint_interval,
)
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import TABLES_BY_NAME

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.figures import keep
from benchmarks.shop import PATIENCE_SECONDS, Shop, first_calls, is_delayed
from tests.old_logs import CHECKPOINT_INTERVAL, THINNED_INTERVAL, add_replaced_files, age_table

RATE, GROUPS, DAY_SECONDS, MEMORY_SAMPLES = 20, 3, 86_400, 6
# A table that wrote less often than this in the real run does not grow with the traffic.
MIN_COMMITS = 5


@dataclass(frozen=True)
class Growth:
    """The files of one kind that a table gets per day, and the mean space of one."""

    per_day: float
    size_bytes: float


def growth_of(files: Sequence[Path], since: float, until: float) -> Growth:
    new = [status for status in map(Path.stat, files) if since <= status.st_mtime < until]
    if len(new) < MIN_COMMITS:
        return Growth(0, 0)
    return Growth(
        len(new) * DAY_SECONDS / (until - since), statistics.mean(each.st_blocks * 512 for each in new)
    )


def simulate(path: Path, days: float, since: float, until: float) -> tuple[float, float]:
    """Continue the growth between two times for `days`. Return the number and bytes of the files that this adds."""
    spark = session("commitlake benchmark")
    store, files, size_bytes = StoreTables(spark, str(path)), 0.0, 0.0
    for table in sorted(log.parent for log in path.glob("*/_delta_log")):
        commits = growth_of([*table.glob("_delta_log/[0-9]*.json")], since, until)
        data = growth_of([*table.rglob("part-*.parquet")], since, until)
        if not commits.per_day:
            continue
        old_commits = math.ceil(commits.per_day * days / THINNED_INTERVAL) * THINNED_INTERVAL
        age_table(spark, table, old_commits, days, is_thinned=True)
        checkpoint_bytes = add_replaced_files(spark, table, max(1, round(data.per_day * days)), days)
        fit_checkpoint_interval(store, TABLES_BY_NAME[table.name])
        # The checkpoints of the last day are not thinned out.
        recent = 0 if commits.per_day >= BUSY_COMMITS else commits.per_day / CHECKPOINT_INTERVAL
        kinds = {
            "commits": (commits.per_day * days, commits.size_bytes),
            "data files": (data.per_day * days, data.size_bytes),
            "checkpoints": (old_commits / THINNED_INTERVAL + recent, checkpoint_bytes),
        }
        listed = (
            f"{count:,.0f} {kind} in {count * each / 1e9:.2f} GB" for kind, (count, each) in kinds.items()
        )
        print(f"  {table.name}: {', '.join(listed)}", flush=True)
        files += sum(count for count, _ in kinds.values())
        size_bytes += sum(count * each for count, each in kinds.values())
    return files, size_bytes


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
        while shop.instances:
            shop.kill_oldest_instance()


def print_delays(name: str, shop: Shop, since: float, until: float) -> None:
    """Print the delays of the plain orders that were sent between two times, and the longest time without a call."""
    calls = first_calls(shop.calls())
    measured = [call for call in calls if since <= shop.sent_at[call.order] < until] or calls
    delays = sorted(call.time - shop.sent_at[call.order] for call in measured if not is_delayed(call.order))
    pause = max(later - earlier for earlier, later in pairwise(sorted(call.time for call in measured)))
    median, high = statistics.median(delays), delays[int(0.99 * (len(delays) - 1))]
    print(
        f"{name}: median {median:.1f} s, 99th percentile {high:.1f} s, longest pause {pause:.1f} s",
        flush=True,
    )
    keep(f"shop, {name}: send to listener, median", median, "s")


def measure(work: Path, asked: argparse.Namespace) -> None:
    shop = Shop(work, "service", GROUPS, asked, None)
    with serving(shop):
        time.sleep(asked.warm_up)
        since, used = time.time(), shop.usage()
        for sample in range(1, MEMORY_SAMPLES + 1):
            time.sleep(max(0, since + asked.minutes * 60 * sample / MEMORY_SAMPLES - time.time()))
            earlier, used = used, shop.usage()
            cpu = 60 * (used["CPU seconds"] - earlier["CPU seconds"]) / (used["seconds"] - earlier["seconds"])
            print(
                f"after {(time.time() - since) / 60:.0f} minutes: {used['memory']:,.0f} MB of memory, "
                f"{cpu:.0f} CPU seconds per minute",
                flush=True,
            )
        until = time.time()
    print_delays("new store", shop, since, until)
    files, size_bytes = simulate(Path(shop.store), asked.days, since, until)
    # The real files include the checksums of the newest commits, whose number stays the same.
    files, size_bytes = files + used["new files"], size_bytes + used["MB of disk"] * 1e6
    print(
        f"after {asked.days:g} days: {size_bytes / 1e9:.1f} GB in {files / 1e6:.2f} million files", flush=True
    )
    keep(f"shop: disk space after {asked.days:g} days", size_bytes / 1e6, "MB")
    with serving(shop):
        time.sleep(asked.warm_up)
        since = time.time()
        time.sleep(asked.seconds_after)
        until = time.time()
        shop.run_job("maintain")
        maintained = time.time()
        print(
            f"old store: {shop.usage()['memory']:,.0f} MB of memory; maintain took {maintained - until:.0f} s"
        )
    print_delays("old store", shop, since, until)
    print_delays("old store, beside maintain", shop, until, maintained)


def main() -> None:
    options = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    options.add_argument("--every", type=float, default=1)
    options.add_argument("--minutes", type=float, default=60)
    options.add_argument("--days", type=float, default=8)
    options.add_argument(
        "--warm-up", type=float, default=120, help="seconds after each start that do not count"
    )
    options.add_argument(
        "--seconds-after", type=float, default=120, help="how long to measure on the old store"
    )
    options.add_argument("--python", default=sys.executable, help="the interpreter of the release to measure")
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as work:
        measure(Path(work), options.parse_args())


if __name__ == "__main__":
    main()
