"""Topics: RocketMQ's TopicConfig, its permissions and attributes (docs/rocketmq/store.md 7.2 to 7.4)."""

import re
import shlex
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any

from commitlake.pipelines.errors import BadInput, as_sentence, capitalized
from commitlake.pipelines.formatting import nearest
from commitlake.pipelines.storage.rocketmq.names import (
    BENCHMARK_TOPIC,
    DEFAULT_TOPIC,
    HALF_TOPIC,
    OFFSET_MOVED_TOPIC,
    OP_TOPIC,
    SCHEDULE_TOPIC,
    SELF_TEST_TOPIC,
    SYSTEM_PREFIX,
    TIMER_TOPIC,
    belongs_to_group,
    dead_letter_topic,
    is_system_topic,
    reply_topic,
    retry_topic,
    topic_name_violation,
)
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX, Settings
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import ARCHIVE_POSITIONS, TOPICS

PERM_READ, PERM_WRITE, PERM_INHERIT = 4, 2, 1
READ_WRITE = PERM_READ | PERM_WRITE

# Queues that a RocketMQ producer requests for an auto-created topic, capped by those of the template topic TBW102.
AUTO_CREATED_QUEUES = 4
# One queue per default delay level, regardless of the messageDelayLevel setting.
SCHEDULE_QUEUES = 18

MULTI_TAG = "MULTI_TAG"
FILTER_TYPES = ("SINGLE_TAG", MULTI_TAG)

# Allowed values per attribute. FIXED_ATTRIBUTES can be set only at creation.
ATTRIBUTE_VALUES = {
    "queue.type": ("SimpleCQ", "BatchCQ"),
    "cleanup.policy": ("DELETE", "COMPACTION"),
    "message.type": ("UNSPECIFIED", "NORMAL", "FIFO", "DELAY", "TRANSACTION", "PRIORITY", "LITE", "MIXED"),
}
# The maximum of each numeric attribute. The minimum, -1, means unset. Lite topics expire after at most 30 days, in minutes.
ATTRIBUTE_LIMITS = {"reserve.time": LONG_MAX, "lite.topic.expiration": 30 * 24 * 60}
FIXED_ATTRIBUTES = ("queue.type", "cleanup.policy")
HONORED_ATTRIBUTES = {"queue.type": "SimpleCQ", "cleanup.policy": "DELETE", "message.type": "PRIORITY"}
# The store's own attribute: the physical offsets at which the topic's keys moved to other queues, separated by spaces.
# Messages do not carry their sharding key, so nothing else tells a redrive that two queues may hold the same key.
QUEUE_CHANGES = "commitlake.queue.changes"
# The store's own attribute of a unique topic: for how many milliseconds it accepts each unique key only once.
UNIQUE_FOR = "commitlake.unique.ms"


