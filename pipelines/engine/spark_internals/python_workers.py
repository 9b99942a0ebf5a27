"""A `spark.python.daemon.module` that removes three fixed costs from each Python task.

- Import cache invalidation rereads pyspark.zip and Spark's core jar before each task (0.1 s). These archives are dropped
  from `sys.path`, because the same modules are installed as plain files.
- Garbage collection after each task scans every imported object (0.05 s). Common modules are imported before the fork
  and frozen.
- Spark sends a task header in small packets, and a reused socket delays its ACK by 40 ms. Workers set TCP_QUICKACK.

`spark.python.unix.domain.socket.enabled` is no faster, and would leave a socket file behind because commands exit without
stopping their session. Relies on the private `worker` and `manager` functions of `pyspark.daemon`.
"""

import gc
import os
import socket
import sys


def without_spark_archives(path: list[str]) -> list[str]:
    """Remove Spark's own archives from a module search path.

    >>> without_spark_archives(["/venv/pyspark/python/lib/pyspark.zip", "/spark/jars/spark-core.jar", "/mine.zip"])
    ['/mine.zip']
    """
    return [
        entry
        for entry in path
        if not entry.endswith(".jar") and not ("/python/lib/" in entry and entry.endswith(".zip"))
    ]


def enable_quick_ack(sock: socket.socket) -> None:
    """Acknowledge the next TCP segment immediately. Has an effect only on Linux."""
    if hasattr(socket, "TCP_QUICKACK") and sock.family != socket.AF_UNIX:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)


def reseed_numpy() -> None:
    """Give a forked process its own NumPy random numbers. Python does that only for its module `random`."""
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()


def main() -> None:
    """Run PySpark's worker daemon."""
    sys.path[:] = without_spark_archives(sys.path)
    sys.path_importer_cache.clear()
    import pandas  # noqa: F401
    import pyarrow  # noqa: F401
    from pyspark import daemon

    run_task = daemon.worker

    def run_task_with_quick_ack(sock: socket.socket, authenticated: bool) -> int:
        enable_quick_ack(sock)
        try:
            return run_task(sock, authenticated)
        except ConnectionError:
            # The JVM hangs up on a worker that it no longer needs. The worker's last flush then raises,
            # and the daemon would print that on the user's terminal before it exits in the same way.
            os._exit(1)

    daemon.worker = run_task_with_quick_ack
    daemon_pid = os.getpid()
    os.register_at_fork(after_in_child=lambda: reseed_numpy() if os.getppid() == daemon_pid else None)
    gc.freeze()
    daemon.manager()


if __name__ == "__main__":
    main()
