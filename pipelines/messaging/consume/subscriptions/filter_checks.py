"""Detect filters that are probably not the intended ones, because a group commits past the messages that they reject."""

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace

from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput, Command
from commitlake.pipelines.messaging.consume.subscriptions.stored import TAG, Subscription
from commitlake.pipelines.messaging.consume.subscriptions.stored_tags import StoredTags
from commitlake.pipelines.reading.filter.tags import TagFilter
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

# While a consumer skips messages, the pause between two samples of the stored tags doubles from the first to the longest.
FIRST_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 10.0, 3_600.0


class FilterWatch:
    """Warns of a consumer's mistyped tags. Sampling the stored tags takes a query, so it needs a reason."""

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self._subscriptions: Sequence[Subscription] = ()
        # Those with a tag that no sample has had so far.
        self._unconfirmed: list[Subscription] = []
        self._due_at = -math.inf
        self._pause_seconds = FIRST_PAUSE_SECONDS

    def before_poll(self, snapshot: Snapshot, subscriptions: Sequence[Subscription], are_new: bool) -> None:
        """Check a filter once if it is not stored yet, or if its text alone suggests a mistake."""
        filters = [replace(each, sub_version=0) for each in subscriptions if each.expression_type == TAG]
        if filters == self._subscriptions:
            return
        self._subscriptions = filters
        self._unconfirmed = [each for each in filters if TagFilter.parse(each.expression).tags]
        self._due_at = -math.inf
        self._pause_seconds = FIRST_PAUSE_SECONDS
        for each in list(self._unconfirmed):
            if are_new or TagFilter.parse(each.expression).likely_mistakes:
                self._check(snapshot, each)

    def after_skipping(self) -> None:
        """Check the filters again if that is due, because the topic may have had no such messages before."""
        if time.monotonic() < self._due_at:
            return
        for each in list(self._unconfirmed):
            self._check(self._context.store.snapshot(), each)
        self._due_at = time.monotonic() + self._pause_seconds
        self._pause_seconds = min(2 * self._pause_seconds, MAX_PAUSE_SECONDS)

    def _check(self, snapshot: Snapshot, subscription: Subscription) -> None:
        stored = StoredTags(snapshot, subscription.topic)
        if all(map(stored.is_recent, TagFilter.parse(subscription.expression).tags)):
            self._unconfirmed.remove(subscription)
            return
        for warning in filter_warnings(snapshot, subscription):
            self._context.warn_once(warning)


def expect_tags(snapshot: Snapshot, subscription: Subscription) -> None:
    """Raise BadInput if a filter that was given without a type reads as SQL92, unless the topic has such a tag."""
    for tag in TagFilter.parse(subscription.expression).resembling_sql92:
        if not _has_tag(snapshot, subscription.topic, tag):
            raise BadInput(
                f"The filter {subscription.expression!r} looks like SQL92, but the default filter type is TAG and no "
                f"message of {subscription.topic} has the tag {tag!r}. Add --filter-type SQL92, or --filter-type TAG if "
                "it is a tag.",
                code="FILTER_TYPE_REQUIRED",
            )


def filter_warnings(snapshot: Snapshot, subscription: Subscription) -> Iterator[str]:
    """Describe each tag of a subscription that is probably a mistake and that no message of the topic has."""
    if subscription.expression_type != TAG:
        return
    if not (tags := TagFilter.parse(subscription.expression)).tags:
        return
    stored = StoredTags(snapshot, subscription.topic)
    if all(map(stored.is_recent, tags.tags)):
        return
    for tag, advice in (tags.likely_mistakes | tags.near_misses(stored.recent())).items():
        if not stored.has(tag):
            yield (
                f"Group {subscription.group} subscribes to the tag {tag!r}, which no message of {subscription.topic} has. "
                f"{advice}. Once the filter is corrected, `commitlake reset_offsets` rewinds the group to the "
                "skipped messages."
            )


def other_filter_warning(uri: str, stored: Subscription, wanted: Subscription) -> str:
    """Describe a stored filter that applies instead of the one that a consumer was started with."""
    is_unfiltered = wanted.has_filter_of(Subscription(wanted.group, wanted.topic))
    words = [] if is_unfiltered else ["--filter-type", wanted.expression_type, "--filter", wanted.expression]
    remedy = Command.of("subscribe", uri, "--group", stored.group, "--topic", stored.topic, *words)
    own = "has no filter" if is_unfiltered else f"has the filter {wanted.expression!r}"
    return (
        f"Group {stored.group} reads {stored.topic} with the stored {stored.expression_type} filter {stored.expression!r}, "
        f"although its consumer {own}. To {'remove' if is_unfiltered else 'replace'} the stored filter, run {remedy}."
    )


def _has_tag(snapshot: Snapshot, topic: str, tag: str) -> bool:
    has_tag = property_value(F.col("properties"), "TAGS") == tag
    return not snapshot.read(COMMITLOG).where((F.col("topic") == topic) & has_tag).isEmpty()
