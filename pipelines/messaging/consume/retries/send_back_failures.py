"""Retry or dead-letter the messages on which a listener failed (docs/rocketmq/consume-filter-ha.md 2.6)."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.consume.batch_outcome import FAILED
from commitlake.pipelines.messaging.consume.fetching.batches import QueueRange
from commitlake.pipelines.messaging.consume.offsets.committed import has_unsubscribed, read_offsets
from commitlake.pipelines.messaging.retry.operation import commit_send_backs
from commitlake.pipelines.messaging.retry.send_back import decide_retries
from commitlake.pipelines.storage.log.claims import spans_of_offsets
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig
from commitlake.pipelines.storage.store.context import JobContext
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
    context: JobContext,
    group: SubscriptionGroupConfig,
    topic: str,
    failed: pa.Table,
    ranges: Sequence[QueueRange],
    hook: Any,
    on_outcomes: Callable[[pa.Table], None],
) -> dict[str, int]:
    """Schedule retries, or write dead letters, for the messages on which the listener failed.

    A retry's delay counts from its failure. Returns the number of messages per outcome.
    Skips queues whose offsets were reset after the fetch, and all if the group has unsubscribed from `topic`.
    """
    generations = pa.array([each.generation for each in ranges], pa.int64())
    failed = failed.drop_columns(["unique_key", "traceback", "suspend_ms"])
    if context.fixed_now_ms is not None:  # failures have the system clock's time
        failed = failed.drop_columns("failed_ms")
    failed = failed.append_column("generation", generations.take(failed.column("queue")))

    def failures(snapshot: Snapshot) -> DataFrame:
        committed = read_offsets(snapshot, group.group)
        current = (
            []
            if has_unsubscribed(snapshot, group.group, topic)
            else [
                index
                for index, each in enumerate(ranges)
                if each.queue not in committed or committed[each.queue].generation == each.generation
            ]
        )
        rows = failed.filter(pc.is_in(failed.column("queue"), pa.array(current, pa.int32())))
        defaults = {"order": F.col("source_offset"), "max_reconsume_times": F.lit(None).cast("int")}
        return decide_retries(
            snapshot.store.spark.createDataFrame(rows.combine_chunks()).withColumns(defaults), group
        )

    spans = spans_of_offsets(failed.column("source_offset").to_numpy())
    return commit_send_backs(
        context, group, failures, context.run_id, hook, on_outcomes=on_outcomes, spans=spans
    )
