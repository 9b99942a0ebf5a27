"""Keep the files that hold messages private: follow the process's umask, and close new top directories to others.

Hadoop ignores the umask. It sets each new file's mode from its own setting, whose default is 022.
"""

import os
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.files import create_directory, default_scheme
from commitlake.pipelines.engine.spark_internals.hadoop_runtime import HadoopRuntime
from commitlake.pipelines.engine.spark_internals.jvm import per_application_by
from commitlake.pipelines.uris import local_path, scheme_of

UMASK_SETTING, HADOOP_UMASK = "fs.permissions.umask-mode", 0o022
# The umask then decides about the group's access.
TOP_DIRECTORY_MODE = 0o770
# Object stores have no modes. Their access policies apply instead.
_SCHEMES_WITH_MODES = ("hdfs", "webhdfs", "swebhdfs", "viewfs")

_lock = threading.Lock()


def process_umask() -> int:
    """Return the process's umask."""
    with suppress(OSError):
        if found := re.search(rb"^Umask:\s*(\d+)", Path("/proc/self/status").read_bytes(), re.MULTILINE):
            return int(found[1], 8)
    # Reading it otherwise takes setting it. A file that another thread creates meanwhile is at worst too private.
    with _lock:
        umask = os.umask(0o077)
        os.umask(umask)
    return umask


@contextmanager
def under_umask(umask: int) -> Iterator[None]:
    """Create files with the driver's umask. It is set for the whole process, which suits an executor's Python worker."""
    if (before := process_umask()) == umask:
        yield
        return
    os.umask(umask)
    try:
        yield
    finally:
        os.umask(before)


def follow_umask(spark: SparkSession) -> None:
    """Make Hadoop create local files with the process's umask, unless the application has configured another."""
    _hadoop_umask(spark).set(spark, process_umask())


class _HadoopUmask:
    """The umask that an application's Hadoop uses for local files."""

    def __init__(self, is_configured: bool) -> None:
        self._is_configured = is_configured
        self._umask = HADOOP_UMASK

    def set(self, spark: SparkSession, umask: int) -> None:
        with _lock:
            if self._is_configured or umask == self._umask:
                return
            hadoop, setting = HadoopRuntime(spark), {UMASK_SETTING: f"{umask:03o}"}
            hadoop.configure_local_file_system(setting)
            # Executors and FileContext read the application's setting. So does HDFS, whose cluster has its own policy.
            if default_scheme(spark) == "file":
                hadoop.configure(setting)
            self._umask = umask


@per_application_by(lambda _: None)
def _hadoop_umask(spark: SparkSession) -> _HadoopUmask:
    return _HadoopUmask(HadoopRuntime(spark).setting(UMASK_SETTING) not in (None, f"{HADOOP_UMASK:03o}"))


def create_top_directory(spark: SparkSession, uri: str) -> None:
    """Create the directory of a store, backup, lake or export, closed to other users. An existing one keeps its mode.

    Args:
        uri: An absolute local path, or a URI.
    """
    if (path := local_path(uri)) is not None:
        os.makedirs(path, TOP_DIRECTORY_MODE, exist_ok=True)  # its parents get the default mode
    elif scheme_of(uri) in _SCHEMES_WITH_MODES:
        create_directory(spark, uri, TOP_DIRECTORY_MODE)
