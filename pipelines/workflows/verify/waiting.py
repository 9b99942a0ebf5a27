"""Wait until a feed's table has every change that MySQL had at some time.

Binlog times are those at which statements began, so a message from after that time follows all of those changes, if it
is from the table's own connector. A queue without such a message may be idle, or on a broker that is down. The outages
that `archive` records tell which. A queue of a topic that is not archived may also have its message in an inbox.
"""

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.query_size import session_for
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.formatting import listed
from commitlake.pipelines.lake.feeds.formats import sources
from commitlake.pipelines.lake.feeds.formats.reader import ROWS, STATEMENT, TRUNCATE
from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC, FeedState, TableEntry, is_selected
from commitlake.pipelines.lake.feeds.model.table_status import is_stopped
from commitlake.pipelines.lake.feeds.model.traits import TRAITS
from commitlake.pipelines.lake.feeds.model.units import LOG_START
from commitlake.pipelines.lake.feeds.survey import parsed_messages
from commitlake.pipelines.lake.feeds.writing.tables import stored_plan
from commitlake.pipelines.lake.targets.feed_directory import TableName, state_uri, table_uri
from commitlake.pipelines.lake.targets.sessions import size_of_range
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.log.archive_positions import Outages, read_archive_positions
from commitlake.pipelines.storage.log.inbox_marks import InboxProgress, InboxSurvey
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import text_literal

Queue = tuple[str, int]

DEFAULT_WAIT_SECONDS, POLL_SECONDS = 120.0, 1.0
STALLED = "FEED_STALLED"
# As multiples of the patience: the silence after which a queue counts as idle, and the longest wait for a feed that is
# advancing or has deferred the table.
_GRACE, _LIMIT = 0.25, 30
# A queue's time is that of its last few messages, because some have none. A look goes further back past those of other
# connectors, but the first one at most this far in the log.
_LAST_MESSAGES, _LOOK_BACK_BYTES = (20, 2_000, 2**62), 1024**3


@dataclass(frozen=True)
class Reading:
    """MySQL's clock after a read, and the result of `dated_changes` for the table's database."""

    time_ms: int
    changed_ms: Mapping[TableName, int] = field(default_factory=dict)


def has_arrived(times_ms: Collection[int], read_ms: int, changed_ms: int, is_silent: bool) -> bool:
    """Return whether the store has every change of the table that a read has seen.

    Args:
        times_ms: The database's time in the connector's last message of each queue, or 0.
        changed_ms: The second of the table's last change, or 0 if that is unknown.
        is_silent: Whether the queues that are not past the read have had no message for a while.
    """
    if times_ms and min(times_ms) > read_ms:
        return True
    newest = max(times_ms, default=0)
    # An idle database sends nothing, like a connector that is down. Only MySQL can tell that there is nothing to send.
    return is_silent and (newest > read_ms or 0 < changed_ms <= newest - 1000)


def may_have_missed_a_rename(
    changed_ms: Mapping[TableName, int], applied_ms: Mapping[TableName, int]
) -> bool:
    """Return whether a table of the feed has lost its name in MySQL. Another may then have an older table's time.

    Args:
        applied_ms: The time of the last change that each of the feed's tables has applied.
    """
    return any(
        name not in changed_ms or 0 < changed_ms[name] <= last_ms - 1000
        for name, last_ms in applied_ms.items()
    )


def has_applied(state: FeedState, position: int, name: TableName, offset: int) -> bool:
    """Return whether a table reflects the message at an offset. A deferred one is behind its feed's `position`."""
    entry = state.tables[name]
    reached = min(position, entry.stop.offset) if entry.stop else position
    return reached > offset and not (state.must_replay or entry.must_replay)


@dataclass(frozen=True)
class _Connector:
    """The sender of a table's changes: its format, its topics, and an SQL condition for its parsed messages."""

    changes: str
    topics: frozenset[str]
    is_own: str

    @classmethod
    def of(cls, feed: Target, name: TableName, existing: Collection[TableName]) -> _Connector:
        """Canal's messages do not name their instance. Another database, or another shard of it, may have another one.

        Args:
            existing: The tables that the server has in that database, if they are known.
        """
        assert feed.definition is not None
        tables, changes = FeedState.of(feed).tables, feed.definition.changes
        siblings = {name, *existing} if existing else {other for other in tables if other[0] == name[0]}
        own = {topic for other in siblings & tables.keys() for topic in tables[other].topics}
        source = tables[name].source if name in tables and TRAITS[changes].names_its_server else ""
        is_own = f"database <=> {text_literal(name[0])}"
        if source:
            # A renamed connector continues the table once it is declared to be the default source.
            may_join = any(rule.startswith(f"{sources.DEFAULT}=") for rule in feed.definition.source)
            is_own = f"origin = {text_literal(source)}" + f" OR {is_own}" * may_join
        return cls(changes, frozenset(own - {LOADS_TOPIC} or {*feed.topics} - {LOADS_TOPIC}), is_own)


