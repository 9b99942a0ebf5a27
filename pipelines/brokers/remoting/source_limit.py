"""The stream reader for Spark 4.2 and later, which tell a source where a micro-batch starts.

That allows `maxOffsetsPerTrigger`, and lets every offset repeat those of absent brokers, even right after a restart.
"""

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
    """Divides a micro-batch's limit, if there is one, equally among the queues that have a backlog."""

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
            limited = {
                queue: each._replace(end=min(each.end, starts[queue] + shares.get(queue, 0)))
                for queue, each in bounds.items()
                # The end of a lagging slave must not move its queue back.
                if each.is_master or each.end >= read.get(queue, 0)
            }
            checksums = checksums_of(start)
            for queue in read.keys() - limited.keys() - self._ends.keys():
                self._ends[queue] = read[queue]
                if (checksum := checksums.get((queue, read[queue]))) is not None:
                    self._last[queue] = checksum
            return self._offset_at(client, limited)
