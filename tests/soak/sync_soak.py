"""The two soaks of `sync`: simulated weeks with retention, maintenance and kills, and many real rounds in one process.

A simulated day has five rounds, of which the second overlaps the maintenance. Once a week, a round runs every five minutes
for over an hour, which is more than the feed's table can afford to rewrite. That table stands for one of about 2 GB, and its
replaced files must stay within 10 GB plus twice its size. Each evening, the tables must equal their sources, the maintenance
must have run once, and the log must hold the retention period and little more. Delta's VACUUM and log cleanup follow the
real clock, so they delete nothing here.

The real rounds follow each other without a pause, with `--deletion-vectors`, and stop if a table differs from its source.
They compact the log six times however many they are, so that each third of a run has the same work. In a full run of either
soak, the measurements must level off. Any warning, except the one about spaced rewrites, is a violation.
"""

import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import psutil
from deltalake import DeltaTable

from commitlake.pipelines.engine.runtime.profiles import LOCAL_PROFILE
from commitlake.pipelines.workflows.housekeeping import APPENDS_PER_TARGET_COMPACTION
from tests.brokers.remoting.fake_cluster import FakeCluster, fake_cluster
from tests.paths import PROJECT
from tests.soak.journal import Journal
from tests.soak.report import thirds
from tests.soak.sync_worker import REPLY
from tests.soak.workload import DAY_MS, MINUTE_MS
from tests.workflows.sync.shop import EVENTS, ORDERS, Shop

# In the simulated weeks, a byte of the feed's table counts as this many.
SCALE = 20_000
# The minutes after midnight at which rounds start. The first is in the `deleteWhen` hour.
DAILY_MINUTES, BUSY_MINUTES = (240, 245, 600, 960, 1320), range(965, 1030, 5)
# The largest allowed ratio of a measurement's median in the last third of a run to that in the middle third. Time is judged
# as CPU time, because elapsed time depends on the machine's other work.
MAX_GROWTH = {
    **dict.fromkeys(("python_mb", "python_objects", "heap_mb"), 1.1),
    **dict.fromkeys(("cpu_seconds", "jvm_references", "python_threads", "jvm_threads", "open_files"), 1.3),
    **dict.fromkeys(("processes", "temporary_files", "data_files"), 1.3),
}
# Shorter runs are reported but not judged.
MIN_DAYS, MIN_ROUNDS = 21, 600
COMPACTIONS = 6
# These pools of Spark start a thread per task, up to a limit, and end it a minute later, so their size follows the pace.
TIMED_POOLS = ("ResultQueryStag", "shuffle-exchang", "broadcast-excha", "block-manager-", "subquery-")
Report = dict[str, Any]


@dataclass(frozen=True)
class SyncSoakOptions:
    """The parameters of `python -m tests.soak --only sync` and `--only rounds`."""

    seed: int = 1
    days: int = MIN_DAYS
    retention_days: int = 3
    kills: int = 6
    rounds: int = MIN_ROUNDS


class RoundsProcess:
    """A `sync_worker` that runs any repeating command, and is started again after each planned kill."""

    def __init__(self, directory: Path, scale: int, files: int, *arguments: str) -> None:
        self.store, self.log = directory / "store", directory / f"{arguments[0]}.log"
        self.kills, self.journal = 0, Journal(directory)
        self._process: subprocess.Popen[str] | None = None
        self._expects_kill, self._temporary = False, directory / "spark"
        worker = (sys.executable, "-m", "tests.soak.sync_worker", str(scale), str(files))
        self._command = [*worker, *arguments, f"--store={self.store}"]
        self._variables = os.environ | {
            "COMMITLAKE_SPARK_CONF": str(LOCAL_PROFILE),
            "SPARK_LOCAL_DIRS": str(self._temporary),
        }
        self._variables.pop("JDK_JAVA_OPTIONS", None)  # the suite's, for short-lived JVMs
        directory.mkdir(parents=True)

    def create_store(self, **settings: object) -> None:
        command = [sys.executable, "-m", "commitlake", "create_store", f"--store={self.store}", "--quiet"]
        command += [f"--set={name}={value}" for name, value in settings.items()]
        subprocess.run(command, env=self._variables, stdout=subprocess.DEVNULL, check=True)

    def run_round(self, **request: Any) -> Report:
        """Return a round's measurements. Raises RuntimeError if the process ends unexpectedly."""
        if self._process is None:
            with self.log.open("a") as log:
                pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
                self._process = subprocess.Popen(
                    self._command, cwd=PROJECT, env=self._variables, text=True, process_group=0, **pipes
                )
        process, cpu_seconds = self._process, self._cpu_seconds()
        assert process.stdin is not None
        assert process.stdout is not None
        self._expects_kill |= request.get("kill_at") is not None
        with suppress(BrokenPipeError):
            os.write(process.stdin.fileno(), f"{json.dumps(request)}\n".encode())
        for line in process.stdout:
            if line.startswith(REPLY):
                measured = json.loads(line.removeprefix(REPLY))
                if request.get("weighs"):
                    return measured | self._resources()
                return measured | {"cpu_seconds": round(self._cpu_seconds() - cpu_seconds, 2)}
        self._end()
        return self.run_round(**request | {"kill_at": None})

    @contextmanager
    def running(self) -> Iterator[Self]:
        try:
            yield self
            self._end()
        finally:
            if self._process is not None:
                os.killpg(self._process.pid, signal.SIGKILL)

    def warnings(self) -> list[str]:
        return sorted({line for line in self.log.read_text().splitlines() if line.startswith("warning: ")})

    def _end(self) -> None:
        process, self._process = self._process, None
        assert process is not None
        output, _ = process.communicate()
        if process.returncode == -signal.SIGKILL and self._expects_kill:
            self.kills, self._expects_kill = self.kills + 1, False
        elif process.returncode or not output:
            raise RuntimeError(
                f"the command ended with status {process.returncode}:\n{self.log.read_text()[-4_000:]}"
            )

    def _family(self) -> list[psutil.Process]:
        assert self._process is not None
        python = psutil.Process(self._process.pid)
        return [python, *python.children(recursive=True)]

    def _cpu_seconds(self) -> float:
        total = 0.0
        for process in self._family():
            with suppress(psutil.NoSuchProcess):
                total += sum(process.cpu_times()[:4])
        return total

    def _resources(self) -> Report:
        python, jvm, *workers = self._family()
        return {
            "python_mb": python.memory_info().rss >> 20,
            "python_threads": python.num_threads(),
            "jvm_threads": lasting_threads(jvm.pid),
            "open_files": python.num_fds() + jvm.num_fds(),
            "processes": 2 + len(workers),
            "temporary_files": sum(len(names) for _, _, names in os.walk(self._temporary)),
        }


