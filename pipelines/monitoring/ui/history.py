"""Group log records into messages. Runs no Spark job.

Each delivery, retry and commit appends a message again. This store's re-appends point to their original. A broker's do
not, so they are linked by their unique key.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from pyspark.sql import Row

from commitlake.pipelines.monitoring.ui.records import LogRecord
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, TRANSACTION_BITS


@dataclass(frozen=True)
class MessageHistory:
    """Everything that the store has recorded about one message.

    Attributes:
        records: Its log records, in log order.
        failures: Its rows of the `failures` table.
        excluding_filters: The filters that do not select it, by consumer group.
    """

    records: Sequence[LogRecord]
    failures: Sequence[Row] = ()
    excluding_filters: Mapping[str, str] = field(default_factory=dict)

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

    for record in ordered:
        for link in _links(record, has_origin=record.origin in by_offset):
            parents[root(link)] = root(record.physical_offset)

    messages: dict[Hashable, dict[int, LogRecord]] = defaultdict(dict)
    controllable = [record for record in ordered if record.due_ms is not None and not record.is_control]
    for record in ordered:
        controlled = [each for each in controllable if record.controls(each)] if record.is_control else []
        for member in controlled or [record]:
            messages[root(member.physical_offset)][record.physical_offset] = record
    return [list(message.values()) for message in messages.values()]


def _links(record: LogRecord, has_origin: bool) -> Iterator[Hashable]:
    """Yield the values that a record shares with the other records of its message. An integer is a physical offset."""
    yield record.origin
    if record.is_control:
        return
    # A missing origin may be a broker's record.
    if record.unique_key is not None and (record.is_from_broker or not has_origin):
        # Producers can reuse a unique key, so it is not enough on its own.
        yield record.unique_key, record.born_timestamp
        if record.is_from_broker:  # a client that sends a message back itself sets a new born timestamp
            yield record.unique_key, record.home_topic, record.body_crc
    elif record.is_from_broker and record.is_erased:
        yield record.born_timestamp, record.home_topic, record.body_crc
    elif record.is_imported and record.sys_flag & TRANSACTION_BITS == COMMITTED and record.group is None:
        yield record.prepared_transaction_offset
