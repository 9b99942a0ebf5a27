"""Refuse filters that are probably not the intended ones, because a group commits past the messages that they reject."""

import shlex
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace

import pyarrow as pa
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput, Command
from commitlake.pipelines.messaging.consume.subscriptions.filter_notes import read_note
from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription
from commitlake.pipelines.reading.filter.stored_tags import compare_tags
from commitlake.pipelines.reading.filter.tags import ALL, TagFilter
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG


class TagCheck:
    """Checks a consumer's tag filters before each read, until the topic has had a message with each of their tags.

    Args:
        own: The filter that the consumer was started with, if any.
        is_as_written: That filter was given with its type, so it needs no check.
    """

    def __init__(self, own: Subscription | None, is_as_written: bool) -> None:
        self._own = own
        # The keys of these three have no `sub_version`.
        self._confirmed = {own} if own is not None and is_as_written else set()
        self._unconfirmed: set[Subscription] = set()
        self._seen = defaultdict[Subscription, set[str]](set)

    def begin_poll(self, snapshot: Snapshot, subscriptions: Sequence[Subscription]) -> None:
        """Look up which of a poll's filters still need the check."""
        self._unconfirmed = {
            _key(each)
            for each in subscriptions
            if each.tags is not None and each.tags.tags and not read_note(snapshot, each).is_confirmed
        }

    def is_confirmed(self, subscription: Subscription) -> bool:
        return _key(subscription) in self._confirmed

    def unrecorded(self) -> list[Subscription]:
        """Return the filters that were confirmed after the poll began."""
        return list(self._unconfirmed & self._confirmed)

    def expect_intended(
        self, snapshot: Snapshot, subscription: Subscription, found: Sequence[pa.Array] | None = None
    ) -> None:
        """See `expect_tags`.

        Args:
            found: The tags of all the messages that are being read. With them, only a suspicion costs a query.
        """
        key, tags = _key(subscription), subscription.tags
        if tags is None or key not in self._unconfirmed or key in self._confirmed:
            return
        read = {tag for each in found or () for tag in each.unique().drop_null().to_pylist()}
        seen = self._seen[key]
        seen |= read & tags.tags
        is_suspected = found is None or bool((tags.likely_mistakes | tags.near_misses(read)).keys() - seen)
        if seen == tags.tags or (
            is_suspected and expect_tags(snapshot, subscription, seen | read, is_stored=key != self._own)
        ):
            self._confirmed.add(key)


def expect_tags(
    snapshot: Snapshot, subscription: Subscription, seen: Collection[str] = (), is_stored: bool = False
) -> bool:
    """Raise BadInput if no message has a tag that looks mistyped. Return whether the topic has had all the tags.

    Args:
        seen: Tags that the topic is known to have.
        is_stored: The filter is not among the caller's arguments.
    """
    if (tags := subscription.tags) is None or not tags.tags:
        return True
    found = compare_tags(snapshot, subscription.topic, tags, seen)
    if found.mistake is None:
        return found.has_all
    remedy = (
        f"run {subscribe_command(snapshot.store.uri, subscription)}"
        if is_stored
        else 'add --filter-type TAG, or filter_type = "TAG" in a consumers file'
    )
    raise BadInput(
        f"Group {subscription.group} subscribes to {found.mistake}. Correct the filter. "
        f"If it is meant as written, {remedy}.",
        code="TAG_NOT_FOUND",
    )


def expect_not_sql92(snapshot: Snapshot, subscription: Subscription) -> None:
    """Raise BadInput if a filter that was given without a type reads as SQL92, unless the topic has such a tag."""
    for tag in TagFilter.parse(subscription.expression).resembling_sql92:
        if not _has_tag(snapshot, subscription.topic, tag):
            raise BadInput(
                f"The filter {subscription.expression!r} looks like SQL92, but the default filter type is TAG and no "
                f"message of {subscription.topic} has the tag {tag!r}. Add --filter-type SQL92, or --filter-type TAG if "
                "it is a tag.",
                code="FILTER_TYPE_REQUIRED",
            )


def filter_required(stored: Subscription) -> BadInput:
    """Build the error for a command that names no filter, and would otherwise remove the stored one."""
    return BadInput(
        f"Group {stored.group} reads {stored.topic} with the {stored.expression_type} filter {stored.expression!r}, but no "
        f"filter was given. To keep the filter, add `{shlex.join(_filter_options(stored))}`. To remove it for the whole "
        "group, add `--filter '*'`.",
        code="FILTER_REQUIRED",
    )


def subscribe_command(uri: str, wanted: Subscription) -> Command:
    """Return the command that stores a filter as written."""
    return Command.of(
        "subscribe", uri, "--group", wanted.group, "--topic", wanted.topic, *_filter_options(wanted)
    )


def _filter_options(wanted: Subscription) -> list[str]:
    if wanted.selects_all:
        return ["--filter", ALL]
    return ["--filter-type", wanted.expression_type, "--filter", wanted.expression]


def other_filter_warning(uri: str, stored: Subscription, wanted: Subscription) -> str:
    """Describe a stored filter that applies instead of the one that a consumer was started with."""
    is_unfiltered, remedy = wanted.selects_all, subscribe_command(uri, wanted)
    own = "has no filter" if is_unfiltered else f"has the filter {wanted.expression!r}"
    return (
        f"Group {stored.group} reads {stored.topic} with the stored {stored.expression_type} filter {stored.expression!r}, "
        f"although its consumer {own}. To {'remove' if is_unfiltered else 'replace'} the stored filter, run {remedy}."
    )


def _key(subscription: Subscription) -> Subscription:
    return replace(subscription, sub_version=0)


def _has_tag(snapshot: Snapshot, topic: str, tag: str) -> bool:
    has_tag = property_value(F.col("properties"), "TAGS") == tag
    return not snapshot.read(COMMITLOG).where((F.col("topic") == topic) & has_tag).isEmpty()