class SyncProcess(RoundsProcess):
    """`sync` from a fake cluster."""

    def __init__(self, directory: Path, cluster: FakeCluster, scale: int, files: int, *options: str) -> None:
        self.lake, self._cluster = directory / "lake", cluster
        super().__init__(
            directory, scale, files, "sync", *options, f"--to={self.lake}", f"--namesrv={cluster.address}"
        )

    def run_round(self, **request: Any) -> Report:
        measured = super().run_round(**request)
        for server in (self._cluster, self._cluster.a):
            server.requests.clear()
        return measured


def lasting_threads(pid: int) -> int:
    """Count a JVM's threads outside the TIMED_POOLS. Linux has the first 15 characters of their names."""
    names = []
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):
            names.append((thread / "comm").read_text())
    return sum(not name.startswith(TIMED_POOLS) for name in names)


def log_bytes(directory: Path) -> int:
    """Return the disk space of the Delta logs below a directory, in whole blocks."""
    return sum(file.stat().st_blocks * 512 for file in directory.glob("**/_delta_log/*"))


def soak_sync(part: str, directory: Path, options: SyncSoakOptions) -> Report:
    """Run the soak `sync` or `rounds`. It passed if the report's `violations` is empty."""
    began, run = time.monotonic(), {"sync": _simulated_days, "rounds": _real_rounds}[part]
    with fake_cluster() as cluster:
        report, violations = run(directory, cluster, options)
    minutes = round((time.monotonic() - began) / 60, 1)
    return {"seed": options.seed, **report, "minutes": minutes, "violations": violations}


