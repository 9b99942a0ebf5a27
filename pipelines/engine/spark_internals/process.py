"""The driver's processes: their identity, so that another process can check whether they exited, and the JVM's SIGTERM.

An identity needs Linux's /proc. Process ids are reused, so it consists of the boot id and PID namespace, and of each
process's id and start time.
"""

import atexit
import os
import re
import socket
import time
from contextlib import suppress
from pathlib import Path

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import Py4JError, jvm

_PROC = Path("/proc")
_BOOT_ID = _PROC / "sys/kernel/random/boot_id"


def process_of(spark: SparkSession) -> str | None:
    """Return a unique id of the driver's Python and JVM, for `is_gone`. None outside local mode or without /proc."""
    if not re.fullmatch(r"local(\[.*\])?", spark.sparkContext.master or ""):
        return None
    parts = [_pid_namespace()]
    for process_id in (str(os.getpid()), _process_id(spark)):
        parts += [process_id, _start_ticks(process_id)]
    return None if None in parts else "/".join(map(str, parts))


def is_gone(process: str) -> bool:
    """Return whether all processes of a driver have exited, since each can call user code. False on another machine."""
    namespace = _pid_namespace()
    if namespace is None or not process.startswith(f"{namespace}/"):
        return False
    parts = process.removeprefix(f"{namespace}/").split("/")  # earlier releases name only the JVM
    return all(_has_exited(each, started) for each, started in zip(parts[::2], parts[1::2], strict=True))


def _has_exited(process_id: str, started: str) -> bool:
    if (fields := _status_fields(process_id)) is not None:
        return fields[0] in "ZX" or fields[19] != started
    # The mount option `hidepid` hides other users' processes from /proc, but not from a signal.
    try:
        os.kill(int(process_id), 0)
    except OSError as failure:
        return isinstance(failure, ProcessLookupError)
    return False


def boot_id() -> str:
    """Return a value that changes when this machine restarts, but not when a container does."""
    try:
        return _BOOT_ID.read_text().strip()
    except OSError:  # the minute of the start
        return f"{socket.gethostname()}/{(time.time() - time.clock_gettime(time.CLOCK_MONOTONIC)) // 60:.0f}"


def has_mapped(spark: SparkSession, file: Path) -> bool | None:
    """Return whether the session's JVM has memory-mapped a file, or None if /proc is unavailable."""
    try:
        maps = (_PROC / _process_id(spark) / "maps").read_text(errors="replace")
    except OSError:
        return None
    return any(line.endswith(f" {file.resolve()}") for line in maps.splitlines())


def forward_sigterm(spark: SparkSession) -> None:
    """Make the JVM send SIGTERM on to this process, instead of stopping Spark under a running job.

    The process that spark-submit starts is the JVM, and Python is its child. The JVM still exits when Python does.
    """
    java = jvm(spark).java
    signal_class = jvm(spark).sun.misc.Signal
    sigterm = signal_class("TERM")
    # A handler that calls `ProcessHandle.destroy`, which sends SIGTERM. It needs neither a jar nor a callback server.
    handler = java.beans.EventHandler.create(
        java.lang.Class.forName("sun.misc.SignalHandler"),
        java.lang.ProcessHandle.of(os.getpid()).get(),
        "destroy",
    )
    before = signal_class.handle(sigterm, handler)

    @atexit.register
    def restore() -> None:
        with suppress(Py4JError, OSError):  # the JVM may have died
            signal_class.handle(sigterm, before)


def _process_id(spark: SparkSession) -> str:
    return str(jvm(spark).org.apache.spark.util.Utils.getProcessName()).partition("@")[0]


def _pid_namespace() -> str | None:
    try:
        return f"{_BOOT_ID.read_text().strip()}/{os.readlink(_PROC / 'self/ns/pid')}"
    except OSError:
        return None


def _start_ticks(process_id: str) -> str | None:
    """Return a process's start time in clock ticks since boot, or None if /proc does not show it."""
    fields = _status_fields(process_id)
    return None if fields is None else fields[19]


def _status_fields(process_id: str) -> list[str] | None:
    """Return a process's status after its name, which can contain any character. The first field is its state."""
    try:
        return (_PROC / process_id / "stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
