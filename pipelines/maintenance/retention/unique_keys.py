"""Find the records that retention must keep because they hold a key of a unique topic.

A message holds its key for the window after it has arrived in its topic or was discarded, and a cancelled one for the window
after it was due. Until it is due, retention re-appends it instead, so that no segment stays for longer than a window.
"""

from dataclasses import dataclass
from functools import reduce

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.errors import Command
from commitlake.pipelines.messaging.delay.settled import delivery_columns
from commitlake.pipelines.messaging.unique.keys import real_topic
from commitlake.pipelines.storage.log.claims import unclaimed
from commitlake.pipelines.storage.log.park import is_withdrawn, parked_rows
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.metadata.unique_windows import OFF, Windows, format_window, unique_windows
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.row_filter import between, one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG


@dataclass(frozen=True)
class HeldKeys:
    """A segment that holds keys within their topic's window."""

    segment: int
    topic: str
    window_ms: int

    def describe(self, retention_ms: int) -> str:
        """State why the segment stays and, if the window is longer than the retention, how to shorten it."""
        reason = f"it holds keys of topic {self.topic}, which is unique for {format_window(self.window_ms)}"
        if self.window_ms <= retention_ms:
            return f"{reason} from the time when a cancelled message was due"
        shorter = format_window(retention_ms) if retention_ms else OFF
        shorten = Command(("topics", "update", self.topic, "--unique-for", shorter))
        remedy = (
            f"shorten the window with {shorten}, and run `maintain` again"
            if retention_ms
            else f"end the deduplication with {shorten}, run `maintain` again, and then set the window again"
        )
        return (
            f"{reason}. Without them, a rerun would put its messages again, so prefer to add disk space. If no older "
            f"input can be put again, {remedy}"
        )


def first_held_keys(
    snapshot: Snapshot, now_ms: int, first_segment: int, last_segment: int
) -> HeldKeys | None:
    """Return the first segment from `first_segment` to `last_segment` whose deletion would free a key too early."""
    if not (windows := unique_windows(read_topics(snapshot))):
        return None
    since_ms = now_ms - max(windows.values()) + 1
    recent = (
        between("segment", first_segment, last_segment)
        & between("store_timestamp", since_ms)
        & one_of("topic", [*windows, DISCARD_TOPIC])
    )
    arrived = (
        snapshot.read(COMMITLOG, recent)
        .where(has_content())
        .select("segment", real_topic().alias("real_topic"), F.col("store_timestamp").alias("start_ms"))
    )
    # A cancellation that came before its message names its own key, and holds it.
    is_hold = (F.col("cancels") == F.concat("real_topic", F.lit("+"), "unique_key")) & is_withdrawn(
        F.col("due_ms")
    )
    is_timer = (
        (F.col("kind") == "timer")
        & (F.col("cancels").isNull() | is_hold)
        & F.col("real_topic").isin(*windows)
    )
    timers = parked_rows(
        snapshot,
        is_timer & F.col("segment").between(first_segment, last_segment),
        between("due_ms", since_ms, now_ms),
    ).select(*delivery_columns(), "segment", "real_topic")
    span = (first_segment, last_segment + snapshot.store.settings.segment_bytes - 1)
    undelivered = unclaimed(snapshot, timers, [span]).where(F.col("due_ms") <= now_ms)
    holders = arrived.union(undelivered.select("segment", "real_topic", "due_ms"))
    held = holders.where(_is_within(windows, now_ms))
    first = held.agg(F.min(F.struct("segment", "real_topic"))).collect()[0][0]
    return None if first is None else HeldKeys(first.segment, first.real_topic, windows[first.real_topic])


def _is_within(windows: Windows, now_ms: int) -> Column:
    by_topic = (
        (F.col("real_topic") == topic) & (F.col("start_ms") > now_ms - window_ms)
        for topic, window_ms in windows.items()
    )
    return reduce(Column.__or__, by_topic)