def _simulated_days(
    directory: Path, cluster: FakeCluster, options: SyncSoakOptions
) -> tuple[Report, list[str]]:
    shop, found = Shop(cluster, rows=5_000, note_bytes=16, seed=options.seed), []
    first_ms, kills = (time.time_ns() // 1_000_000 // DAY_MS + 1) * DAY_MS, _plan_kills(options)
    held = total = most = 0.0
    with SyncProcess(
        directory, cluster, SCALE, APPENDS_PER_TARGET_COMPACTION, "--every=300"
    ).running() as sync:
        hours = 24 * options.retention_days
        sync.create_store(mappedFileSizeCommitLog=32_768, timeZone="UTC", fileReservedTime=hours)
        for day in range(options.days):
            for minute in sorted((*DAILY_MINUTES, *(BUSY_MINUTES if day % 7 == 0 else ()))):
                now_ms, is_evening = first_ms + day * DAY_MS + minute * MINUTE_MS, minute == DAILY_MINUTES[-1]
                shop.work(20, now_ms)
                kill_at, settles = kills.get((day, minute)), minute != DAILY_MINUTES[0]
                measured = sync.run_round(now_ms=now_ms, kill_at=kill_at, settles=settles, weighs=is_evening)
                if settles:
                    # The most that can have been on disk: what was held before, plus all that was replaced since.
                    before, (held, total) = held - total, held_bytes(sync.lake / ORDERS)
                    measured["of_bound"] = round((before + total) / _bound(sync.lake / ORDERS), 3)
                    most = max(most, measured["of_bound"])
                if is_evening:
                    tables = (sync.store / "commitlog", sync.lake / EVENTS, sync.lake / ORDERS)
                    measured["data_files"] = sum(len(DeltaTable(str(each)).file_uris()) for each in tables)
                    own = shop.differences(sync.lake) + _check_maintenance(sync.store, options, day, now_ms)
                    found += [f"day {day}: {each}" for each in own]
                sync.journal.append("rounds", day=day, minute=minute, **measured)
    if most > 1:
        found.append(f"the replaced files reached {most} times their bound")
    found += [each for each in sync.warnings() if "--deletion-vectors" not in each]
    # The busy hours are not spread evenly over the thirds.
    regular = [each for each in sync.journal.read("rounds") if each["minute"] in DAILY_MINUTES[2:]]
    by_third, growing = growth(regular, is_judged=options.days >= MIN_DAYS)
    report = {
        "days": options.days,
        "kills": sync.kills,
        "replaced_gb": round(total * SCALE / 1e9),
        "most_held_of_bound": most,
        "median_by_third": by_third,
    }
    return report, found + growing


def _plan_kills(options: SyncSoakOptions) -> dict[tuple[int, int], int]:
    """Return `kill_at` by day and minute. All fall in the first third, and every other one aims at the maintenance."""
    chance, days = random.Random(options.seed), range(1, max(options.days // 3, 2))
    kills = {}
    for number in range(options.kills):
        minute, commits = (DAILY_MINUTES[2], (0, 12)) if number % 2 else (DAILY_MINUTES[0], (12, 32))
        kills[days[-1 - number // 2 * 2 % len(days)], minute] = chance.randrange(*commits)
    return kills


def held_bytes(table: Path) -> tuple[int, int]:
    """Return the size of the replaced files that a table without deletion vectors still has, and of all that it had."""
    lines = (line for commit in table.glob("_delta_log/*.json") for line in commit.read_text().splitlines())
    sizes = {file["path"]: file["size"] for line in lines if (file := json.loads(line).get("remove"))}
    return sum(size for name, size in sizes.items() if (table / name).exists()), sum(sizes.values())


def _bound(table: Path) -> float:
    return 10e9 / SCALE + 2 * sum(os.path.getsize(each) for each in DeltaTable(str(table)).file_uris())


def _check_maintenance(store: Path, options: SyncSoakOptions, day: int, now_ms: int) -> list[str]:
    """Check the evening's store. Retention deletes whole segments once a day, so the log may be two days older."""
    runs = DeltaTable(str(store / "job_runs")).to_pyarrow_table().to_pylist()
    today = Counter((each["job"], each["status"]) for each in runs if each["started_ms"] > now_ms - DAY_MS)
    found = [f"{job} failed" for job, status in today if status != "ok"]
    if day and today["maintain", "ok"] != 1:
        found.append(f"the maintenance ran {today['maintain', 'ok']} times")
    times = DeltaTable(str(store / "commitlog")).to_pyarrow_table(columns=["store_timestamp"])
    age_days = (now_ms - min(times["store_timestamp"].to_pylist())) / DAY_MS
    if not min(day, options.retention_days) <= age_days <= options.retention_days + 2:
        found.append(f"the log holds {age_days:.1f} days")
    return found


def _real_rounds(directory: Path, cluster: FakeCluster, options: SyncSoakOptions) -> tuple[Report, list[str]]:
    shop, files = Shop(cluster, seed=options.seed), max(options.rounds // COMPACTIONS, 2)
    with SyncProcess(directory, cluster, 1, files, "--every=1", "--deletion-vectors").running() as sync:
        for remaining in reversed(range(options.rounds)):
            shop.work()
            weighs = remaining % max(options.rounds // 30, 10) == 0
            sync.journal.append("rounds", **sync.run_round(weighs=weighs))
            if weighs and (found := shop.differences(sync.lake)):
                return {"rounds": options.rounds - remaining}, found
    by_third, growing = growth(sync.journal.read("rounds"), is_judged=options.rounds >= MIN_ROUNDS)
    parts = {"store": sync.store, EVENTS: sync.lake / EVENTS, "feed": sync.lake / "canal"}
    logs = {name: round(log_bytes(each) / options.rounds / 1_000) for name, each in parts.items()}
    report = {"rounds": options.rounds, "median_by_third": by_third, "log_kb_per_round": logs}
    return report, sync.warnings() + growing


def growth(rounds: Sequence[Mapping[str, float]], is_judged: bool) -> tuple[Report, list[str]]:
    """Return each measurement's median in each third of a run, and a violation for each that does not level off."""
    series = {name: [each[name] for each in rounds if name in each] for name in ("seconds", *MAX_GROWTH)}
    by_third = {name: [round(each, 2) for each in thirds(own)] for name, own in series.items() if own}
    return by_third, [
        f"growth: {name} does not level off"
        for name, limit in MAX_GROWTH.items()
        if is_judged and name in by_third and by_third[name][2] > limit * by_third[name][1]
    ]
