"""Match requests to cancel with messages, and report what they achieved.

A request that gives only a topic and unique key is carried out on a pending timer by RocketMQ's cancellation record in the
timer's slot, and on any other stored message by a cancellation of `storage/log/cancelled.py`. In a unique topic it also
appends a hold: a request whose own unique key is the key that it cancels, so that the key index finds it. These records
precede the put's own rows, so a put that has stored a request has also carried it out.

A request spares later messages. The record for a timer therefore has the log end offset as its bound. An earlier message
in the same put is withdrawn instead (`withdrawals.py`).

For a few requests, the driver holds about 100 bytes per request and per matching message. Many requests are staged and
joined on the executors, which return only a bitmap of the withdrawn rows.
"""

import pickle
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.pandas.types import from_arrow_schema
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.runtime.bitmap import Bitmap
from commitlake.pipelines.engine.runtime.row_functions import RowFunction, with_values
from commitlake.pipelines.engine.spark_internals.catalyst import search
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
    in_task,
    match,
    pickled_outcome,
    slots_of,
    withdrawn_of,
)
from commitlake.pipelines.messaging.produce.counted_input import CountedInput
from commitlake.pipelines.messaging.produce.divert import cancelled_name, cancels_by_key
from commitlake.pipelines.messaging.produce.named_states import named_states
from commitlake.pipelines.messaging.produce.notices import Notice, rows_with
from commitlake.pipelines.messaging.unique.keys import topic_and_key
from commitlake.pipelines.storage.log.cancelled import cancel_messages
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.metadata.unique_windows import unique_windows
from commitlake.pipelines.storage.rocketmq.cancel_bounds import BOUND_PREFIX
from commitlake.pipelines.storage.rocketmq.limits import LONGEST, RECALLED_DUE_MS
from commitlake.pipelines.storage.rocketmq.names import TIMER_TOPIC
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.scratch import Scratch
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.views.states import State

# Up to this many requests of an input are matched on the driver, which needs fewer Spark jobs and no files.
FEW_REQUESTS = 20_000
# About this many requests and messages are in the memory of one task.
TASK_ROWS = 100_000


@dataclass(frozen=True)
class Cancellations(ABC):
    """Requests to cancel, and the messages with their names: those in the same put, and the timers of `snapshot`."""

    snapshot: Snapshot
    scratch: Scratch

    def records(self) -> pa.Table | DataFrame | None:
        """Return the input rows of a put that cancels the stored timers and holds the keys; None if none is needed."""
        if (slots := self._slots()) is None:
            return None
        prefix = f"{BOUND_PREFIX}{read_log_offsets(self.snapshot).next_offset}-{uuid.uuid4().hex[:16]}"
        if isinstance(slots, DataFrame):
            return _record_rows(slots.withColumn("prefix", F.lit(prefix)))
        return RowFunction.of(_record_rows).evaluate(
            self.snapshot.store.spark, with_values(slots, prefix=prefix)
        )

    def cancel_others(self, context: JobContext, start_offset: int) -> tuple[Cancellations, int | None]:
        """Cancel the messages before an offset that `records` has not, in every group. Call it once those are appended.

        Returns the cancellations with these messages as further targets, and the result of `cancel_messages`.
        """
        if (names := self._names_by_key()) is None:
            return self, None
        states = named_states(self.scratch, names, start_offset, read_log_offsets(self.snapshot).next_offset)
        described = F.concat_ws(
            " ", "state", F.concat(F.lit("in group "), "group"), F.concat(F.lit("("), "detail", F.lit(")"))
        )
        found = states.select(
            "name",
            F.lit(None).cast("long").alias("due_ms"),
            F.col("physical_offset").alias("source_offset"),
            F.lit(-1).alias("row"),
            F.when(~F.col("is_open"), described).alias("state"),
        )
        targets = cancellation_targets(self.snapshot, states, F.lit(True))
        return self._with_stored(found), cancel_messages(context, targets)

    def report(self, context: JobContext) -> CancelOutcome:
        """Warn about requests without effect, and return the outcome. Call it once the cancellations are in the log."""
        outcome = self._outcome(context.store)
        if outcome.missed:
            sentences = " ".join(sentence for _, sentence in outcome.first_missed)
            context.warn(
                f"{plural(outcome.missed, 'cancellation')} matched no pending message. {sentences} The view "
                "message_states has the state of every message."
            )
        return outcome

    @abstractmethod
    def withdrawn_rows(self) -> Bitmap:
        """Return the messages of the input that a request by key cancels."""

    @abstractmethod
    def _slots(self) -> pa.Table | DataFrame | None:
        """Return the rows of `slots_of`, or None if there is none."""

    @abstractmethod
    def _names_by_key(self) -> pa.Table | DataFrame | None:
        """Return the requests that name no time, or None if there is none."""

    @abstractmethod
    def _with_stored(self, targets: DataFrame) -> Cancellations:
        """Add TARGETS."""

    @abstractmethod
    def _outcome(self, store: StoreTables) -> CancelOutcome:
        """A timer that was delivered after `snapshot` has won the race against the record in its slot."""


