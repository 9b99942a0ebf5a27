"""Read a broker's `config/` directory: topics, groups, consumer offsets, filters and internal progress.

An import maps the files to these tables:

- `topics.json`, `subscriptionGroup.json`: `topics` and `subscription_groups`
- `consumerOffset.json`, `lmqConsumerOffset.json`: `consumer_offsets`, in clustering mode
- `consumerFilter.json`: `subscriptions`
- the progress of the broker's delay, timer and transaction services (`delayOffset.json`, `timercheck` and the offsets of
  CID_RMQ_SYS_TRANS): `floors`
"""

import json
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from pyspark.sql.types import BooleanType, DataType, IntegerType, LongType, MapType

from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.export_note import read_export_note
from commitlake.pipelines.errors import BadInput, capitalized, describe_parse_failure
from commitlake.pipelines.storage.metadata.groups import QueueOfGroup, SubscriptionGroupConfig
from commitlake.pipelines.storage.metadata.topics import TopicConfig, queue_count_violation
from commitlake.pipelines.storage.rocketmq.fastjson import parse_fastjson
from commitlake.pipelines.storage.rocketmq.imported import SCHEDULE_PREFIX, ImportWatermark
from commitlake.pipelines.storage.rocketmq.names import (
    HALF_TOPIC,
    LIGHT_PREFIX,
    OP_TOPIC,
    TRANSACTION_GROUP,
    group_name_violation,
    is_system_topic,
    topic_name_violation,
)
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX, LONG_MAX, Settings
from commitlake.schemas import SUBSCRIPTION_GROUPS, TOPICS, Table

CONFIG = "config"


# The subscription types that are safe to import, because they contain no code.
EXPRESSION_TYPES = ("TAG", "SQL92")


@dataclass(frozen=True)
class BrokerConfig:
    """The contents of a broker's config files.

    Attributes:
        topics: Topics by name, or None if the file is absent.
        groups: Groups by name, or None if the file is absent.
        consumer_offsets: Next offset per (group, topic, queue id).
        subscriptions: Tuples of (group, topic, expression_type, expression, sub_version).
        floors: The positions reached by the broker's delay, timer and transaction services, by name.
    """

    topics: Mapping[str, TopicConfig] | None
    groups: Mapping[str, SubscriptionGroupConfig] | None
    consumer_offsets: Mapping[QueueOfGroup, int]
    subscriptions: list[tuple[str, str, str, str, int]]
    floors: Mapping[str, int]

    def with_valid_names[Named](self, settings: Settings) -> tuple[BrokerConfig, list[str]]:
        """Return the config without invalid topic and group names, and a validation error for each such name.

        Also drops the subscriptions that `unsupported_subscriptions` reports. Light queues and system topics, which may be
        named after a host or cluster, are exempt.
        """

        def topic_violation(name: str) -> str | None:
            is_exempt = name.startswith(LIGHT_PREFIX) or is_system_topic(name, settings)
            return None if is_exempt else topic_name_violation(name)

        def group_violation(name: str) -> str | None:
            return None if name.startswith(LIGHT_PREFIX) else group_name_violation(name)

        def kept(
            found: Mapping[str, Named] | None, violation: Callable[[str], str | None]
        ) -> dict[str, Named] | None:
            return (
                None
                if found is None
                else {name: one for name, one in found.items() if violation(name) is None}
            )

        pairs = {(group, topic) for group, topic, _ in self.consumer_offsets}
        pairs |= {(one[0], one[1]) for one in self.subscriptions}
        topics = {*(self.topics or {}), *(topic for _, topic in pairs)}
        groups = {*(self.groups or {}), *(group for group, _ in pairs)}
        invalid_topics = {name: topic_violation(name) for name in sorted(topics) if topic_violation(name)}
        invalid_groups = {name: group_violation(name) for name in sorted(groups) if group_violation(name)}

        def are_valid(group: str, topic: str) -> bool:
            return group not in invalid_groups and topic not in invalid_topics

        valid = replace(
            self,
            topics=kept(self.topics, topic_violation),
            groups=kept(self.groups, group_violation),
            consumer_offsets={
                (group, topic, queue_id): offset
                for (group, topic, queue_id), offset in self.consumer_offsets.items()
                if are_valid(group, topic)
            },
            subscriptions=[
                one for one in self.subscriptions if are_valid(one[0], one[1]) and one[2] in EXPRESSION_TYPES
            ],
        )
        return valid, [
            violation for violation in (*invalid_topics.values(), *invalid_groups.values()) if violation
        ]

    def expect_queue_counts_allowed(self, settings: Settings) -> None:
        """Raise BadInput if a topic or a group's retry topic has more than maxTopicQueueNums queues."""
        queues = {
            f"topic {one.topic} (topics.json)": max(one.read_queue_nums, one.write_queue_nums)
            for one in (self.topics or {}).values()
        } | {
            f"the retry topic of group {one.group} (subscriptionGroup.json)": one.retry_queue_nums
            for one in (self.groups or {}).values()
        }
        for what, count in queues.items():
            violation = queue_count_violation(what, count, settings)
            if violation is not None:
                raise BadInput(
                    f"{capitalized(violation)}. Nothing was imported. Correct the broker's file, or raise the limit with "
                    "--set maxTopicQueueNums=N.",
                    code="TOO_MANY_QUEUES",
                )

    def unsupported_subscriptions(self) -> list[str]:
        """Describe each subscription of an unsupported type. Importing a class filter would import executable code."""
        return [
            f"the subscription of group {group} to topic {topic} has type {kind!r}; expected {' or '.join(EXPRESSION_TYPES)}"
            for group, topic, kind, _, _ in self.subscriptions
            if kind not in EXPRESSION_TYPES
        ]

    @classmethod
    def read(cls, directory: BrokerDirectory) -> BrokerConfig:
        """Read the config files. Like a broker, fall back to the .bak file if one is missing, empty or corrupt."""
        offsets = dict(_load(directory, "consumerOffset.json", _consumer_offsets) or {})
        # With enableLmq this file has all groups, and consumerOffset.json may be stale.
        for queue, offset in (_load(directory, "lmqConsumerOffset.json", _lmq_offsets) or {}).items():
            offsets[queue] = max(offset, offsets.get(queue, offset))
        floors = dict(_load(directory, "delayOffset.json", _delay_floors) or {})
        note = read_export_note(directory)
        floors.update(_timer_floors(directory, note.get("timer") or []))
        if note:
            # An interrupted export may have written beyond the end of the last completed one.
            floors[ImportWatermark.EXPORT] = max(note.get("end_offset", 0), note.get("under_way_to", 0))
        # The broker's own file wins, because it has the subscriptions made after the export.
        filters = _load(directory, "consumerFilter.json", _subscriptions) or []
        noted = [(group, topic, "TAG", tags, 0) for group, topic, tags in note.get("subscriptions") or []]
        for follower, topic in ((ImportWatermark.HALF, HALF_TOPIC), (ImportWatermark.OP, OP_TOPIC)):
            if (TRANSACTION_GROUP, topic, 0) in offsets:
                floors[follower] = offsets[TRANSACTION_GROUP, topic, 0]
        return cls(
            _load(directory, "topics.json", _topics),
            _load(directory, "subscriptionGroup.json", _groups),
            offsets,
            [*filters, *(one for one in noted if one[:2] not in {one[:2] for one in filters})],
            floors,
        )


