"""The case in which one process loads a table, and then follows random updates at a fixed rate."""

import random
import statistics
import time
from bisect import bisect_left
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from benchmarks.peer.orders import canal_message, checksum, order
from benchmarks.peer.side import Side, Task, fill
from benchmarks.peer.usage import Figures, ProcessTree, disk

ROWS_PER_MESSAGE = 100
_UPDATES_PER_SECOND, _BATCHES_PER_SECOND, _PATIENCE_SECONDS = 200, 10, 3600
_TASK = Task("steady", "Updates")


class Steady:
    """Sends the table's rows at once. A run sends updates for `warm_up` seconds, and then measures for `seconds`.

    An update sets its row's status to its own number, so the data files show how far a table has come.
    """

    def __init__(self, sides: Sequence[Side], rows: int, warm_up: int, seconds: int) -> None:
        self._warm_up, self._seconds = warm_up, seconds
        loads = (
            canal_message(key, "INSERT", "orders", range(key, key + ROWS_PER_MESSAGE), "new")
            for key in range(0, rows, ROWS_PER_MESSAGE)
        )
        fill(sides, _TASK.topic, 1, loads, per_batch=20)
        statuses, noise = dict.fromkeys(range(rows), "new"), random.Random(0)
        self._updates: list[str] = []
        # The first update only marks the end of the load.
        for number in range(1 + (warm_up + seconds) * _UPDATES_PER_SECOND):
            key = noise.randrange(rows)
            old, statuses[key] = statuses[key], f"u{number:09}"
            self._updates.append(canal_message(rows + number, "UPDATE", "orders", [key], statuses[key], old))
        self.expected = checksum(("orders", *order(key, status)) for key, status in statuses.items())

    def run(self, side: Side, work: Path) -> Figures:
        side.send(_TASK.topic, 0, self._updates[:1])
        with ProcessTree(side.command(_TASK, work), work / "log") as tree:
            _await_update(side, work, tree, 0)
            first = 1 + len(self._send(side, tree, 1, self._warm_up))
            before = {("CPU", "s"): tree.cpu_seconds()} | disk(work)
            sent = self._send(side, tree, first, self._seconds)
            after = {("CPU", "s"): tree.cpu_seconds()} | disk(work)
            _await_update(side, work, tree, len(self._updates) - 1)
        times, lasts = zip(*_visible_updates(side, work), strict=True)
        delays = [times[bisect_left(lasts, number)] - at for number, at in enumerate(sent, first)]
        figures = {
            (f"{name} per minute", unit): (value - before[name, unit]) * 60 / self._seconds
            for (name, unit), value in after.items()
        }
        figures |= {("median delay", "s"): statistics.median(delays), ("worst delay", "s"): max(delays)}
        return figures | tree.peak_memory() | disk(work)

    def _send(self, side: Side, tree: ProcessTree, first: int, seconds: int) -> list[float]:
        """Send updates at the fixed rate, and return when each was acknowledged."""
        began, size, times = time.monotonic(), _UPDATES_PER_SECOND // _BATCHES_PER_SECOND, []
        for batch in range(_BATCHES_PER_SECOND * seconds):
            if tree.process.poll() is not None:
                raise tree.failure(f"{side.name} has stopped")
            start = first + batch * size
            side.send(_TASK.topic, 0, self._updates[start : start + size])
            times += [time.time()] * size
            time.sleep(max(0, began + (batch + 1) / _BATCHES_PER_SECOND - time.monotonic()))
        return times


def _await_update(side: Side, work: Path, tree: ProcessTree, number: int) -> None:
    deadline = time.monotonic() + _PATIENCE_SECONDS
    while not any(last >= number for _, last in _visible_updates(side, work)):
        if tree.process.poll() is not None or time.monotonic() > deadline:
            raise tree.failure(f"update {number} did not reach the table of {side.name}")
        time.sleep(1)


def _visible_updates(side: Side, work: Path) -> list[tuple[float, int]]:
    """Return the time of each commit, and the last update in the data files that were written before it."""
    table, files = side.orders_table(work), []
    commits = sorted(each.stat().st_mtime for each in table.glob(side.commits))
    for file in table.glob("**/[!_.]*.parquet"):
        if "_delta_log" not in file.parts:
            # A file that is still being written has no footer, and belongs to no commit.
            with suppress(FileNotFoundError, pa.ArrowInvalid):
                last = _last_update(file)
                files.append((file.stat().st_mtime, last))
    return [(at, max((last for written, last in files if written <= at), default=-1)) for at in commits]


@cache
def _last_update(file: Path) -> int:
    """Return the number of the last update in a data file, or -1 if it has none."""
    status = pc.max(pq.ParquetFile(file).read(["status"])["status"]).as_py() or ""
    return int(status[1:]) if status.startswith("u") else -1
