"""Reserved names, prefixes and naming rules for topics and groups (docs/rocketmq/store.md 7.2 to 7.5)."""

import re
import shlex
from collections.abc import Iterable, Mapping

from commitlake.pipelines.storage.rocketmq.settings import Settings

RETRY_PREFIX = "%RETRY%"
DEAD_LETTER_PREFIX = "%DLQ%"
# Prefix of the topics and groups of light message queues, which are exempt from the naming rules.
LIGHT_PREFIX = "%LMQ%"
SYSTEM_PREFIX = "rmq_sys_"

DEFAULT_TOPIC = "TBW102"  # the template for automatically created topics
SCHEDULE_TOPIC = "SCHEDULE_TOPIC_XXXX"
HALF_TOPIC = "RMQ_SYS_TRANS_HALF_TOPIC"
OP_TOPIC = "RMQ_SYS_TRANS_OP_HALF_TOPIC"
DISCARD_TOPIC = "TRANS_CHECK_MAX_TIME_TOPIC"
TIMER_TOPIC = "rmq_sys_wheel_timer"
# The system topics whose records name their real topic in the property REAL_TOPIC.
HOLDING_TOPICS = (SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC, DISCARD_TOPIC)
# commitlake's own topic, which a broker stores like any other, but does not act on.
CANCELLATION_TOPIC = "rmq_sys_commitlake_cancel"
TRACE_TOPIC = "RMQ_SYS_TRACE_TOPIC"
SELF_TEST_TOPIC = "SELF_TEST_TOPIC"
OFFSET_MOVED_TOPIC = "OFFSET_MOVED_EVENT"
BENCHMARK_TOPIC = "BenchmarkTest"

FIXED_SYSTEM_TOPICS = frozenset(
    {
        DEFAULT_TOPIC,
        SCHEDULE_TOPIC,
        BENCHMARK_TOPIC,
        HALF_TOPIC,
        OP_TOPIC,
        TRACE_TOPIC,
        DISCARD_TOPIC,
        SELF_TEST_TOPIC,
        OFFSET_MOVED_TOPIC,
        "CHECKPOINT_TOPIC",
    }
)

# RocketMQ allows sends to the timer topic, but a message without TIMER_OUT_MS there blocks its timer forever
# (docs/rocketmq/delay-retry-transaction.md 0.2).
SEND_FORBIDDEN = frozenset(
    {
        SCHEDULE_TOPIC,
        HALF_TOPIC,
        OP_TOPIC,
        DISCARD_TOPIC,
        SELF_TEST_TOPIC,
        OFFSET_MOVED_TOPIC,
        TIMER_TOPIC,
        CANCELLATION_TOPIC,
    }
)

RESERVED_GROUP_PREFIX = "CID_RMQ_SYS_"
# This group reads the half and op topics when a broker checks transactions.
TRANSACTION_GROUP = "CID_RMQ_SYS_TRANS"
# The per-cluster topic that logs POP checkpoints and acknowledgements, and the group that processes it.
REVIVE_PREFIX = "rmq_sys_REVIVE_LOG_"
REVIVE_GROUP = "CID_RMQ_SYS_REVIVE_GROUP"
# The clients' default group names, which indicate that the user forgot to choose one.
DEFAULT_PRODUCER = "DEFAULT_PRODUCER"
DEFAULT_GROUPS = ("DEFAULT_CONSUMER", DEFAULT_PRODUCER)
# Groups that a broker creates on its first start.
FIRST_GROUPS = (
    "TOOLS_CONSUMER",
    "FILTERSRV_CONSUMER",
    "SELF_TEST_C_GROUP",
    "CID_ONS-HTTP-PROXY",
    "CID_ONSAPI_PULL",
    "CID_ONSAPI_PERMISSION",
    "CID_ONSAPI_OWNER",
    TRANSACTION_GROUP,
)

# Maximum name lengths. The group limit leaves room for the retry topic prefix.
TOPIC_CHARS, GROUP_CHARS, RETRY_TOPIC_CHARS = 127, 120, 255
# The allowed characters, as the body of a regular expression character class.
NAME_CHARS = "%|a-zA-Z0-9_-"
# Spark's and Delta's directory name for a null partition value.
MISSING_PARTITION_VALUE = "__HIVE_DEFAULT_PARTITION__"


def retry_topic(group: str) -> str:
    """Return the name of a group's retry topic.

    >>> retry_topic("billing")
    '%RETRY%billing'
    """
    return f"{RETRY_PREFIX}{group}"


def group_of_retry_topic(topic: str) -> str | None:
    """Return the group that owns a retry topic, or None for any other topic.

    >>> group_of_retry_topic("%RETRY%billing"), group_of_retry_topic("billing")
    ('billing', None)
    """
    return topic.removeprefix(RETRY_PREFIX) if topic.startswith(RETRY_PREFIX) else None