@dataclass(frozen=True)
class TopicConfig:
    """A row of `topics`, with RocketMQ's defaults."""

    topic: str
    read_queue_nums: int = 16
    write_queue_nums: int = 16
    perm: int = READ_WRITE
    topic_filter_type: str = "SINGLE_TAG"
    topic_sys_flag: int = 0
    order: bool = False
    attributes: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def of_row(cls, row: Mapping[str, Any]) -> TopicConfig:
        """Build a configuration from a table row, using defaults for NULL columns."""
        known = {one.name for one in fields(cls)}
        return cls(**{name: value for name, value in row.items() if name in known and value is not None})

    @property
    def archive_queue_nums(self) -> int:
        """The number of queues over which `archive` spreads the upstream queues."""
        return max(1, min(self.read_queue_nums, self.write_queue_nums))

    @property
    def is_multi_tag(self) -> bool:
        return self.topic_filter_type == MULTI_TAG

    @property
    def has_priorities(self) -> bool:
        return self.attributes.get("message.type") == "PRIORITY"

    def urgency_of(self, queue_id: int, settings: Settings) -> int:
        """Return a number that is higher for the queues that consumers take first; 0 in a topic without priorities."""
        if not self.has_priorities:
            return 0
        return queue_id if settings["priorityOrderAsc"] else -queue_id

    @property
    def is_readable(self) -> bool:
        return bool(self.perm & PERM_READ)

    @property
    def is_writable(self) -> bool:
        return bool(self.perm & PERM_WRITE)

    @property
    def queue_changes(self) -> list[int]:
        """The physical offsets at which the topic's keys moved to other queues, in ascending order."""
        return sorted(
            int(each) for each in self.attributes.get(QUEUE_CHANGES, "").split() if each.isdecimal()
        )

    @property
    def rocketmq_attributes(self) -> dict[str, str]:
        return {
            name: value for name, value in self.attributes.items() if name not in (QUEUE_CHANGES, UNIQUE_FOR)
        }

    @property
    def unique_for_ms(self) -> int:
        """The time for which the topic accepts each unique key only once; 0 if it is not a unique topic."""
        text = self.attributes.get(UNIQUE_FOR, "")
        return int(text) if text.isdecimal() else 0

    def with_unique_for(self, window_ms: int) -> TopicConfig:
        return self._with_attribute(UNIQUE_FOR, str(window_ms or ""))

    def with_queue_changes(self, offsets: Iterable[int]) -> TopicConfig:
        return self._with_attribute(QUEUE_CHANGES, " ".join(map(str, sorted(set(offsets)))))

    def _with_attribute(self, name: str, text: str) -> TopicConfig:
        others = {other: value for other, value in self.attributes.items() if other != name}
        return replace(self, attributes=others | ({name: text} if text else {}))

    @property
    def without_effect(self) -> list[str]:
        """The names of the topic's options and attributes that are stored for RocketMQ but that commitlake ignores."""
        columns = ["order"] if self.order else []
        columns += ["topic_sys_flag"] if self.topic_sys_flag else []
        return columns + sorted(
            name for name, value in self.rocketmq_attributes.items() if HONORED_ATTRIBUTES.get(name) != value
        )


Topics = Mapping[str, TopicConfig]
IS_SYSTEM_TOPIC = "is a system topic; it cannot be created, updated or deleted"


def first_topics(settings: Settings) -> list[TopicConfig]:
    """Return the system topics that a broker creates on its first start."""
    cluster, broker = settings["brokerClusterName"], settings["brokerName"]
    all_bits = READ_WRITE | PERM_INHERIT
    made = [
        _system(SELF_TEST_TOPIC, 1),
        _system(BENCHMARK_TOPIC, 1024),
        _system(cluster, 16, all_bits),
        _system(broker, 1, all_bits),
        _system(OFFSET_MOVED_TOPIC, 1),
        _system(SCHEDULE_TOPIC, SCHEDULE_QUEUES),
        _system(reply_topic(settings), 1),
        _system(f"{SYSTEM_PREFIX}REVIVE_LOG_{cluster}", 8),
        _system(f"{SYSTEM_PREFIX}SYNC_BROKER_MEMBER_{broker}", 1, PERM_INHERIT),
        _system(HALF_TOPIC, 1),
        _system(OP_TOPIC, 1),
        _system(TIMER_TOPIC, 1),
    ]
    if settings["autoCreateTopicEnable"]:
        made.append(_system(DEFAULT_TOPIC, settings["defaultTopicQueueNums"], all_bits))
    by_name = {config.topic: config for config in made}  # the cluster and the broker may share a name
    return sorted(by_name.values(), key=lambda config: config.topic)


def _system(name: str, queues: int, perm: int = READ_WRITE) -> TopicConfig:
    return TopicConfig(name, queues, queues, perm)


def default_topic(topics: Topics, settings: Settings) -> TopicConfig:
    """Return the configuration of TBW102, the template for auto-created topics, or its default if it is absent."""
    queues = settings["defaultTopicQueueNums"]
    return topics.get(DEFAULT_TOPIC) or TopicConfig(DEFAULT_TOPIC, queues, queues, 7)


def auto_created_topic(name: str, default_topic: TopicConfig) -> TopicConfig:
    """Return the configuration of an auto-created topic. Retry and dead-letter topics get one queue."""
    if belongs_to_group(name):
        return TopicConfig(name, 1, 1)
    queues = min(AUTO_CREATED_QUEUES, default_topic.write_queue_nums)
    return TopicConfig(
        name, queues, queues, default_topic.perm & ~PERM_INHERIT, default_topic.topic_filter_type
    )


