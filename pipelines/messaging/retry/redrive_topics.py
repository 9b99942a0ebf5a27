"""Validate the target topics of a redrive."""

import shlex
from collections.abc import Set

from commitlake.pipelines.errors import BadInput, as_sentence, capitalized
from commitlake.pipelines.storage.metadata.permissions import expect_store_writable
from commitlake.pipelines.storage.metadata.topics import (
    TopicConfig,
    auto_created_topic,
    default_topic,
    no_queues_violation,
    read_topics,
)
from commitlake.pipelines.storage.rocketmq.names import (
    RETRY_PREFIX,
    SEND_FORBIDDEN,
    by_lowercase,
    case_violation,
    topic_name_violation,
)
from commitlake.pipelines.storage.store.snapshot import Snapshot

_REMEDY = "Choose another topic with --to-topic, or exclude these messages with --where."


def target_topics(snapshot: Snapshot, names: Set[str]) -> tuple[dict[str, TopicConfig], list[TopicConfig]]:
    """Validate a redrive's target topics. Returns their configurations by name, and those that must be created.

    Raises:
        BadInput: If a target is internal, read-only or cannot be created, or if the store is read-only.
    """
    if internal := sorted(names & SEND_FORBIDDEN):  # messages would stay there forever
        raise BadInput(
            f"Cannot redrive to the internal topic {internal[0]}. {_REMEDY}", code="REDRIVE_TARGET_INVALID"
        )
    settings = snapshot.store.settings
    expect_store_writable(settings)
    topics = read_topics(snapshot)
    missing = []
    for name in sorted(names - set(topics)):
        if (violation := topic_name_violation(name)) is not None:
            raise BadInput(f"{capitalized(violation)}. {_REMEDY}", code="REDRIVE_TARGET_INVALID")
        if violation := case_violation(name, by_lowercase(topics, settings)):
            raise BadInput(as_sentence(violation), code="TOPIC_NOT_FOUND")
        if name.startswith(RETRY_PREFIX):
            missing.append(TopicConfig(name, 1, 1))
        elif settings["autoCreateTopicEnable"]:
            missing.append(auto_created_topic(name, default_topic(topics, settings)))
        else:
            raise BadInput(
                f"Topic {name!r} does not exist and autoCreateTopicEnable is false. Create it with `topics create`.",
                code="TOPIC_NOT_FOUND",
            )
    targets = {name: topics[name] for name in names & set(topics)} | {
        config.topic: config for config in missing
    }
    for config in targets.values():
        if not config.is_writable:
            raise BadInput(
                f"Topic {config.topic} is not writable (perm {config.perm}). Run `topics update "
                f"{shlex.quote(config.topic)} --perm RW`, or choose another with --to-topic.",
                code="TOPIC_NOT_WRITABLE",
            )
        if config.write_queue_nums < 1:
            raise BadInput(as_sentence(no_queues_violation(config)), code="TOPIC_NOT_WRITABLE")
    return targets, missing
