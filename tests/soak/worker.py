"""Run the simulation's steps in one Spark session, resuming after the last completed step."""

import gc
import io
import json
import os
import sys
import threading
import time
from contextlib import redirect_stdout
from dataclasses import asdict
from itertools import groupby
from pathlib import Path
from typing import Any

from pyspark.sql import SparkSession

from commitlake.jobs.launch import cli
from commitlake.jobs.launch.session import session
from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.storage.store.s3 import enable_s3
from commitlake.schemas import TABLES
from tests.soak.crashes import crashing, kill_worker
from tests.soak.journal import DIRECTORY_VARIABLE, Journal
from tests.soak.schedule import Step, plan_steps
from tests.soak.workload import MAIN_GROUP, TIME_ZONE, TOPIC, arrivals

LOG_COLUMNS = (
    "physical_offset", "topic", "queue_id", "queue_offset", "store_timestamp", "source_offset", "reconsume_times",
    "CAST(body AS STRING) AS body",
)  # fmt: skip
Result = dict[str, Any]


class Simulation:
    """Runs CLI commands on a simulated clock. Each method that takes a step is an action, and is safe to repeat."""

    def __init__(self, journal: Journal) -> None:
        self.journal, self.options = journal, journal.options
        self.landing = journal.directory / "landing"
        self.store = self.options.store.rstrip("/")
        self.replica = f"{self.store}-replica"
        settings = {
            "spark.master": "local[2]",
            # A killed JVM leaves its temporary files behind.
            "spark.local.dir": str(journal.directory / "spark"),
            "spark.sql.warehouse.dir": str(journal.directory / "warehouse"),
            # Spark's history of 1,000 queries takes several cycles to fill, which would look like a leak.
            "spark.sql.ui.retainedExecutions": "10",
            "spark.ui.retainedJobs": "10",
            "spark.ui.retainedStages": "10",
            "spark.sql.ui.explainMode": "simple",
            "spark.databricks.delta.retentionDurationCheck.enabled": "false",
        }
        self.spark = session("commitlake soak", **settings | self.options.conf)
        enable_s3(self.spark, self.store)

    def run(self) -> None:
        steps = plan_steps(self.options)
        while (index := len(self.journal.read("steps"))) < len(steps):
            retries = self.journal.read("attempts").count({"step": index})
            self.journal.append("attempts", step=index)
            step = steps[index].retried(retries)
            print(f"{index + 1}/{len(steps)} {step}", flush=True)
            started, cpu_seconds = time.monotonic(), self._cpu_seconds()
            with crashing(self.journal, step):
                result = getattr(self, step.action)(step)
                self.journal.append(
                    "steps",
                    **asdict(step),
                    attempts=retries + 1,
                    seconds=round(time.monotonic() - started, 2),
                    cpu_seconds=round(self._cpu_seconds() - cpu_seconds, 2),
                    result=result,
                )

    def create(self, step: Step) -> Result:
        return self._command(
            step,
            "create_store",
            "--set=mappedFileSizeCommitLog=32768",
            f"--set=timeZone={TIME_ZONE}",
            f"--set=fileReservedTime={24 * self.options.retention_days}",
            # Most groups stay away for longer, so the log would not level off without a limit.
            f"--set=unreadReservedTime={24 * self.options.retention_days}",
        )

    def arrive(self, step: Step) -> None:
        """Write one file per day. Names are random, so new files often sort before ingested ones."""
        self.landing.mkdir(exist_ok=True)
        for day, messages in groupby(arrivals(self.options, step.cycle), lambda message: message.day):
            path = self.landing / f"{self.options.random(f'file:{day}').getrandbits(64):016x}.jsonl"
            path.write_text("".join(json.dumps(message.as_input()) + "\n" for message in messages))

    def put(self, step: Step) -> Result:
        return self._command(step, "put_messages", f"--input={self.landing.as_uri()}", "--force-clock")

    def run_cycle(self, step: Step) -> Result:
        """Leave retention to the step `maintain`, before which the checker observes the log."""
        checks = ("--checker=tests.soak.user_code:check", "--producer-group=shop")
        return self._command(step, "run_cycle", "--no-maintain", *checks)

    def consume(self, step: Step) -> Result:
        listener = ("--listener=tests.soak.user_code:listen", "--max-reconsume-times=1")
        # A client with assigned queues takes no locks, which saves two commits for each of the many other groups.
        client = () if step.group == MAIN_GROUP else ("--clients=only", "--client-id=only")
        return self._command(step, "consume", f"--group={step.group}", f"--topic={TOPIC}", *listener, *client)

    def erase(self, step: Step) -> Result:
        """Erase every message so far that has one number. A later `maintain` completes the erasure."""
        number = self.options.random(f"erase:{step.cycle}").randrange(15)
        where = f"body_text LIKE '%:{number}:%'"
        result = self._command(step, "erase", f"--where={where}", "--reason=soak", "--no-purge")
        return {**result, "number": number}

    def replicate(self, step: Step) -> Result:
        return self._command(step, "replicate", f"--master={self.store}", store=self.replica)

    def maintain(self, step: Step) -> Result:
        return self._command(step, "maintain", "--scheduled")

    def validate(self, step: Step) -> Result:
        return self._command(step, "validate")

    def report(self, step: Step) -> Result:
        return self._command(step, "report", f"--out={self.journal.directory / 'report.html'}")

    def observe(self, step: Step) -> Result:
        """Save the commit log and the number of listener calls so far, for the checker."""
        name = f"log-{len(self.journal.read('steps'))}"
        self._save_log(self.store, name)
        return {"log": name, "calls": len(self.journal.read("calls"))}

    def observe_replica(self, step: Step) -> None:
        self._save_log(self.replica, "log-replica")

    def vacuum(self, step: Step) -> Result:
        """Delete old data and commit files of each table that has a checkpoint, and count the store's remaining files.

        This stands in for Delta's own cleanup, which follows the real clock.
        """
        for table in TABLES:
            log, files = hadoop_path(self.spark, f"{self.store}/{table.name}/_delta_log")
            if not files.exists(log):
                continue  # an optional table
            paths = {status.getPath().getName(): status.getPath() for status in files.listStatus(log)}
            versioned = sorted(name for name in paths if name[:20].isdigit())
            if checkpoints := [name[:20] for name in versioned if ".checkpoint." in name]:
                self.spark.sql(f"VACUUM delta.`{self.store}/{table.name}` RETAIN 0 HOURS")
                for name in versioned:
                    if name < checkpoints[-1]:
                        files.delete(paths[name], False)
        forget_logs(self.spark)  # cached snapshots may refer to the deleted commits
        root, files = hadoop_path(self.spark, self.store)
        return {"files": files.getContentSummary(root).getFileCount()}

    def measure_heap(self, step: Step) -> Result:
        return {"heap_mb": live_heap_mb(self.spark)}

    def _cpu_seconds(self) -> float:
        """Return the CPU time of this process and its JVM so far."""
        metrics = self.spark._jvm.org.apache.spark.metrics.source.JVMCPUSource().metricRegistry()
        return time.process_time() + metrics.gauge("jvmCpuTime").getValue() / 1e9

    def _save_log(self, store: str, name: str) -> None:
        rows = self.spark.read.format("delta").load(f"{store}/commitlog").selectExpr(*LOG_COLUMNS).collect()
        lines = [json.dumps(row.asDict()) + "\n" for row in sorted(rows, key=lambda row: row.physical_offset)]
        (self.journal.directory / f"{name}.jsonl").write_text("".join(lines))

    def _command(self, step: Step, *arguments: str, store: str | None = None) -> Result:
        """Run a CLI command in this process and return its result line. A failure ends the simulation."""
        with redirect_stdout(io.StringIO()) as output:
            try:
                cli.run([*arguments, f"--store={store or self.store}", f"--now={step.now_ms}", "--debug"])
            except SystemExit as stop:
                if stop.code:
                    print(output.getvalue(), file=sys.stderr)
                    raise
        return json.loads(output.getvalue().splitlines()[-1])


def live_heap_mb(spark: SparkSession) -> int:
    """Measure the JVM's live heap. py4j and Spark release objects in the background after each collection."""
    runtime = spark._jvm.java.lang.Runtime.getRuntime()
    for collect in (gc.collect, runtime.gc):
        collect()
        time.sleep(1)
    runtime.gc()
    return (runtime.totalMemory() - runtime.freeMemory()) // 2**20


def _end_with_supervisor() -> None:
    os.read(sys.stdin.fileno(), 1)  # returns when the supervisor's end of the pipe is closed
    kill_worker()


if __name__ == "__main__":
    threading.Thread(target=_end_with_supervisor, daemon=True).start()
    Simulation(Journal(Path(os.environ[DIRECTORY_VARIABLE]))).run()