def no_queues_violation(config: TopicConfig) -> str:
    """Return the error text for writing to a topic that has no write queues. An imported topic may have none."""
    return (
        f"topic {config.topic} has no write queues (write_queue_nums {config.write_queue_nums}); add some with "
        "`topics update --write-queues`"
    )


def permission(text: str) -> int:
    """Parse permission letters or a digit into bits. Raises BadInput for any other text.

    >>> permission("RW"), permission("6"), permission("R")
    (6, 6, 4)
    """
    if re.fullmatch(r"[0-7]", text):
        return int(text)
    letters = text.upper().replace("-", "")
    if not letters or set(letters) - set("RWX") or len(set(letters)) != len(letters):
        raise BadInput(
            f'The permission is "{text}"; expected letters of RWX or a number from 0 to 7.',
            code="INVALID_TOPIC",
        )
    return sum({"R": PERM_READ, "W": PERM_WRITE, "X": PERM_INHERIT}[letter] for letter in letters)


def permission_letters(perm: int) -> str:
    """Format permission bits as letters, with a dash for each unset bit.

    >>> permission_letters(6), permission_letters(1)
    ('RW-', '--X')
    """
    bits = ((PERM_READ, "R"), (PERM_WRITE, "W"), (PERM_INHERIT, "X"))
    return "".join(letter if perm & bit else "-" for bit, letter in bits)


def altered_attributes(old: Mapping[str, str] | None, changes: Iterable[str]) -> dict[str, str]:
    """Apply attribute changes in RocketMQ's syntax (`+name=value`, `-name`). `old` is None for a new topic.

    Raises BadInput if a change is malformed or not allowed.

    >>> altered_attributes({"message.type": "FIFO"}, ["+reserve.time=5,-message.type"])
    {'reserve.time': '5'}
    """
    attributes = dict(old or {})
    seen: set[str] = set()
    for change in (one.strip() for given in changes for one in given.split(",") if one.strip()):
        sign, (name, _, value) = change[0], change[1:].partition("=")
        if sign not in "+-" or (sign == "+") != ("=" in change):
            raise BadInput(
                f'The attribute "{change}" is malformed; expected +name=value or -name.',
                code="INVALID_TOPIC_ATTRIBUTE",
            )
        if name in seen:
            raise BadInput(
                f"The attribute {name} is changed twice; change it once.", code="INVALID_TOPIC_ATTRIBUTE"
            )
        seen.add(name)
        _check_attribute(name, value if sign == "+" else None)
        if old is not None and name in FIXED_ATTRIBUTES and attributes.get(name) != value:
            raise BadInput(
                f"The attribute {name} is fixed at creation; delete and recreate the topic to change it.",
                code="INVALID_TOPIC_ATTRIBUTE",
            )
        if sign == "+":
            attributes[name] = value
        elif name not in attributes:
            raise BadInput(
                f"The attribute {name} is not set, so it cannot be removed.", code="INVALID_TOPIC_ATTRIBUTE"
            )
        else:
            del attributes[name]
    return attributes


def _check_attribute(name: str, value: str | None) -> None:
    if name not in ATTRIBUTE_VALUES and name not in ATTRIBUTE_LIMITS:
        known = ", ".join([*ATTRIBUTE_VALUES, *ATTRIBUTE_LIMITS])
        raise BadInput(
            f'The attribute "{name}" is unknown; expected one of {known}.', code="INVALID_TOPIC_ATTRIBUTE"
        )
    if value is None:
        return
    if name in ATTRIBUTE_VALUES and value not in ATTRIBUTE_VALUES[name]:
        raise BadInput(
            f'The attribute {name} is "{value}"; expected one of {", ".join(ATTRIBUTE_VALUES[name])}.',
            code="INVALID_TOPIC_ATTRIBUTE",
        )
    most = ATTRIBUTE_LIMITS.get(name)
    if most is not None and not (re.fullmatch(r"-?[0-9]+", value) and -1 <= int(value) <= most):
        bounds = "-1 or more" if most == LONG_MAX else f"from -1 to {most}"
        raise BadInput(
            f'The attribute {name} is "{value}"; expected an integer, {bounds}.',
            code="INVALID_TOPIC_ATTRIBUTE",
        )


