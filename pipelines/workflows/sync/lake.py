"""Keep the lake's tables up to date with the store.

Nothing here needs to survive a restart. A table names its topic, a feed its topics, and the store has the schemas, so each
step can be repeated after a kill. The state in memory only saves opening the tables of idle topics.

Each table and feed is refreshed on a thread of the pool. Such a step changes only the entries of its own topic or feed.
"""

import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial

from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.formatting import listed
from commitlake.pipelines.lake.catalog import Sources, feed_sources
from commitlake.pipelines.lake.feeds.operation import materialize_feed
from commitlake.pipelines.lake.feeds.recognition import recognize
from commitlake.pipelines.lake.operation import MaterializeResult, materialize, materialize_topic
from commitlake.pipelines.lake.targets.feed_state import LOADS_TOPIC, open_feed, open_registered
from commitlake.pipelines.lake.targets.locations import resolve
from commitlake.pipelines.lake.targets.registry import Registration, own_registrations, plan_unregister
from commitlake.pipelines.lake.targets.resumption import DIVERGED, SCHEMA_CHANGED
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.lake.topics.refresh import RefreshRequest, needs_only_new_messages
from commitlake.pipelines.lake.topics.shared_scan import SharedScan
from commitlake.pipelines.storage.body_schemas.versions import SchemaVersion, read_histories
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.lock import is_same_directory
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_log_offsets
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.workflows.backoff import Backoff, Pause
from commitlake.pipelines.workflows.materialize import expect_erasures_applied
from commitlake.pipelines.workflows.sync.decision import decide, describe
from commitlake.pipelines.workflows.sync.directories import FEED_FORMATS, choose_directory, directory_names
from commitlake.pipelines.workflows.sync.retirement import retire_table
from commitlake.pipelines.workflows.sync.steps import Steps
from commitlake.schemas import COMMITLOG, CUTS

# Differs whenever a topic's table needs a refresh: its number of messages, its schema and the version of `cuts`.
TopicState = tuple[int, SchemaVersion | None, int]


