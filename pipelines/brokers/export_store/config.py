"""Generate a broker's `config/` files and checkpoint from the store's tables (docs/rocketmq/store.md 0, 3.6)."""

import hashlib
import json
import struct
from collections.abc import Iterator, Mapping
from typing import Any

from pyspark.sql import functions as F

from commitlake.pipelines.brokers.broker_files.broker_config import CONFIG
from commitlake.pipelines.brokers.export_store.settled import ResumeOffsets
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig, read_groups
from commitlake.pipelines.storage.metadata.topics import TopicConfig, first_topics, read_topics
from commitlake.pipelines.storage.rocketmq.fastjson import parse_fastjson
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC, LIGHT_PREFIX, OP_TOPIC, TRANSACTION_GROUP
from commitlake.pipelines.storage.rocketmq.settings import RECOVERY_SETTINGS, STORAGE_ENGINE_SETTINGS
from commitlake.pipelines.storage.store.log_offsets import LogOffsets
from commitlake.pipelines.storage.store.role import settings_now, without_role
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CONSUMER_OFFSETS, SUBSCRIPTIONS

CHECKPOINT, CHECKPOINT_BYTES = "checkpoint", 4_096
OFFSET_FILES = (f"{CONFIG}/consumerOffset.json", f"{CONFIG}/lmqConsumerOffset.json")


def config_files(
    snapshot: Snapshot, log_offsets: LogOffsets, settled: ResumeOffsets, now_ms: int
) -> Iterator[tuple[str, bytes]]:
    """Yield the path and content of each JSON config file."""
    version = {"counter": 1, "stateVersion": 0, "timestamp": now_ms}
    topics = {topic.topic: topic for topic in first_topics(snapshot.store.settings)} | dict(
        read_topics(snapshot)
    )
    offsets = _consumer_offsets(snapshot, log_offsets, settled)
    # With light queues enabled, a broker reads all offsets from a separate file that has an extra table for them.
    light_groups = [name for name in offsets if f"@{LIGHT_PREFIX}" in name and [*offsets[name]] == ["0"]]
    light = {name: offsets.pop(name)["0"] for name in light_groups}
    has_light = bool(light) or settings_now(snapshot).given.get("enableLmq", "").lower() == "true"
    files: dict[str, dict[str, Any]] = {
        "topics.json": {
            "dataVersion": version,
            "topicConfigTable": {name: _topic(topic) for name, topic in sorted(topics.items())},
        },
        "subscriptionGroup.json": {
            "dataVersion": version,
            "forbiddenTable": {},
            "subscriptionGroupTable": {
                name: _group(group) for name, group in sorted(read_groups(snapshot).items())
            },
        },
        "consumerOffset.json": {"dataVersion": version, "offsetTable": offsets},
        "delayOffset.json": {
            "dataVersion": version,
            "offsetTable": {str(level): offset for level, offset in sorted(settled.levels.items())},
        },
        "consumerFilter.json": {"filterDataByTopic": _filters(snapshot, now_ms)},
    }
    if has_light:
        files["lmqConsumerOffset.json"] = {**files["consumerOffset.json"], "lmqOffsetTable": light}
    for name, content in files.items():
        yield f"{CONFIG}/{name}", json.dumps(content, ensure_ascii=False, indent="\t").encode()


def offsets_digest(files: Mapping[str, bytes | None]) -> str:
    """Hash the consumer offsets in OFFSET_FILES, to detect consumption through a broker.

    Only the offsets are hashed, because a running broker rewrites these files even if they do not change.

    Args:
        files: File contents by path.
    """
    try:
        found = {
            path: parse_fastjson(content.decode()) for path in OFFSET_FILES if (content := files.get(path))
        }
        tables = [(path, one.get("offsetTable"), one.get("lmqOffsetTable")) for path, one in found.items()]
    except ValueError, AttributeError:
        return "not readable"
    return hashlib.sha256(json.dumps(tables, sort_keys=True).encode()).hexdigest()


def checkpoint(log_offsets: LogOffsets, index_timestamp: int) -> bytes:
    """Return the checkpoint file of a cleanly stopped, fully flushed broker.

    Args:
        index_timestamp: Store time of the last message in the last full index file; 0 if none is full.
    """
    stored = log_offsets.last_store_timestamp
    return struct.pack(">qqq", stored, stored, index_timestamp).ljust(CHECKPOINT_BYTES, b"\0")


def broker_conf(snapshot: Snapshot) -> bytes:
    """Return the store's settings as Java Properties, without its role and an imported broker's storage layout."""
    left_out = {*RECOVERY_SETTINGS, *STORAGE_ENGINE_SETTINGS} - {"messageIndexEnable"}
    given = {
        name: value
        for name, value in without_role(settings_now(snapshot).given).items()
        if name not in left_out
    }
    return "".join(f"{name}={_escaped(given[name])}\n" for name in sorted(given)).encode("ascii")


