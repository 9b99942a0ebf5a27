"""Store subscriptions and translate their filters to Spark conditions (docs/rocketmq/consume-filter-ha.md 2.1, 4)."""

import hashlib
from dataclasses import dataclass
from functools import cached_property
from typing import TypedDict

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.reading.filter import FilterSyntaxError
from commitlake.pipelines.reading.filter.sql92 import condition_of
from commitlake.pipelines.reading.filter.sql92_parse import Node, parse
from commitlake.pipelines.reading.filter.tags import TagFilter
from commitlake.pipelines.storage.rocketmq.names import retry_topic
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import SUBSCRIPTIONS

TAG, SQL92, CLASS = "TAG", "SQL92", "CLASS"
TYPES = (TAG, SQL92, CLASS)


@dataclass(frozen=True)
class Subscription:
    """A row of `subscriptions`: one group's filter on one topic."""

    group: str
    topic: str
    expression_type: str = TAG
    expression: str = "*"
    sub_version: int = 0

    @property
    def filter(self) -> tuple[str, str]:
        return self.expression_type, self.expression

    def has_filter_of(self, other: Subscription) -> bool:
        return self.filter == other.filter

    @property
    def filter_hash(self) -> str:
        """A short name for the filter."""
        return hashlib.sha256(f"{self.expression_type} {self.expression}".encode()).hexdigest()[:16]

    @property
    def tags(self) -> TagFilter | None:
        """The parsed filter, if its type is TAG."""
        return TagFilter.parse(self.expression) if self.expression_type == TAG else None

    @property
    def selects_all(self) -> bool:
        return self.tags is not None and self.tags.matches_all

    def covers(self, other: Subscription) -> bool:
        """Return whether the filter is known to select every message that another one does.

        >>> paid, both = (Subscription("g", "T", TAG, each) for each in ("paid", "paid || refunded"))
        >>> both.covers(paid), paid.covers(both)
        (True, False)
        """
        if self.selects_all or self.has_filter_of(other):
            return True
        own, others = self.tags, other.tags
        return own is not None and others is not None and not others.matches_all and others.tags <= own.tags


def read_subscriptions(snapshot: Snapshot) -> list[Subscription]:
    """Read all subscriptions. There is at most one per group and topic."""
    return [
        Subscription(*(row[name] for name in SUBSCRIPTIONS.names)) for row in snapshot.rows(SUBSCRIPTIONS)
    ]


def subscriptions_of(snapshot: Snapshot, group: str, topic: str | None = None) -> list[Subscription]:
    """Read a group's subscriptions: to one topic, or else all."""
    return [
        each for each in read_subscriptions(snapshot) if each.group == group and topic in (None, each.topic)
    ]


def stored_subscription(snapshot: Snapshot, group: str, topic: str) -> Subscription | None:
    """Read a group's subscription to a topic, if it has one."""
    return next(iter(subscriptions_of(snapshot, group, topic)), None)


class SubscriptionCount(TypedDict):
    subscriptions: int


def plan_subscribe(snapshot: Snapshot, subscription: Subscription) -> Plan[SubscriptionCount]:
    """Plan to create or replace a subscription, unless it is unchanged. The result counts the group's `subscriptions`."""
    known = {(one.group, one.topic): one for one in read_subscriptions(snapshot)}
    before = known.get((subscription.group, subscription.topic))
    if before is not None and before.has_filter_of(subscription):
        subscription = before
    after = {**known, (subscription.group, subscription.topic): subscription}
    count = sum(group == subscription.group for group, _ in after)
    return Plan(write_if_changed(snapshot, SUBSCRIPTIONS, known, after), {"subscriptions": count})


def expect_subscription(subscription: Subscription, settings: Settings) -> None:
    """Raise BadInput if a broker with these settings would reject the subscription."""
    kind = subscription.expression_type
    if kind not in TYPES:
        raise BadInput(
            f"--filter-type is {kind!r}; expected one of {', '.join(TYPES)}.", code="INVALID_OPTION"
        )
    if kind == SQL92 and not settings["enablePropertyFilter"]:
        raise BadInput(
            "SQL92 filters are disabled (enablePropertyFilter is false). Filter by tag, or run "
            "`commitlake settings set enablePropertyFilter=true`.",
            code="SQL92_DISABLED",
        )
    Selection(subscription)


@dataclass(frozen=True)
class Selection:
    """A subscription's tag or SQL92 filter, compiled to Spark conditions. Retries are never filtered.

    A class filter selects everything here and is applied later, by `apply_class_filter`.

    Attributes:
        origin: Of the retries in `%RETRY%group`, only those that name this topic are read. None if the run reads no retries.

    Raises:
        BadInput: If RocketMQ would reject the expression.
    """

    subscription: Subscription
    retry_topics: tuple[str, ...] = ()
    origin: str | None = None

    def __post_init__(self) -> None:
        try:
            _ = self._tags, self._parsed
        except FilterSyntaxError as failure:
            kind, expression = self.subscription.expression_type, self.subscription.expression
            raise BadInput(
                f"The {kind} filter {expression!r} is invalid: {failure}", code="INVALID_FILTER"
            ) from failure

    @cached_property
    def _tags(self) -> TagFilter | None:
        return self.subscription.tags

    @cached_property
    def _parsed(self) -> Node | None:
        one = self.subscription
        return parse(one.expression) if one.expression_type == SQL92 else None

    @property
    def is_all(self) -> bool:
        """Whether the filter is the tag wildcard `*`."""
        return self._tags is not None and self._tags.matches_all

    @property
    def has_codes(self) -> bool:
        """Whether the filter is a list of tags, so that the tag hashes in the consume queue can prefilter rows."""
        return self._tags is not None and not self._tags.matches_all

    def origin_in(self, topic: str) -> str | None:
        """Return `origin` if the group's other topics share the queues of `topic`, otherwise None."""
        return self.origin if topic == retry_topic(self.subscription.group) else None

    def of_entry(self) -> Column:
        """Build a cheap Spark filter on the tag hashes in `consume_queue`. Collisions can cause false positives."""
        assert self._tags is not None, "the consume queue holds the hashes of tags only"
        return self._is_retry() | self._tags.matches_code(F.col("tags_code"))

    def of_row(self) -> Column:
        """Build the Spark condition that is true for commit log rows that match the subscription."""
        if self._parsed is not None:
            condition = condition_of(self._parsed, lambda name: property_value(F.col("properties"), name))
            return self._is_retry() | F.coalesce(condition, F.lit(False))
        if self.has_codes:
            assert self._tags is not None
            return self._is_retry() | self._tags.matches_tags(property_value(F.col("properties"), "TAGS"))
        return F.lit(True)

    def _is_retry(self) -> Column:
        return F.col("topic").isin(*self.retry_topics)
