"""Wait until a feed's table has every change that MySQL had at some time.

Binlog times are those at which statements began, so a message from after that time follows all of those changes. A
queue without such a message may be idle, or on a broker that is down. The outages that `archive` records tell which.
"""

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.formatting import listed
from commitlake.pipelines.lake.feeds.formats.reader import ROWS, STATEMENT, TRUNCATE
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC, FeedState, TableEntry
from commitlake.pipelines.lake.feeds.model.table_status import is_stopped
from commitlake.pipelines.lake.feeds.survey import parsed_messages
from commitlake.pipelines.lake.targets.feed_directory import TableName, state_uri
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.log.archive_positions import Outages
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.sql_text import text_literal

Queue = tuple[str, int]

DEFAULT_WAIT_SECONDS, POLL_SECONDS = 120.0, 1.0
STALLED = "FEED_STALLED"
# As multiples of the patience: the silence after which a queue counts as idle, and the longest wait for a feed that is
# advancing or has deferred the table.
_GRACE, _LIMIT = 0.25, 30
# A queue's time is that of its last few messages, because some have none. The first look goes back this far in the log.
_LAST_MESSAGES, _LOOK_BACK_BYTES = 20, 1024**3


@dataclass(frozen=True)
class Reading:
    """MySQL's clock after a read, and the second of the last change of the table and of its database, or 0 if unknown."""

    time_ms: int
    table_changed_ms: int
    database_changed_ms: int


def has_arrived(times_ms: Collection[int], reading: Reading, is_silent: bool) -> bool:
    """Return whether the store has every change of the table that a read has seen.

    Args:
        times_ms: The database's time in the last message of each queue, or 0.
        is_silent: Whether the queues that are not past the read have had no message for a while.
    """
    if times_ms and min(times_ms) > reading.time_ms:
        return True
    newest = max(times_ms, default=0)
    # An idle database sends nothing, like a connector that is down. Only MySQL can tell that there is nothing to send.
    is_complete = reading.table_changed_ms > 0 and newest >= min(
        reading.table_changed_ms + 1000, reading.database_changed_ms
    )
    return is_silent and (newest > reading.time_ms or is_complete)


def has_applied(state: FeedState, position: int, name: TableName, offset: int) -> bool:
    """Return whether a table reflects the message at an offset. A deferred one is behind its feed's `position`."""
    entry = state.tables[name]
    reached = min(position, entry.stop.offset) if entry.stop else position
    return reached > offset and not (state.must_replay or entry.must_replay)


