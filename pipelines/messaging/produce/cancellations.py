"""Match requests to cancel with pending messages, and report what they achieved.

A request that gives only a topic and unique key is carried out by one RocketMQ cancellation record in the timer slot of
each matching message. Delivery, retention, views and exports therefore deal only with the records that a broker knows.
The records are appended before the put's own rows, so a put that has stored a request has also carried it out.

A request spares later messages. The record for a stored message therefore has the log end offset as its bound. A message
in the same put has no offset yet, so it is withdrawn instead: the message and its record are stored one millisecond off
their slot, where no live message can be. The request's own row is withdrawn too.

For a few requests, the driver holds about 100 bytes per request and per matching message. Many requests are staged and
joined with `parked` on the executors, which return only a bitmap of the withdrawn rows.
"""

import pickle
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame, SparkSession, Window
from pyspark.sql import functions as F
from pyspark.sql.pandas.types import from_arrow_schema
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.runtime.bitmap import Bitmap
from commitlake.pipelines.engine.spark_internals.catalyst import number_at, search
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.delay.cancellable import (
    delivered_since,
    join_pending,
    message_name,
    pending_named,
)
from commitlake.pipelines.messaging.produce.cancel_matches import (
    REQUESTS,
    SLOTS,
    TARGETS,
    CancelOutcome,
    RequestSample,
    in_task,
    match,
    pickled_outcome,
    slots_of,
    withdrawn_of,
)
from commitlake.pipelines.messaging.produce.counted_input import CountedInput
from commitlake.pipelines.messaging.produce.divert import cancelled_name, cancels_by_key
from commitlake.pipelines.messaging.produce.notices import Notice, rows_with
from commitlake.pipelines.storage.rocketmq.cancel_bounds import BOUND_PREFIX
from commitlake.pipelines.storage.rocketmq.limits import RECALLED_DUE_MS
from commitlake.pipelines.storage.rocketmq.names import SCHEDULE_TOPIC
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.scratch import Scratch
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables

# Up to this many requests of an input are matched on the driver, which needs fewer Spark jobs and no files.
FEW_REQUESTS = 20_000
# About this many requests and messages are in the memory of one task.
TASK_ROWS = 100_000

_RECORD_ORDER = ("request_min", "due_ms", "is_stored")


@dataclass(frozen=True)
class CancellationRecords:
    """The input rows of a put that carries out requests by key, and the numbers of those for withdrawn messages."""

    rows: DataFrame
    withdrawn: Bitmap


@dataclass(frozen=True)
class Cancellations(ABC):
    """Requests to cancel, and the messages with their names that were pending in `snapshot` or are in the same put."""

    snapshot: Snapshot

    def records(self) -> CancellationRecords | None:
        """Return the records that carry out the requests without a time; None if none is needed."""
        if (slots := self._slots()) is None:
            return None
        bound, put_id = read_log_offsets(self.snapshot).next_offset, uuid.uuid4().hex[:16]
        # Erasure treats records that share a unique key as one message.
        key = F.concat(F.lit(f"{BOUND_PREFIX}{bound}-{put_id}"), F.col("number").cast("string"))
        topic = F.substring_index("name", "+", 1)
        rows = slots.rows.select(
            topic.alias("topic"),
            F.substr("name", F.length(topic) + 2).alias("cancel_unique_key"),
            F.col("due_ms").alias("deliver_at_ms"),
            F.when(F.col("is_stored"), key).alias("unique_key"),
        )
        return CancellationRecords(rows, slots.withdrawn)

    def report(
        self, context: JobContext, explain: Callable[[list[str]], str] | None = None
    ) -> tuple[int, int]:
        """Warn about requests without effect. Call it once the cancellations are in the log.

        Returns the number of cancelled messages and the number of requests that cancelled none.

        Args:
            explain: Says what has become of the messages with some names, which were no longer pending.
        """
        outcome = self._outcome(context.store)
        others = outcome.unexplained
        if outcome.for_levels.count:
            context.warn(
                "Messages that wait by delay level cannot be cancelled and will be delivered: "
                f"{_describe(outcome.for_levels)}. Only those with delay_ms or deliver_at_ms can."
            )
        if others.count and explain is not None:
            context.warn(
                f"{plural(others.count, 'cancellation')} matched no pending message. {explain(others.names)}"
            )
        elif others.count:
            context.warn(
                f"{plural(others.count, 'cancellation')} matched no pending message: {_describe(others)}. It is "
                "unknown, delivered or already cancelled"
                + (
                    ", or due at another time; give only topic and cancel_unique_key to match any time."
                    if outcome.has_unexplained_time
                    else "."
                )
                + " The view message_states shows what has become of each message."
            )
        return outcome.cancelled, outcome.missed

    @abstractmethod
    def withdrawn_rows(self) -> Bitmap:
        """Return the input rows that are requests by key, or messages that such a request cancels."""

    @abstractmethod
    def _slots(self) -> CancellationRecords | None:
        """Like `records`, but the rows are SLOTS in _RECORD_ORDER, with their `number` in that order."""

    @abstractmethod
    def _outcome(self, store: StoreTables) -> CancelOutcome:
        """A timer that was delivered after `snapshot` has won the race, and does not count as cancelled."""


