"""Retry or dead-letter the messages on which a listener failed (docs/rocketmq/consume-filter-ha.md 2.6)."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import number_at, search
from commitlake.pipelines.messaging.consume.batch_outcome import FAILED, BatchOutcome, sample_of
from commitlake.pipelines.messaging.consume.fetching.batches import QueueRange
from commitlake.pipelines.messaging.consume.listeners.failure_log import FailureLog
from commitlake.pipelines.messaging.consume.listeners.task_results import STAGED_COLUMNS
from commitlake.pipelines.messaging.consume.offsets.committed import has_unsubscribed, read_offsets
from commitlake.pipelines.messaging.consume.run import ConsumerRun
from commitlake.pipelines.messaging.retry.backoff import with_backoff, with_backoff_in_spark
from commitlake.pipelines.messaging.retry.operation import commit_send_backs
from commitlake.pipelines.messaging.retry.send_back import decide_retries
from commitlake.pipelines.messaging.retry.send_back_plan import FailedMessages, SentMessages, plan_dropped
from commitlake.pipelines.storage.log.claims import joined_spans, spans_of_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot

# A running group sends its failures back at most this often, unless a retry would be late.
SEND_BACK_SECONDS = 7.0
# A failure waits for at most this part of its retry's delay, which leaves time for the send-back itself.
_DELAY_SHARE = 0.7


def may_wait(
    failed: Sequence[Mapping[str, Any]],
    with_delays: Callable[[pa.Table], pa.Table],
    now_ms: int,
    seconds_since_last: float,
    seconds: float,
) -> bool:
    """Return whether failures can wait for some more seconds, in order to share their send-back with later ones.

    Args:
        failed: Rows of FAILED.
        with_delays: Applies `with_backoff` for the group.
        seconds_since_last: The time since the group's last send-back.
    """
    if seconds_since_last + seconds >= SEND_BACK_SECONDS or any(row["is_suspended"] for row in failed):
        return False
    rows = with_delays(pa.Table.from_pylist(failed, FAILED))
    latest_ms = rows["failed_ms"].to_numpy() + _DELAY_SHARE * rows["delay_ms"].to_numpy()
    return bool((now_ms + seconds * 1_000 < latest_ms).all())


def send_back_failures(
    run: ConsumerRun, topic: str, outcome: BatchOutcome, ranges: Sequence[QueueRange]
) -> dict[str, int]:
    """Schedule retries, or write dead letters, for the messages on which the listener failed.

    A retry's delay counts from its failure. A broadcasting client's failures are only recorded, as dropped. Returns
    the number of messages per outcome.
    Skips queues whose offsets were reset after the fetch, and all if the group has unsubscribed from `topic`.
    """
    context, returned, staged = run.context, outcome.unsuspended, outcome.staged
    group = replace(run.group, retry_max_times=run.options.max_reconsume_times)

    def current_queues(snapshot: Snapshot) -> list[int]:
        # The offsets of clustering mode say nothing about a broadcasting client, which schedules no retry anyway.
        committed = read_offsets(snapshot, group.group) if run.sends_back else {}
        if has_unsubscribed(snapshot, group.group, topic):
            return []
        return [
            index
            for index, each in enumerate(ranges)
            if each.queue not in committed or committed[each.queue].generation == each.generation
        ]

    def decide(snapshot: Snapshot) -> DataFrame:
        rows = _failures_in(run, outcome, ranges, current_queues(snapshot))
        if context.fixed_now_ms is not None:  # failures have the system clock's time
            rows = rows.drop("failed_ms")
        defaults = {"order": F.col("source_offset"), "max_reconsume_times": F.lit(None).cast("int")}
        return decide_retries(rows.withColumns(defaults), group)

    spans = joined_spans([*spans_of_offsets(returned.column("source_offset").to_numpy()), *staged.spans])
    failed = FailedMessages(decide, returned.num_rows + staged.count, spans, basis=current_queues)
    if not run.sends_back:
        dropped = context.commit(lambda snapshot: plan_dropped(snapshot, failed, group.group, context.now_ms))
        return {"dropped": dropped.result["dropped"]}
    log = partial(_log_sent, run.tally.log, pa.concat_tables([returned, staged.sample]))
    return commit_send_backs(context, group, failed, context.run_id, run.hook, on_sent=log)


def _failures_in(
    run: ConsumerRun, outcome: BatchOutcome, ranges: Sequence[QueueRange], queues: Sequence[int]
) -> DataFrame:
    """Return the failures to send back from the queues with some indexes, with their `generation` and backoff."""
    spark, settings, own_delays_ms = (
        run.context.spark,
        run.context.store.settings,
        run.options.retry_delays_ms,
    )
    generations = np.array([each.generation for each in ranges], np.int64)
    returned = outcome.unsuspended.select(list(STAGED_COLUMNS))
    if (staged := outcome.staged.rows) is None:
        rows = returned.filter(pc.is_in(returned.column("queue"), pa.array(queues, pa.int32())))
        rows = rows.append_column("generation", [generations[rows.column("queue").to_numpy()]])
        return spark.createDataFrame(with_backoff(rows, settings, own_delays_ms).combine_chunks())
    if returned.num_rows:
        staged = staged.unionByName(spark.createDataFrame(returned.combine_chunks()))
    staged = staged.where(F.col("queue").isin(*queues)).withColumn(
        "generation", number_at(generations, F.col("queue"))
    )
    return with_backoff_in_spark(staged, settings, own_delays_ms)


def _log_sent(log: FailureLog, known: pa.Table, sent: SentMessages, count: int) -> None:
    """Log the messages of a commit. `known` has the rows of FAILED that the driver holds."""
    outcomes = sent.rows
    if isinstance(outcomes, DataFrame):
        known = sample_of(known)
        is_known = search(np.sort(known.column("source_offset").to_numpy()), F.col("source_offset")) >= 0
        outcomes = outcomes.where(is_known).select("source_offset", "outcome", "delay_ms").toArrow()
    log.sent_back(known, outcomes, count)
