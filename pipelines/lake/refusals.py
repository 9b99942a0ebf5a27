"""Find the targets whose next refresh will be refused, without refreshing them."""

from collections.abc import Mapping
from dataclasses import replace

from commitlake.pipelines.errors import StoreError, as_store_error
from commitlake.pipelines.lake.feeds.decisions.reconfiguration import StoredFeed
from commitlake.pipelines.lake.feeds.feed_log import FeedLog
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState
from commitlake.pipelines.lake.feeds.model.units import Offset
from commitlake.pipelines.lake.feeds.replays import find_restart
from commitlake.pipelines.lake.targets.feed_directory import is_feed
from commitlake.pipelines.lake.targets.position import retained_from, schema_hashes
from commitlake.pipelines.lake.targets.resumption import decide, expect_accepted, find_in_log
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.log.one_row import cache_last_rows
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot


def find_refusals(snapshot: Snapshot, targets: Mapping[str, Target]) -> dict[str, StoreError]:
    """Return, by location, the error of each target or feed that no longer matches the log or its body schema.

    The targets must have been opened before the snapshot read anything, or they could be ahead of it.
    """
    log, refusals = read_unverified_log_offsets(snapshot), {}
    offsets = {each.position.offset for each in targets.values()}
    cache_last_rows(snapshot, {each for each in offsets if log.min_offset < each <= log.next_offset})
    for uri, target in targets.items():
        try:
            _expect_resumable(snapshot, log, target)
        except Exception as failure:
            refusals[uri] = as_store_error(failure, code="TARGET_REFRESH_FAILED")
    return refusals


def _expect_resumable(snapshot: Snapshot, log: LogOffsets, target: Target) -> None:
    definition, position = target.definition, target.position
    assert definition is not None
    if is_feed(target):
        stored = StoredFeed(definition, FeedState.of(target), Offset(position.offset))
        find_restart(target, stored, FeedLog(snapshot, log, definition), rebuild=False)
    elif position.has_started:
        found = replace(
            find_in_log(snapshot, log, target, position),
            is_schema_replaced=position.body_schema not in schema_hashes(snapshot, definition.topic),
            expired=range(position.offset, retained_from(snapshot, log, definition.topic, position.offset)),
        )
        expect_accepted(decide(found), snapshot, target, target.uri)
