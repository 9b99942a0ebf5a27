"""Find the commits of half messages that a unique topic counts as repeats."""

from collections import defaultdict
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
from pyspark.sql import DataFrame, Window
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.unique.holders import (
    find_records,
    is_any_key_appended,
    join_records,
    join_states,
    rows_at,
    states_among,
)
from commitlake.pipelines.messaging.unique.keys import indexed_word, key_columns, real_topic
from commitlake.pipelines.messaging.unique.rule import Holder, Offer, State, Verdict, verdict_on, verdicts_on
from commitlake.pipelines.storage.log.cancelled import read_cancellations
from commitlake.pipelines.storage.log.claims import at_offsets
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.metadata.unique_windows import Windows, unique_windows
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import stored_property
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_log_offsets
from commitlake.pipelines.storage.store.row_filter import RowFilter, equal_to
from commitlake.pipelines.storage.store.scratch import Scratch
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

_COMMIT = Offer(Holder(content=0), is_send=True)
# The states in which a holder makes a commit a repeat. An accepted commit is such a holder.
_BLOCKING_STATES = [
    each.value for each in State if verdict_on(_COMMIT, [Holder(0, each)]) is not Verdict.ACCEPTED
]


def repeated_commits(snapshot: Snapshot, commits: pa.Table, after: LogOffsets, now_ms: int) -> pa.Array:
    """Return the offsets of the half messages whose key a committed message holds, whatever its content.

    One that is cancelled in every group takes no part, because its commit must not make its replacement a repeat.

    Args:
        commits: The `source_offset` of each half message to commit, and its `order`.
        after: The log's end offsets if all were committed. No query runs unless a unique topic would grow.
    """
    before = read_log_offsets(snapshot)
    grown = {queue[0] for queue, end in after.next_queue_offsets.items() if end > before.next_of(*queue)}
    windows = {topic: ms for topic, ms in unique_windows(read_topics(snapshot)).items() if topic in grown}
    if not windows:
        return pa.array([], pa.int64())
    offsets = commits.sort_by("order")["source_offset"].to_pylist()
    keys = _keys_of(rows_at(snapshot, np.sort(offsets)), windows).toArrow()
    records = find_records(snapshot, keys, windows, now_ms - max(windows.values()))
    name_at = dict(zip(keys["source_offset"].to_pylist(), keys["name"].to_pylist(), strict=True))
    holders = defaultdict(list)
    for each in states_among(snapshot, records, windows, now_ms).to_pylist():
        if each["cancelled_ms"] is not None:
            name_at.pop(each["source_offset"], None)
        if each["state"] is not None:
            holders[each["name"]].append(Holder(each["content"], State(each["state"])))
    by_name = defaultdict(list)
    for offset in filter(name_at.__contains__, offsets):
        by_name[name_at[offset]].append(offset)
    repeats = [
        offset
        for name, own in by_name.items()
        for offset, verdict in zip(own, verdicts_on([_COMMIT] * len(own), holders.get(name, ())), strict=True)
        if verdict is not Verdict.ACCEPTED
    ]
    return pa.array(repeats, pa.int64())


@dataclass(frozen=True)
class ManyCommits:
    """The commits to unique topics among more than the driver takes. `keys` has their `_keys_of`, and their `order`."""

    keys: DataFrame
    windows: Windows

    @classmethod
    def of(cls, snapshot: Snapshot, commits: DataFrame, scratch: Scratch) -> ManyCommits | None:
        """Read the keys of rows as in `repeated_commits`. Return None if no unique topic would grow."""
        if not (windows := unique_windows(read_topics(snapshot))):
            return None
        first, last = commits.agg(F.min("source_offset"), F.max("source_offset")).collect()[0]
        if first is None:
            return None
        halves = snapshot.read(COMMITLOG, at_offsets([(first, last)]) & equal_to(topic=HALF_TOPIC))
        if (cancellations := read_cancellations(snapshot)) is not None:
            cancelled = cancellations.where("`group` IS NULL").selectExpr("origin_offset AS cancelled")
            is_cancelled = F.coalesce("origin_offset", "physical_offset") == F.col("cancelled")
            halves = halves.join(cancelled.hint("merge"), is_cancelled, "left_anti")
        keys = _keys_of(halves.where(has_content()), windows)
        keys = scratch.kept(commits.select("source_offset", "order").join(keys, "source_offset"))
        return None if keys.isEmpty() else cls(keys, windows)

    def repeats(self, snapshot: Snapshot, now_ms: int, scratch: Scratch) -> DataFrame:
        """Like `repeated_commits`, in the column `source_offset`."""
        place = F.row_number().over(Window.partitionBy("name").orderBy("order", "source_offset"))
        rows, is_repeat = self.keys.withColumn("place", place), F.col("place") > 1
        since_ms = now_ms - max(self.windows.values())
        if (records := join_records(snapshot, self.keys, self.windows, since_ms, scratch)) is not None:
            holders = join_states(snapshot, records, self.windows, now_ms).where(
                F.col("state").isin(_BLOCKING_STATES)
            )
            rows = rows.join(holders.groupBy("name").count(), "name", "left")
            is_repeat |= F.col("count").isNotNull()
        return rows.where(is_repeat).select("source_offset")

    def is_any_key_in(self, snapshot: Snapshot, appends: RowFilter) -> bool:
        return is_any_key_appended(snapshot, self.keys, self.windows, appends)


def _keys_of(halves: DataFrame, windows: Windows) -> DataFrame:
    """Return the `source_offset` and `key_columns` of the half messages that have a key in a unique topic."""
    key = stored_property("UNIQ_KEY")
    keyed = halves.where(real_topic().isin(*windows) & key.isNotNull()).select(
        F.col("physical_offset").alias("source_offset"), real_topic().alias("topic"), key.alias("key")
    )
    return keyed.withColumns(key_columns(F.col("topic"), F.col("key"), indexed_word(F.col("key")))).drop(
        "topic", "key"
    )