class FeedWatch:
    """Follows the topics in which the feed at `uri` gets the changes of one database.

    Args:
        patience_seconds: How long to wait while nothing advances.
        pause: Lets time pass, or advances the feed. It may raise to end the wait.
    """

    def __init__(
        self, context: JobContext, uri: str, database: str, patience_seconds: float, pause: Callable[[], None]
    ) -> None:
        self._context, self._uri, self._database = context, uri, database
        self._patience, self._pause, self._has_stalled = patience_seconds, pause, False
        # The number of messages in each of the store's queues, and the time of each broker's queue that feeds it. The
        # offset is that of the last change in any of them.
        self._sizes: Mapping[Queue, int] = {}
        self._times_ms: dict[tuple[Queue, str], int] = {}
        self._offset, self._scanned = -1, 0

    def wait(self, spark: SparkSession, name: TableName, reading: Reading) -> None:
        """Return once a table has every change that a read has seen. Raises StoreError if the feed does not get there."""
        self._await_messages(spark, reading)
        began = moved_at = time.monotonic()
        last = None
        while True:
            feed = Target(spark, state_uri(self._uri))
            state, now = FeedState.of(feed), time.monotonic()
            if is_stopped(entry := state.tables.get(name, TableEntry())) or name not in state.tables:
                raise StoreError("It is not being updated.", code=STALLED)
            if has_applied(state, feed.position.offset, name, self._offset):
                self._has_stalled = False
                return
            # A running `sync` keeps archiving during a slow refresh.
            seen = feed.position.offset, read_log_offsets(self._context.store.snapshot()).next_offset
            last, moved_at = seen, now if seen != last or entry.stop else moved_at
            self._pause_or_fail(
                spark, began, moved_at, "The store has changes that the table lacks. Run `sync`."
            )

    def _await_messages(self, spark: SparkSession, reading: Reading) -> None:
        began = moved_at = time.monotonic()
        while True:
            changes, topics = self._sources(spark)
            outages = Outages.read(self._context.store.snapshot(), topics)
            if any(time_ms <= reading.time_ms for time_ms in self._look(spark, changes, topics)):
                moved_at = time.monotonic()
            # An outage that began during the look may already have let the other queues get ahead.
            latest = Outages.read(self._context.store.snapshot(), topics)
            if failing := latest.current or (topics if latest != outages else None):
                cause = (
                    f"`sync` cannot read all queues of {listed(sorted(failing))}, as when a broker is down."
                )
                self._pause_or_fail(spark, began, moved_at, f"{cause} Compare again once it has caught up.")
                continue
            unknown = self._sizes.keys() - {queue for queue, _ in self._times_ms}
            is_silent = time.monotonic() - moved_at >= _GRACE * self._patience
            if has_arrived([*self._times_ms.values(), *[0] * len(unknown)], reading, is_silent):
                return
            self._pause_or_fail(
                spark,
                began,
                moved_at,
                "It has no message from after the table's last change in MySQL. Check that `sync` and the connector "
                "are running. If they are, that change bypassed the binlog: change any row, and compare again.",
                is_silent,
            )

    def _pause_or_fail(
        self, spark: SparkSession, began: float, moved_at: float, cause: str, is_silent: bool = True
    ) -> None:
        """After one table has waited in vain, the others wait less."""
        now, patience = time.monotonic(), self._patience * (_GRACE if self._has_stalled else 1)
        if (is_silent and now - moved_at >= patience) or now - began > _LIMIT * self._patience:
            self._has_stalled = True
            raise StoreError(f"The feed does not advance. {cause}", code=STALLED)
        make_active(self._context.spark)
        self._pause()
        make_active(spark)

    def _sources(self, spark: SparkSession) -> tuple[str, set[str]]:
        """Return the feed's format, and the topics that have the database's changes."""
        feed = Target(spark, state_uri(self._uri))
        assert feed.definition is not None
        # Another database may be on another server, whose messages prove nothing.
        own = (each.topics for name, each in FeedState.of(feed).tables.items() if name[0] == self._database)
        topics = {topic for each in own for topic in each} - {LOADS_TOPIC} or {*feed.topics} - {LOADS_TOPIC}
        return feed.definition.changes, topics

    def _look(self, spark: SparkSession, changes: str, topics: Collection[str]) -> list[int]:
        """Note and return the time of each queue that has had changes since the last look."""
        log = read_log_offsets(snapshot := self._context.store.snapshot())
        sizes = {queue: size for queue, size in log.next_queue_offsets.items() if queue[0] in topics and size}
        grown = {queue: size for queue, size in sizes.items() if size != self._sizes.get(queue)}
        start = max(self._scanned, log.min_offset, log.next_offset - _LOOK_BACK_BYTES)
        self._sizes, self._scanned = sizes, log.next_offset
        if not grown:
            return []
        last = " OR ".join(
            f"topic = {text_literal(topic)} AND queue_id = {queue} AND queue_offset >= {size - _LAST_MESSAGES}"
            for (topic, queue), size in grown.items()
        )
        parsed = parsed_messages(snapshot, spark, changes, f"({last})", start, log.next_offset)
        parsed = parsed.where(f"kind IN ('{ROWS}', '{STATEMENT}', '{TRUNCATE}') AND NOT is_read")
        found: dict[tuple[Queue, str], int] = {}
        rows = parsed.select("topic", "queue_id", "queue", "time_ms", "offset").collect()
        for topic, queue_id, upstream, time_ms, _ in rows:
            lane = (topic, queue_id), upstream
            found[lane] = max(found.get(lane, 0), time_ms)
        self._times_ms |= found
        self._offset = max((row["offset"] for row in rows), default=self._offset)
        return list(found.values())