@dataclass(frozen=True)
class _FewCancellations(Cancellations):
    requests: pa.Table
    targets: pa.Table

    def withdrawn_rows(self) -> Bitmap:
        return Bitmap.of(withdrawn_of(self.requests, self.targets)["row"])

    def _slots(self) -> pa.Table | None:
        return slots_of(self.requests, self.targets) or None

    def _names_by_key(self) -> pa.Table | None:
        return self.requests.filter(pc.field("by_key") & pc.field("slot").is_null()) or None

    def _with_stored(self, targets: DataFrame) -> Cancellations:
        return replace(self, targets=pa.concat_tables([self.targets, targets.toArrow().cast(TARGETS)]))

    def _outcome(self, store: StoreTables) -> CancelOutcome:
        targets, is_timer = self.targets, pc.field("due_ms").is_valid()
        if len(stored := match(self.requests, targets).filter(is_timer)["source_offset"].drop_null()):
            is_wanted = search(np.sort(stored.to_numpy()), F.col("source_offset")) >= 0
            delivered = delivered_since(store, self.snapshot).where(is_wanted).toArrow()["source_offset"]
            targets = targets.filter(~(is_timer & pc.field("source_offset").isin(delivered.combine_chunks())))
        return CancelOutcome.of(self.requests, targets)


@dataclass(frozen=True)
class _ManyCancellations(Cancellations):
    requests: DataFrame
    targets: DataFrame
    tasks: int

    def withdrawn_rows(self) -> Bitmap:
        own = self.targets.where("row >= 0")
        return (
            Bitmap()
            if own.isEmpty()
            else Bitmap.collected(self._in_tasks(withdrawn_of, own, "row long"), F.col("row"))
        )

    def _slots(self) -> DataFrame | None:
        slots = self.scratch.kept(self._in_tasks(slots_of, self.targets, from_arrow_schema(SLOTS)))
        return None if slots.isEmpty() else slots

    def _names_by_key(self) -> DataFrame | None:
        requests = self.requests.where("by_key AND slot IS NULL")
        return None if requests.isEmpty() else requests

    def _with_stored(self, targets: DataFrame) -> Cancellations:
        return replace(self, targets=self.targets.unionByName(targets))

    def _outcome(self, store: StoreTables) -> CancelOutcome:
        delivered = delivered_since(store, self.snapshot).toDF("delivered")
        is_delivered = (F.col("source_offset") == F.col("delivered")) & F.col("due_ms").isNotNull()
        targets = self.targets.join(delivered, is_delivered, "left_anti")
        parts = self._in_tasks(pickled_outcome, targets, "outcome binary").collect()
        return sum((pickle.loads(part.outcome) for part in parts), CancelOutcome())  # trusted: from our tasks

    def _in_tasks(
        self, function: Callable[[pa.Table, pa.Table], pa.Table], targets: DataFrame, schema: StructType | str
    ) -> DataFrame:
        rows = self.requests.unionByName(targets, allowMissingColumns=True)
        return rows.repartition(self.tasks, "name").mapInArrow(partial(in_task, function), schema)


def cancellation_targets(snapshot: Snapshot, states: DataFrame, in_every_group: Column) -> DataFrame:
    """Turn rows of STATE_FACTS into the argument of `cancel_messages`.

    It has all of a message's records, because a broker's share no origin.
    """
    group = F.when(~in_every_group, F.col("group"))
    # Retention would delete a settled message of a unique topic, and so free its key.
    may_settle = group.isNull() & ~F.col("topic").isin(*unique_windows(read_topics(snapshot)))
    settled = F.when((F.col("state") != State.SCHEDULED.value) | may_settle, F.col("parked_offset"))
    return (
        states.where("is_open")
        .select(F.inline("records"), group.alias("group"), settled.alias("settled"))
        .selectExpr("source_offset", "origin_offset", "`group`", "source_offset <=> settled AS is_parked")
    )


