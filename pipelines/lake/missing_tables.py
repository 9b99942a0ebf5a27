"""Find the topics of `sync` that may have tables which do not exist yet."""

from collections.abc import Mapping
from contextlib import suppress

from commitlake.pipelines.lake.status import resumes_at, unread_messages
from commitlake.pipelines.lake.targets.feed_directory import open_feed
from commitlake.pipelines.lake.targets.position import Position
from commitlake.pipelines.lake.targets.registry import own_names, own_registrations
from commitlake.pipelines.storage.log.time_marks import ARCHIVED, SYNCED, read_marks
from commitlake.pipelines.storage.store.snapshot import OpenStore, Snapshot

# For each topic that has a target, the position of its feed, or None if it only has tables of its own.
TopicReaders = Mapping[str, Position | None]


def topic_readers(registry: Snapshot) -> TopicReaders:
    """Call this before the tables are listed, so that the list has every table which these positions imply."""
    registrations, names = own_registrations(registry), own_names(registry)
    readers: dict[str, Position | None] = {topic: None for each in registrations for topic in each.topics}
    for uri in (each.uri for each in registrations if each.uri not in names):
        with suppress(Exception):  # a feed that cannot be read is listed as a stopped table
            if (feed := open_feed(registry.store.spark, uri)) is not None:
                readers |= dict.fromkeys(feed.topics, feed.position)
    return readers


def topics_with_missing_tables(store: OpenStore, readers: TopicReaders, until_ms: int) -> list[str]:
    """Return the topics that `sync` has selected since a time, if they have no target or their feed is behind that time.

    Call this after the tables are listed, so that it knows every run of `sync` that they have their times from.
    """
    # By topic, the log end offset after the first such run.
    ends = {
        key[0]: next(each.offset for each in marks if each.time_ms >= until_ms)
        for key, marks in read_marks(store, ARCHIVED).items()
        if key[1:] == (SYNCED,) and marks and marks[-1].time_ms >= until_ms
    }
    snapshot = Snapshot(store)
    offsets = {topic: resumes_at(snapshot, at) for topic, at in readers.items() if at and topic in ends}
    unread = unread_messages(snapshot, [each for each in offsets.items() if each[1] < ends[each[0]]])
    behind = (
        topic
        for (topic, _), each in unread.items()
        if each.first_offset is not None and each.first_offset < ends[topic]
    )
    return sorted({*ends.keys() - readers.keys(), *behind})