def _load[Parsed](directory: BrokerDirectory, name: str, parse: Callable[[Any], Parsed]) -> Parsed | None:
    """Parse a config file or its backup. Returns None if neither exists, and raises BadInput if neither parses."""
    failures = []
    for path in (f"{CONFIG}/{name}", f"{CONFIG}/{name}.bak"):
        content = directory.read(path)
        if not content:
            continue
        try:
            return parse(parse_fastjson(content.decode()))
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as failure:
            failures.append(f"{path} ({describe_parse_failure(failure)})")
    if failures:
        raise BadInput(
            f"Cannot read {' nor '.join(failures)}; expected RocketMQ's JSON. Restore the file, or move it and its .bak "
            "away to import without it.",
            code="BROKER_CONFIG_CORRUPT",
        )
    return None


def _type_checked[Named](config: Named, table: Table) -> Named:
    """Return the config unchanged, or raise ValueError if a value does not fit its column's type."""
    for column in table.columns:
        value = getattr(config, column.name)
        if not _fits(value, column.dataType):
            raise ValueError(f"{column.name} is {value!r}, expected {column.dataType.simpleString()}")
    return config


def _fits(value: Any, kind: DataType) -> bool:
    if isinstance(kind, IntegerType | LongType):
        most = INT_MAX if isinstance(kind, IntegerType) else LONG_MAX
        return type(value) is int and -most - 1 <= value <= most
    if isinstance(kind, MapType):
        return isinstance(value, dict) and all(isinstance(text, str) for text in value.values())
    return isinstance(value, bool if isinstance(kind, BooleanType) else str)


def _number(value: Any, most: int = LONG_MAX) -> int:
    """Convert a JSON number or numeric key to an integer. Raises ValueError for any other value."""
    number = int(value) if isinstance(value, str) else value
    if not _fits(number, IntegerType() if most == INT_MAX else LongType()):
        raise ValueError(f"found {value!r}, expected an integer of at most {most}")
    return int(number)


