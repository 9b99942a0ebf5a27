"""Resolve and validate the target topics of a put, including topics that it creates automatically."""

import shlex
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property

from commitlake.pipelines.storage.log.count import QueueNums
from commitlake.pipelines.storage.metadata.topics import (
    TopicConfig,
    auto_created_topic,
    default_topic,
    no_queues_violation,
)
from commitlake.pipelines.storage.rocketmq.names import (
    by_lowercase,
    case_violation,
    group_name_violation,
    group_of_retry_topic,
)
from commitlake.pipelines.storage.rocketmq.settings import Settings


@dataclass(frozen=True)
class PutTopics:
    """The existing topics that a put can write to, and the settings for creating missing ones automatically.

    Attributes:
        groups: Existing consumer groups, whose retry topics accept puts (docs/rocketmq/delay-retry-transaction.md 4.4).
    """

    existing: Mapping[str, TopicConfig]
    settings: Settings
    groups: Collection[str] = ()

    def config(self, topic: str) -> TopicConfig:
        """Return the topic's configuration, or the one it would be auto-created with."""
        return self.existing.get(topic) or auto_created_topic(topic, self._default)

    @cached_property
    def _default(self) -> TopicConfig:
        return default_topic(self.existing, self.settings)

    @property
    def queue_nums(self) -> QueueNums:
        """The number of write queues per topic. Zero becomes 1 to avoid dividing by it; such topics are rejected later."""
        by_topic = {topic: max(config.write_queue_nums, 1) for topic, config in self.existing.items()}
        return QueueNums(by_topic, max(self.config("").write_queue_nums, 1))

    @property
    def priority_levels(self) -> dict[str, int]:
        """The number of levels of each topic with priorities."""
        topics = sorted(topic for topic, config in self.existing.items() if config.has_priorities)
        return {topic: max(self.existing[topic].write_queue_nums, 1) for topic in topics}

    @property
    def multi_tag(self) -> list[str]:
        """Existing topics with the filter type MULTI_TAG."""
        return sorted(topic for topic, config in self.existing.items() if config.is_multi_tag)

    @property
    def new_are_multi_tag(self) -> bool:
        """Whether auto-created topics have the filter type MULTI_TAG."""
        return self.config("").is_multi_tag

    def missing(self, topics: Iterable[str]) -> list[TopicConfig]:
        """Return the configurations of the topics that must be created."""
        return [self.config(topic) for topic in sorted(set(topics) - set(self.existing))]

    def missing_groups(self, topics: Iterable[str]) -> list[str]:
        """Return the groups that must be created because their retry topic is among `topics`."""
        groups = {group for topic in topics if (group := group_of_retry_topic(topic)) is not None}
        return sorted(groups - set(self.groups))

    def _group_violation(self, topic: str) -> str | None:
        """For a `%RETRY%group` topic, return an error text if its consumer group is missing and cannot be auto-created."""
        (group,) = self.missing_groups([topic]) or (None,)
        if group is None:
            return None
        if not self.settings["autoCreateSubscriptionGroup"]:
            return (
                f"topic {topic} holds retries of group {group!r}, which does not exist, and autoCreateSubscriptionGroup is "
                "false; create it with `topics create-group`"
            )
        return group_name_violation(group)

    def violations(self, topics: Iterable[str]) -> dict[str, str]:
        """Return an error text for each of the topics that cannot accept messages.

        Such a topic is missing and cannot be auto-created, is read-only, has no write queues, or is the retry topic of a
        consumer group that is missing and cannot be auto-created.
        """
        violations = {}
        for topic in topics:
            config = self.config(topic)
            if topic not in self.existing and not self.settings["autoCreateTopicEnable"]:
                violations[topic] = (
                    f"topic {topic!r} does not exist and autoCreateTopicEnable is false; create it first"
                )
            elif not config.is_writable:
                violations[topic] = (
                    f"topic {topic} is not writable (perm {config.perm}); run `topics update {shlex.quote(topic)} --perm RW`"
                )
            elif config.write_queue_nums < 1:
                violations[topic] = no_queues_violation(config)
            elif (violation := self._group_violation(topic)) is not None:
                violations[topic] = violation
        return violations

    def input_violations(self, topics: Collection[str]) -> dict[str, str]:
        """Return the `violations` of a put's topics. Unlike an archive, a put creates no case variant of a topic."""
        violations = self.violations(topics)
        if missing := [topic for topic in topics if topic not in self.existing]:
            known = by_lowercase(self.existing, self.settings)
            violations |= {topic: found for topic in missing if (found := case_violation(topic, known))}
        return violations

    def overrun(self, queues: Iterable[tuple[str, int]]) -> dict[str, int]:
        """Find the topics for which a given queue id is out of range, and return each one's number of queues."""
        overrun = {}
        for topic, queue_id in queues:
            config = self.config(topic)
            there = max(config.read_queue_nums, config.write_queue_nums)
            if queue_id >= there:
                overrun[topic] = there
        return overrun