@dataclass(frozen=True)
class _FewCancellations(Cancellations):
    requests: pa.Table
    targets: pa.Table

    def withdrawn_rows(self) -> Bitmap:
        return Bitmap.of(withdrawn_of(self.requests, self.targets)["row"])

    def _slots(self) -> CancellationRecords | None:
        if not (slots := slots_of(self.requests, self.targets)):
            return None
        slots = slots.sort_by([(name, "ascending") for name in _RECORD_ORDER])
        slots = slots.append_column("number", [np.arange(len(slots))]).combine_chunks()
        withdrawn = Bitmap.of(slots.filter(~pc.field("is_stored"))["number"])
        return CancellationRecords(self.snapshot.store.spark.createDataFrame(slots).coalesce(1), withdrawn)

    def _outcome(self, store: StoreTables) -> CancelOutcome:
        targets = self.targets
        if len(stored := match(self.requests, targets)["source_offset"].drop_null()):
            wanted = store.spark.createDataFrame(pa.table({"source_offset": stored}).combine_chunks())
            delivered = (
                delivered_since(store, self.snapshot).join(wanted, "source_offset", "left_semi").toArrow()
            )
            is_delivered = pc.is_in(targets["source_offset"], delivered["source_offset"].combine_chunks())
            targets = targets.filter(pc.invert(is_delivered))
        return CancelOutcome.of(self.requests, targets)


@dataclass(frozen=True)
class _ManyCancellations(Cancellations):
    requests: DataFrame
    targets: DataFrame
    tasks: int
    scratch: Scratch

    def withdrawn_rows(self) -> Bitmap:
        return Bitmap.collected(self._in_tasks(withdrawn_of, self.targets, "row long"), F.col("row"))

    def _slots(self) -> CancellationRecords | None:
        slots = self.scratch.kept(self._in_tasks(slots_of, self.targets, from_arrow_schema(SLOTS)))
        # Each range of requests is numbered by one task, and becomes one file of the records' put.
        ranged = slots.withColumn("range", F.floor(F.col("request_min") / TASK_ROWS))
        if not (counts := ranged.groupBy("range").count().toArrow().sort_by("range")):
            return None
        ranges, sizes = counts["range"].to_numpy(), counts["count"].to_numpy()
        file = search(ranges, F.col("range"))
        in_file = F.row_number().over(Window.partitionBy("range").orderBy(*_RECORD_ORDER)) - 1
        numbered = ranged.withColumn("number", number_at(np.cumsum(sizes) - sizes, file) + in_file)
        has_own = not slots.where("NOT is_stored").isEmpty()
        withdrawn = (
            Bitmap.collected(numbered.where("NOT is_stored"), F.col("number")) if has_own else Bitmap()
        )
        ordered = numbered.repartitionById(len(ranges), file).sortWithinPartitions("number")
        return CancellationRecords(ordered, withdrawn)

    def _outcome(self, store: StoreTables) -> CancelOutcome:
        delivered = delivered_since(store, self.snapshot).toDF("delivered")
        is_delivered = (F.col("source_offset") == F.col("delivered")) & (F.col("kind") == "timer")
        targets = self.targets.join(delivered, is_delivered, "left_anti")
        parts = self._in_tasks(pickled_outcome, targets, "outcome binary").collect()
        return sum((pickle.loads(part.outcome) for part in parts), CancelOutcome())  # trusted: from our tasks

    def _in_tasks(
        self, function: Callable[[pa.Table, pa.Table], pa.Table], targets: DataFrame, schema: StructType | str
    ) -> DataFrame:
        rows = self.requests.unionByName(targets, allowMissingColumns=True)
        return rows.repartition(self.tasks, "name").mapInArrow(partial(in_task, function), schema)


