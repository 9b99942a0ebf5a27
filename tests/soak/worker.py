"""Run the simulation's steps in one Spark session, resuming after the last completed step."""

import io
import json
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from commitlake.jobs.launch import cli
from commitlake.pipelines.runtime.session import spark_session
from commitlake.pipelines.spark_internals.files import hadoop_path
from commitlake.pipelines.store import commit as committing
from commitlake.pipelines.store.s3 import enable_s3
from commitlake.schemas import QUEUE_LOCKS, TABLES
from tests.soak.checker import read_lines
from tests.soak.workload import (
    TIME_ZONE,
    TOPIC,
    SoakOptions,
    cycle_time_ms,
    groups_of_day,
    messages_of_day,
    put_time_ms,
)

ABORT_PROBABILITY = 0.12
ABORTED = 99
VACUUM_EVERY_DAYS = 15
LOG_COLUMNS = (
    "physical_offset", "topic", "queue_id", "queue_offset", "store_timestamp", "due_ms", "source_offset",
    "reconsume_times", "CAST(body AS STRING) AS body",
)  # fmt: skip


class Simulation:
    """Runs CLI commands on a simulated clock, interrupting some of them. All state is kept in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.supervisor_pid = os.getppid()
        self.options = SoakOptions(**json.loads((directory / "options.json").read_text()))
        self.store = self.options.store.rstrip("/")
        self.replica = f"{self.store}-replica"
        self.spark = spark_session("commitlake soak", self.options.conf)
        enable_s3(self.spark, self.store)

    def run(self) -> None:
        steps = [
            (day, name, step) for day in range(self.options.days) for name, step in self.steps_of_day(day)
        ]
        # SIGKILLs fall in the first third, so that one JVM lives long enough to reveal a leak.
        targets = [
            (day, name) for day, name, _ in steps if name.startswith(("put", "cycle", "consume", "maintain"))
        ]
        early = targets[: len(targets) // 3]
        kills = self.options.random("kills").sample(early, min(self.options.kills, len(early)))
        crashed = {(crash["day"], crash["step"]) for crash in read_lines(self.directory / "crashes.jsonl")}
        for day, name, step in steps[len(read_lines(self.directory / "steps.jsonl")) :]:
            if os.getppid() != self.supervisor_pid:
                raise SystemExit("the supervisor has ended")
            if (day, name) in targets and (day, name) not in crashed:
                if (day, name) in kills:
                    self.kill_during(day, name, step)
                elif self.options.random(f"abort:{day}:{name}").random() < ABORT_PROBABILITY:
                    with self.aborted_at_a_commit(day, name):
                        step()
            started = time.monotonic()
            result = step()
            self.record("steps", day=day, step=name, seconds=time.monotonic() - started, result=result)
        self.save_log(self.store, "final")
        self.save_log(self.replica, "replica")

    def steps_of_day(self, day: int) -> Iterator[tuple[str, Callable[[], Any]]]:
        def job(
            *arguments: str, store: str = self.store, now_ms: int = cycle_time_ms(day)
        ) -> Callable[[], Any]:
            return partial(_command, *arguments, "--store", store, "--now", str(now_ms))

        is_last = day == self.options.days - 1
        if day == 0:
            settings = (
                "mappedFileSizeCommitLog=8192",
                f"timeZone={TIME_ZONE}",
                f"fileReservedTime={24 * self.options.retention_days}",
            )
            yield "create", job("create_store", *(f"--set={setting}" for setting in settings))
        yield "arrive", partial(self.write_files, day)
        yield (
            "put",
            job("put_messages", "--input", (self.directory / "landing").as_uri(), now_ms=put_time_ms(day)),
        )
        yield "cycle", job("run_cycle", "--checker", "tests.soak.user_code:check", "--producer-group", "shop")
        listener = (
            "--listener",
            "tests.soak.user_code:listen",
            "--from",
            "first",
            "--max-reconsume-times",
            "1",
        )
        for group in groups_of_day(self.options, day):
            yield f"consume {group}", job("consume", "--group", group, "--topic", TOPIC, *listener)
        yield "observe", partial(self.save_log, self.store, str(day))
        replicate = job("replicate", "--master", self.store, store=self.replica)
        if day % 3 == 1 or is_last:
            yield "replicate", replicate
        yield "maintain", job("maintain", "--scheduled")
        if day % VACUUM_EVERY_DAYS == VACUUM_EVERY_DAYS - 1:
            yield "vacuum", self.vacuum
        if day % 30 == 29:
            yield "report", job("report", "--out", str(self.directory / "report.html"))
        if day % 30 == 29 or is_last:
            yield "validate", job("validate")
        if is_last:
            yield "final replicate", replicate
        yield "measure", self.measure

    def write_files(self, day: int) -> None:
        """Split the day's messages over two files with random names, so that new files often sort first."""
        messages, chance = messages_of_day(self.options, day), self.options.random(f"files:{day}")
        (self.directory / "landing").mkdir(exist_ok=True)
        for part in filter(None, (messages[::2], messages[1::2])):
            path = self.directory / "landing" / f"{chance.getrandbits(64):016x}.jsonl"
            path.write_text("".join(json.dumps(message.as_input()) + "\n" for message in part))

    def kill_during(self, day: int, name: str, step: Callable[[], Any]) -> None:
        """SIGKILL this process and its JVM at a random moment of the step, or right after it."""
        assert os.getpgrp() == os.getpid(), "the worker must lead its own process group"
        self.record("crashes", day=day, step=name, kind="SIGKILL")
        delay_seconds = self.options.random(f"kill:{day}:{name}").uniform(0.5, 4)
        timer = threading.Timer(delay_seconds, os.killpg, (os.getpid(), signal.SIGKILL))
        timer.daemon = True
        timer.start()
        step()
        timer.join()

    @contextmanager
    def aborted_at_a_commit(self, day: int, name: str) -> Iterator[None]:
        """Abort the job just before or after one of its commits. This is much cheaper than restarting the JVM."""
        remaining = self.options.random(f"commit:{day}:{name}").randint(1, 6)
        write = committing._write

        def count_down(writes: Any) -> None:
            nonlocal remaining
            # A lock left behind by a live JVM would outlast the retry; only a SIGKILL releases it at once.
            if writes[0].table != QUEUE_LOCKS and (remaining := remaining - 1) == 0:
                self.record("crashes", day=day, step=name, kind="abort")
                raise SystemExit(ABORTED)

        def aborting_write(store: Any, writes: Any, *rest: Any) -> None:
            count_down(writes)
            write(store, writes, *rest)
            count_down(writes)

        with patch.object(committing, "_write", aborting_write):
            try:
                yield
            except SystemExit as stop:
                if stop.code != ABORTED:
                    raise

    def save_log(self, store: str, name: str) -> None:
        rows = self.spark.read.format("delta").load(f"{store}/commitlog").selectExpr(*LOG_COLUMNS).collect()
        lines = [json.dumps(row.asDict()) + "\n" for row in sorted(rows, key=lambda row: row.physical_offset)]
        (self.directory / f"log-{name}.jsonl").write_text("".join(lines))

    def vacuum(self) -> None:
        """Stand in for Delta's file and log retention, which follow the real clock rather than the simulated one."""
        self.spark.conf.set("spark.databricks.delta.retentionDurationCheck.enabled", "false")
        for table in TABLES:
            log, files = hadoop_path(self.spark, f"{self.store}/{table.name}/_delta_log")
            paths = {status.getPath().getName(): status.getPath() for status in files.listStatus(log)}
            checkpoints = [name[:20] for name in paths if ".checkpoint." in name]
            if checkpoints:
                self.spark.sql(f"VACUUM delta.`{self.store}/{table.name}` RETAIN 0 HOURS")
                for name, path in paths.items():
                    if name[:20].isdigit() and name[:20] < max(checkpoints):
                        files.delete(path, False)

    def measure(self) -> dict[str, int]:
        """Return the JVM's heap use after a full collection, and the number of files in the store."""
        runtime = self.spark._jvm.java.lang.Runtime.getRuntime()
        runtime.gc()
        heap_mb = (runtime.totalMemory() - runtime.freeMemory()) // 2**20
        root, files = hadoop_path(self.spark, self.store)
        return {"heap_mb": heap_mb, "files": files.getContentSummary(root).getFileCount()}

    def record(self, name: str, **values: Any) -> None:
        with (self.directory / f"{name}.jsonl").open("a") as file:
            file.write(json.dumps(values) + "\n")
        print(name, json.dumps(values), flush=True)


def _command(*arguments: str) -> dict[str, Any]:
    """Run a CLI command in this process and return its result line. A failure ends the simulation."""
    with redirect_stdout(io.StringIO()) as output:
        try:
            cli.run(list(arguments))
        except SystemExit as stop:
            if stop.code:
                raise
    return json.loads(output.getvalue().splitlines()[-1])


if __name__ == "__main__":
    Simulation(Path(os.environ["SOAK_DIRECTORY"])).run()
