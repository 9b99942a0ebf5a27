"""The stream reader for `maxOffsetsPerTrigger`. It needs Spark 4.2, the first to tell a source where a batch starts."""

from typing import Any

from pyspark.sql.streaming.datasource import (
    ReadAllAvailable,
    ReadLimit,
    ReadMaxRows,
    SupportsTriggerAvailableNow,
)

from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.brokers.remoting.errors import codes_in_messages
from commitlake.pipelines.brokers.remoting.pulling import fair_shares
from commitlake.pipelines.brokers.remoting.source_options import (
    Offsets,
)
from commitlake.pipelines.brokers.remoting.source_stream import (
    RocketmqStreamReader,
    checksums_of,
    next_offsets,
)


class LimitedStreamReader(RocketmqStreamReader, SupportsTriggerAvailableNow):
    """Divides a micro-batch's offsets equally among the queues that have a backlog."""

    # With `trigger(availableNow=True)`, each queue's end when the query started.
    _targets: Offsets | None = None

    def getDefaultReadLimit(self) -> ReadLimit:
        limit = self._options.max_offsets
        return ReadAllAvailable() if limit is None else ReadMaxRows(limit)

    @codes_in_messages()
    def prepareForTriggerAvailableNow(self) -> None:
        with Client(self._options.access, self._options.group) as client:
            self._targets = {queue: each.end for queue, each in self._bounds(client).items()}

    @codes_in_messages()
    def latestOffset(self, start: dict[str, Any], limit: ReadLimit) -> dict[str, Any]:  # type: ignore[override]
        read = next_offsets(start)
        with Client(self._options.access, self._options.group) as client:
            bounds = self._bounds(client)
            starts = {queue: max(read.get(queue, 0), each.start) for queue, each in bounds.items()}
            ends = (
                {queue: each.end for queue, each in bounds.items()}
                if self._targets is None
                else self._targets
            )
            shares = {queue: max(ends.get(queue, 0) - offset, 0) for queue, offset in starts.items()}
            if isinstance(limit, ReadMaxRows):
                shares = fair_shares(shares, limit.max_rows)
            if not self._ends:
                # After a restart, this keeps the offsets of absent brokers.
                self._ends = dict(read)
                self._last = {
                    queue: each for (queue, at), each in checksums_of(start).items() if at == read[queue]
                }
            limited = {
                queue: each._replace(end=min(each.end, starts[queue] + shares.get(queue, 0)))
                for queue, each in bounds.items()
            }
            # The end of a lagging slave must not move its queue back.
            return self._offset_at(
                client,
                {
                    queue: each
                    for queue, each in limited.items()
                    if each.is_master or each.end >= read.get(queue, 0)
                },
            )
