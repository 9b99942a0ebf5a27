"""Find the commits of half messages that a unique topic counts as repeats."""

from collections import defaultdict

import numpy as np
import pyarrow as pa
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.unique.holders import find_records, holders_among, rows_at
from commitlake.pipelines.messaging.unique.keys import indexed_word, key_columns, real_topic
from commitlake.pipelines.messaging.unique.rule import Holder, Offer, Verdict, verdicts_on
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.metadata.unique_windows import unique_windows
from commitlake.pipelines.storage.rocketmq.properties import stored_property
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot


def repeated_commits(snapshot: Snapshot, commits: pa.Table, after: LogOffsets, now_ms: int) -> pa.Array:
    """Return the offsets of the half messages whose key a committed message holds, whatever its content.

    Args:
        commits: The `source_offset` of each half message to commit, and its `order`.
        after: The log's end offsets if all were committed. No query runs unless a unique topic would grow.
    """
    before = read_log_offsets(snapshot)
    grown = {queue[0] for queue, end in after.next_queue_offsets.items() if end > before.next_of(*queue)}
    windows = {topic: ms for topic, ms in unique_windows(read_topics(snapshot)).items() if topic in grown}
    if not windows:
        return pa.array([], pa.int64())
    offsets, key = commits.sort_by("order")["source_offset"].to_pylist(), stored_property("UNIQ_KEY")
    halves = rows_at(snapshot, np.sort(offsets)).where(real_topic().isin(*windows) & key.isNotNull())
    keyed = halves.select("physical_offset", real_topic().alias("topic"), key.alias("key"))
    columns = key_columns(F.col("topic"), F.col("key"), indexed_word(F.col("key")))
    keys = keyed.withColumns(columns).drop("topic", "key").toArrow()
    records = find_records(snapshot, keys, windows, now_ms - max(windows.values()))
    holders = holders_among(snapshot, records, windows, now_ms)
    name_at = dict(zip(keys["physical_offset"].to_pylist(), keys["name"].to_pylist(), strict=True))
    by_name = defaultdict(list)
    for offset in filter(name_at.__contains__, offsets):
        by_name[name_at[offset]].append(offset)
    commit = Offer(Holder(content=0), is_send=True)
    repeats = [
        offset
        for name, own in by_name.items()
        for offset, verdict in zip(own, verdicts_on([commit] * len(own), holders.get(name, ())), strict=True)
        if verdict is not Verdict.ACCEPTED
    ]
    return pa.array(repeats, pa.int64())