def cancellations_of_names(snapshot: Snapshot, names: list[str]) -> Cancellations:
    """Look up the pending messages with these `TOPIC+UNIQUE_KEY` names."""
    columns = [names, [None] * len(names), [True] * len(names), range(len(names))]
    requests = pa.table(dict(zip(REQUESTS.names, columns, strict=True)), REQUESTS)
    return _FewCancellations(snapshot, requests, _stored_targets(snapshot, requests))


def cancellations_of_input(
    snapshot: Snapshot, counted: CountedInput, scratch: Scratch, *, is_resumed: bool
) -> Cancellations:
    """Read the requests of a put's input, and look up their messages in that input and in the store.

    Args:
        is_resumed: Whether some rows are already appended. Messages of other puts were then dealt with before.
    """
    source, rows = counted.source, counted.numbered_rows()
    name, by_key = cancelled_name(source), cancels_by_key(source)
    recalled_ms = F.col("properties")[RECALLED_DUE_MS] if "properties" in source.columns else F.lit(None)
    slot = F.when(by_key, recalled_ms.try_cast("long")).otherwise(F.col("due_at_ms"))
    requested = rows.where(name.isNotNull()).select(name, slot, by_key, "row").toDF(*REQUESTS.names)
    own = rows.where(name.isNull() & F.col("parked_topic").isNotNull() & ~F.col("is_half")).select(
        message_name("topic", "transaction_key").alias("name"),
        F.when(F.col("parked_topic") == SCHEDULE_TOPIC, "schedule").otherwise("timer").alias("kind"),
        F.col("due_at_ms").alias("due_ms"),
        F.lit(None).cast("long").alias("source_offset"),
        "row",
    )
    count = rows_with(Notice.CANCELS, counted.splits)
    if count > FEW_REQUESTS and not counted.given.unique.are_sends:  # an inbox bounds its own batches
        staged = scratch.kept(requested)
        named = own.join(staged.select("name"), "name", "left_semi")
        if not is_resumed:
            named = named.unionByName(join_pending(snapshot, staged, scratch).withColumn("row", F.lit(-1)))
        named = scratch.kept(named)
        return _ManyCancellations(snapshot, staged, named, -(-(count + named.count()) // TASK_ROWS), scratch)
    requests = requested.toArrow().cast(REQUESTS)
    names = F.broadcast(_names(rows.sparkSession, requests))
    targets = own.join(names, "name", "left_semi").toArrow().cast(TARGETS)
    if not is_resumed:
        targets = pa.concat_tables([_stored_targets(snapshot, requests), targets])
    return _FewCancellations(snapshot, requests, targets)


def _stored_targets(snapshot: Snapshot, requests: pa.Table) -> pa.Table:
    pending = pending_named(snapshot, _names(snapshot.store.spark, requests))
    return pending.append_column("row", pa.repeat(-1, pending.num_rows)).cast(TARGETS)


def _names(spark: SparkSession, requests: pa.Table) -> DataFrame:
    return spark.createDataFrame(pa.table({"name": requests["name"].unique()}))


def _describe(requests: RequestSample) -> str:
    names = [name.partition("+") for name in requests.names]
    more = f" and {requests.count - len(names):,} more" if requests.count > len(names) else ""
    return (
        ", ".join(f"{key!r} in topic {topic}" if plus else repr(topic) for topic, plus, key in names) + more
    )
