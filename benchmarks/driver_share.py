"""Measure how much of each bulk step passes through Spark's driver, and how far the rest spreads.

    .venv/bin/python benchmarks/driver_share.py [--messages 300000,3000000] [--master local|standalone] [--parallelism 400]
                                                [--only count_states,deliver_idle,check,end] [--python ENV/bin/python]
                                                [--checksum] [--keep DIRECTORY]

By default, timers are put into a unique topic, delivered, failed, retried, dead-lettered, redriven and counted by state.
Each step handles all messages, and the run fails if it reports another count. `--only` also runs the steps that lead up to
the named ones. All sizes share one session, smallest first, after a warm-up. Needs Linux.

A step's row has:

    tasks, jobs       the tasks of its widest stage, and its Spark jobs
    worst, total      the bytes per message that one stage, and all stages, returned to the driver, including broadcasts
    Python, JVM       the driver's peak resident memory
    wall, CPU         its duration, and the CPU time of the driver, the executors and their Python workers
    driver            the driver's share of that CPU time. In local mode it is an estimate, because tasks share the JVM.
    JIT               the CPU time of the compilers in the driver's JVM. If that is large, the JVM was not warm.
    cores, seconds    a calculation for 100 executors with 4 cores each. The driver's CPU time stays serial, and the rest is
                      divided among the cores that the stages' tasks can keep busy. It needs `--parallelism 400`.

Rows include the fixed cost of a step. With several sizes, a last table has the cost of each further message.

The script uses only the public API, so it can also measure an earlier release. Its inputs and its clock are fixed, so equal
checksums mean equal logs. A consumer sizes its batches by their duration, so with several `--queues` the order of the
retries, and of all that follows them, differs between runs.
"""

import argparse
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from importlib.resources import files
from pathlib import Path
from unittest import mock

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

import commitlake

sys.path.append(str(Path(__file__).resolve().parent.parent))
from benchmarks.figures import keep
from benchmarks.life_cycle import USER_CODE, with_preceding
from benchmarks.peer.driver_usage import Usage, driver_usage
from benchmarks.peer.standalone import LOOPBACK, standalone_cluster

TOPIC, GROUP, PRODUCER_GROUP = "reminders", "billing", "shop"
START_MS, HOUR_MS = 1_700_000_000_000, 3_600_000
# The timers are due within this time, in another order than the log's.
DUE_SECONDS = 60
INPUT_FILES = 8
CALCULATED_CORES = 100 * 4
# The settings of cluster.conf that ship the package to nodes that lack it.
BUNDLE_SETTINGS = ("spark.submit.pyFiles", "spark.archives", "spark.executorEnv.")
# The store gives its own record of a cancellation a unique key with 16 random digits, which the checksum leaves out.
RANDOM_KEY_PART = r"(CANCEL-BEFORE-\d+-)[0-9a-f]{16}"


@dataclass(frozen=True)
class Workload:
    """The messages that a run takes through its steps.

    Attributes:
        directory: Holds the inputs, the user code and the stores.
        body_bytes: The size of each body.
        threads: The `consume_threads` of the consumer group.
    """

    spark: SparkSession
    directory: Path
    messages: int
    body_bytes: int = 32
    queues: int = 1
    threads: int = 2

    def rows(self, *columns: str) -> DataFrame:
        """Return a row per message, with its topic, its producer's time and host, and these SQL expressions."""
        return self.spark.range(self.messages, numPartitions=INPUT_FILES).selectExpr(
            f"'{TOPIC}' AS topic", f"{START_MS} AS born_timestamp", "'10.0.0.1:5000' AS born_host", *columns
        )

    def message_rows(self, *columns: str) -> DataFrame:
        body = f"rpad('', {self.body_bytes}, md5(string(id))) AS body"
        return self.rows(
            body, "concat('invoice-', id) AS unique_key", "concat('order-', id) AS keys", *columns
        )


def timers(workload: Workload, _: commitlake.Store) -> DataFrame:
    return workload.message_rows(
        f"{START_MS + HOUR_MS // 2} + id * 7 % {DUE_SECONDS} * 1000 AS deliver_at_ms"
    )