def _topics(content: Any) -> dict[str, TopicConfig]:
    table = content["topicConfigTable"] or {}
    return {name: _type_checked(_topic(name, one), TOPICS) for name, one in table.items()}


def _topic(name: str, one: Mapping[str, Any]) -> TopicConfig:
    return TopicConfig.of_row(
        {
            "topic": name,
            "read_queue_nums": one.get("readQueueNums"),
            "write_queue_nums": one.get("writeQueueNums"),
            "perm": one.get("perm"),
            "topic_filter_type": one.get("topicFilterType"),
            "topic_sys_flag": one.get("topicSysFlag"),
            "order": one.get("order"),
            "attributes": one.get("attributes"),
        }
    )


def _groups(content: Any) -> dict[str, SubscriptionGroupConfig]:
    table = content["subscriptionGroupTable"] or {}
    return {name: _type_checked(_group(name, one), SUBSCRIPTION_GROUPS) for name, one in table.items()}


def _group(name: str, one: Mapping[str, Any]) -> SubscriptionGroupConfig:
    policy = one.get("groupRetryPolicy")
    return SubscriptionGroupConfig.of_row(
        {
            "group": name,
            "retry_queue_nums": one.get("retryQueueNums"),
            "retry_max_times": one.get("retryMaxTimes"),
            "consume_enable": one.get("consumeEnable"),
            "consume_from_min_enable": one.get("consumeFromMinEnable"),
            "consume_broadcast_enable": one.get("consumeBroadcastEnable"),
            "consume_message_orderly": one.get("consumeMessageOrderly"),
            "group_retry_policy": json.dumps(policy, separators=(",", ":")) if policy else None,
            "broker_id": one.get("brokerId"),
            "which_broker_when_consume_slowly": one.get("whichBrokerWhenConsumeSlowly"),
            "notify_consumer_ids_changed_enable": one.get("notifyConsumerIdsChangedEnable"),
            "group_sys_flag": one.get("groupSysFlag"),
            "consume_timeout_minute": one.get("consumeTimeoutMinute"),
            "attributes": one.get("attributes"),
        }
    )


def _consumer_offsets(content: Any) -> dict[QueueOfGroup, int]:
    """Parse `{"TOPIC@GROUP": {queue: offset}}` into offsets per (group, topic, queue id)."""
    return {
        (group, topic, _number(queue, INT_MAX)): _number(offset)
        for topic_at_group, queues in (content["offsetTable"] or {}).items()
        for topic, _, group in [topic_at_group.partition("@")]
        for queue, offset in queues.items()
    }


def _lmq_offsets(content: Any) -> dict[QueueOfGroup, int]:
    """Parse ordinary offsets and those of light queues, which have the form `{"TOPIC@GROUP": offset}` and queue id 0."""
    return _consumer_offsets({"offsetTable": content.get("offsetTable")}) | {
        (group, topic, 0): _number(offset)
        for topic_at_group, offset in (content.get("lmqOffsetTable") or {}).items()
        for topic, _, group in [topic_at_group.partition("@")]
    }


def _subscriptions(content: Any) -> list[tuple[str, str, str, str, int]]:
    return [
        (
            group,
            topic,
            _text(one.get("expressionType") or "TAG"),
            _text(one.get("expression") or ""),
            _number(one.get("clientVersion") or 0),
        )
        for topic, by_group in (content["filterDataByTopic"] or {}).items()
        for group, one in (by_group["groupFilterData"] or {}).items()
    ]


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError(f"found {value!r}, expected a string")
    return value


def _delay_floors(content: Any) -> dict[str, int]:
    return {
        f"{SCHEDULE_PREFIX}{_number(level, INT_MAX)}": _number(offset)
        for level, offset in (content["offsetTable"] or {}).items()
    }


def _timer_floors(directory: BrokerDirectory, exported: Sequence[int]) -> dict[str, int]:
    """Read the delivery progress of the broker's timer service from its checkpoint file.

    Args:
        exported: If export_store wrote the directory, the timer position that it wrote and the time of the earliest
            overdue message. If no broker has advanced the timer since, messages from that time on are still pending.
    """
    content = directory.read(f"{CONFIG}/timercheck")
    if content is None:
        return {}
    if len(content) < 24:
        raise BadInput(
            f"{CONFIG}/timercheck has {len(content)} bytes; expected 24 or more. Restore the file, or move it away.",
            code="BROKER_CONFIG_CORRUPT",
        )
    names = (ImportWatermark.TIMER_SLOT_MS, ImportWatermark.TIMER_LOG, ImportWatermark.TIMER_OFFSET)
    floors: dict[str, int] = dict(zip(names, struct.unpack_from(">qqq", content), strict=True))
    if len(exported) == 2 and floors[names[0]] == exported[0]:
        floors[names[0]] = exported[1]
    return floors
