"""Thread pool that shares a SparkSession and cancels its jobs on failure."""

import threading
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.sessions import make_active

# Cancellation repeats at this interval, because a thread may start another job after one is cancelled.
CANCEL_INTERVAL_SECONDS = 0.1
FILE_THREADS = 8
MIN_TABLE_THREADS, MAX_TABLE_THREADS = 4, 16
SCHEDULER_POOL = "spark.scheduler.pool"


@dataclass
class _Scope:
    """A pool, and by job group those that its threads have opened, which are cancelled with it."""

    pools: dict[str, ThreadPoolExecutor] = field(default_factory=dict)
    is_cancelled: bool = False


# In a pool's thread, `scopes` has the scope of that pool and of those around it.
_thread = threading.local()


def table_threads(spark: SparkSession) -> int:
    """Return how many tables to write at once. A small write mostly plans and waits, so each core gets two."""
    return max(MIN_TABLE_THREADS, min(2 * spark.sparkContext.defaultParallelism, MAX_TABLE_THREADS))


def map_files[T, U](spark: SparkSession, transfer: Callable[[T], U], files: Sequence[T]) -> list[U]:
    """Read or write small files from the driver, concurrently if there are many, because each waits for a round trip."""
    if len(files) <= FILE_THREADS:
        return list(map(transfer, files))
    with spark_thread_pool(spark, FILE_THREADS) as pool:
        return list(pool.map(transfer, files))


@contextmanager
def spark_thread_pool(spark: SparkSession, threads: int = 1) -> Iterator[ThreadPoolExecutor]:
    """Yield a pool whose threads use this session, and wait for them on exit.

    If the block fails or is interrupted, their Spark jobs are cancelled. Spark's own Ctrl-C handler cancels only running
    jobs, so one that was about to start would otherwise run to completion. A pool that one of the threads has opened is
    cancelled too, and its block then raises KeyboardInterrupt, so that cancelled jobs are not taken for failed ones.
    """
    group, have_ended, scope = uuid.uuid4().hex, threading.Event(), _Scope()
    outer: tuple[_Scope, ...] = getattr(_thread, "scopes", ())
    scheduler_pool = spark.sparkContext.getLocalProperty(SCHEDULER_POOL) if outer else None

    def begin() -> None:
        make_active(spark)
        spark.sparkContext.setJobGroup(group, "commitlake concurrent task")
        if scheduler_pool is not None:
            spark.sparkContext.setLocalProperty(SCHEDULER_POOL, scheduler_pool)
        _thread.scopes = (*outer, scope)

    def end() -> None:
        pool.shutdown()
        have_ended.set()

    def cancel() -> None:
        while not have_ended.wait(CANCEL_INTERVAL_SECONDS):
            for name, each in list(scope.pools.items()):
                each.shutdown(wait=False, cancel_futures=True)
                with suppress(Exception):  # the JVM has exited, which ended the jobs
                    spark.sparkContext.cancelJobGroup(name)

    def wait() -> None:
        # Shut down in a thread, so that `cancel` still ends if another Ctrl-C interrupts this wait.
        threading.Thread(target=end, daemon=True).start()
        have_ended.wait()

    pool = ThreadPoolExecutor(threads, initializer=begin)
    for each in (*outer, scope):
        each.pools[group] = pool
    try:
        yield pool
        wait()
    except BaseException:
        scope.is_cancelled = True
        pool.shutdown(wait=False, cancel_futures=True)
        threading.Thread(target=cancel, daemon=True).start()
        wait()
        if not any(each.is_cancelled for each in outer):
            raise
    finally:
        for each in outer:
            del each.pools[group]
    if any(each.is_cancelled for each in outer):
        raise KeyboardInterrupt