def cancellations(workload: Workload, _: commitlake.Store) -> DataFrame:
    return workload.rows("concat('invoice-', id) AS cancel_unique_key", "concat('cancel-', id) AS unique_key")


def half_messages(workload: Workload, _: commitlake.Store) -> DataFrame:
    return workload.message_rows("true AS transaction", f"'{PRODUCER_GROUP}' AS producer_group")


def end_requests(_: Workload, store: commitlake.Store) -> DataFrame:
    requests = store.commitlog.selectExpr(
        "physical_offset", f"'{PRODUCER_GROUP}' AS producer_group", "'COMMIT' AS state"
    )
    return requests.orderBy("physical_offset")


@dataclass(frozen=True)
class Call:
    """The arguments of a step. `source` is the directory of its input, if it has one."""

    store: commitlake.Store
    now_ms: int
    source: str
    threads: int


def put(call: Call) -> int:
    return call.store.put_messages(call.source, batch_id="messages", now_ms=call.now_ms).appended


def cancel(call: Call) -> int:
    return call.store.put_messages(call.source, batch_id="cancellations", now_ms=call.now_ms).cancelled


def dispatch(call: Call) -> int:
    return call.store.dispatch(now_ms=call.now_ms).queue_entries


def deliver(call: Call) -> int:
    return call.store.deliver(now_ms=call.now_ms).delivered


def fail_all(count_key: str, call: Call) -> int:
    result = call.store.consume(
        group=GROUP,
        listener="driver_share_code:throw",
        max_reconsume_times=1,
        consume_threads=call.threads,
        now_ms=call.now_ms,
    )
    return getattr(result, count_key)


def redrive(call: Call) -> int:
    return call.store.redrive(f"topic = '%DLQ%{GROUP}'", now_ms=call.now_ms).redriven


def count_states(call: Call) -> int:
    statement = f"SELECT state, count(*) FROM message_states WHERE topic = '{TOPIC}' GROUP BY state"
    counts = dict(call.store.sql(statement, now_ms=call.now_ms).rows.collect())
    if {*counts} != {"redriven"}:
        raise SystemExit(f"count_states: expected only redriven messages, found {counts}")
    return counts["redriven"]


def check(call: Call) -> int:
    checkers = {PRODUCER_GROUP: "driver_share_code:commit"}
    return call.store.check_transactions(checker=checkers, now_ms=call.now_ms).committed


def end(call: Call) -> int:
    return call.store.end_transactions(call.source, now_ms=call.now_ms).committed


@dataclass(frozen=True)
class Step:
    """One call of the library.

    Attributes:
        run: Makes the call, and returns the count to verify.
        after: The step that prepares its store. A step without one gets a new store.
        hour: The time of the call, in hours after the put.
        source: Returns its input, which is written to Parquet files beforehand.
        is_branch: It works on a copy of the store, because a later step needs the same state.
    """

    run: Callable[[Call], int]
    after: str | None = None
    hour: int = 0
    source: Callable[[Workload, commitlake.Store], DataFrame] | None = None
    count_per_message: int = 1
    is_branch: bool = False


STEPS: Mapping[str, Step] = {
    "put": Step(put, source=timers),
    "dispatch_timers": Step(dispatch, "put"),
    "cancel": Step(cancel, "dispatch_timers", source=cancellations, is_branch=True),
    "deliver_idle": Step(deliver, "cancel", count_per_message=0),
    "deliver": Step(deliver, "dispatch_timers", hour=1),
    "dispatch": Step(dispatch, "deliver", hour=1),
    "send_back": Step(partial(fail_all, "sent_back"), "dispatch", hour=1),
    "deliver_retries": Step(deliver, "send_back", hour=2),
    # A retry has one record for its wait, and one for its delivery.
    "dispatch_retries": Step(dispatch, "deliver_retries", hour=2, count_per_message=2),
    "dead_letters": Step(partial(fail_all, "dead_lettered"), "dispatch_retries", hour=2),
    "redrive": Step(redrive, "dead_letters", hour=3),
    "dispatch_redriven": Step(dispatch, "redrive", hour=3, count_per_message=2),
    "count_states": Step(count_states, "dispatch_redriven", hour=3),
    "put_half": Step(put, source=half_messages),
    "check": Step(check, "put_half", hour=1, is_branch=True),
    "end": Step(end, "put_half", hour=1, source=end_requests),
}


