"""Keep the lake's tables up to date with the store.

Nothing here needs to survive a restart. A table names its topic, a feed its topics, and the store has the schemas, so each
step can be repeated after a kill. The state in memory only saves opening the tables of idle topics.

Only the thread of the rounds uses `Lake`. It starts the steps in `recording` and `refreshes`, and applies their results.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import partial

from pyspark.sql import functions as F

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.formatting import listed
from commitlake.pipelines.lake.feeds.formats.recognition import recognize
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC
from commitlake.pipelines.lake.operation import MaterializeResult
from commitlake.pipelines.lake.targets.doubts import DoubtMarks
from commitlake.pipelines.lake.targets.feed_directory import open_feed
from commitlake.pipelines.lake.targets.registry import own_names, own_registrations
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.lake.topics.planning import needs_only_new_messages
from commitlake.pipelines.lake.topics.shared_scan import SharedScan
from commitlake.pipelines.reading.query.lake_references import DATABASE
from commitlake.pipelines.storage.body_schemas.versions import SchemaVersion, read_histories
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_log_offsets
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.workflows.backoff import Backoff, Pause
from commitlake.pipelines.workflows.materialize import expect_erasures_applied
from commitlake.pipelines.workflows.steps import Steps
from commitlake.pipelines.workflows.sync.decision import ChangeFeed, describe
from commitlake.pipelines.workflows.sync.directories import FEED_FORMATS, LakeDirectory
from commitlake.pipelines.workflows.sync.naming import LakeContents
from commitlake.pipelines.workflows.sync.recording import decide_and_record
from commitlake.pipelines.workflows.sync.refreshes import (
    FeedRefreshed,
    Refresher,
    RefreshOptions,
    TableGone,
    TableRefreshed,
)
from commitlake.schemas import COMMITLOG, CUTS


@dataclass(frozen=True)
class TopicState:
    """Differs whenever a topic's table needs a refresh."""

    messages: int
    schema: SchemaVersion | None
    cuts_version: int


@dataclass
class _FeedProgress:
    """The progress of the feed of one format.

    Attributes:
        done: The states of its topics that it has reached.
        errors: The errors of its stopped tables, which are tried again after the `pause`.
    """

    topics: set[str] = field(default_factory=set)
    done: Mapping[str, TopicState] | None = None
    errors: tuple[StoreError, ...] = ()
    pause: Pause | None = None


@dataclass
class _Ready:
    """The topics whose format is settled: those with a table of their own, and those that belong to a feed."""

    with_table: list[str] = field(default_factory=list)
    in_feed: list[str] = field(default_factory=list)


