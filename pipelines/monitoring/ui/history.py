"""Group log records into messages. Runs no Spark job.

Each delivery, retry and commit appends a message again. This store's re-appends point to their original. A broker's do
not, so they are linked by their unique key and body checksum.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from pyspark.sql import Row

from commitlake.pipelines.monitoring.ui.records import LogRecord
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.message_ids import is_message_id, offset_of_id


@dataclass(frozen=True)
class Status:
    """A state, a phrase with its details, and the time of the next delivery if one is scheduled."""

    state: str
    note: str = ""
    due_ms: int | None = None


@dataclass(frozen=True)
class MessageHistory:
    """Everything that the store has recorded about one message.

    Attributes:
        records: Its log records, in log order.
        failures: Its rows of the `failures` table.
        skips: Its rows of the `skips` table.
        statuses: Its state by consumer group. The only key is None if no group reads it.
    """

    records: Sequence[LogRecord]
    failures: Sequence[Row] = ()
    skips: Sequence[Row] = ()
    statuses: Mapping[str | None, Status] = field(default_factory=dict)

    @property
    def copies(self) -> list[LogRecord]:
        """The records that hold the message, as opposed to its cancellations and transaction markers."""
        return [record for record in self.records if not record.is_control]

    def record_to_show(self, record: LogRecord) -> LogRecord:
        """Return `record` if it has the message's content, and otherwise the newest record that does, if any."""
        readable = [copy for copy in self.copies if copy.has_content]
        same = [copy for copy in readable if copy.physical_offset == record.physical_offset]
        return (same or readable or self.copies or [record])[-1]


def group_by_message(records: Iterable[LogRecord]) -> list[list[LogRecord]]:
    """Return each message's records in log order. A cancellation or marker is listed with every message it applies to."""
    by_offset = {record.physical_offset: record for record in records}
    ordered = [by_offset[offset] for offset in sorted(by_offset)]
    parents: dict[Hashable, Hashable] = {}

    def root(link: Hashable) -> Hashable:
        while (parent := parents.setdefault(link, link)) != link:
            parents[link] = parents[parent]
            link = parents[link]
        return link

    for offset, link in _links(ordered):
        parents[root(link)] = root(offset)

    messages: dict[Hashable, dict[int, LogRecord]] = defaultdict(dict)
    controllable = [record for record in ordered if record.due_ms is not None and not record.is_control]
    for record in ordered:
        controlled = [each for each in controllable if record.controls(each)] if record.is_control else []
        for member in controlled or [record]:
            messages[root(member.physical_offset)][record.physical_offset] = record
    return [list(message.values()) for message in messages.values()]


def _links(ordered: Sequence[LogRecord]) -> Iterator[tuple[int, Hashable]]:
    """Yield (physical offset, link) pairs. Records that share a link are one message, and an integer link is an offset."""
    by_offset = {record.physical_offset: record for record in ordered}
    sends = Counter[Hashable]()
    for record in ordered:
        yield record.physical_offset, record.origin
        if record.is_control:
            continue
        if (named := _named_original(record, by_offset)) is not None:
            yield record.physical_offset, named
            continue
        is_send = record.is_from_broker and record.group is None and "REAL_TOPIC" not in record.properties
        for link in _content_links(record, has_origin=record.origin in by_offset):
            # The members of a batch, and a producer's resends, can be identical. Each is a message of its own.
            sends[link] += is_send
            yield record.physical_offset, (link, max(sends[link], 1))


def _named_original(record: LogRecord, by_offset: Mapping[int, LogRecord]) -> int | None:
    """Return the offset of the record that an imported retry failed on, or of a keyless commit's half message."""
    if not record.is_imported:
        return None
    if record.group is None:
        is_commit = record.sys_flag & TRANSACTION_BITS == COMMITTED and record.has_content
        return record.prepared_transaction_offset if is_commit and record.unique_key is None else None
    origin_id = record.properties.get("ORIGIN_MESSAGE_ID", "")
    failed = by_offset.get(offset_of_id(origin_id.strip())) if is_message_id(origin_id) else None
    # The id may be another broker's, or a unique key.
    is_same = failed and (failed.unique_key, failed.body_crc) == (record.unique_key, record.body_crc)
    return failed.physical_offset if failed and is_same else None


def _content_links(record: LogRecord, has_origin: bool) -> Iterator[Hashable]:
    # A missing origin may be a broker's record.
    if record.unique_key is not None and (record.is_from_broker or not has_origin):
        # A batch shares one unique key, and producers can reuse one, so it is not enough on its own.
        yield record.unique_key, record.body_crc, record.born_timestamp
        if record.is_from_broker:  # a client that sends a message back itself sets a new born timestamp
            yield record.unique_key, record.body_crc, record.home_topic
    elif record.is_from_broker and record.is_erased:
        yield record.born_timestamp, record.body_crc, record.home_topic