class Lake:
    """The tables in the directory `uri`.

    Attributes:
        decisions: What each topic has become, and where.
        feed_errors: By format, the errors of the feed's tables that are stopped.
        retired: The locations of the tables that were deleted when their topics became feeds.
        spacing: Set it to space out the rewrites of large keyed tables.
    """

    def __init__(
        self,
        context: JobContext,
        uri: str,
        steps: Steps,
        time_zone: str | None,
        take_over: bool,
        deletion_vectors: bool | None = None,
        tables: str | Sequence[str] | None = None,
    ) -> None:
        self._context, self._uri, self._steps, self._backoff = context, uri, steps, steps.backoff
        # A scan that fails is not reported, because each table then reads the log on its own.
        self._scans = Backoff(context)
        self._time_zone, self._take_over, self._deletion_vectors = time_zone, take_over, deletion_vectors
        self._selection = tables
        self.spacing: RewriteSpacing | None = None
        self.retired: set[str] = set()
        self.decisions: dict[str, str] = {}
        self.feed_errors: dict[str, tuple[StoreError, ...]] = {}
        # By topic, the location chosen for its table, and that table's last known position.
        self._tables: dict[str, str] = {}
        self._offsets: dict[str, int] = {}
        self._feed_topics: dict[str, set[str]] = {}
        # The state that each topic's table, and each feed, has reached.
        self._done: dict[str, TopicState] = {}
        self._feeds_done: dict[str, list[TopicState]] = {}
        # By format, when the feed's stopped tables are tried again.
        self._stopped: dict[str, Pause] = {}
        self._taken_over: set[str] = set()
        self._has_resumed = self._may_lack_erasures = False

    def refresh(self, topics: Collection[str], *, even_idle: bool = False) -> list[object]:
        """Create or refresh the tables of the topics that have changed, and return what `Steps.collect` does.

        Failures are left in the backoff. A table whose last refresh is still running is left to a later round.

        Args:
            even_idle: Also move the positions of the other tables, which retention waits for.
        """
        snapshot = self._context.store.snapshot()
        log = read_log_offsets(snapshot)
        states = _states(snapshot, log, topics)
        loads = _states(snapshot, log, {LOADS_TOPIC} & read_topics(snapshot).keys())
        if even_idle:
            self._done.clear()
            self._feeds_done.clear()
        elif not self._has_resumed:
            self._resume(snapshot, log, states)
        self._has_resumed = True
        for changes in FEED_FORMATS:
            if changes not in self._feed_topics:
                self._backoff.attempt(f"the {changes} feed", partial(self._open_feed, changes))
        changed = {
            topic: state
            for topic, state in states.items()
            if self._done.get(topic) != state and self._steps.can_start(f"topic {topic}")
        }
        waiting = set() if self.spacing is None else self.spacing.waiting()
        starts = {
            topic: start
            for topic in changed
            if (start := self._offsets.get(topic)) and self._tables.get(topic) not in waiting
        }
        scan = (
            self._scans.attempt("scan", partial(SharedScan, snapshot, starts, recognize)) if starts else None
        )
        try:
            is_feed = self._decide(changed, scan)
            self._start_feeds(states, loads, log.next_offset)  # first: they take longest
            for topic in is_feed:
                step = partial(
                    self._refresh_topic, topic, states[topic], log.next_offset, is_feed[topic], scan
                )
                self._steps.start(f"topic {topic}", step)
            results = self._steps.collect()
        finally:
            if scan is not None:
                scan.release()
        if self._may_lack_erasures:
            self._backoff.attempt("erasures", self._apply_erasures)
        return results

    def _decide(self, changed: Mapping[str, TopicState], scan: SharedScan | None) -> dict[str, bool]:
        """Return, for the topics that are ready for a refresh, whether each belongs to a feed.

        All are decided before any feed is refreshed, because one that gains a topic later has to replay its messages.
        """
        is_feed: dict[str, bool] = {}
        undecided: dict[str, str] = {}
        for topic, (messages, schema, _) in changed.items():
            name = f"the format of topic {topic}"
            if schema is None and not messages:
                self._done[topic] = changed[topic]
                self._report(topic, "no messages yet")
            elif schema is None and self._feed_of(topic) is not None:
                is_feed[topic] = True
            else:
                if topic not in self._tables:
                    self._backoff.attempt(name, partial(self._choose_table, topic))
                if topic in self._tables:
                    undecided[name] = topic

        def decide_one(topic: str) -> str | None:
            if scan is not None and scan.is_familiar(topic):
                return None
            return decide(self._context, topic, self._tables[topic])

        formats = self._steps.run({name: partial(decide_one, topic) for name, topic in undecided.items()})
        for name, changes in formats.items():
            if changes is not None:
                self._feed_topics.setdefault(changes, set()).add(undecided[name])
            if name not in self._backoff.errors:
                is_feed[undecided[name]] = changes is not None
        return is_feed

    def _start_feeds(
        self, states: Mapping[str, TopicState], loads: Mapping[str, TopicState], log_end: int
    ) -> None:
        for changes in self._feed_topics:
            name = f"the {changes} feed"
            own = {topic: state for topic, state in states.items() if self._feed_of(topic) == changes}
            if not own or not self._steps.can_start(name):
                continue
            own |= loads if changes == "canal" else {}
            is_retry_due = changes in self._stopped and self._stopped[changes].is_over
            if is_retry_due or self._feeds_done.get(changes) != list(own.values()):
                self._steps.start(name, partial(self._refresh_feed, changes, own, log_end))

    def has_feed(self, changes: str) -> bool:
        """Return whether a topic has this format. Its feed's first refresh may still be running."""
        return bool(self._feed_topics.get(changes))

    def sources(self) -> Sources:
        """Return the tables that exist, for the catalog. It may run while they are refreshed."""
        found: dict[str, Sequence[str]] = {
            uri: (topic,) for topic, uri in self._tables.copy().items() if topic in self._offsets
        }
        for changes in FEED_FORMATS:
            if self.has_feed(changes) and (feed := open_feed(self._context.spark, f"{self._uri}/{changes}")):
                found |= feed_sources(feed)
        return found

    def report_left_out(self, topics: Collection[str]) -> None:
        """Name those of the topics that are no longer synced, but have tables in the lake."""
        in_lake = {topic for each in self._registrations(topics) for topic in each.topics}
        if found := sorted(in_lake & {*topics}):
            self._context.info(
                f"{listed(found)}: not in --topic, so the tables keep their rows but get no new messages"
            )

    def release_left_out(self, topics: Collection[str]) -> None:
        """Move the positions of the tables whose topics are no longer synced, which retention waits for.

        They stay registered, so that erasures reach them, unless their directory has been deleted.
        """
        context, attempts = self._context, Backoff(self._context)

        def release(uri: str) -> None:
            if open_registered(context.spark, uri).definition is None:
                context.commit(lambda snapshot: plan_unregister(snapshot, uri))
            else:
                self._materialize(uri, partial(materialize, context, to=uri))

        for each in self._registrations(topics):
            if all(topic in topics or topic == LOADS_TOPIC for topic in each.topics):
                attempts.attempt(each.uri, partial(release, each.uri))
        for uri, error in attempts.errors.items():
            context.warn(
                f"retention waits for {uri} until it can be refreshed, or its directory is deleted: {error}"
            )

    def _apply_erasures(self) -> None:
        """This opens every table, so it runs once for all that a round has refreshed for the first time."""
        self._may_lack_erasures = False  # first, because a running refresh may set it again
        try:
            expect_erasures_applied(self._context)
        except Exception:
            self._may_lack_erasures = True
            raise

    def _resume(self, snapshot: Snapshot, log: LogOffsets, states: Mapping[str, TopicState]) -> None:
        """Find the tables that earlier runs left up to date, with one scan of the log."""
        registered = {each.uri for each in own_registrations(snapshot)}
        candidates, names = {}, self._names() if registered else set()

        def consider(topic: str) -> None:
            target = Target(self._context.spark, self._location(topic, names))
            if target.uri in registered and needs_only_new_messages(snapshot, log, target):
                candidates[topic] = target
                self._tables[topic], self._offsets[topic] = target.uri, target.position.offset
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
                self._report(topic, f"{describe(states[topic][1])}, in {target.uri}")

    def _open_feed(self, changes: str) -> None:
        feed = open_feed(self._context.spark, f"{self._uri}/{changes}")
        self._feed_topics[changes] = set(feed.definition.topics if feed and feed.definition else ())

    def _feed_of(self, topic: str) -> str | None:
        for changes, topics in self._feed_topics.items():
            if topic in topics:
                return changes
        return None

    def _refresh_topic(
        self, topic: str, state: TopicState, log_end: int, is_feed: bool, scan: SharedScan | None
    ) -> MaterializeResult | None:
        context, uri = self._context, self._retire_table(topic) if is_feed else self._tables[topic]
        if uri is None:
            self._done[topic] = state
            return None
        request = RefreshRequest(topic, scan=scan, spacing=self.spacing)
        result = self._materialize(
            uri, lambda **options: materialize_topic(context, uri, replace(request, **options))
        )
        self._offsets[topic] = result.next_offset or 0
        if result.next_offset is not None and result.next_offset >= log_end:
            self._done[topic] = state
        if not is_feed:
            latest = read_histories(context.store.snapshot()).get(topic, [None])[-1]
            self._report(topic, f"{describe(latest)}, in {uri}")
        return result

    def _retire_table(self, topic: str) -> str | None:
        """Delete the table that a topic had before it became a feed. Return its location if it must stay instead."""
        context = self._context
        self._offsets.pop(topic, None)
        registered = [each.uri for each in self._registrations([topic], feeds=())]
        if not registered and not self._take_over:
            return None
        target = Target(context.spark, registered[0] if registered else self._location(topic, self._names()))
        is_foreign = target.topic == topic and not target.belongs_to(context.store.uri)
        if not registered and not is_foreign:
            return None
        if is_foreign and not self._take_over:
            return target.uri  # its refresh reports the owner
        if retire_table(context, topic, target):
            self.retired.add(target.uri)
            return None
        context.warn_once(
            f"{topic} is a change feed, but {target.uri} is updated too, because it has options of its own or rows of "
            "expired messages. Delete that directory if you do not need it"
        )
        return target.uri

    def _refresh_feed(
        self, changes: str, states: Mapping[str, TopicState], log_end: int
    ) -> MaterializeResult:
        uri = f"{self._uri}/{changes}"
        histories = read_histories(self._context.store.snapshot())
        for topic in states:
            if topic not in histories and topic != LOADS_TOPIC:
                self._report(topic, f"a {changes.title()} change feed, with its tables in {uri}")
        zone = self._time_zone if changes == "canal" else None
        pause, started_at = self._stopped.get(changes), time.monotonic()
        retries = pause is None or pause.is_over
        run = partial(
            materialize_feed,
            self._context,
            uri,
            list(states),
            changes=changes,
            time_zone=zone,
            tables=self._selection,
        )
        result = self._materialize(
            uri,
            partial(
                run, retries_failed=retries, spacing=self.spacing, deletion_vectors=self._deletion_vectors
            ),
        )
        self.feed_errors[changes] = result.errors
        if not result.errors:
            self._stopped.pop(changes, None)
        elif retries:
            self._stopped[changes] = Pause.after_failure(pause, started_at)
        if (result.next_offset or 0) >= log_end:
            self._feeds_done[changes] = list(states.values())
        return result

    def _materialize(self, uri: str, run: Callable[..., MaterializeResult]) -> MaterializeResult:
        """Refresh a target, and rebuild it if its schema was replaced or it has messages that a failover lost."""
        take_over = self._take_over and uri not in self._taken_over
        try:
            result = run(take_over=take_over)
        except StoreError as failure:
            if failure.code != SCHEMA_CHANGED and not (take_over and failure.code == DIVERGED):
                raise
            self._context.info(f"rebuilding {uri}")
            result = run(take_over=take_over, rebuild=True)
        if uri not in self._taken_over:
            self._may_lack_erasures = True
            self._taken_over.add(uri)
        return result

    def _registrations(
        self, topics: Collection[str], feeds: Collection[str] = FEED_FORMATS
    ) -> list[Registration]:
        """Return the store's targets that are the tables of these topics in the lake, or their `feeds`."""

        def is_in_lake(uri: str, topic: str) -> bool:
            names = {*directory_names(topic)} - {*FEED_FORMATS} | {*feeds}
            return any(is_same_directory(uri, f"{self._uri}/{name}") for name in names)

        return [
            each
            for each in own_registrations(self._context.store.snapshot())
            if any(topic in topics and is_in_lake(each.uri, topic) for topic in each.topics)
        ]

    def _names(self) -> set[str]:
        directory, files = hadoop_path(self._context.spark, self._uri)
        statuses = files.listStatus(directory) if files.exists(directory) else ()
        return {str(status.getPath().getName()) for status in statuses}

    def _choose_table(self, topic: str) -> None:
        self._tables[topic] = self._location(topic, self._names())

    def _location(self, topic: str, names: Collection[str]) -> str:
        """Avoid the directories of other topics, including those that their refreshes have yet to create."""
        chosen = {uri.rpartition("/")[2]: other for other, uri in list(self._tables.items())}

        def topic_in(name: str) -> str | None:
            return chosen.get(name) or Target(self._context.spark, f"{self._uri}/{name}").topic

        name = choose_directory(topic, {*names, *chosen}, topic_in)
        return resolve(self._context.store.snapshot(), f"{self._uri}/{name}").uri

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
        topic: (messages[topic], histories.get(topic, [None])[-1], cuts_version) for topic in sorted(topics)
    }