class Lake:
    """The tables in the directory `uri`.

    Attributes:
        decisions: What each topic has become, and where.
        spacing: Set it to space out the rewrites of large keyed tables.
    """

    def __init__(self, context: JobContext, uri: str, steps: Steps, options: RefreshOptions) -> None:
        self._context, self._steps, self._backoff = context, steps, steps.backoff
        self._directory, self._options = LakeDirectory(context, uri), options
        # A scan that fails is not reported, because each table then reads the log on its own.
        self._scans = Backoff(context)
        self.spacing: RewriteSpacing | None = None
        self.decisions: dict[str, str] = {}
        # The locations of the tables that this process has changed, and the names of those that have one.
        self._changed: set[str] = set()
        self._names: dict[str, str] = {}
        # By topic, the location chosen for its table, that table's last known position, the state that it has reached,
        # and its number of body errors.
        self._tables: dict[str, str] = {}
        self._offsets: dict[str, int] = {}
        self._done: dict[str, TopicState] = {}
        self._body_errors: dict[str, int] = {}
        self._feeds: dict[str, _FeedProgress] = {}
        # The locations that this process has refreshed, and those that it has deleted.
        self._refreshed = frozenset[str]()
        self._retired = frozenset[str]()
        self._results: list[MaterializeResult] = []
        self._has_resumed = self._may_lack_erasures = False

    def refresh(self, topics: Collection[str], *, even_idle: bool = False) -> None:
        """Create or refresh the tables of the topics that have changed.

        Failures are left in the backoff. A table whose last refresh is still running is left to a later round.

        Args:
            even_idle: Also move the positions of the other tables, which retention waits for.
        """
        snapshot = self._context.store.snapshot()
        log = read_log_offsets(snapshot)
        states = _states(snapshot, log, topics)
        loads = _states(snapshot, log, {LOADS_TOPIC} & read_topics(snapshot).keys())
        if even_idle:
            self._forget_progress()
        elif not self._has_resumed:
            self._resume(snapshot, log, states)
        self._has_resumed = True
        self._open_feeds()
        changed = {
            topic: state
            for topic, state in states.items()
            if self._done.get(topic) != state and self._steps.can_start(f"topic {topic}")
        }
        scan = self._scan(snapshot, changed)
        try:
            ready = self._decide(changed, scan)
            self._start_feeds(states, loads, ready, log.next_offset)  # first: they take longest
            self._start_topics(states, ready, log.next_offset, scan)
            self._steps.collect()
        finally:
            if scan is not None:
                scan.release()
        if self._may_lack_erasures:
            self._backoff.attempt("erasures", self._apply_erasures)

    def take_results(self) -> list[MaterializeResult]:
        """Return the results of the refreshes that were collected since the last call."""
        results, self._results = self._results, []
        return results

    def changed_names(self) -> tuple[str, ...]:
        """Return the names in `sql` of the tables that this process has changed."""
        if unnamed := self._changed - self._names.keys():
            names = own_names(self._context.store.snapshot())
            self._names |= {uri: f"{DATABASE}.{names[uri]}" for uri in unnamed & names.keys()}
        return tuple(sorted(name for uri, name in self._names.items() if uri not in self._retired))

    def stopped_tables(self) -> list[StoreError]:
        """Return the error of each stopped table of the feeds."""
        return [error for changes in sorted(self._feeds) for error in self._feeds[changes].errors]

    @property
    def total_body_errors(self) -> int:
        """The body errors of the topics' tables, each as of its last refresh."""
        return sum(self._body_errors.values())

    @property
    def is_refreshing_feed(self) -> bool:
        return any(f"the {changes} feed" in self._steps.uncollected for changes in FEED_FORMATS)

    def has_feed(self, changes: str) -> bool:
        """Return whether a topic has this format. Its feed's first refresh may still be running."""
        return changes in self._feeds and bool(self._feeds[changes].topics)

    def contents(self) -> LakeContents:
        tables = {uri: (topic,) for topic, uri in self._tables.items() if topic in self._offsets}
        feeds = [self._directory.feed_uri(changes) for changes in FEED_FORMATS if self.has_feed(changes)]
        return LakeContents(tables, feeds, self._retired)

    def refresher(self) -> Refresher:
        """Return what a step needs to refresh tables. Pass the locations that it has refreshed to `note_refreshed`."""
        return Refresher(self._context, self._directory, self._options, self.spacing, self._refreshed)

    def note_refreshed(self, uris: Collection[str]) -> None:
        """A target may be new to the store at its first refresh, and then lacks the store's earlier erasures."""
        if not self._refreshed.issuperset(uris):
            self._refreshed, self._may_lack_erasures = self._refreshed.union(uris), True

    def report_left_out(self, topics: Collection[str]) -> None:
        """Name those of the topics that are no longer synced, but have tables in the lake."""
        in_lake = {topic for each in self._directory.registrations(topics) for topic in each.topics}
        if found := sorted(in_lake & {*topics}):
            self._context.info(
                f"{listed(found)}: not in --topic, so the tables keep their rows but get no new messages"
            )

    def _forget_progress(self) -> None:
        self._done.clear()
        for feed in self._feeds.values():
            feed.done = None

    def _resume(self, snapshot: Snapshot, log: LogOffsets, states: Mapping[str, TopicState]) -> None:
        """Find the tables that earlier runs left up to date, with one scan of the log."""
        registered = {each.uri for each in own_registrations(snapshot)}
        candidates, names = {}, self._directory.names() if registered else set()

        def consider(topic: str) -> None:
            target = Target(self._context.spark, self._directory.table_uri(topic, names, self._tables))
            if target.uri in registered and needs_only_new_messages(snapshot, log, target):
                candidates[topic] = target
                self._tables[topic], self._offsets[topic] = target.uri, target.position.offset
                self._body_errors[topic] = DoubtMarks.of(target).total_body_errors(target) or 0
                self._may_lack_erasures |= target.erasure_mark.is_unchecked

        for topic in states if registered else ():
            self._backoff.attempt(f"topic {topic}", partial(consider, topic))
        if not candidates:
            return
        since = min(target.position.offset for target in candidates.values())
        later = snapshot.read(COMMITLOG, between("physical_offset", since))
        newest = {row[0]: row[1] for row in later.groupBy("topic").agg(F.max("physical_offset")).collect()}
        for topic, target in candidates.items():
            if newest.get(topic, -1) < target.position.offset:
                self._done[topic] = states[topic]
                self._report(topic, f"{describe(states[topic].schema)}, in {target.uri}")

    def _open_feeds(self) -> None:
        def open_one(changes: str) -> None:
            feed = open_feed(self._context.spark, self._directory.feed_uri(changes))
            self._feeds[changes] = _FeedProgress(
                set(feed.definition.topics if feed and feed.definition else ())
            )

        for changes in FEED_FORMATS:
            if changes not in self._feeds:
                self._backoff.attempt(f"the {changes} feed", partial(open_one, changes))

    def _scan(self, snapshot: Snapshot, topics: Collection[str]) -> SharedScan | None:
        """Read the new messages of those topics whose tables have a known position and are not deferred."""
        waiting = set() if self.spacing is None else self.spacing.waiting()
        starts = {
            topic: start
            for topic in topics
            if (start := self._offsets.get(topic)) and self._tables.get(topic) not in waiting
        }
        return (
            self._scans.attempt("scan", partial(SharedScan, snapshot, starts, recognize)) if starts else None
        )

    def _decide(self, changed: Mapping[str, TopicState], scan: SharedScan | None) -> _Ready:
        """Settle the formats of the topics that have changed.

        All are decided before any feed is refreshed, because one that gains a topic later has to replay its messages.
        """
        ready, undecided = _Ready(), dict[str, str]()
        for topic, state in changed.items():
            name = f"the format of topic {topic}"
            if state.schema is None and not state.messages:
                self._done[topic] = state
                self._report(topic, "no messages yet")
            elif state.schema is None and self._feed_of(topic) is not None:
                ready.in_feed.append(topic)
            else:
                if topic not in self._tables:
                    self._backoff.attempt(name, partial(self._choose_table, topic))
                if topic in self._tables:
                    undecided[name] = topic
        steps = {
            name: partial(decide_and_record, self._context, topic, self._tables[topic], scan)
            for name, topic in undecided.items()
        }
        for name, outcome in self._steps.run(steps).items():
            if isinstance(outcome, ChangeFeed):
                self._feeds.setdefault(outcome.changes, _FeedProgress()).topics.add(undecided[name])
                ready.in_feed.append(undecided[name])
            else:
                ready.with_table.append(undecided[name])
        return ready

    def _choose_table(self, topic: str) -> None:
        self._tables[topic] = self._directory.table_uri(topic, self._directory.names(), self._tables)

    def _feed_of(self, topic: str) -> str | None:
        return next((changes for changes, feed in self._feeds.items() if topic in feed.topics), None)

    def _start_feeds(
        self, states: Mapping[str, TopicState], loads: Mapping[str, TopicState], ready: _Ready, log_end: int
    ) -> None:
        for changes, feed in self._feeds.items():
            name, uri = f"the {changes} feed", self._directory.feed_uri(changes)
            own = {topic: state for topic, state in states.items() if self._feed_of(topic) == changes}
            if not own or not self._steps.can_start(name):
                continue
            own |= loads if changes == "canal" else {}
            if feed.done == own and not (feed.pause is not None and feed.pause.is_over):
                continue
            for topic, state in own.items():
                if topic in ready.in_feed or (state.schema is None and topic != LOADS_TOPIC):
                    self._report(topic, f"a {changes.title()} change feed, with its tables in {uri}")
            step = partial(self.refresher().refresh_feed, changes, list(own), feed.pause)
            self._steps.start(name, step, partial(self._apply_feed, feed, own, log_end))

    def _apply_feed(
        self, feed: _FeedProgress, states: Mapping[str, TopicState], log_end: int, outcome: FeedRefreshed
    ) -> None:
        self._results.append(outcome.result)
        self.note_refreshed([outcome.uri])
        self._changed |= outcome.result.changed_uris
        feed.errors, feed.pause = outcome.result.errors, outcome.pause
        if (outcome.result.next_offset or 0) >= log_end:
            feed.done = states

    def _start_topics(
        self, states: Mapping[str, TopicState], ready: _Ready, log_end: int, scan: SharedScan | None
    ) -> None:
        refresher = self.refresher()
        for topic in ready.in_feed:
            self._offsets.pop(topic, None)
            apply = partial(self._apply_topic, topic, states[topic], log_end)
            self._steps.start(f"topic {topic}", partial(refresher.retire_or_refresh, topic, scan), apply)
        for topic in ready.with_table:
            step = partial(refresher.refresh_table, topic, self._tables[topic], scan)
            self._steps.start(
                f"topic {topic}", step, partial(self._apply_topic, topic, states[topic], log_end)
            )

    def _apply_topic(
        self, topic: str, state: TopicState, log_end: int, outcome: TableRefreshed | TableGone
    ) -> None:
        if isinstance(outcome, TableGone):
            self._done[topic] = state
            self._body_errors.pop(topic, None)
            if outcome.deleted_uri is not None:
                self._retired |= {outcome.deleted_uri}
            return
        self._results.append(outcome.result)
        self.note_refreshed([outcome.uri])
        if outcome.result.written or outcome.result.deleted:
            self._changed.add(outcome.uri)
        self._body_errors[topic] = outcome.result.total_body_errors
        next_offset = outcome.result.next_offset
        self._offsets[topic] = next_offset or 0
        if next_offset is not None and next_offset >= log_end:
            self._done[topic] = state
        if outcome.description is not None:
            self._report(topic, outcome.description)

    def _apply_erasures(self) -> None:
        """This opens every table, so it runs once for all that a round has refreshed for the first time."""
        expect_erasures_applied(self._context)
        self._may_lack_erasures = False

    def _report(self, topic: str, decision: str) -> None:
        if self.decisions.get(topic) != decision:
            self.decisions[topic] = decision
            self._context.info(f"{topic}: {decision}")


def _states(snapshot: Snapshot, log: LogOffsets, topics: Collection[str]) -> dict[str, TopicState]:
    messages, histories = Counter[str](), read_histories(snapshot)
    for (topic, _), next_offset in log.next_queue_offsets.items():
        messages[topic] += next_offset
    cuts_version = snapshot.version(CUTS)
    return {
        topic: TopicState(messages[topic], histories.get(topic, [None])[-1], cuts_version)
        for topic in sorted(topics)
    }