def read_topics(snapshot: Snapshot) -> Topics:
    """Return all topics by name. A broker has at most thousands, so they fit on the driver."""
    return {row.topic: TopicConfig.of_row(row.asDict()) for row in snapshot.rows(TOPICS)}


def plan_create_topic(snapshot: Snapshot, config: TopicConfig) -> Plan:
    """Plan creating a topic, unless an identical one exists. A recreated topic continues from its old queue offsets."""
    return _plan_topics(snapshot, lambda topics: with_topic_created(topics, config, snapshot.store.settings))


def plan_update_topic(
    snapshot: Snapshot,
    name: str,
    changes: Mapping[str, Any],
    attributes: Iterable[str] = (),
    unique_for_ms: int | None = None,
) -> Plan:
    """Plan updating the topic's columns named in `changes`, its attributes (see altered_attributes) and its window."""
    return _plan_topics(
        snapshot,
        lambda topics: with_topic_updated(
            topics, name, changes, attributes, snapshot.store.settings, unique_for_ms
        ),
    )


def plan_delete_topic(snapshot: Snapshot, name: str) -> Plan:
    """Plan deleting a topic's configuration. Its messages stay in the log and its queues keep their bounds."""
    return _plan_topics(snapshot, lambda topics: with_topic_deleted(topics, name, snapshot.store.settings))


def plan_first_topics(snapshot: Snapshot, settings: Settings) -> Plan:
    """Plan creating the system topics of a new store. The plan is empty if `topics` has ever been written."""
    if snapshot.transaction_version(TOPICS) >= 0:
        return Plan()
    return _plan_topics(snapshot, lambda _: {config.topic: config for config in first_topics(settings)})


def plan_make_topics(snapshot: Snapshot, configs: Iterable[TopicConfig]) -> Plan:
    """Plan creating the missing topics, leaving any that a concurrent put has created unchanged."""
    made = {config.topic: config for config in configs}
    return _plan_topics(snapshot, lambda topics: {**made, **topics})


def plan_retry_topics(snapshot: Snapshot, group: str, retry_queues: int) -> Plan:
    """Plan ensuring that a group has a dead-letter topic, and a retry topic with at least `retry_queues` queues.

    The retry topic never shrinks, because any queue may hold messages (docs/rocketmq/delay-retry-transaction.md 4.3-5, 11).
    """
    retry, dead_letters = retry_topic(group), dead_letter_topic(group)

    expect_few_retry_queues(group, retry_queues, snapshot.store.settings)

    def change(topics: Topics) -> Topics:
        known = topics.get(retry, TopicConfig(retry, retry_queues, retry_queues))
        raised = replace(
            known,
            read_queue_nums=max(known.read_queue_nums, retry_queues),
            write_queue_nums=max(known.write_queue_nums, retry_queues),
        )
        return {dead_letters: TopicConfig(dead_letters, 1, 1), **topics, retry: raised}

    return _plan_topics(snapshot, change)


def _plan_topics(snapshot: Snapshot, change: Callable[[Topics], Topics]) -> Plan:
    """Plan rewriting the `topics` table with the configurations that `change` returns for the current ones.

    The plan's result key `topics` is 1 if anything changes, otherwise 0.
    """
    before = read_topics(snapshot)
    writes = write_if_changed(snapshot, TOPICS, before, _with_changes_noted(snapshot, before, change(before)))
    return Plan(writes, {"topics": len(writes)})


def _with_changes_noted(snapshot: Snapshot, before: Topics, after: Topics) -> Topics:
    """Add the log end offset to the `queue_changes` of each topic that has messages and whose keys may move."""
    moved = [
        config
        for name, config in after.items()
        if config != before.get(name) and may_move_keys(snapshot, before.get(name), config)
    ]
    if not moved:
        return after
    log = read_unverified_log_offsets(snapshot)
    used = {topic for (topic, _), end in log.next_queue_offsets.items() if end}
    noted = {
        config.topic: config.with_queue_changes([*config.queue_changes, log.next_offset])
        for config in moved
        if config.topic in used
    }
    return {**after, **noted}


