"""Warn about the parts of a broker's directory that an import cannot read."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.export_note import STAGING_DIRECTORY
from commitlake.pipelines.brokers.broker_files.queue_bounds import names_of_kind
from commitlake.pipelines.brokers.broker_files.queue_files import CONSUME_QUEUE
from commitlake.pipelines.brokers.broker_files.segments import (
    COMMITLOG,
    LOG_PATHS,
    READ_ONLY_PATHS,
    ignored_read_only_directories,
    missing_log_directories,
)

CONFIG = "config"
GROUPS = "subscriptionGroup.json"
# Unsupported config files, with their contents and the consequence of skipping them.
UNSUPPORTED_FILES = {
    "topicQueueMapping.json": "It maps static topics across brokers; each queue has only this broker's messages.",
    "consumerOrderInfo.json": "It lists unacknowledged orderly POP messages, which may be consumed again.",
    "tieredStoreMetadata.json": "It lists files in tiered storage; messages that have left the local log are missing.",
}
REQUEST_MODES = "messageRequestMode.json"
# Keys that a broker writes even to an otherwise empty file.
METADATA_KEYS = ("dataVersion", "orderedConsumptionLevel")
# Holds the latest message per key for topics with cleanup.policy=COMPACTION.
COMPACTION = "compaction/compactionLog"
# Maps each RocksDB config directory to the equivalent JSON file.
ROCKSDB = {
    "topics": "topics.json",
    "subscriptionGroups": GROUPS,
    "consumerOffsets": "consumerOffset.json",
}
# The single databases that replace all three, with the setting that selects each.
ROCKSDB_OF_ALL = {"rdb": "configManagerVersion=v2", "metadata": "useSingleRocksDBForAllConfigs"}
# The second is used with useSeparateStorePathForRocksdbCQ.
QUEUE_ROCKSDB = (CONSUME_QUEUE, "consumequeue_rocksdb")
# Replaces the revive topic with popConsumerKVServiceEnable=true.
POP_ROCKSDB = "kvStore"
# Every RocksDB database has a file of this name.
_CURRENT = "CURRENT"


@dataclass(frozen=True)
class Omission:
    """A part of a broker's directory that is not imported.

    Attributes:
        is_loss: Whether messages, offsets or access restrictions may be lost with it.
    """

    warning: str
    is_loss: bool


def left_behind(directory: BrokerDirectory, conf: Mapping[str, str]) -> Iterator[Omission]:
    """Yield each non-empty part of the directory that is not imported, given the broker's settings."""
    groups = _parsed(directory.read(f"{CONFIG}/{GROUPS}"))
    if not isinstance(groups, dict):
        groups = {}  # BrokerConfig reports a malformed file
    yield from (Omission(warning, is_loss=False) for warning in _harmless(directory, conf, groups))
    yield from (Omission(warning, is_loss=True) for warning in _losses(directory, conf, groups))


def _harmless(
    directory: BrokerDirectory, conf: Mapping[str, str], groups: Mapping[str, Any]
) -> Iterator[str]:
    for path in ignored_read_only_directories(directory, conf):
        yield (
            f"{path} is not imported. The broker ignores it too: {READ_ONLY_PATHS} applies only if {LOG_PATHS} lists "
            "several directories."
        )
    if _is_filled(_parsed(directory.read(f"{CONFIG}/{REQUEST_MODES}"))):
        yield (
            f"{CONFIG}/{REQUEST_MODES} is not imported. It selects POP mode for groups; here every group reads by queue "
            "offset."
        )
    table = groups.get("subscriptionGroupTable") or {}
    if subscribed := [name for name, group in table.items() if (group or {}).get("subscriptionDataSet")]:
        yield (
            f"The subscriptionDataSet of groups {', '.join(subscribed)} in {CONFIG}/{GROUPS} is not imported. Record "
            "their subscriptions with `commitlake subscribe`."
        )


def _losses(directory: BrokerDirectory, conf: Mapping[str, str], groups: Mapping[str, Any]) -> Iterator[str]:
    if directory.exists(STAGING_DIRECTORY):
        yield (
            f"{directory.uri} is an interrupted export. It may lack messages, and overdue timers count as delivered. Run "
            "`commitlake export_store` again, then import into an empty store."
        )
    for path in missing_log_directories(directory, conf):
        yield (
            f"The log directory {path} does not exist, so its files are assumed to be in {COMMITLOG}. If they are not, "
            "copy them there and import into an empty store."
        )
    for name in QUEUE_ROCKSDB:
        if directory.exists(f"{name}/{_CURRENT}") and not names_of_kind(directory, CONSUME_QUEUE):
            yield (
                f"{name} is a RocksDB database (storeType) and is not imported. Queues are rebuilt from the log, so a "
                "queue whose messages have all expired restarts at offset 0."
            )
    if directory.exists(f"{POP_ROCKSDB}/{_CURRENT}"):
        yield (
            f"{POP_ROCKSDB} is a RocksDB database of POP state (popConsumerKVServiceEnable) and is not imported. "
            "Unacknowledged messages in it count as consumed. Drain POP consumers before the cutover, or rewind their "
            "groups with `commitlake reset_offsets`."
        )
    for name, consequence in UNSUPPORTED_FILES.items():
        if _is_filled(_parsed(directory.read(f"{CONFIG}/{name}"))):
            yield f"{CONFIG}/{name} is not imported. {consequence}"
    if _is_filled(groups.get("forbiddenTable")):
        yield f"forbiddenTable in {CONFIG}/{GROUPS} is not imported, so groups can read topics that the broker denied them."
    compacted = [topic.name for topic in directory.entries(COMPACTION) if _has_files(directory, topic.name)]
    if compacted:
        yield (
            f"{COMPACTION} is not imported. It holds the newest message of each key of {', '.join(compacted)} "
            "(cleanup.policy=COMPACTION), including messages that have expired from the log."
        )
    for name, setting in ROCKSDB_OF_ALL.items():
        if directory.exists(f"{CONFIG}/{name}/{_CURRENT}"):
            yield (
                f"{CONFIG}/{name} is a RocksDB database of topics, groups and offsets ({setting}) and is not imported. "
                f"{_fallback(directory, *ROCKSDB.values())} Convert it to {', '.join(ROCKSDB.values())}, then import into "
                "an empty store."
            )
    for name, file in ROCKSDB.items():
        if directory.exists(f"{CONFIG}/{name}/{_CURRENT}"):
            yield (
                f"{CONFIG}/{name} is a RocksDB database and is not imported. {_fallback(directory, file)} Convert it to "
                f"{file} with `mqadmin rocksDBConfigToJson`, then import into an empty store."
            )


def _fallback(directory: BrokerDirectory, *files: str) -> str:
    present = ", ".join(file for file in files if directory.exists(f"{CONFIG}/{file}"))
    return f"Using {present} instead, which may be stale." if present else "There is no JSON fallback."


def _has_files(directory: BrokerDirectory, topic: str) -> bool:
    queues = directory.entries(f"{COMPACTION}/{topic}")
    return any(directory.entries(f"{COMPACTION}/{topic}/{queue.name}") for queue in queues)


def _parsed(content: bytes | None) -> Any:
    """Parse a JSON file. Returns None for a missing file, and the raw bytes for invalid JSON."""
    if content is None:
        return None
    try:
        return json.loads(content)
    except ValueError:
        return content


def _is_filled(value: Any) -> bool:
    """Return whether a JSON value contains anything but empty values and METADATA_KEYS."""
    if isinstance(value, dict):
        return any(_is_filled(each) for name, each in value.items() if name not in METADATA_KEYS)
    return bool(value)