def _escaped(value: str) -> str:
    """Escape a value for a Java Properties file.

    >>> print(_escaped(" a\\\\b é"))
    \\ a\\\\b \\u00e9
    """
    escaped = value.replace("\\", "\\\\").replace("\n", "\\n").replace("\r", "\\r").replace("\t", "\\t")
    if escaped.startswith(" "):
        escaped = f"\\{escaped}"
    units = struct.unpack(f">{len(escaped.encode('utf-16-be')) // 2}H", escaped.encode("utf-16-be"))
    return "".join(chr(unit) if 32 <= unit < 127 else f"\\u{unit:04x}" for unit in units)


def subscriptions_by_tag(snapshot: Snapshot) -> list[list[str]]:
    """Return the tag subscriptions as (group, topic, expression). A broker's files cannot represent them."""
    rows = sorted(snapshot.rows(SUBSCRIPTIONS), key=lambda row: (row.group, row.topic))
    return [[row.group, row.topic, row.expression] for row in rows if row.expression_type == "TAG"]


def _topic(topic: TopicConfig) -> dict[str, Any]:
    return {
        # Stored attribute names have no +/- prefix; RocketMQ uses that only in update requests.
        "attributes": topic.rocketmq_attributes,
        "order": topic.order,
        "perm": topic.perm,
        "readQueueNums": topic.read_queue_nums,
        "topicFilterType": topic.topic_filter_type,
        "topicName": topic.topic,
        "topicSysFlag": topic.topic_sys_flag,
        "writeQueueNums": topic.write_queue_nums,
    }


def _group(group: SubscriptionGroupConfig) -> dict[str, Any]:
    return {
        "attributes": group.broker_attributes,
        "brokerId": group.broker_id,
        "consumeBroadcastEnable": group.consume_broadcast_enable,
        "consumeEnable": group.consume_enable,
        "consumeFromMinEnable": group.consume_from_min_enable,
        "consumeMessageOrderly": group.consume_message_orderly,
        "consumeTimeoutMinute": group.consume_timeout_minute,
        "groupName": group.group,
        "groupRetryPolicy": json.loads(group.group_retry_policy),
        "groupSysFlag": group.group_sys_flag,
        "notifyConsumerIdsChangedEnable": group.notify_consumer_ids_changed_enable,
        "retryMaxTimes": group.retry_max_times,
        "retryQueueNums": group.retry_queue_nums,
        "whichBrokerWhenConsumeSlowly": group.which_broker_when_consume_slowly,
    }


def _consumer_offsets(
    snapshot: Snapshot, log_offsets: LogOffsets, settled: ResumeOffsets
) -> dict[str, dict[str, int]]:
    """Return the consumer offsets to export, as `{"TOPIC@GROUP": {queue id: offset}}`.

    Includes the internal group with which a broker checks open transactions. Offsets are capped at the exported queue
    ends, because a group may have read further during the export.
    """
    offsets: dict[str, dict[str, int]] = {}
    # One row per group and queue, as in the broker's file.
    rows = snapshot.read(CONSUMER_OFFSETS).where(F.col("client_id") == "")
    for row in (
        rows.select("group", "topic", "queue_id", "next_offset")
        .orderBy("group", "topic", "queue_id")
        .collect()
    ):
        offsets.setdefault(f"{row.topic}@{row.group}", {})[str(row.queue_id)] = min(
            row.next_offset, log_offsets.next_of(row.topic, row.queue_id)
        )
    for topic, position in ((HALF_TOPIC, settled.half), (OP_TOPIC, settled.op)):
        if position is not None:
            offsets[f"{topic}@{TRANSACTION_GROUP}"] = {"0": position}
    return offsets


def _filters(snapshot: Snapshot, now_ms: int) -> Mapping[str, Any]:
    """Return the SQL92 subscriptions. A broker does not persist tag subscriptions; consumers send them on connecting."""
    by_topic: dict[str, Any] = {}
    for row in sorted(snapshot.rows(SUBSCRIPTIONS), key=lambda row: (row.topic, row.group)):
        if row.expression_type != "SQL92":
            continue
        of_topic = by_topic.setdefault(row.topic, {"groupFilterData": {}, "topic": row.topic})
        of_topic["groupFilterData"][row.group] = {
            "bornTime": now_ms,
            "clientVersion": row.sub_version,
            "consumerGroup": row.group,
            "dead": True,
            "deadTime": now_ms,
            "expression": row.expression,
            "expressionType": row.expression_type,
            "topic": row.topic,
        }
    return by_topic
