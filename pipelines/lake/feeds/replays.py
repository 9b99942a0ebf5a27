"""Decide whether a feed's tables are derived again from the retained log, and note that in its state."""

from dataclasses import replace
from functools import partial
from itertools import takewhile

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.lake.feeds.feed_log import FeedLog
from commitlake.pipelines.lake.feeds.formats import sources
from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, Round, TableEntry, is_selected
from commitlake.pipelines.lake.feeds.model.units import LOG_START, NEVER, Offset
from commitlake.pipelines.lake.feeds.planning.names import resolved
from commitlake.pipelines.lake.feeds.survey import surveyed
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.position import ABSENT, Position, continues, last_continued
from commitlake.pipelines.lake.targets.resumption import Resumption, decide, expect_accepted, find_in_log
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.log.archive_positions import read_losses
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG


def furthest_position(feed: Target) -> Position:
    """Return the position up to which any of the tables may have rows."""
    unfinished = Round.unfinished(feed)
    return feed.position if unfinished is None else unfinished.end


def decide_for_feed(
    feed: Target, log: FeedLog, state: FeedState, rebuild: bool
) -> tuple[Resumption, dict[str, Offset]]:
    """Return how a feed resumes, and by topic the offset up to which it has missed messages. Raises a refusal."""
    gaps = _gaps(feed, log, state)
    found = find_in_log(log.snapshot, log.offsets, feed, furthest_position(feed))
    found = replace(
        found, expired=range(state.needed_from(feed.position.offset), max(gaps.values(), default=0))
    )
    uri = feed.uri.rpartition("/")[0]
    return expect_accepted(decide(found, rebuild=rebuild), log.snapshot, feed, uri), gaps


def plan_replay(
    feed: Target, log: FeedLog, state: FeedState, decision: Resumption, gaps: dict[str, Offset]
) -> Position:
    """Change the state so that the next round derives every table again. Return the position at which it starts."""
    assert feed.definition is not None
    lost_from = None if decision.rewinds_to is None else Offset(decision.rewinds_to)
    if decision.findings.has_diverged:
        common = _common_end(feed, log)
        gaps = gaps | {topic: end for topic in feed.topics if (end := log.retained_from(topic, 0)) > common}
        lost_from = max([common, *gaps.values()])  # nothing could replace the rows of expired messages
    gaps = gaps | _gaps_of_moved_tables(feed.definition, log, state)
    state.skipped |= {topic: Offset(end - 1) for topic, end in gaps.items()}
    if lost_from is not None:  # other messages will have those offsets
        state.ignored = {topic: last for topic, last in state.ignored.items() if last < lost_from}
        state.ignored_doubts = {kind: last for kind, last in state.ignored_doubts.items() if last < lost_from}
        for found in state.observed.values():  # so that a load in the new log can reach them
            found[:] = [replace(each, offset=min(each.offset, Offset(lost_from - 1))) for each in found]
    state.must_replay = True
    for name, entry in list(state.tables.items()):
        if entry.stop and entry.stop.kind == problems.FOREIGN and not entry.is_written:
            del state.tables[name]  # so that its directory is checked again
        entry.stop, entry.must_replay = None, False
        entry.lost_from = min(
            (each for each in (lost_from, entry.lost_from) if each is not None), default=None
        )
        entry.has_new_zone |= feed.definition.time_zone not in ("", log.definition.time_zone)
    return Position(log.offsets.min_offset, append_seq=log.offsets.append_seq)


def _gaps(feed: Target, log: FeedLog, state: FeedState) -> dict[str, Offset]:
    """Return, by topic, the offset up to which messages have expired before the feed applied them."""
    offset = feed.position.offset
    if not feed.position.has_started or state.must_replay:
        return {}
    if state.needed_from(offset) < log.offsets.min_offset:
        return {topic: log.retained_from(topic, 0) for topic in feed.topics}
    needed = {topic: state.needed_from(offset, topic) for topic in feed.topics}
    return {topic: end for topic, start in needed.items() if (end := log.retained_from(topic, start)) > start}


def _gaps_of_moved_tables(stored: Definition, log: FeedLog, state: FeedState) -> dict[str, Offset]:
    """Return `_gaps` for the tables to which --source gives another name. Their expired messages cannot follow them."""

    def has_moved(source: str) -> bool:
        return sources.named(source, stored.source)[1] != sources.named(source, log.definition.source)[1]

    moved = (
        each
        for each in state.tables.values()
        if any(map(has_moved, [each.source] if each.source else each.topics))
    )
    return {topic: end for each in moved for topic in each.topics if (end := log.retained_from(topic, 0)) > 0}


def _common_end(feed: Target, log: FeedLog) -> Offset:
    """Return the last position of a diverged feed that this log may continue, or 0."""
    # A replay begins without a fingerprint, and the positions before it may be in yet another log.
    positions = takewhile(lambda each: each.fingerprint != ABSENT, feed.position_history())
    return Offset(last_continued(positions, partial(continues, log.snapshot, log.offsets)))


def mark_new_tables(
    spark: SparkSession, log: FeedLog, state: FeedState, stored: Definition, end: int
) -> None:
    """Mark for replay the tables that new topics changed before the feed's position, and those that are newly selected."""
    definition = log.definition
    new_topics = {*definition.topics} - {*stored.topics}
    # If it only gains exclusions, no further table is selected.
    is_narrower = {*stored.tables} <= {*definition.tables} and all(
        each.startswith("!") for each in {*definition.tables} - {*stored.tables}
    )
    topics = new_topics if is_narrower else {*definition.topics}
    marked = {name for name in state.tables if not is_selected(name, stored.tables)}
    if topics and log.offsets.min_offset < end:
        own = replace(definition, topic=",".join(sorted(topics)))
        with surveyed(log.snapshot, spark, own, {log.offsets.min_offset}, end, state.ids) as survey:
            for event in resolved(survey.events, state.tables, state.exact_names):
                marked |= {
                    name
                    for name in event.names
                    if event.topic in new_topics or not is_selected(name, stored.tables)
                }
    for name in (each for each in marked if is_selected(each, definition.tables)):
        new = TableEntry(left_out_at=None if is_selected(name, stored.tables) else LOG_START)
        state.tables.setdefault(name, new).must_replay = True


def note_left_out(state: FeedState, definition: Definition, position: Offset) -> None:
    """Release the tables that are not selected, so that neither rounds nor retention wait for them."""
    for name, entry in state.tables.items():
        if not is_selected(name, definition.tables):
            if entry.left_out_at is None:
                entry.left_out_at = entry.stop.offset if entry.stop else position
            entry.stop, entry.must_replay = None, False


def note_losses(snapshot: Snapshot, state: FeedState, definition: Definition, end: int) -> None:
    """Note the messages that the cluster deleted before they were archived, which the store only counts by topic."""
    for topic in definition.topics:
        (count, noticed_ms), known = read_losses(snapshot, topic), state.losses.get(topic)
        if known is None and count:  # these may be much older than the round
            later = snapshot.read(COMMITLOG, between("store_timestamp", noticed_ms))
            first = later.agg(F.min("physical_offset")).collect()[0][0]
            state.losses[topic] = count, Offset(end - 1 if first is None else min(end - 1, first))
        elif known is None or count not in (0, known[0]):
            state.losses[topic] = count, Offset(end - 1) if count else NEVER