class _Progress:
    """The progress of a connector's messages in the store.

    Attributes:
        offset: That of the last change in any of its queues.
    """

    def __init__(self, connector: _Connector) -> None:
        self.connector, self.offset, self._scanned = connector, -1, 0
        # The number of messages in each of the store's queues, and the time of each broker's queue that feeds it.
        self._sizes: Mapping[Queue, int] = {}
        self._times_ms: dict[tuple[Queue, str], int] = {}

    @property
    def times_ms(self) -> list[int]:
        """The time of each queue, or 0 if it has had no message of the connector."""
        unknown = self._sizes.keys() - {queue for queue, _ in self._times_ms}
        return [*self._times_ms.values(), *[0] * len(unknown)]

    def look(self, snapshot: Snapshot, spark: SparkSession) -> list[int]:
        """Read the new messages. Return the time of each queue that has any: the connector's, or else another's."""
        log, known = read_log_offsets(snapshot), self._sizes
        start = max(self._scanned, log.min_offset, log.next_offset - _LOOK_BACK_BYTES)
        spark = session_for(spark, size_of_range(start, log.next_offset))
        topics = self.connector.topics
        sizes = {queue: size for queue, size in log.next_queue_offsets.items() if queue[0] in topics and size}
        self._sizes, self._scanned = sizes, log.next_offset
        queues, moved_ms = {queue for queue, size in sizes.items() if size != known.get(queue)}, list[int]()
        for count in _LAST_MESSAGES:
            if not queues:
                break
            last = " OR ".join(
                f"topic = {text_literal(topic)} AND queue_id = {queue} AND queue_offset >= {sizes[topic, queue] - count}"
                for topic, queue in sorted(queues)
            )
            parsed = parsed_messages(
                snapshot, spark, self.connector.changes, f"({last})", start, log.next_offset
            )
            oldest_ms = self._note(parsed, moved_ms)
            newest_ms = max(self.times_ms)
            queues = {
                queue
                for queue, time_ms in oldest_ms.items()
                if time_ms > newest_ms and sizes[queue] - count > known.get(queue, 0)
            }
        return moved_ms

    def _note(self, parsed: DataFrame, moved_ms: list[int]) -> dict[Queue, int]:
        """Note the times of some messages, add them to `moved_ms`, and return the oldest in each queue."""
        changes = parsed.where(f"kind IN ('{ROWS}', '{STATEMENT}', '{TRUNCATE}') AND NOT is_read")
        values = (
            f"max(IF({self.connector.is_own}, time_ms, 0))",
            "min(time_ms)",
            "max(time_ms)",
            "max(offset)",
        )
        rows = changes.groupBy("topic", "queue_id", "queue").agg(*map(F.expr, values)).collect()
        oldest_ms: dict[Queue, int] = {}
        for topic, queue_id, upstream, own_ms, first_ms, last_ms, offset in rows:
            queue = topic, queue_id
            self._times_ms[queue, upstream] = max(own_ms, self._times_ms.get((queue, upstream), 0))
            oldest_ms[queue] = min(first_ms, oldest_ms.get(queue, first_ms))
            self.offset = max(self.offset, offset)
            moved_ms.append(own_ms or last_ms)
        return oldest_ms