def dead_letter_topic(group: str) -> str:
    """Return the name of a group's dead-letter topic.

    >>> dead_letter_topic("billing")
    '%DLQ%billing'
    """
    return f"{DEAD_LETTER_PREFIX}{group}"


def belongs_to_group(topic: str) -> bool:
    """Return whether this is a retry or dead-letter topic. These start with one queue and may have longer names."""
    return topic.startswith((RETRY_PREFIX, DEAD_LETTER_PREFIX))


def is_system_topic(name: str, settings: Settings) -> bool:
    """Return whether the topic is reserved for the store, so that users cannot create, update or delete it."""
    return name.startswith(SYSTEM_PREFIX) or name in system_topic_names(settings)


def system_topic_names(settings: Settings) -> frozenset[str]:
    """Return the system topics that do not start with SYSTEM_PREFIX."""
    return FIXED_SYSTEM_TOPICS | {
        settings["brokerName"],
        settings["brokerClusterName"],
        reply_topic(settings),
    }


def reply_topic(settings: Settings) -> str:
    """Return the cluster's topic for request-reply responses."""
    return f"{settings['brokerClusterName']}_REPLY_TOPIC"


def topic_name_violation(name: str | None) -> str | None:
    """Return why a topic name is invalid, or None if it is valid.

    >>> topic_name_violation("a.b")
    'topic "a.b" has the character "."; allowed are letters, digits, and the characters % | - _'
    """
    if name and re.fullmatch(rf"{RETRY_PREFIX}[{NAME_CHARS}]+\+[{NAME_CHARS}]+", name):
        name = name.replace("+", "_")  # the separator of a V2 POP retry topic
    return _name_violation("topic", name, RETRY_TOPIC_CHARS if belongs_to_group(name or "") else TOPIC_CHARS)


def group_name_violation(name: str | None) -> str | None:
    """Return why a group name is invalid, or None if it is valid.

    >>> group_name_violation("billing\\N{NO-BREAK SPACE}").partition(" has ")[2]
    'the character U+00A0; allowed are letters, digits, and the characters % | - _'
    """
    return _name_violation("group", name, GROUP_CHARS)


def _name_violation(kind: str, name: str | None, at_most: int) -> str | None:
    if name is None or not name.strip():
        return f"the {kind} has no name"
    illegal = re.search(rf"[^{NAME_CHARS}]", name)
    if illegal:
        character = f'"{illegal[0]}"' if illegal[0].isprintable() else f"U+{ord(illegal[0]):04X}"
        return (
            f'{kind} "{name}" has the character {character}; '
            "allowed are letters, digits, and the characters % | - _"
        )
    if name == MISSING_PARTITION_VALUE:
        return f'{kind} "{name}" is how Spark and Delta write a missing value'
    if len(name) > at_most:
        return f'{kind} "{name[:20]}…" has {len(name)} characters; at most {at_most}'
    return None


def original_topic(group: str, topic: str, properties: Mapping[str, str]) -> str:
    """Return the topic that a message in a group's retry topic was first consumed from.

    Clients that send a message back themselves, as orderly ones do, strip the namespace from RETRY_TOPIC.

    >>> original_topic("workers", "%RETRY%workers_Jobs", {})
    'Jobs'
    >>> original_topic("shop%ledger", "%RETRY%shop%ledger", {"RETRY_TOPIC": "Orders", "INSTANCE_ID": "shop"})
    'shop%Orders'
    """
    name, prefix = (
        properties.get("RETRY_TOPIC") or properties.get("DLQ_ORIGIN_TOPIC", topic),
        RETRY_PREFIX + group,
    )
    if name.startswith((f"{prefix}_", f"{prefix}+")):
        return name[len(prefix) + 1 :]
    namespace = properties.get("INSTANCE_ID")
    if namespace and group.startswith(f"{namespace}%") and "%" not in name:
        return f"{namespace}%{name}"
    return name


def by_lowercase(topics: Iterable[str], settings: Settings) -> dict[str, str]:
    """Index the users' own topics for `case_violation`."""
    return {
        name.lower(): name
        for name in sorted(topics)
        if not (belongs_to_group(name) or is_system_topic(name, settings))
    }


def case_violation(missing: str, existing: Mapping[str, str]) -> str | None:
    """Return an error text if a missing topic differs from an existing one only in case, so that no put creates it.

    Args:
        existing: The result of `by_lowercase`.
    """
    if (other := existing.get(missing.lower())) is None:
        return None
    return (
        f"topic {missing!r} does not exist, but {other!r} does; correct the name, or add a separate topic with "
        f"`topics create {shlex.quote(missing)}`"
    )
