"""Match requests to cancel with pending messages, and report what they achieved.

A request that gives only a topic and unique key is carried out by one RocketMQ cancellation record in the timer slot of
each matching message. Delivery, retention, views and exports therefore deal only with the records that a broker knows.
The records are appended before the put's own rows, so a put that has stored a request has also carried it out.

A request spares later messages. The record for a stored message therefore has the log end offset as its bound. A message
in the same put has no offset yet, so it is withdrawn instead: the message and its record are stored one millisecond off
their slot, where no live message can be. The request's own row is withdrawn too.

The driver holds about 100 bytes per request and per matching message.
"""

import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.delay.cancellable import delivered_since, message_name, pending_named
from commitlake.pipelines.messaging.produce.counted_input import CountedInput
from commitlake.pipelines.messaging.produce.divert import cancelled_name, cancels_by_key
from commitlake.pipelines.storage.log.offset_columns import input_row
from commitlake.pipelines.storage.rocketmq.cancel_bounds import BOUND_PREFIX
from commitlake.pipelines.storage.rocketmq.limits import RECALLED_DUE_MS
from commitlake.pipelines.storage.rocketmq.names import SCHEDULE_TOPIC
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot

# `slot` is the due time that a request names. If it is `by_key`, only a recall has one, which is not rounded yet.
# `request` is its row number in the input.
REQUESTS = pa.schema({"name": pa.string(), "slot": pa.int64(), "by_key": pa.bool_(), "request": pa.int64()})
# `row` is the input row number of a message in the same put, which has no `source_offset` yet. It is -1 otherwise.
TARGETS = pa.schema(
    {
        "name": pa.string(),
        "kind": pa.string(),
        "due_ms": pa.int64(),
        "source_offset": pa.int64(),
        "row": pa.int64(),
    }
)
_NAMED = 5
WIDEST_SLOT_MS = 1_000


@dataclass(frozen=True)
class CancellationRecords:
    """The input rows of a put that carries out requests by key, and the numbers of those for withdrawn messages."""

    rows: DataFrame
    withdrawn: Sequence[int]


@dataclass(frozen=True)
class Cancellations:
    """Requests to cancel, and the messages with their names that were pending in `snapshot` or are in the same put."""

    snapshot: Snapshot
    requests: pa.Table
    targets: pa.Table

    def records(self, spark: SparkSession) -> CancellationRecords | None:
        """Return the records that carry out the requests without a time; None if none is needed."""
        matches = self._by_key()
        matches = matches.append_column("is_stored", pc.less(matches["row"], 0))
        slots = matches.group_by(["name", "due_ms", "is_stored"], use_threads=False).aggregate(
            [("request", "min")]
        )
        if not slots.num_rows:
            return None
        slots = slots.sort_by([(name, "ascending") for name in ("request_min", "due_ms", "is_stored")])
        bound, put_id = read_log_offsets(self.snapshot).next_offset, uuid.uuid4().hex[:16]
        # Erasure treats records that share a unique key as one message.
        keys = [
            f"{BOUND_PREFIX}{bound}-{put_id}{number}" if is_stored else None
            for number, is_stored in enumerate(slots["is_stored"].to_pylist())
        ]
        topic = F.substring_index("name", "+", 1)
        rows = (
            spark.createDataFrame(
                slots.append_column("unique_key", pa.array(keys, pa.string())).combine_chunks()
            )
            .coalesce(1)
            .select(
                topic.alias("topic"),
                F.substr("name", F.length(topic) + 2).alias("cancel_unique_key"),
                F.col("due_ms").alias("deliver_at_ms"),
                "unique_key",
            )
        )
        return CancellationRecords(rows, [number for number, key in enumerate(keys) if key is None])

    def withdrawn_rows(self) -> list[int]:
        """Return the input rows that are requests by key, or messages that such a request cancels, in ascending order."""
        messages = self._by_key().filter(pc.field("row") >= 0)["row"]
        return sorted(
            {*messages.to_pylist(), *self.requests.filter(pc.field("by_key"))["request"].to_pylist()}
        )

    def report(
        self, context: JobContext, explain: Callable[[list[str]], str] | None = None
    ) -> tuple[int, int]:
        """Warn about requests without effect. Call it once the cancellations are in the log.

        Returns the number of cancelled messages and the number of requests that cancelled none.

        Args:
            explain: Says what has become of the messages with some names, which were no longer pending.
        """
        matches = match(self.requests, self.targets)
        if len(stored := matches["source_offset"].drop_null()):
            lost_race = delivered_since(context.store, self.snapshot, stored).combine_chunks()
            matches = matches.filter(pc.invert(pc.is_in(matches["source_offset"], lost_race)))
        missed = self.requests.filter(
            pc.invert(pc.is_in(self.requests["request"], matches["request"].unique()))
        )
        delayed = self.targets.filter(pc.field("kind") == "schedule")["name"].unique()
        for_levels = self.requests.filter(pc.is_in(self.requests["name"], delayed))
        if for_levels.num_rows:
            context.warn(
                f"Messages that wait by delay level cannot be cancelled and will be delivered: {_describe(for_levels)}. "
                "Only those with delay_ms or deliver_at_ms can."
            )
        others = missed.filter(pc.invert(pc.is_in(missed["name"], delayed)))
        if others.num_rows and explain is not None:
            states = explain(others["name"][:_NAMED].to_pylist())
            context.warn(f"{plural(others.num_rows, 'cancellation')} matched no pending message. {states}")
        elif others.num_rows:
            is_timed = not pc.all(others["by_key"]).as_py()
            context.warn(
                f"{plural(others.num_rows, 'cancellation')} matched no pending message: {_describe(others)}. It is "
                "unknown, delivered or already cancelled"
                + (
                    ", or due at another time; give only topic and cancel_unique_key to match any time."
                    if is_timed
                    else "."
                )
                + " The view message_states shows what has become of each message."
            )
        return matches.group_by(["source_offset", "row"]).aggregate([]).num_rows, missed.num_rows

    def _by_key(self) -> pa.Table:
        return match(self.requests, self.targets).filter(pc.field("by_key"))


