"""A commit log row without its body, decoded on the driver."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Self

from pyspark.sql import Row

from commitlake.pipelines.storage.rocketmq.cancel_bounds import bound_of
from commitlake.pipelines.storage.rocketmq.imported import is_import_id
from commitlake.pipelines.storage.rocketmq.names import (
    CANCELLATION_TOPIC,
    DEAD_LETTER_PREFIX,
    HALF_TOPIC,
    HOLDING_TOPICS,
    OP_TOPIC,
    RETRY_PREFIX,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
    original_topic,
)
from commitlake.pipelines.storage.rocketmq.properties import NAME_END, PROPERTY_END
from commitlake.pipelines.storage.rocketmq.redaction import ERASED_MARK, EXPIRED_MARK, ROCKETMQ_BITS
from commitlake.pipelines.storage.rocketmq.upstream import ARCHIVE_WORD
from commitlake.pipelines.storage.views.histories import CANCELS

DELAY_TOPICS = (SCHEDULE_TOPIC, TIMER_TOPIC)

RECORD_COLUMNS = (
    "physical_offset", "topic", "queue_id", "queue_offset", "sys_flag", "body_crc", "born_timestamp", "store_timestamp",
    "reconsume_times", "prepared_transaction_offset", "properties", "append_id", "due_ms", "source_offset",
    "origin_offset", "purpose", "claim",
)  # fmt: skip


@dataclass(frozen=True)
class UpstreamPosition:
    """Where an archived record was stored on its RocketMQ broker."""

    message_id: str
    store_timestamp: int
    queue_id: int
    queue_offset: int
    broker_name: str


@dataclass(frozen=True)
class LogRecord:
    """One record of a message. Most attributes are the commit log's columns.

    Attributes:
        group: The consumer group, if this is a retry or a dead letter.
        ends: The queue offsets of the half messages that a broker's transaction marker ends.
    """

    physical_offset: int
    topic: str
    queue_id: int
    queue_offset: int
    sys_flag: int
    body_crc: int
    born_timestamp: int
    store_timestamp: int
    reconsume_times: int
    prepared_transaction_offset: int
    properties: Mapping[str, str]
    append_id: str
    due_ms: int | None
    source_offset: int | None
    origin_offset: int | None
    purpose: str | None
    claim: str | None
    group: str | None = None
    ends: frozenset[int] = frozenset()

    @classmethod
    def of(cls, row: Row, pop_groups: Mapping[str, str], ends: frozenset[int] = frozenset()) -> Self:
        """Decode a row of the log or of a view. `pop_groups` maps POP retry topics to their groups."""
        values = {name: row[name] for name in RECORD_COLUMNS}
        if not isinstance(row.properties, Mapping):
            entries = (entry.partition(NAME_END) for entry in (row.properties or "").split(PROPERTY_END))
            values["properties"] = {name: value for name, _, value in entries if name and value}
        return cls(**values, group=_group(_target(row.topic, values["properties"]), pop_groups), ends=ends)

    def as_row(self) -> dict[str, Any]:
        """Return the columns of the log that decide a message's state. Of the bodies, only a marker's matters."""
        return {name: getattr(self, name) for name in RECORD_COLUMNS} | {
            "segment": self.physical_offset,
            "properties": "".join(
                f"{name}{NAME_END}{value}{PROPERTY_END}" for name, value in self.properties.items()
            ),
            "body": ",".join(map(str, self.ends)).encode(),
        }

    @property
    def target(self) -> str:
        """The topic that the record is in, or is waiting to enter."""
        return _target(self.topic, self.properties)

    @property
    def home_topic(self) -> str:
        """The topic that the producer sent to, also for a pending message, a retry or a dead letter."""
        if self.group is None:
            return self.target
        return original_topic(
            self.group, self.properties.get("DLQ_ORIGIN_TOPIC", self.target), self.properties
        )

    @property
    def origin(self) -> int:
        """The physical offset of the record that this store's re-appends of the message point to."""
        return self.physical_offset if self.origin_offset is None else self.origin_offset

    @property
    def unique_key(self) -> str | None:
        return self.properties.get("UNIQ_KEY")

    @property
    def keys(self) -> list[str]:
        return list(dict.fromkeys(filter(None, self.properties.get("KEYS", "").split(" "))))

    @property
    def is_imported(self) -> bool:
        return is_import_id(self.append_id)

    @cached_property
    def upstream(self) -> UpstreamPosition | None:
        """The record's position on its broker, or None if it was not archived."""
        if not self.append_id.startswith(f"{ARCHIVE_WORD} "):
            return None
        _, message_id, stored_ms, queue_id, queue_offset, broker_name = self.append_id.split(" ", 5)
        return UpstreamPosition(message_id, int(stored_ms), int(queue_id), int(queue_offset), broker_name)

    @property
    def first_stored_ms(self) -> int:
        """The store time, on the upstream broker if the record was archived."""
        return (self.upstream or self).store_timestamp

    @property
    def is_from_broker(self) -> bool:
        """Whether a RocketMQ broker wrote the record, in which case it has no lineage columns."""
        return self.is_imported or self.upstream is not None

    @property
    def is_erased(self) -> bool:
        return self.sys_flag & ~ROCKETMQ_BITS == ERASED_MARK

    @property
    def has_content(self) -> bool:
        """False if the record was erased, or expired with its topic's retention."""
        return self.sys_flag & ~ROCKETMQ_BITS not in (ERASED_MARK, EXPIRED_MARK)

    @property
    def is_dead_letter(self) -> bool:
        return self.topic.startswith(DEAD_LETTER_PREFIX)

    @property
    def is_cancellation(self) -> bool:
        """Whether this is RocketMQ's cancellation of a timer, which names it by its key rather than its origin."""
        return self.topic == TIMER_TOPIC and CANCELS in self.properties

    @property
    def is_control(self) -> bool:
        """Whether this is a cancellation or a transaction marker, which refers to a message instead of holding one."""
        return self.is_cancellation or self.topic in (OP_TOPIC, CANCELLATION_TOPIC)

    def controls(self, record: LogRecord) -> bool:
        """Return whether this record cancels the timed message `record`, or ends the imported half message `record`."""
        if self.topic == OP_TOPIC:
            return record.topic == HALF_TOPIC and record.is_imported and record.queue_offset in self.ends
        if not self.is_cancellation or record.topic != TIMER_TOPIC or record.due_ms != self.due_ms:
            return False
        named = self.properties[CANCELS]
        # Brokers before RocketMQ 5.3.2 omit the topic.
        is_bare = self.is_imported and record.is_imported and named == record.unique_key
        is_named = named == f"{record.target}+{record.unique_key}"
        return is_bare or (is_named and record.origin < bound_of(self.unique_key))


def _target(topic: str, properties: Mapping[str, str]) -> str:
    return properties.get("REAL_TOPIC", topic) if topic in HOLDING_TOPICS else topic


def _group(topic: str, pop_groups: Mapping[str, str]) -> str | None:
    if topic.startswith(DEAD_LETTER_PREFIX):
        return topic.removeprefix(DEAD_LETTER_PREFIX)
    if topic.startswith(RETRY_PREFIX):
        return pop_groups.get(topic) or topic.removeprefix(RETRY_PREFIX).partition("+")[0]
    return None
