"""Publish a store's topics and limits in its inbox, so that the gateway can refuse what a put would reject."""

from contextlib import suppress
from pathlib import Path

from commitlake.pipelines.messaging.inbox.directory import RULES_FILE, move
from commitlake.pipelines.messaging.inbox.store_rules import StoreRules, TopicRule
from commitlake.pipelines.messaging.inbox.writing import temporary_file
from commitlake.pipelines.messaging.produce.put_topics import PutTopics
from commitlake.pipelines.storage.log.priority import lowest_priority
from commitlake.pipelines.storage.metadata.permissions import store_writing_violation
from commitlake.pipelines.storage.metadata.topics import TopicConfig, read_topics
from commitlake.pipelines.storage.rocketmq.names import belongs_to_group, is_system_topic
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import TOPICS


def are_published(snapshot: Snapshot, inbox: Path) -> bool:
    """Return whether the inbox has the store's current rules."""
    with suppress(FileNotFoundError, PermissionError):
        return (inbox / RULES_FILE).read_bytes() == _encoded_rules(snapshot)
    return False


def publish_rules(snapshot: Snapshot, inbox: Path) -> None:
    """Write the store's rules if they have changed. The caller must hold the inbox's lock."""
    if not are_published(snapshot, inbox):
        # This file gets the permissions of a send, so a gateway that runs as another user can read it.
        with temporary_file(inbox, _encoded_rules(snapshot)) as (path, _):
            move(path, inbox / RULES_FILE)


def store_rules(topics: PutTopics) -> StoreRules:
    """Describe the topics that producers can send to."""
    settings = topics.settings
    names = [
        name for name in topics.existing if not (belongs_to_group(name) or is_system_topic(name, settings))
    ]
    violations, new = topics.violations(names), topics.config("")
    is_template_usable = new.is_writable and new.write_queue_nums > 0
    return StoreRules(
        settings,
        {name: _rule(topics.existing[name], violations.get(name)) for name in names},
        _rule(new, None if is_template_usable else "the template of new topics, TBW102, accepts no messages"),
        store_writing_violation(settings),
        {name: lowest_priority(levels, settings) for name, levels in topics.priority_levels.items()},
    )


def _rule(config: TopicConfig, violation: str | None) -> TopicRule:
    return TopicRule(config.write_queue_nums, max(config.read_queue_nums, config.write_queue_nums), violation)


def _encoded_rules(snapshot: Snapshot) -> bytes:
    settings = snapshot.store.settings
    return snapshot.store.cache.get_or_compute(
        ("inbox rules",),
        (snapshot.identity(TOPICS), repr(settings)),
        lambda: store_rules(PutTopics(read_topics(snapshot), settings)).encode(),
    )