def store_name(name: str) -> str:
    """Return the name of the store that a step works on, which is that of the step that creates it."""
    step = STEPS[name]
    return store_name(step.after) if step.after and not step.is_branch else name


def open_store(workload: Workload, name: str) -> commitlake.Store:
    """Return a step's store, after creating or copying it if the step is its first."""
    step, path = STEPS[name], workload.directory / "stores" / store_name(name)
    if step.after is None:
        store = commitlake.Store.create(workload.spark, path)
        unique_for = "1d" if step.source is timers else "off"
        store.create_topic(TOPIC, queues=workload.queues, unique_for=unique_for, now_ms=START_MS)
        store.subscribe(group=GROUP, topic=TOPIC, now_ms=START_MS)
        return store
    if step.is_branch:
        shutil.copytree(path.with_name(store_name(step.after)), path)
    return commitlake.Store(workload.spark, path)


def run_steps[Cost](
    workload: Workload,
    names: Sequence[str],
    measure: Callable[[SparkSession, Callable[[], int]], tuple[Cost, int]],
) -> Iterator[tuple[str, Cost]]:
    """Run the named steps and those that lead up to them, verify their counts, and yield what `measure` has found."""
    workload.directory.mkdir(parents=True)
    (workload.directory / "driver_share_code.py").write_text(USER_CODE)
    for name in with_preceding(names, STEPS):
        step, store, source = (
            STEPS[name],
            open_store(workload, name),
            str(workload.directory / "inputs" / name),
        )
        if step.source:
            step.source(workload, store).write.parquet(source)
        call = Call(store, START_MS + step.hour * HOUR_MS, source, workload.threads)
        with mock.patch.object(sys, "path", [str(workload.directory), *sys.path]):
            cost, count = measure(workload.spark, partial(step.run, call))
        if count != (expected := workload.messages * step.count_per_message):
            raise SystemExit(f"{name}: expected a count of {expected:,}, found {count}")
        yield name, cost


def print_checksums(workload: Workload) -> None:
    """Print a checksum of each store's whole log, and of its records by topic and purpose."""
    for path in sorted((workload.directory / "stores").iterdir()):
        log = commitlake.Store(workload.spark, path).commitlog.drop("append_id", "append_seq")
        log = log.withColumn("properties", F.regexp_replace("properties", RANDOM_KEY_PART, "$1"))
        # xxhash64 skips nulls. The hash covers the offset, so the sum depends on the order of the log.
        hashed = F.xxhash64(*(part for name in sorted(log.columns) for part in (F.col(name), F.isnull(name))))
        totals = log.groupBy("topic", "purpose").agg(
            F.min("physical_offset").alias("first"), F.count("*"), F.sum(hashed.cast("decimal(20)"))
        )
        rows = sorted(totals.collect(), key=lambda row: row["first"])
        parts = [
            (f"{topic} ({purpose or 'put'})", count, int(total)) for topic, purpose, _, count, total in rows
        ]
        whole = ("whole log", sum(part[1] for part in parts), sum(part[2] for part in parts))
        for what, count, total in (*parts, whole):
            print(f"checksum {path.name:<9}{what:<42}{count:>11,} records  {total % 2**64:016x}", flush=True)


def calculated_seconds(usage: Usage) -> float:
    """Return how long a step would take on CALCULATED_CORES, if only its CPU time counted."""
    rest = max(usage.times.cpu - usage.driver_seconds, 0)
    return usage.driver_seconds + rest / usage.work.usable_cores(CALCULATED_CORES)


