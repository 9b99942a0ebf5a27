"""Thread pool that shares a SparkSession and cancels its jobs on failure."""

import threading
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import TypeVar

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.sessions import make_active

# Cancellation repeats at this interval, because a thread may start another job after one is cancelled.
CANCEL_INTERVAL_SECONDS = 0.1
FILE_THREADS = 8

T = TypeVar("T")
U = TypeVar("U")


def map_files(spark: SparkSession, transfer: Callable[[T], U], files: Sequence[T]) -> list[U]:
    """Read or write small files from the driver, concurrently if there are many, because each waits for a round trip."""
    if len(files) <= FILE_THREADS:
        return list(map(transfer, files))
    with spark_thread_pool(spark, FILE_THREADS) as pool:
        return list(pool.map(transfer, files))


@contextmanager
def spark_thread_pool(spark: SparkSession, threads: int = 1) -> Iterator[ThreadPoolExecutor]:
    """Yield a pool whose threads use this session, and wait for them on exit.

    If the block fails or is interrupted, their Spark jobs are cancelled. Spark's own Ctrl-C handler cancels only running
    jobs, so one that was about to start would otherwise run to completion.
    """
    group, have_ended = uuid.uuid4().hex, threading.Event()

    def begin() -> None:
        make_active(spark)
        spark.sparkContext.setJobGroup(group, "commitlake concurrent task")

    def end() -> None:
        pool.shutdown()
        have_ended.set()

    def cancel() -> None:
        while not have_ended.wait(CANCEL_INTERVAL_SECONDS):
            with suppress(Exception):  # the JVM has exited, which ended the jobs
                spark.sparkContext.cancelJobGroup(group)

    def wait() -> None:
        # Wait on an event: Python 3.11 marks a thread as finished if Ctrl-C interrupts its join().
        threading.Thread(target=end, daemon=True).start()
        have_ended.wait()

    pool = ThreadPoolExecutor(threads, initializer=begin)
    try:
        yield pool
        wait()
    except BaseException:
        pool.shutdown(wait=False, cancel_futures=True)
        threading.Thread(target=cancel, daemon=True).start()
        wait()
        raise
