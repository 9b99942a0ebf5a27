"""Load a subscription's class filter, a user's Python predicate on messages, and apply it before the listener runs.

RocketMQ filters 32 messages of a queue at a time. As there, if the filter raises, none of those 32 is delivered and the
queue's offset stays before them (docs/rocketmq/consume-filter-ha.md 4.6).
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
from pyspark.sql import functions as F

from commitlake.pipelines.engine.plugins.isolation import DEFAULT_LIMIT_SECONDS
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.consume.fetching.batches import FetchBatch, QueueRange
from commitlake.pipelines.reading.filter.class_filters import (
    ClassFilter,
    UploadedClass,
    expect_uploads,
    load_class_filter,
    verdicts,
)
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import FILTER_CLASSES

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
    limit_seconds: float = DEFAULT_LIMIT_SECONDS,
) -> FilteredBatch:
    """Keep the messages of a batch that the user's filter class accepts. Retries bypass the filter."""
    is_retry = F.col("topic").isin(*retry_topics)
    # Collects about 30 bytes per message of the batch.
    positions = batch.rows.select(
        "physical_offset", "queue", "queue_offset", is_retry.alias("is_retry")
    ).toArrow()
    results = verdicts(
        batch.rows.where(~is_retry), class_filter, group, max_unpacked_bytes, limit_seconds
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


def find_class_filter(snapshot: Snapshot, group: str, topic: str, expression: str) -> ClassFilter:
    """Load a subscription's filter: MODULE:NAME, or the class that the group uploaded for the topic.

    Raises:
        BadInput: If there is no such class, or if it was uploaded and uploads are disabled, as can happen after an import.
    """
    if ":" in expression:
        return load_class_filter("--filter", expression)
    uploaded = _uploaded(snapshot).get((topic, group))
    if uploaded is None or uploaded.class_name != expression:
        raise BadInput(
            f"Group {group} has not uploaded a class {expression!r} for topic {topic}. Name one as MODULE:NAME, or upload "
            "it with `subscribe --filter-class FILE:CLASS`.",
            code="USER_CODE_NOT_FOUND",
        )
    expect_uploads(snapshot.store.settings)
    return uploaded.load()


def plan_upload(snapshot: Snapshot, uploaded: UploadedClass) -> Plan:
    """Plan to store the source code of a filter class, replacing the group's previous one for the topic."""
    known = _uploaded(snapshot)
    after = {**known, (uploaded.topic, uploaded.group): uploaded}
    return Plan(write_if_changed(snapshot, FILTER_CLASSES, known, after))


def _uploaded(snapshot: Snapshot) -> dict[tuple[str, str], UploadedClass]:
    return {
        (row.topic, row.group): UploadedClass(*(row[name] for name in FILTER_CLASSES.names))
        for row in snapshot.rows(FILTER_CLASSES)
    }