HEADER = (
    f"{'':<29}{'bytes per message':>18}{'peak MB':>13}{'':<32}{'calculated':>17}\n"
    f"{'step':<18}{'tasks':>6}{'jobs':>5}{'worst':>9}{'total':>9}{'Python':>7}{'JVM':>6}"
    f"{'wall':>9}{'CPU':>9}{'driver':>7}{'JIT':>7}{'cores':>8}{'seconds':>9}  worst stage"
)


def step_row(name: str, usage: Usage, messages: int) -> str:
    work, times = usage.work, usage.times
    call_site = work.largest_result.call_site
    action, _, place = call_site.rpartition(" at ")
    return (
        f"{name:<18}{work.widest_tasks:6}{work.jobs:5}"
        f"{work.largest_result.result_bytes / messages:9.1f}{work.result_bytes / messages:9.1f}"
        f"{usage.python_peak_bytes / 1e6:7.0f}{usage.jvm_peak_bytes / 1e6:6.0f}"
        f"{times.wall:7.1f} s{times.cpu:7.1f} s{usage.driver_seconds / times.cpu:7.0%}{times.compilers:5.0f} s"
        f"{work.usable_cores(CALCULATED_CORES):8.1f}{calculated_seconds(usage):7.1f} s  {action} {Path(place).name}"
    )


def print_growth(smaller: Mapping[str, Usage], larger: Mapping[str, Usage], further_messages: int) -> None:
    """Print the difference between two sizes, which leaves out the fixed cost of each step."""
    print(f"\n{'':<29}{'bytes':>9}{'':<9}{'CPU microseconds':>21}")
    print(
        f"{'per further message':<29}{'worst':>9}{'total':>9}{'all':>12}{'driver':>9}{'peak of Python':>17}"
    )
    for name, after in larger.items():
        before = smaller[name]
        worst = after.work.largest_result.result_bytes - before.work.largest_result.result_bytes
        total = after.work.result_bytes - before.work.result_bytes
        cpu, driver = after.times.cpu - before.times.cpu, after.driver_seconds - before.driver_seconds
        print(
            f"{name:<29}{worst / further_messages:9.1f}{total / further_messages:9.1f}"
            f"{cpu * 1e6 / further_messages:12.1f}{driver * 1e6 / further_messages:9.1f}"
            f"{after.python_peak_bytes / before.python_peak_bytes:15.2f} ×"
        )


def print_steps(title: str, workload: Workload, names: Sequence[str]) -> dict[str, Usage]:
    print(f"\n{title}\n{HEADER}", flush=True)
    usages = {}
    for name, usage in run_steps(workload, names, driver_usage):
        usages[name] = usage
        print(step_row(name, usage, workload.messages), flush=True)
    return usages


