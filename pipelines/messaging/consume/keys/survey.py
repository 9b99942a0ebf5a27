"""Find the messages that `KeyedBacklog` asks for, without reading their bodies."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import number_at, search
from commitlake.pipelines.messaging.consume.fetching.batches import (
    FetchBatch,
    QueueRange,
    extent_in,
    fetch_batch,
)
from commitlake.pipelines.messaging.consume.keys.backlog import ENTRY, Request
from commitlake.pipelines.messaging.consume.offsets.position import ConsumerPosition
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection, Subscription
from commitlake.pipelines.reading.query.key_positions import fair_key, is_in_ranges, is_listed
from commitlake.pipelines.storage.encodings.key_positions import KeyRule
from commitlake.pipelines.storage.log.first_due import AGE_START_MS_SQL

# The most messages that a survey returns. The driver holds about 60 bytes for each.
MAX_SURVEYED = 700_000
_ENTRY_COLUMNS = ("queue_offset", *(ENTRY.names or ())[1:])


def entries_of(rows: pa.Table | pa.RecordBatch) -> np.ndarray:
    """Convert rows of a survey to ENTRY, sorted by offset."""
    entries = np.empty(rows.num_rows, ENTRY)
    for name, column in zip(ENTRY.names or (), _ENTRY_COLUMNS, strict=True):
        entries[name] = rows[column].to_numpy()
    return entries[np.argsort(entries["offset"], kind="stable")]


def with_filter(selection: Selection, rule: KeyRule) -> Selection:
    own = selection.subscription
    return replace(
        selection, subscription=Subscription(own.group, own.topic, rule.expression_type, rule.expression)
    )


@dataclass(frozen=True)
class Survey:
    """One query for the requests of some queues, none of which is empty.

    Attributes:
        fair_by: The property whose values are the keys now.
    """

    position: ConsumerPosition
    selection: Selection
    fair_by: str
    requests: Mapping[Queue, Request]

    @cached_property
    def ranges(self) -> list[QueueRange]:
        """The offsets that the requests span. The column `queue` is an index into them."""
        return [
            QueueRange(queue, min(spans)[0], max(end for _, end in spans), self.position.generation_of(queue))
            for queue, spans in zip(self.requests, self._spans, strict=True)
        ]

    def rows(self) -> DataFrame:
        """Select the requested messages, with the columns of ENTRY. Those below a front need the `Skipper`'s too."""
        requests, queue = list(self.requests.values()), F.col("queue")
        windows = [(index, each) for index, request in enumerate(requests) for each in request.windows]
        source = F.col("key")
        for name in {each.rule.property for _, each in windows} - {self.fair_by}:
            own = [(index, each) for index, each in windows if each.rule.property == name]
            source = F.when(is_in_ranges(own, queue), fair_key(name)).otherwise(source)
        is_behind = is_listed([each.listed for each in requests], queue) | is_in_ranges(
            windows,
            queue,
            lambda rule: with_filter(self.selection, rule).of_row(),
            lambda name: F.col("key") if name == self.fair_by else fair_key(name),
        )
        is_new = self.selection.of_row() & ~self._is_counted
        rows = self._log.where(F.when(self._is_ahead, is_new).otherwise(is_behind))
        columns: list[Column | str] = [
            "queue",
            "queue_offset",
            "key",
            source.alias("source"),
            "physical_offset",
            "size_bytes",
        ]
        if windows or any(len(each.listed) for each in requests):
            is_selected = self.selection.of_row().alias("is_selected")
            columns += ["origin_offset", F.expr(AGE_START_MS_SQL).alias("age_start_ms"), is_selected]
        return rows.select(*columns)

    def collect(self) -> pa.Table | None:
        """Return the `rows`, or None if they are too many."""
        rows, requests = self.rows(), self.requests.values()
        if sum(each.most_rows for each in requests) <= MAX_SURVEYED:
            return rows.toArrow()
        most = MAX_SURVEYED + sum(len(each.listed) for each in requests)
        found = rows.limit(most + 1).toArrow()
        return found if found.num_rows <= most else None

    def count(self, fronts: Sequence[int]) -> list[dict[int, int]]:
        """Count the new messages of each request's `counted` keys, up to its queue's new front."""
        counts: list[dict[int, int]] = [{} for _ in fronts]
        if any(each.counted for each in self.requests.values()):
            is_passed = self._is_ahead & (F.col("queue_offset") < _of_queue(fronts))
            rows = self._log.where(F.when(is_passed, self.selection.of_row() & self._is_counted))
            for index, key, count in rows.groupBy("queue", "key").count().collect():
                counts[index][key] = count
        return counts

    @cached_property
    def _spans(self) -> list[list[tuple[int, int]]]:
        return [each.spans for each in self.requests.values()]

    @cached_property
    def _log(self) -> DataFrame:
        position, everything = self.position, with_filter(self.selection, KeyRule(""))
        extent = extent_in(position.source, self.ranges, self._spans, position.is_ahead)
        rows = fetch_batch(
            position.source, self.ranges, None, everything, None, extent, position.is_ahead
        ).rows
        # Spark would otherwise copy the expressions of these two into every condition that uses them.
        computed = F.inline(
            F.array(F.struct(F.col("queue").alias("index"), fair_key(self.fair_by).alias("key")))
        )
        return rows.select("*", computed).drop("queue").withColumnRenamed("index", "queue")

    @property
    def _is_ahead(self) -> Column:
        return F.col("queue_offset") >= _of_queue([each.front for each in self.requests.values()])

    @property
    def _is_counted(self) -> Column:
        names = [key ^ index for index, each in enumerate(self.requests.values()) for key in each.counted]
        if not names:
            return F.lit(False)
        name = F.col("key").bitwiseXOR(F.col("queue").cast("long"))
        return search(np.array(sorted(names), np.int64), name) >= 0


def fetch_entries(
    position: ConsumerPosition, selection: Selection, group: str | None, entries: Mapping[Queue, np.ndarray]
) -> FetchBatch:
    """Select the log rows of some entries, which a survey has already filtered. See `fetch_batch` for `group`."""
    ranges = [
        QueueRange(
            queue, int(own["offset"].min()), int(own["offset"].max()) + 1, position.generation_of(queue)
        )
        for queue, own in entries.items()
    ]
    joined = np.concatenate(list(entries.values()))
    queues = np.repeat(np.arange(len(entries)), [len(own) for own in entries.values()])
    chosen = pa.table({name: joined[name] for name in ("physical_offset", "size_bytes")} | {"queue": queues})
    everything = with_filter(selection, KeyRule(""))
    return fetch_batch(position.source, ranges, group, everything, position.snapshot, chosen=chosen)


def _of_queue(values: Sequence[int]) -> Column:
    return number_at(np.array(values, np.int64), F.col("queue"))