def may_move_keys(snapshot: Snapshot, old: TopicConfig | None, new: TopicConfig) -> bool:
    """Return whether a key's next message may go to another queue than its last. `old` is None for a created topic."""
    if belongs_to_group(new.topic) or is_system_topic(new.topic, snapshot.store.settings):
        return False
    if old is None or old.has_priorities != new.has_priorities:
        return True
    if new.has_priorities:
        return False
    if old.write_queue_nums != new.write_queue_nums:
        return True
    return old.archive_queue_nums != new.archive_queue_nums and not snapshot.is_empty(ARCHIVE_POSITIONS)


def with_topic_created(topics: Topics, config: TopicConfig, settings: Settings) -> Topics:
    _check_topic(config, settings)
    old = topics.get(config.topic, config).with_queue_changes(())
    if old != config:
        raise BadInput(
            f"Topic {config.topic} exists with {difference(old, config)}; use update to change it.",
            code="TOPIC_EXISTS",
        )
    return {config.topic: config, **topics}


def with_topic_updated(
    topics: Topics,
    name: str,
    changes: Mapping[str, Any],
    attributes: Iterable[str],
    settings: Settings,
    unique_for_ms: int | None = None,
) -> Topics:
    if name not in topics:
        raise BadInput(
            f"There is no topic {name!r}{nearest(name, topics) or '; create it first.'}",
            code="TOPIC_NOT_FOUND",
        )
    old = topics[name]
    new = replace(old, **changes, attributes=altered_attributes(old.attributes, attributes))
    if unique_for_ms is not None:
        new = new.with_unique_for(unique_for_ms)
    _check_topic(new, settings)
    return {**topics, name: new}


def with_topic_deleted(topics: Topics, name: str, settings: Settings) -> Topics:
    if is_system_topic(name, settings):
        raise BadInput(f"Topic {name} {IS_SYSTEM_TOPIC}.", code="INVALID_TOPIC")
    return {other: config for other, config in topics.items() if other != name}


def _check_topic(config: TopicConfig, settings: Settings) -> None:
    violation = topic_name_violation(config.topic)
    if violation is None and is_system_topic(config.topic, settings):
        violation = f"topic {config.topic} {IS_SYSTEM_TOPIC}"
    for kind, queues in (("read", config.read_queue_nums), ("write", config.write_queue_nums)):
        if violation is None and queues < 1:
            violation = f"topic {config.topic} has {queues} {kind} queues; expected 1 or more"
        violation = violation or queue_count_violation(f"topic {config.topic}", queues, settings)
    if violation is None and not 0 <= config.perm <= 7:
        violation = f"topic {config.topic} has permission {config.perm}; expected a number from 0 to 7"
    if violation is None and config.topic_filter_type not in FILTER_TYPES:
        violation = (
            f'topic {config.topic} has filter type "{config.topic_filter_type}"; '
            f"expected one of {', '.join(FILTER_TYPES)}"
        )
    if (
        violation is None
        and belongs_to_group(config.topic)
        and (config.unique_for_ms or config.has_priorities)
    ):
        feature = "have priorities" if config.has_priorities else "be unique"
        violation = f"topic {config.topic} holds a group's retries or dead letters, so it cannot {feature}"
    if violation is not None:
        raise BadInput(as_sentence(violation), code="INVALID_TOPIC")


def queue_count_violation(what: str, queues: int, settings: Settings) -> str | None:
    """Return an error text if `queues` exceeds maxTopicQueueNums. The limit exists because readers list all queues."""
    most = settings["maxTopicQueueNums"]
    return (
        f"{what} has {queues} queues; at most {most} (setting maxTopicQueueNums)" if queues > most else None
    )


def expect_few_retry_queues(group: str, queues: int, settings: Settings) -> None:
    """Raise BadInput if the group's retry topic would exceed maxTopicQueueNums."""
    violation = queue_count_violation(f"the retry topic of group {group}", queues, settings)
    if violation is not None:
        raise BadInput(
            f"{capitalized(violation)}; reduce the number of queues with `topics update-group {shlex.quote(group)} "
            "--retry-queues N`.",
            code="INVALID_GROUP",
        )


def difference(old: Any, new: Any) -> str:
    """Describe the fields in which two dataclass instances differ."""
    was, wanted = asdict(old), asdict(new)
    return ", ".join(f"{name} {was[name]}, not {wanted[name]}" for name in was if was[name] != wanted[name])
