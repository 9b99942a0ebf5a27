"""Query timeouts, enforced by cancelling Spark jobs."""

import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager

from pyspark.sql import SparkSession

from commitlake.pipelines.errors import StoreError

# Cancellation repeats, because a query can start its next Spark job just after one was cancelled.
SECONDS_BETWEEN_TRIES = 0.5


@contextmanager
def time_limit(spark: SparkSession, seconds: float | None) -> Iterator[None]:
    """If the block runs longer than `seconds`, cancel the Spark jobs it starts on this thread. None disables the limit.

    Raises:
        StoreError: If a job was cancelled.
    """
    if seconds is None:
        yield
        return
    context, group, is_over = spark.sparkContext, uuid.uuid4().hex, threading.Event()
    was_stopped = threading.Event()

    def stop() -> None:
        wait = seconds
        while not is_over.wait(wait):
            was_stopped.set()
            context.cancelJobGroup(group)
            wait = SECONDS_BETWEEN_TRIES

    context.setJobGroup(group, "a query with a time limit", interruptOnCancel=True)
    watch = threading.Thread(target=stop, daemon=True)
    watch.start()
    try:
        yield
    except Exception as failure:
        if was_stopped.is_set():
            raise StoreError(
                f"The query took longer than {seconds:g} s and was stopped, so any printed rows are incomplete. "
                "Narrow the query or raise --timeout.",
                code="QUERY_TIMEOUT",
            ) from failure
        raise
    finally:
        is_over.set()
        watch.join()
        context.setLocalProperty("spark.jobGroup.id", None)  # type: ignore[arg-type]