@contextmanager
def standalone_session(
    directory: Path, executors: int, settings: Mapping[str, str]
) -> Iterator[SparkSession]:
    """Start a cluster on this machine's cores, and a session with cluster.conf and 1 GB heaps."""
    lines = (files("commitlake") / "spark-conf" / "cluster.conf").read_text("utf-8").splitlines(keepends=True)
    profile = directory / "cluster.conf"
    profile.write_text("".join(line for line in lines if not line.startswith(BUNDLE_SETTINGS)), "utf-8")
    cores = max((os.process_cpu_count() or 1) // executors, 1)
    workers = [directory / f"worker{number}" for number in range(executors)]
    with (
        mock.patch.dict(os.environ, COMMITLAKE_SPARK_CONF=str(profile), SPARK_LOCAL_IP=LOOPBACK),
        standalone_cluster(workers, os.environ, cores) as master,
    ):
        sizes = {
            "spark.master": master,
            "spark.driver.host": LOOPBACK,
            "spark.driver.bindAddress": LOOPBACK,
            "spark.ui.enabled": "false",
            "spark.driver.memory": "1g",
            "spark.executor.memory": "1g",
            "spark.executor.cores": str(cores),
            "spark.pyspark.python": sys.executable,
        }
        with commitlake.spark_session("driver share benchmark", sizes | dict(settings)) as spark:
            yield spark


def measure(asked: argparse.Namespace, directory: Path, spark: SparkSession) -> None:
    parallelism = asked.parallelism or "of the cores"
    print(f"commitlake {commitlake.__version__} in {Path(commitlake.__file__).parent}")
    print(f"{asked.master}, parallelism {parallelism}, {asked.queues} queues, {asked.threads} threads")
    warm_up = Workload(
        spark, directory / "warm-up", asked.warm_up, asked.body_bytes, asked.queues, asked.threads
    )
    if asked.warm_up:
        print_steps(f"warm-up with {asked.warm_up:,} messages", warm_up, asked.only)
    usages = {}
    for messages in asked.messages:
        workload = replace(warm_up, directory=directory / str(messages), messages=messages)
        usages[messages] = print_steps(f"{messages:,} messages", workload, asked.only)
        if asked.checksum:
            print_checksums(workload)
    *smaller, largest = asked.messages
    if smaller:
        print_growth(usages[smaller[-1]], usages[largest], largest - smaller[-1])
    for name, usage in usages[largest].items():
        keep(
            f"driver's share, {asked.master}: {name}",
            usage.driver_seconds,
            "CPU s",
            all_processes=usage.times.cpu,
        )


def parse_arguments() -> argparse.Namespace:
    def sizes(text: str) -> list[int]:
        return sorted({int(size) for size in text.split(",")})

    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument(
        "--messages", type=sizes, default="300000,3000000", help="sizes, separated by commas"
    )
    # Enough messages for the paths of large work.
    options.add_argument("--warm-up", type=int, default=75_000, help="messages; 0 for no warm-up")
    options.add_argument("--only", default="count_states", help=f"all, or some of {', '.join(STEPS)}")
    options.add_argument("--master", choices=("local", "standalone"), default="local")
    options.add_argument(
        "--executors", type=int, default=2, help="of the standalone cluster; they share the cores"
    )
    options.add_argument("--parallelism", type=int, help="Spark's default parallelism and shuffle partitions")
    options.add_argument("--body-bytes", type=int, default=Workload.body_bytes)
    options.add_argument("--queues", type=int, default=Workload.queues)
    options.add_argument("--threads", type=int, default=Workload.threads, help="of the consumer group")
    options.add_argument("--python", help="the interpreter of an environment with commitlake and psutil")
    options.add_argument(
        "--checksum", action="store_true", help="of the logs, without append_id and append_seq"
    )
    options.add_argument(
        "--keep", type=Path, help="a new directory in which the stores and the cluster's logs stay"
    )
    asked = options.parse_args()
    asked.only = [*STEPS] if asked.only == "all" else asked.only.split(",")
    if unknown := {*asked.only} - {*STEPS}:
        options.error(f"{', '.join(sorted(unknown))}: expected some of {', '.join(STEPS)}")
    if min(*asked.messages, asked.executors) < 1:
        options.error("--messages and --executors must be at least 1")
    if asked.keep and asked.keep.exists():
        options.error(f"--keep: {asked.keep} exists; expected a new directory")
    return asked


def main() -> None:
    asked = parse_arguments()
    if asked.python:
        os.environ.pop("PYTHONPATH", None)  # it could hide that environment's commitlake
        os.execvp(asked.python, [asked.python, __file__, *sys.argv[1:], "--python="])
    names = ("spark.default.parallelism", "spark.sql.shuffle.partitions")
    settings = dict.fromkeys(names, str(asked.parallelism)) if asked.parallelism else {}
    with ExitStack() as stack:
        directory = Path(
            asked.keep or stack.enter_context(tempfile.TemporaryDirectory(prefix="commitlake-bench-"))
        )
        directory = directory.resolve()
        directory.mkdir(parents=True, exist_ok=True)
        if asked.master == "standalone":
            spark = stack.enter_context(standalone_session(directory, asked.executors, settings))
        else:
            spark = commitlake.spark_session("driver share benchmark", settings)
        measure(asked, directory, spark)


if __name__ == "__main__":
    main()