def _record_rows(slots: DataFrame) -> DataFrame:
    """Turn SLOTS, with the `prefix` of the records' unique keys, into the rows of a put."""
    topic, key = topic_and_key(F.col("name"))
    is_hold = F.col("due_ms").isNull()
    # Erasure treats records that share a unique key as one message.
    own_key = F.concat_ws("-", "prefix", F.col("request_min").cast("string"), F.col("due_ms").cast("string"))
    return slots.select(
        topic.alias("topic"),
        key.alias("cancel_unique_key"),
        F.lit("").alias("body"),
        F.col("due_ms").alias("deliver_at_ms"),
        # A hold has its key twice. If that might not fit a record, it holds nothing.
        F.when(is_hold & (F.octet_length(key) < LONGEST // 4), key).otherwise(own_key).alias("unique_key"),
        F.col("held_ms_max").alias("born_timestamp"),
    )


def cancellations_of_keys(
    snapshot: Snapshot, topic: str, keys: Sequence[str], now_ms: int, scratch: Scratch
) -> Cancellations:
    """Look up the pending timers of a topic that have these unique keys."""
    held_ms = now_ms if topic in unique_windows(read_topics(snapshot)) else None
    rows = [
        {"name": f"{topic}+{key}", "by_key": True, "request": number, "held_ms": held_ms}
        for number, key in enumerate(keys)
    ]
    requests = pa.Table.from_pylist(rows, REQUESTS)
    return _FewCancellations(snapshot, scratch, requests, _stored_timers(snapshot, requests))


def cancellations_of_input(
    snapshot: Snapshot, counted: CountedInput, scratch: Scratch, *, is_resumed: bool
) -> Cancellations:
    """Read the requests of a put's input, and look up their messages in that input and their timers in the store.

    Args:
        is_resumed: Whether some rows are already appended. Messages of other puts were then dealt with before.
    """
    source, rows, are_sends = counted.source, counted.numbered_rows(), counted.given.unique.are_sends
    name, by_key, now_ms = cancelled_name(source), cancels_by_key(source), F.col("now_ms")
    recalled_ms = F.col("properties")[RECALLED_DUE_MS] if "properties" in source.columns else F.lit(None)
    slot = F.when(by_key, recalled_ms.try_cast("long")).otherwise(F.col("due_at_ms"))
    sent_ms = (
        F.least("born_timestamp", now_ms) if are_sends and "born_timestamp" in source.columns else now_ms
    )
    holds = by_key & slot.isNull() & F.col("topic").isin(*unique_windows(read_topics(snapshot)))
    requested = rows.where(name.isNotNull()).select(name, slot, by_key, "row", F.when(holds, sent_ms))
    requested = requested.toDF(*REQUESTS.names)
    own = rows.where(name.isNull()).select(
        message_name("topic", "transaction_key").alias("name"),
        F.when(F.col("parked_topic") == TIMER_TOPIC, F.col("due_at_ms")).alias("due_ms"),
        F.lit(None).cast("long").alias("source_offset"),
        "row",
        F.lit(None).cast("string").alias("state"),
    )
    count = rows_with(Notice.CANCELS, counted.splits)
    if count > FEW_REQUESTS and not are_sends:  # an inbox bounds its own batches
        staged = scratch.kept(requested)
        named = own.join(staged.select("name"), "name", "left_semi")
        if not is_resumed:
            timers = join_pending(snapshot, staged, scratch).withColumn("row", F.lit(-1))
            named = named.unionByName(timers, allowMissingColumns=True)
        named = scratch.kept(named)
        return _ManyCancellations(snapshot, scratch, staged, named, -(-(count + named.count()) // TASK_ROWS))
    requests = requested.toArrow().cast(REQUESTS)
    targets = [TARGETS.empty_table() if is_resumed else _stored_timers(snapshot, requests)]
    if counted.good_rows > count:
        names = F.broadcast(_names(rows.sparkSession, requests))
        targets.append(own.join(names, "name", "left_semi").toArrow().cast(TARGETS))
    return _FewCancellations(snapshot, scratch, requests, pa.concat_tables(targets))


def _stored_timers(snapshot: Snapshot, requests: pa.Table) -> pa.Table:
    pending = pending_named(snapshot, _names(snapshot.store.spark, requests))
    return with_values(pending, row=-1, state=pa.nulls(pending.num_rows)).cast(TARGETS)


def _names(spark: SparkSession, requests: pa.Table) -> DataFrame:
    return spark.createDataFrame(pa.table({"name": requests["name"].unique()}))
