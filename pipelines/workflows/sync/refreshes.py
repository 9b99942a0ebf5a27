"""The steps that refresh the lake's tables on the pool's threads, and their results, which `Lake` applies."""

import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC
from commitlake.pipelines.lake.feeds.operation import materialize_feed
from commitlake.pipelines.lake.names import keeping_names, unregister_target
from commitlake.pipelines.lake.operation import MaterializeResult, materialize, materialize_topic
from commitlake.pipelines.lake.targets.feed_directory import open_registered
from commitlake.pipelines.lake.targets.resumption import DIVERGED, SCHEMA_CHANGED
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.lake.topics.planning import RefreshRequest
from commitlake.pipelines.lake.topics.shared_scan import SharedScan
from commitlake.pipelines.storage.body_schemas.versions import read_histories
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows.backoff import Backoff, Pause
from commitlake.pipelines.workflows.sync.decision import describe
from commitlake.pipelines.workflows.sync.directories import LakeDirectory
from commitlake.pipelines.workflows.sync.retirement import retire_table


@dataclass(frozen=True)
class RefreshOptions:
    """The options of `sync` that apply to its tables."""

    time_zone: str | None = None
    take_over: bool = False
    deletion_vectors: bool | None = None
    tables: str | Sequence[str] | None = None
    omit_bodies: bool | None = None


@dataclass(frozen=True)
class TableRefreshed:
    """A topic's table was refreshed. `description` is for the user, and None if the topic also belongs to a feed."""

    uri: str
    result: MaterializeResult
    description: str | None = None


@dataclass(frozen=True)
class TableGone:
    """A topic that belongs to a feed has no table of its own. `deleted_uri` is the one that it had until now."""

    deleted_uri: str | None = None


@dataclass(frozen=True)
class FeedRefreshed:
    """A feed was refreshed. If it has stopped tables, they are tried again after the `pause`."""

    uri: str
    result: MaterializeResult
    pause: Pause | None


@dataclass(frozen=True)
class Refresher:
    """Refreshes tables and feeds. It is immutable, so any thread may use it.

    Attributes:
        refreshed: The locations that this process has refreshed before, which need no takeover.
    """

    context: JobContext
    directory: LakeDirectory
    options: RefreshOptions
    spacing: RewriteSpacing | None
    refreshed: frozenset[str]

    def refresh_table(self, topic: str, uri: str, scan: SharedScan | None) -> TableRefreshed:
        result = self._refresh_topic(topic, uri, scan)
        latest = read_histories(self.context.store.snapshot()).get(topic, [None])[-1]
        return TableRefreshed(uri, result, f"{describe(latest)}, in {uri}")

    def retire_or_refresh(self, topic: str, scan: SharedScan | None) -> TableRefreshed | TableGone:
        """Delete the table that a topic had before it became a feed, or refresh it if it must stay."""
        context, target = self.context, self._earlier_table(topic)
        if target is None:
            return TableGone()
        # Without a takeover, the refresh of another store's table reports the owner.
        if self.options.take_over or not self._is_foreign(topic, target):
            if retire_table(context, topic, target):
                return TableGone(target.uri)
            context.warn_once(
                f"{topic} is a change feed, but {target.uri} is updated too, because it has options of its own or rows "
                "of expired messages. Delete that directory if you do not need it"
            )
        return TableRefreshed(target.uri, self._refresh_topic(topic, target.uri, scan))

    def refresh_feed(self, changes: str, topics: Sequence[str], pause: Pause | None) -> FeedRefreshed:
        """Refresh the feed of a format. Its stopped tables are left out until their `pause` is over."""
        uri, started_at = self.directory.feed_uri(changes), time.monotonic()
        retries = pause is None or pause.is_over
        run = partial(
            materialize_feed,
            self.context,
            uri,
            topics,
            changes=changes,
            time_zone=self.options.time_zone if changes == "canal" else None,
            tables=self.options.tables,
            retries_failed=retries,
            spacing=self.spacing,
            lake=self.directory.uri,
            deletion_vectors=self.options.deletion_vectors,
        )
        with keeping_names(self.context, uri, self.options.take_over and uri not in self.refreshed):
            result = self._materialize(uri, run)
        if not result.errors:
            return FeedRefreshed(uri, result, None)
        return FeedRefreshed(uri, result, Pause.after_failure(pause, started_at) if retries else pause)

    def release_left_out(self, topics: Collection[str]) -> frozenset[str]:
        """Move the positions of the tables whose topics are no longer synced, which retention waits for.

        They stay registered, so that erasures reach them, unless their directory has been deleted.

        Returns:
            The locations that were refreshed.
        """
        attempts = Backoff(self.context)
        released = frozenset(
            each.uri
            for each in self.directory.registrations(topics)
            if all(topic in topics or topic == LOADS_TOPIC for topic in each.topics)
            and attempts.attempt(each.uri, partial(self._release, each.uri))
        )
        for uri, error in attempts.errors.items():
            self.context.warn(
                f"retention waits for {uri} until it can be refreshed, or its directory is deleted: {error}"
            )
        return released

    def _release(self, uri: str) -> bool:
        """Return whether the target still exists."""
        if open_registered(self.context.spark, uri).definition is None:
            unregister_target(self.context, uri)
            return False
        self._materialize(uri, partial(materialize, self.context, to=uri))
        return True

    def _earlier_table(self, topic: str) -> Target | None:
        """Return the topic's table if the store has registered it, or is to take it over."""
        spark, directory = self.context.spark, self.directory
        if registered := directory.registrations([topic], feeds=()):
            return Target(spark, registered[0].uri)
        if not self.options.take_over:
            return None
        target = Target(spark, directory.table_uri(topic, directory.names(), {}))
        return target if self._is_foreign(topic, target) else None

    def _is_foreign(self, topic: str, target: Target) -> bool:
        return target.topic == topic and not target.belongs_to(self.context.store.uri)

    def _refresh_topic(self, topic: str, uri: str, scan: SharedScan | None) -> MaterializeResult:
        omit_bodies = self.options.omit_bodies
        # A user may have given the table other options with `materialize`.
        if (
            omit_bodies
            and (stored := Target(self.context.spark, uri).definition)
            and not stored.may_omit_bodies
        ):
            omit_bodies = None
        request = RefreshRequest(
            topic, {"omit_bodies": omit_bodies}, scan=scan, spacing=self.spacing, lake=self.directory.uri
        )
        return self._materialize(
            uri, lambda **options: materialize_topic(self.context, uri, replace(request, **options))
        )

    def _materialize(self, uri: str, run: Callable[..., MaterializeResult]) -> MaterializeResult:
        """Refresh a target, and rebuild it if its schema was replaced or it has messages that a failover lost."""
        take_over = self.options.take_over and uri not in self.refreshed
        try:
            return run(take_over=take_over)
        except StoreError as failure:
            if failure.code != SCHEMA_CHANGED and not (take_over and failure.code == DIVERGED):
                raise
            self.context.info(f"rebuilding {uri}")
            return run(take_over=take_over, rebuild=True)
