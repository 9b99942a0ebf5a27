"""The message object passed to listeners, selectors, filters, checkers and hooks. It must not import PySpark."""

# `inspect.signature` would otherwise fail on the types that are imported only for type checking.
from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from functools import cached_property
from typing import TYPE_CHECKING, Any

from commitlake.pipelines.storage.log.priority import priority_of
from commitlake.pipelines.storage.rocketmq.decompression import unpacked
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX

if TYPE_CHECKING:  # `Producer` builds messages without loading pyarrow
    import pyarrow as pa


@dataclass(frozen=True)
class Message:
    """A message, with the commit log's columns plus `tags`, `keys`, `message_id` and `unique_key`.

    `properties` is a dict and `body` is decompressed. Before a message is put, fields such as its offsets are None.
    """

    topic: str
    body: bytes
    tags: str | None = None
    keys: str | None = None
    properties: Mapping[str, str] = field(default_factory=dict)
    unique_key: str | None = None
    message_id: str | None = None
    queue_id: int | None = None
    queue_offset: int | None = None
    physical_offset: int | None = None
    size_bytes: int | None = None
    flag: int = 0
    sys_flag: int = 0
    born_timestamp: int | None = None
    born_host: str | None = None
    store_timestamp: int | None = None
    store_host: str | None = None
    reconsume_times: int = 0
    prepared_transaction_offset: int = 0
    segment: int | None = None
    body_crc: int | None = None
    append_seq: int | None = None
    append_id: str | None = None
    due_ms: int | None = None
    source_offset: int | None = None
    origin_offset: int | None = None
    purpose: str | None = None
    claim: str | None = None

    @property
    def priority(self) -> int | None:
        """The priority that the message was sent with, or None if it has none."""
        return priority_of(self.properties)


# The log columns that StoredMessage exposes unchanged, in the order of `message_columns`.
STORED = (
    "topic", "queue_id", "queue_offset", "physical_offset", "size_bytes", "flag", "sys_flag", "born_timestamp",
    "born_host", "store_timestamp", "store_host", "reconsume_times", "prepared_transaction_offset", "segment",
    "body_crc", "append_seq", "append_id", "due_ms", "source_offset", "origin_offset", "purpose", "claim",
)  # fmt: skip
_BACKING_COLUMNS = (*STORED, "stored_body", "stored_properties", "max_unpacked_bytes")


class _Column:
    """A descriptor that reads an attribute from the message's batch on first access and caches it."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, message: StoredMessage, _: type) -> Any:
        values = message.__dict__
        value = values[self._name] = values["columns"][self._name][values["row"]]
        return value


class StoredMessage(Message):
    """A message backed by one row of a columnar batch.

    Attributes are converted, parsed and decompressed lazily, because most user code reads only a few.
    """

    stored_body: bytes
    stored_properties: str
    max_unpacked_bytes: int

    @classmethod
    def of(cls, columns: Mapping[str, Sequence[Any]], row: int) -> StoredMessage:
        """Wrap one row of the columns that `message_columns` selects.

        Reading `body` raises BodyTooLarge if it decompresses to more than the row's `max_unpacked_bytes`.
        """
        message = cls.__new__(cls)
        values = message.__dict__
        values["columns"], values["row"] = columns, row
        return message

    @classmethod
    def of_rows(
        cls, columns: Mapping[str, Sequence[Any]], rows: Iterable[int], consume_start_ms: int | None = None
    ) -> list[StoredMessage]:
        """Wrap several rows like `of`. A time has the effect of `start_consuming`, at less cost per message."""
        messages, new = [], object.__new__
        for row in rows:
            message = new(cls)
            values = message.__dict__
            values["columns"], values["row"], values["consume_start_ms"] = columns, row, consume_start_ms
            messages.append(message)
        return messages

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as a plain Message, to avoid serializing the whole batch."""
        return Message, tuple(getattr(self, each.name) for each in fields(Message))

    def _with(self, **changes: Any) -> StoredMessage:
        changed = type(self).__new__(type(self))
        changed.__dict__.update(self.__dict__, **changes)
        return changed

    def placed(self, topic: str, queue_id: int) -> StoredMessage:
        """Return a copy of this message with the given topic and queue id.

        This lets user code see the original topic of a message that is stored in a system topic.
        """
        return self._with(topic=topic, queue_id=queue_id)

    def tried(self, times: int) -> StoredMessage:
        """Return a copy of this message whose retry count, `reconsume_times`, is higher by `times`."""
        return self._with(reconsume_times=min(self.reconsume_times + times, INT_MAX))

    def start_consuming(self, now_ms: int) -> None:
        """Set the CONSUME_START_TIME property, as RocketMQ's client does before it calls a listener."""
        values = self.__dict__
        values["consume_start_ms"] = now_ms
        values.pop("properties", None)

    @cached_property
    def properties(self) -> Mapping[str, str]:
        properties = read_properties(self.stored_properties)
        if (start_ms := self.__dict__.get("consume_start_ms")) is not None:
            properties["CONSUME_START_TIME"] = str(start_ms)
        return properties

    @cached_property
    def body(self) -> bytes:
        return unpacked(self.stored_body, self.sys_flag, self.max_unpacked_bytes)

    @cached_property
    def tags(self) -> str | None:
        return self.properties.get("TAGS")

    @cached_property
    def keys(self) -> str | None:
        return self.properties.get("KEYS")

    @cached_property
    def unique_key(self) -> str | None:
        return self.properties.get("UNIQ_KEY")

    @cached_property
    def message_id(self) -> str | None:
        return message_id_of(self.store_host or "", self.physical_offset or 0)


for _name in _BACKING_COLUMNS:
    setattr(StoredMessage, _name, _Column(_name))


class Columns(dict[str, list[Any]]):
    """The columns of an Arrow batch, each converted to a list on first access."""

    def __init__(self, batch: pa.RecordBatch) -> None:
        self._batch = batch

    def __missing__(self, name: str) -> list[Any]:
        values: list[Any] = self._batch.column(name).to_pylist()
        self[name] = values
        return values


def read_properties(text: str) -> dict[str, str]:
    r"""Parse a properties string. If a name is repeated, the last value wins (docs/rocketmq/store.md 1.8).

    >>> read_properties("TAGS\x01a=b\x02KEYS\x01\x02\x01x\x02k\x011\x012")
    {'TAGS': 'a=b', 'k': '1\x012'}
    """
    found = {}
    for pair in text.split("\x02"):
        name, _, value = pair.partition("\x01")
        if name and value:
            found[name] = value
    return found


def message_id_of(host: str, physical_offset: int) -> str:
    """Return the message id for a store host and a physical offset.

    >>> message_id_of("127.0.0.1:10911", 256)
    '7F00000100002A9F0000000000000100'
    """
    address, _, port = host.rpartition(":")
    packed = ipaddress.ip_address(address.strip("[]")).packed
    return (packed + int(port).to_bytes(4, "big") + physical_offset.to_bytes(8, "big")).hex().upper()
