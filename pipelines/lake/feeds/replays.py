"""Read the facts that decide whether a feed's tables are derived again, or have lost messages."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import takewhile

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.lake.feeds.decisions.notes import updated_loss
from commitlake.pipelines.lake.feeds.decisions.reconfiguration import FeedRestart, StoredFeed, find_gaps
from commitlake.pipelines.lake.feeds.feed_log import FeedLog
from commitlake.pipelines.lake.feeds.model.events import TableEvent
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, Round
from commitlake.pipelines.lake.feeds.model.units import Offset
from commitlake.pipelines.lake.feeds.planning.names import resolved_in
from commitlake.pipelines.lake.feeds.survey import surveyed
from commitlake.pipelines.lake.targets.position import ABSENT, Position, continues, last_continued
from commitlake.pipelines.lake.targets.resumption import decide, expect_accepted, find_in_log
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.log.archive_positions import read_losses
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG


def furthest_position(feed: Target) -> Position:
    """Return the position up to which any of the tables may have rows."""
    unfinished = Round.unfinished(feed)
    return feed.position if unfinished is None else unfinished.end


def find_restart(feed: Target, stored: StoredFeed, log: FeedLog, rebuild: bool) -> FeedRestart | None:
    """Return why every table is derived again, or None if the feed continues. Raises a refusal."""
    gaps = find_gaps(stored, log)
    found = replace(
        find_in_log(log.snapshot, log.offsets, feed, furthest_position(feed)),
        expired=range(stored.state.needed_from(stored.position), max(gaps.values(), default=0)),
    )
    decision = expect_accepted(
        decide(found, rebuild=rebuild), log.snapshot, feed, feed.uri.rpartition("/")[0]
    )
    if decision.action == "continue":
        return None
    rewinds_to = None if decision.rewinds_to is None else Offset(decision.rewinds_to)
    return FeedRestart(gaps, rewinds_to, _common_end(feed, log) if found.has_diverged else None)


def _common_end(feed: Target, log: FeedLog) -> Offset:
    """Return the last position of a diverged feed that this log may continue, or 0."""
    # A replay begins without a fingerprint, and the positions before it may be in yet another log.
    positions = takewhile(lambda each: each.fingerprint != ABSENT, feed.position_history())
    return Offset(last_continued(positions, partial(continues, log.snapshot, log.offsets)))


def earlier_events(
    spark: SparkSession, stored: StoredFeed, log: FeedLog, topics: Sequence[str]
) -> list[TableEvent]:
    """Return the events of the retained messages of some topics, up to the feed's position."""
    if not topics:
        return []
    state, own = stored.state, replace(log.definition, topic=",".join(topics))
    with surveyed(log.snapshot, spark, own, {log.min_offset}, stored.position, state.ids) as survey:
        return resolved_in(state, survey.events)


def find_losses(log: FeedLog, state: FeedState, end: int) -> dict[str, tuple[int, Offset]]:
    """Return `FeedState.losses` for a round that ends at `end`. The store only counts those messages by topic."""
    losses = dict(state.losses)
    for topic in log.definition.topics:
        (count, noticed_ms), known = read_losses(log.snapshot, topic), losses.get(topic)
        # The losses of a new topic may be much older than the round.
        noticed_at = first_offset_since(log.snapshot, noticed_ms) if known is None and count else None
        losses[topic] = updated_loss(known, count, end, noticed_at)
    return losses


def first_offset_since(snapshot: Snapshot, time_ms: int | None) -> int | None:
    """Return the offset of the first message that was stored at or after a time."""
    later = snapshot.read(COMMITLOG, between("store_timestamp", time_ms))
    offset: int | None = later.agg(F.min("physical_offset")).collect()[0][0]
    return offset
