"""Measure the CPU time and memory of a call, and the part of them that Spark's driver takes. Needs Linux."""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import astuple, dataclass
from operator import sub
from pathlib import Path
from typing import Self

import psutil
from pyspark.sql import SparkSession

from benchmarks.peer.spark_work import SparkWork, spark_work
from benchmarks.peer.usage import TreeSampler

# How the names of HotSpot's threads begin, for the parallel collector and G1.
COMPILERS, COLLECTORS = ("C1 Compiler", "C2 Compiler"), ("GC Thread", "G1 ", "VM Thread")


@dataclass(frozen=True)
class Times:
    """The seconds that a call has taken.

    Attributes:
        cpu: Of this process and its descendants, which must include the executors.
        python: Of this process.
        jvm: Of the driver's JVM, including `compilers`, `collectors` and, in local mode, the tasks.
    """

    wall: float
    cpu: float
    python: float
    jvm: float
    compilers: float
    collectors: float

    def __sub__(self, earlier: Self) -> Times:
        return Times(*map(sub, astuple(self), astuple(earlier), strict=True))

    def of_driver(self, local_task_seconds: float) -> float:
        """Return the driver's CPU time, given that of the tasks in its JVM.

        The compilers and collectors work for both, so their time is divided in proportion to that of the other threads.
        """
        threads = self.jvm - self.compilers - self.collectors
        return self.python + (
            self.jvm * (1 - local_task_seconds / threads) if threads > local_task_seconds else 0
        )


@dataclass(frozen=True)
class Usage:
    """The resource usage of a call. The peaks are of the driver's resident memory during the call."""

    work: SparkWork
    times: Times
    driver_seconds: float
    python_peak_bytes: int
    jvm_peak_bytes: int


def driver_usage[Result](spark: SparkSession, call: Callable[[], Result]) -> tuple[Usage, Result]:
    """Run a call, and return its usage and its result."""
    python, jvm = psutil.Process(), psutil.Process(_jvm_pid(spark))

    def timed() -> tuple[Times, Result]:
        for process in (python, jvm):
            Path(f"/proc/{process.pid}/clear_refs").write_text("5")  # resets the peak
        processes = TreeSampler(os.getpid())
        try:
            before = _times(processes, jvm)
            result = call()
            return _times(processes, jvm) - before, result
        finally:
            processes.stop()

    work, (times, result) = spark_work(spark, timed)
    is_local = spark.sparkContext.master.startswith("local")
    driver_seconds = times.of_driver(sum(stage.cpu_seconds for stage in work.stages) if is_local else 0)
    return Usage(work, times, driver_seconds, _peak_bytes(python), _peak_bytes(jvm)), result


def _jvm_pid(spark: SparkSession) -> int:
    return int(spark._jvm.java.io.File("/proc/self").getCanonicalFile().getName())


def _times(processes: TreeSampler, jvm: psutil.Process) -> Times:
    processes.sample()
    used = jvm.cpu_times()
    return Times(
        wall=time.monotonic(),
        cpu=processes.cpu_seconds() - processes.sampling_seconds,
        python=time.process_time() - processes.sampling_seconds,
        jvm=used.user + used.system,
        compilers=_thread_seconds(jvm, COMPILERS),
        collectors=_thread_seconds(jvm, COLLECTORS),
    )


def _thread_seconds(process: psutil.Process, names: tuple[str, ...]) -> float:
    seconds = 0.0
    for thread in process.threads():
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            if Path(f"/proc/{process.pid}/task/{thread.id}/comm").read_text().startswith(names):
                seconds += thread.user_time + thread.system_time
    return seconds


def _peak_bytes(process: psutil.Process) -> int:
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM:"))