class FeedWatch:
    """Follows the topics in which the feed at `uri` gets its changes.

    Args:
        patience_seconds: How long to wait while nothing advances.
        pause: Lets time pass, or advances the feed. It may raise to end the wait.
    """

    def __init__(
        self, context: JobContext, uri: str, patience_seconds: float, pause: Callable[[], None]
    ) -> None:
        self._context, self._uri = context, uri
        self._patience, self._pause, self._has_stalled = patience_seconds, pause, False
        self._progress: dict[_Connector, _Progress] = {}
        # By database, the feed's position and the result of `_applied_ms` there.
        self._applied: dict[str, tuple[int, dict[TableName, int]]] = {}

    def wait(self, spark: SparkSession, name: TableName, reading: Reading) -> None:
        """Return once a table has every change that a read has seen. Raises StoreError if the feed does not get there."""
        offset = self._await_messages(spark, name, reading)
        began = moved_at = time.monotonic()
        last = None
        while True:
            feed = Target(spark, state_uri(self._uri))
            state, now = FeedState.of(feed), time.monotonic()
            if is_stopped(entry := state.tables.get(name, TableEntry())) or name not in state.tables:
                raise StoreError("It is not being updated.", code=STALLED)
            if has_applied(state, feed.position.offset, name, offset):
                self._has_stalled = False
                return
            # A running `sync` keeps archiving during a slow refresh.
            seen = feed.position.offset, read_log_offsets(self._context.store.snapshot()).next_offset
            last, moved_at = seen, now if seen != last or entry.stop else moved_at
            self._pause_or_fail(
                spark, began, moved_at, "The store has changes that the table lacks. Run `sync`."
            )

    def _await_messages(self, spark: SparkSession, name: TableName, reading: Reading) -> int:
        """Return the offset of the last message that the table must apply."""
        began = moved_at = time.monotonic()
        while True:
            connector = _Connector.of(feed := Target(spark, state_uri(self._uri)), name, reading.changed_ms)
            progress, topics = self._progress.setdefault(connector, _Progress(connector)), {*connector.topics}
            outages = Outages.read(self._context.store.snapshot(), topics)
            inbox = self._inbox_behind(topics, moved_at + _GRACE * self._patience)
            if any(
                time_ms <= reading.time_ms for time_ms in progress.look(self._context.store.snapshot(), spark)
            ):
                moved_at = time.monotonic()
            # An outage that began during the look may already have let the other queues get ahead.
            latest = Outages.read(self._context.store.snapshot(), topics)
            if failing := latest.current or (topics if latest != outages else None):
                cause = (
                    f"`sync` cannot read all queues of {listed(sorted(failing))}, as when a broker is down."
                )
                self._pause_or_fail(spark, began, moved_at, f"{cause} Compare again once it has caught up.")
                continue
            is_quiet = time.monotonic() - moved_at >= _GRACE * self._patience
            is_silent = is_quiet and inbox is None
            if has_arrived(progress.times_ms, reading.time_ms, 0, is_silent) or (
                has_arrived(progress.times_ms, reading.time_ms, reading.changed_ms.get(name, 0), is_silent)
                and not may_have_missed_a_rename(reading.changed_ms, self._applied_ms(feed, name[0]))
            ):
                return progress.offset
            cause = (
                f"No message shows that the connector of {name[0]} has passed the table's last change. Check that `sync` "
                f"and that connector are running. If they are, change any row of {name[0]} while `verify` waits."
            )
            self._pause_or_fail(spark, began, moved_at, cause if inbox is None else inbox.advice, is_quiet)

    def _inbox_behind(self, topics: Collection[str], since: float) -> InboxProgress | None:
        """Return an inbox that may hold messages of the topics from before a time on the monotonic clock."""
        store, now_ms = self._context.store, self._context.now_ms
        since_ms = now_ms - (time.monotonic() - since) * 1000
        survey, snapshot = InboxSurvey.take(store, now_ms), store.snapshot()
        if not survey.paths or {*topics} <= {
            each.topic for each in read_archive_positions(snapshot).values()
        }:
            return None
        log_end = read_log_offsets(snapshot).next_offset
        return next(
            (each for each in survey.progress(snapshot, now_ms) if (each.time_at(log_end) or 0) < since_ms),
            None,
        )

    def _applied_ms(self, feed: Target, database: str) -> dict[TableName, int]:
        """Return the time of the last change in each of a database's tables, unless it is known to have lost its name."""
        assert feed.definition is not None
        if database not in self._applied or self._applied[database][0] != feed.position.offset:
            state, found = FeedState.of(feed), {}
            for name, entry in state.tables.items():
                is_gone = entry.is_dropped or state.observed_of(name, problems.VANISHED, problems.MISSPELLED)
                if (
                    name[0] == database
                    and entry.is_written
                    and not is_gone
                    and is_selected(name, feed.definition.tables)
                ):
                    found[name] = self._last_change_ms(feed.spark, name)
            self._applied[database] = feed.position.offset, found
        return self._applied[database][1]

    def _last_change_ms(self, spark: SparkSession, name: TableName) -> int:
        """Return 0 if the table has only Debezium's snapshot, or is damaged. Its own verdict reports the damage."""
        try:
            plan = stored_plan(name, Target(spark, table_uri(self._uri, name)), LOG_START)
        except Exception as failure:
            if self._context.is_interruption(failure):
                raise
            return 0
        return plan.applied.time_ms if plan.applied.position > plan.state.history.snapshot_at else 0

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
