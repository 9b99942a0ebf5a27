"""Apply a subscription's class filter, a user's Python predicate on messages, before the listener runs.

RocketMQ filters 32 messages of a queue at a time. As there, if the filter raises, none of those 32 is delivered and the
queue's offset stays before them (docs/rocketmq/consume-filter-ha.md 4.6).
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
from pyspark.sql import functions as F

from commitlake.pipelines.engine.plugins.isolation import DEFAULT_LIMIT_SECONDS
from commitlake.pipelines.messaging.consume.fetching.batches import FetchBatch, QueueRange
from commitlake.pipelines.reading.filter.class_filters import ClassFilter, verdicts

# The pull size of RocketMQ's clients, in messages (2.5).
PULL_BATCH_SIZE = 32


@dataclass(frozen=True)
class FilteredBatch:
    """A fetch batch reduced to the messages that a class filter matched.

    Attributes:
        stopped: The ranges that were shortened because the filter raised.
        errors: One error text per message on which it raised.
    """

    batch: FetchBatch
    stopped: Sequence[QueueRange]
    errors: Sequence[str]


def apply_class_filter(
    batch: FetchBatch,
    class_filter: ClassFilter,
    group: str,
    retry_topics: Sequence[str],
    max_unpacked_bytes: int,
) -> FilteredBatch:
    """Keep the messages of a batch that the user's filter class accepts. Retries bypass the filter."""
    is_retry = F.col("topic").isin(*retry_topics)
    # Collects about 30 bytes per message of the batch.
    positions = batch.rows.select(
        "physical_offset", "queue", "queue_offset", is_retry.alias("is_retry")
    ).toArrow()
    results = verdicts(
        batch.rows.where(~is_retry), class_filter, group, max_unpacked_bytes, DEFAULT_LIMIT_SECONDS
    ).toArrow()
    rows = positions.join(results, "physical_offset")
    queue = rows.column("queue").to_numpy()
    offset = rows.column("queue_offset").to_numpy()
    matches = rows.column("match").fill_null(False).to_numpy() | rows.column("is_retry").to_numpy()
    raised = rows.column("error").is_valid().to_numpy()
    ranges, stopped = list(batch.ranges), []
    for index in np.unique(queue[raised]).tolist():
        start = ranges[index].from_offset
        distance = int(offset[raised & (queue == index)].min()) - start
        ranges[index] = replace(ranges[index], to_offset=start + distance - distance % PULL_BATCH_SIZE)
        stopped.append(ranges[index])
    ends = np.array([each.to_offset for each in ranges], np.int64)
    chosen = rows.column("physical_offset").filter(pa.array(matches & (offset < ends[queue])))
    matched = F.broadcast(
        batch.rows.sparkSession.createDataFrame(pa.table({"physical_offset": chosen.combine_chunks()}))
    )
    filtered = replace(batch, ranges=ranges, rows=batch.rows.join(matched, "physical_offset", "left_semi"))
    return FilteredBatch(filtered, stopped, rows.column("error").drop_null().to_pylist())