def match(requests: pa.Table, targets: pa.Table) -> pa.Table:
    """Pair each request with the timed messages that it cancels: those in its slot, or by key, those before it."""
    slot, due_ms, is_earlier = pc.field("slot"), pc.field("due_ms"), pc.field("row") < pc.field("request")
    # The precision may have changed since the message's due time was rounded up.
    is_named = slot.is_null() | ((slot <= due_ms) & (due_ms - WIDEST_SLOT_MS < slot))
    applies = pc.if_else(pc.field("by_key"), is_earlier & is_named, slot == due_ms)
    timers = targets.filter(pc.field("kind") == "timer")
    return requests.join(timers, "name", join_type="inner", use_threads=False).filter(applies)


def cancellations_of_names(snapshot: Snapshot, names: list[str]) -> Cancellations:
    """Look up the pending messages with these `TOPIC+UNIQUE_KEY` names."""
    columns = [names, [None] * len(names), [True] * len(names), range(len(names))]
    requests = pa.table(dict(zip(REQUESTS.names, columns, strict=True)), REQUESTS)
    return Cancellations(snapshot, requests, _stored_targets(snapshot, requests))


def cancellations_of_input(snapshot: Snapshot, counted: CountedInput, *, is_resumed: bool) -> Cancellations:
    """Collect the requests of a put's input, and look up their messages in that input and in the store.

    Args:
        is_resumed: Whether some rows are already appended. Messages of other puts were then dealt with before.
    """
    source = counted.source
    rows = (
        counted.given.messages().withColumn("row", input_row(counted.splits)).where(F.col("reason").isNull())
    )
    name, by_key = cancelled_name(source), cancels_by_key(source)
    recalled_ms = F.col("properties")[RECALLED_DUE_MS] if "properties" in source.columns else F.lit(None)
    slot = F.when(by_key, recalled_ms.try_cast("long")).otherwise(F.col("due_at_ms"))
    requested = rows.where(name.isNotNull()).select(name, slot, by_key, "row")
    requests = requested.toDF(*REQUESTS.names).toArrow().cast(REQUESTS).sort_by("request")
    own = rows.where(name.isNull() & F.col("parked_topic").isNotNull() & ~F.col("is_half")).select(
        message_name("topic", "transaction_key").alias("name"),
        F.when(F.col("parked_topic") == SCHEDULE_TOPIC, "schedule").otherwise("timer").alias("kind"),
        F.col("due_at_ms").alias("due_ms"),
        F.lit(None).cast("long").alias("source_offset"),
        "row",
    )
    names = F.broadcast(_names(rows.sparkSession, requests))
    targets = own.join(names, "name", "left_semi").toArrow().cast(TARGETS)
    if not is_resumed:
        targets = pa.concat_tables([_stored_targets(snapshot, requests), targets])
    return Cancellations(snapshot, requests, targets)


def _stored_targets(snapshot: Snapshot, requests: pa.Table) -> pa.Table:
    pending = pending_named(snapshot, _names(snapshot.store.spark, requests))
    return pending.append_column("row", pa.repeat(-1, pending.num_rows)).cast(TARGETS)


def _names(spark: SparkSession, requests: pa.Table) -> DataFrame:
    return spark.createDataFrame(pa.table({"name": requests["name"].unique()}))


def _describe(requests: pa.Table) -> str:
    names = [name.partition("+") for name in requests["name"][:_NAMED].to_pylist()]
    more = f" and {requests.num_rows - _NAMED:,} more" if requests.num_rows > _NAMED else ""
    return (
        ", ".join(f"{key!r} in topic {topic}" if plus else repr(topic) for topic, plus, key in names) + more
    )
