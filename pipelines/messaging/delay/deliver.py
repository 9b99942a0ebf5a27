"""Plan the exactly-once delivery of due delayed and timed messages to their target topics.

Due messages come from `parked`, an index of scheduled messages by due time, and from log rows that are not indexed yet. A
message is skipped if a later log row names it as its source, or if a broker delivered it before the import. See
docs/rocketmq/delay-retry-transaction.md 1.3 to 1.5, 2.3 and 2.4.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TypedDict

import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.row_functions import RowFunction, with_values
from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.messaging.delay.level_lists import levels_of, rest_of
from commitlake.pipelines.messaging.delay.settled import (
    Extent,
    cancellations_in,
    delivery_columns,
    few_with_settled_flag,
    is_cancellation,
    with_settled_flag,
)
from commitlake.pipelines.storage.log.backlog import FEW_COPIES, Backlog, Selection, StagedRows
from commitlake.pipelines.storage.log.claims import (
    SETTLE,
    at_offsets,
    in_spans,
    unclaimed_of_many,
)
from commitlake.pipelines.storage.log.copies import CopyPlan, copies_of, plan_copies
from commitlake.pipelines.storage.log.park import (
    LEVEL_LIST,
    clamped_level,
    delayed_properties,
    few_parked_rows,
    level_delay_ms,
    may_be_parked,
    parked_messages,
    parked_rows,
    target_queue,
)
from commitlake.pipelines.storage.rocketmq.imported import (
    IMPORT_PREFIX,
    ImportWatermark,
    has_imports,
    is_imported,
)
from commitlake.pipelines.storage.rocketmq.names import (
    RETRY_PREFIX,
    REVIVE_PREFIX,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.rocketmq.properties import LONGEST, NAME_END, property_value, without
from commitlake.pipelines.storage.rocketmq.record import property_pair
from commitlake.pipelines.storage.rocketmq.times import FARTHEST_MS, clamp_time
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.progress import ClockProgress, seen_by, seen_write
from commitlake.pipelines.storage.store.row_filter import RowFilter, between, equal_to, starts_with
from commitlake.pipelines.storage.store.scratch import in_bulk
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CLAIMS, COMMITLOG, FLOORS, PARKED

# The job's row in `progress`: up to `append_seq`, every message due by `clock_ms` is settled.
FOLLOWER = "deliver"

# Values of `purpose`: delivery to the target topic, or a move to the next level of a level list.
DELIVER, HOP = "deliver", "hop"
WAITING_KINDS = ("schedule", "timer")
# The earliest pending rows that the driver reads when searching for the next due time.
NEXT_DUE_PAGE = 1_000
# The maximum size of the properties TIMER_ENQUEUE_MS and TIMER_DEQUEUE_MS together.
TIMER_STAMP_BYTES = 76


class DeliveryStep(TypedDict):
    delivered: int
    hops: int
    skipped: int
    too_large: tuple[tuple[int, int], ...]
    more: Backlog[DueBacklog] | None
    held_due_ms: int | None


_NOTHING = DeliveryStep(delivered=0, hops=0, skipped=0, too_large=(), more=None, held_due_ms=None)


def plan_deliver(
    snapshot: Snapshot,
    now_ms: int,
    run_id: str,
    backlog: Backlog[DueBacklog] | None = None,
    limit: int | None = None,
    known: ClockProgress | None = None,
    timers_until_ms: int | None = None,
) -> Plan[DeliveryStep]:
    """Plan one commit that appends due messages to their target topics, earliest first. See `commit_copies`.

    Args:
        backlog: What the run's previous plan has left.
        limit: About how many messages an append takes, if not the default.
        known: A later checkpoint than the stored one.
        timers_until_ms: Hold back the timers that are due after this time. Delay levels and retries are delivered
            regardless.

    Returns:
        A plan whose result has `delivered` (excluding POP checkpoints and acknowledgements), `hops` (messages that began
        the next stage of a multi-level delay), `skipped` (such as cancelled timers), `too_large` (oversized messages,
        left out so that they do not block others), `more` (the backlog, or None when done) and `held_due_ms` (the due
        time of the earliest timer that was held back).
    """
    if backlog is not None:
        return _plan_of(snapshot, backlog.selection.due, *backlog.plan_next(snapshot, now_ms, run_id))
    known = known or seen_by(snapshot, FOLLOWER)
    if not _may_be_due(snapshot, now_ms, known):
        return Plan((), _NOTHING)
    due = DueRange(now_ms, known, snapshot.transaction_version(COMMITLOG))
    few = limit or FEW_COPIES
    found = _due_on_driver(snapshot, now_ms, known) if timers_until_ms is None else None
    if found is None or found.num_rows > few:
        candidates = due_messages(snapshot, now_ms, known)
        if timers_until_ms is not None:
            held = candidates.where(_is_timer_from(timers_until_ms + 1)).agg(F.min("due_ms"))
            due = replace(due, held_due_ms=held.toArrow()[0][0].as_py())
            candidates = due.without_held(candidates)
        # About 60 bytes per row. The extra row shows whether there are more than a few.
        found = candidates.orderBy(*_due_order()).limit(few + 1).toArrow()
        if found.num_rows > few:
            return Plan((), {**_NOTHING, "more": Backlog(DueBacklog.of(snapshot, due, candidates), limit)})
    if not found.num_rows:
        # An idle run does not update progress, because that would not make the next run cheaper.
        return Plan((), {**_NOTHING, "held_due_ms": due.held_due_ms})
    return _plan_of(snapshot, due, _plan_few(snapshot, due, found, run_id), None)


def _plan_few(snapshot: Snapshot, due: DueRange, found: pa.Table, run_id: str) -> CopyPlan:
    # Earlier runs read no timer due after their clock, so `found` then contains its timer slots completely.
    is_whole = found.column("due_ms")[0].as_py() > due.since.clock_ms
    chosen, left = with_values(_delivery_order(found), now_ms=due.now_ms), None
    if _only_claims_settle(snapshot, found, is_whole):
        chosen = unclaimed_of_many(snapshot, chosen, SETTLE)
    else:
        left = _in_delivery_order(few_with_settled_flag(snapshot, found, is_whole))
        left = left.withColumn("now_ms", F.lit(due.now_ms).cast("long"))
    settings = snapshot.store.settings

    def plan(levels_ms: Sequence[int] | None) -> CopyPlan:
        copy = RowFunction.of(_delivered_now, levels_ms, settings["timerPrecisionMs"])
        return plan_copies(snapshot, chosen, copy, due.now_ms, run_id, left, leaves_out_too_large=True)

    # Level lists are rare, and their expressions generate more code than the JVM compiles, so the first plan omits them.
    planned = plan(None)
    return plan(settings.delay_levels_ms) if HOP in planned.rows_by_purpose or planned.too_large else planned


def _delivered_now(rows: DataFrame, levels_ms: Sequence[int] | None, precision_ms: int) -> DataFrame:
    return delivered_copies(rows, F.col("now_ms"), levels_ms, precision_ms)


def _plan_of(
    snapshot: Snapshot, due: DueRange, planned: CopyPlan, more: Backlog[DueBacklog] | None
) -> Plan[DeliveryStep]:
    by_purpose, log_offsets = planned.rows_by_purpose, read_log_offsets(snapshot)
    pop_bookkeeping = sum(
        next_offset - log_offsets.next_of(topic, queue_id)
        for (topic, queue_id), next_offset in planned.log_offsets.next_queue_offsets.items()
        if topic.startswith(REVIVE_PREFIX)
    )
    seen = ClockProgress(due.last_append, settled_ms(due.now_ms, due.held_due_ms))
    return Plan(
        planned.writes,
        {
            "delivered": by_purpose.get(DELIVER, 0) - pop_bookkeeping,
            "hops": by_purpose.get(HOP, 0),
            "skipped": planned.passed_over + len(planned.too_large),
            "too_large": planned.too_large,
            "more": more,
            "held_due_ms": due.held_due_ms,
        },
        afterwards=partial(seen_write, job=FOLLOWER, seen=seen) if more is None else None,
    )


@dataclass(frozen=True)
class DueRange:
    """The messages that a run delivers. It leaves those that fall due or arrive after its start to the next run.

    Attributes:
        since: The checkpoint of the previous run.
        last_append: The log's transaction version at the start.
        held_due_ms: The timers from this due time on are held back.
    """

    now_ms: int
    since: ClockProgress
    last_append: int
    held_due_ms: int | None = None

    def without_held(self, rows: DataFrame) -> DataFrame:
        return rows if self.held_due_ms is None else rows.where(~_is_timer_from(self.held_due_ms))


def _is_timer_from(due_ms: int) -> Column:
    return (F.col("kind") == "timer") & (F.col("due_ms") >= due_ms)


@dataclass(frozen=True)
class DueBacklog(Selection):
    """More due messages than the driver takes.

    Attributes:
        levels_ms: See `delivered_copies`.
    """

    due: DueRange
    extent: Extent
    levels_ms: Sequence[int] | None
    precision_ms: int

    @classmethod
    def of(cls, snapshot: Snapshot, due: DueRange, candidates: DataFrame) -> DueBacklog:
        extent, settings = Extent.of_many(candidates), snapshot.store.settings
        delayed = at_offsets(extent.spans) & equal_to(topic=SCHEDULE_TOPIC) & extent.due_times
        has_lists = not snapshot.read(COMMITLOG, delayed).where(_has_level_list()).isEmpty()
        return cls(due, extent, settings.delay_levels_ms if has_lists else None, settings["timerPrecisionMs"])

    def choose(self, snapshot: Snapshot) -> DataFrame:
        candidates = self.due.without_held(due_messages(snapshot, self.due.now_ms, self.due.since))
        first = candidates.where(in_spans("source_offset", self.extent.spans))
        return _in_delivery_order(with_settled_flag(snapshot, first, self.extent))

    def copy(self, rows: DataFrame) -> DataFrame:
        return delivered_copies(rows, self.due.now_ms, self.levels_ms, self.precision_ms)

    def is_overtaken(self, snapshot: Snapshot, staged: StagedRows) -> bool:
        """A cancellation since the staging may also have hit one of the timers."""
        if super().is_overtaken(snapshot, staged):
            return True
        new = staged.later & self.extent.due_times
        if not snapshot.may_have(COMMITLOG, new):
            return False
        cancels = parked_messages(snapshot.read(COMMITLOG, new)).where(is_cancellation())
        if cancels.isEmpty():
            return False
        timers = parked_rows(snapshot, in_spans("physical_offset", staged.spans), self.extent.due_times)
        named = cancels.select(*delivery_columns()).select("due_ms", F.col("cancels").alias("named"))
        hit = timers.select(*delivery_columns()).join(named, ["due_ms", "named"], "left_semi")
        return staged.meet(hit, "source_offset")


def settled_ms(now_ms: int, held_due_ms: int | None) -> int:
    """Return the clock of a run's checkpoint. The log shows which later messages the run has delivered."""
    return now_ms if held_due_ms is None else held_due_ms - 1


def _may_be_due(snapshot: Snapshot, now_ms: int, since: ClockProgress) -> bool:
    """Return False if metadata shows that `due_messages` has no rows, which spares an idle run its query."""
    may_be_new = any(may_be_parked(snapshot, *each) for each in _newly_due(now_ms, since))
    return may_be_new or _may_be_too_far(snapshot, log_time_ms(snapshot, now_ms), since)


def _newly_due(now_ms: int, since: ClockProgress) -> list[tuple[RowFilter, int]]:
    """Describe the messages that became due, and those that arrived already due, by due time and preceding append."""
    arrived_due = between("due_ms", last=min(now_ms, since.clock_ms))
    return [(between("due_ms", since.clock_ms + 1, now_ms), -1), (arrived_due, since.append_seq)]


def _due_on_driver(snapshot: Snapshot, now_ms: int, since: ClockProgress) -> pa.Table | None:
    """Return the rows of `due_messages` in delivery order, or None if that takes a query."""
    if _may_be_too_far(snapshot, log_time_ms(snapshot, now_ms), since):
        return None
    parts = []
    for due, after_append in _newly_due(now_ms, since):
        if (parked := few_parked_rows(snapshot, due, after_append)) is None:
            return None
        parts.append(parked)
    found = RowFunction.of(_waiting).evaluate(snapshot.store.spark, pa.concat_tables(parts))
    return found.sort_by([("due_ms", "ascending"), ("source_offset", "ascending")])


def _waiting(parked: DataFrame) -> DataFrame:
    return parked.where(_waits()).select(*delivery_columns())


def due_messages(snapshot: Snapshot, now_ms: int, since: ClockProgress) -> DataFrame:
    """Return the scheduled messages that became due, or arrived already due, since the last delivery job.

    Only the job's clock counts. The log's time jumps with any append from a fast clock, so it would deliver early.

    Some may have been delivered since, so the caller must check. The columns are those of `delivery_columns`.
    """
    is_new = (F.col("due_ms") > since.clock_ms) | (F.col("append_seq") > since.append_seq)
    due = parked_rows(snapshot, is_new & _waits(), between("due_ms", last=now_ms))
    log_ms = log_time_ms(snapshot, now_ms)
    if _may_be_too_far(snapshot, log_ms, since):
        due = due.unionByName(_too_far(snapshot, log_ms, since))
    return due.select(*delivery_columns())


@per_application
def _waits() -> Column:
    return F.col("kind").isin(*WAITING_KINDS)


def log_time_ms(snapshot: Snapshot, now_ms: int) -> int:
    """Return the timestamp for new log rows: the clock, or the log's latest timestamp if that is later."""
    return max(now_ms, read_log_offsets(snapshot).last_store_timestamp)


def _may_be_too_far(snapshot: Snapshot, log_ms: int, since: ClockProgress) -> bool:
    return has_imports(snapshot) and snapshot.may_have(COMMITLOG, _newly_imported(log_ms, since))


def _too_far(snapshot: Snapshot, log_ms: int, since: ClockProgress) -> DataFrame:
    """Return newly imported delayed messages whose due time is implausibly far away, which are delivered at once."""
    return parked_messages(
        snapshot.read(COMMITLOG, _newly_imported(log_ms, since)).where(is_too_far(snapshot, log_ms))
    )


def _newly_imported(log_ms: int, since: ClockProgress) -> RowFilter:
    """Match the messages that were imported since the last delivery job and are not due yet."""
    return (
        between("append_seq", since.append_seq + 1)
        & between("due_ms", log_ms + 1)
        & starts_with("append_id", IMPORT_PREFIX)
    )


def is_too_far(snapshot: Snapshot, log_ms: int) -> Column:
    """Return whether an imported message would wait longer than its delay level allows. A broker delivers it at once.

    This happens if the broker used different delay levels. Rows that a commitlake store appended or exported keep their
    due times even if the levels change; an export has already applied this rule.

    Args:
        log_ms: The result of `log_time_ms`, because the broker's clock may have been ahead of this job's.
    """
    levels_ms = snapshot.store.settings.delay_levels_ms
    is_scheduled = (F.col("topic") == SCHEDULE_TOPIC) & (F.col("due_ms") > log_ms)
    delay = level_delay_ms(F.try_add("queue_id", F.lit(1)), levels_ms)
    is_further = F.col("due_ms") > min(log_ms, FARTHEST_MS) + delay
    is_of_a_broker = is_imported() & (F.col("physical_offset") >= ImportWatermark.EXPORT.read(snapshot))
    return is_scheduled & is_of_a_broker & is_further


def _delivery_order(chunk: pa.Table) -> pa.Table:
    """Select the columns needed to plan the delivery of due messages.

    `source_offset` locates a message in the log, and `order` is its due time. `is_settled` is true if it must be skipped
    because it has no valid target topic.
    """
    columns = {"source_offset": "source_offset", "order": "due_ms", "is_settled": "has_no_target"}
    return pa.table({name: chunk.column(column) for name, column in columns.items()})


def _in_delivery_order(flagged: DataFrame) -> DataFrame:
    """Like `_delivery_order`, for the rows of `with_settled_flag`."""
    return flagged.select("source_offset", F.col("due_ms").alias("order"), "is_settled")


def _only_claims_settle(snapshot: Snapshot, chunk: pa.Table, is_whole: bool) -> bool:
    """Return whether the checks for timer cancellations and for an imported broker's deliveries can be skipped."""
    if has_imports(snapshot) or chunk.column("cancels").null_count < chunk.num_rows:
        return False
    return is_whole or cancellations_in(snapshot, Extent.of_few(chunk)).isEmpty()


def delivered_copies(
    rows: DataFrame, now_ms: int | Column, levels_ms: Sequence[int] | None, precision_ms: int = 1_000
) -> DataFrame:
    """Build the log rows that deliver due messages, or that start the next stage of a multi-level delay.

    Args:
        rows: Log rows with `order` and `is_settled`. A row that needs no delivery (`is_settled`) or names no
            target (REAL_TOPIC, REAL_QID) gets a null `purpose`, so that it is not appended.
        levels_ms: The delay of each level, or None to mark the rows with a multi-level delay as HOP, without
            building their next stage.
    """
    properties = F.col("properties")
    target, is_deliverable, back, delivered = _delivery_expressions(precision_ms)
    returning = rows.withColumns({**target, "dequeue_ms": F.lit(now_ms)})
    if levels_ms is None:
        return copies_of(returning, delivered)
    steps = _next_levels(returning, now_ms, levels_ms)
    is_hop = F.col("hop") > 0
    level = clamped_level(F.get("left_levels", F.col("hop") - 1), levels_ms)
    rest = rest_of(F.col("left_levels"), F.col("hop"))
    hopping = delayed_properties(properties, level, rest, F.col("real_topic"), F.col("real_queue_id"))
    return copies_of(
        steps.withColumn("purpose", F.when(is_deliverable, F.when(is_hop, HOP).otherwise(DELIVER))),
        {
            "topic": F.when(is_hop, SCHEDULE_TOPIC).otherwise(F.col("real_topic")),
            "queue_id": F.when(is_hop, level - 1).otherwise(F.col("real_queue_id")),
            "properties": F.when(is_hop, hopping).otherwise(
                back.when(F.size("left_levels") > 0, without(properties, LEVEL_LIST)).otherwise(properties)
            ),
            "due_ms": F.when(is_hop, F.get("left_due_ms", F.col("hop") - 1)),
            "first_due_ms": F.when(~is_hop, _first_due_ms(F.coalesce(F.array_max("left_due_ms"), "due_ms"))),
        },
    )


def _first_due_ms(last_due_ms: Column) -> Column:
    """Return when a delivered message first fell due: not before its put, nor after this delivery. A retry keeps its own."""
    put_ms = F.when(F.col("origin_offset").isNull(), F.col("store_timestamp"))
    is_retry = (F.col("reconsume_times") > 0) & F.col("real_topic").startswith(RETRY_PREFIX)
    return F.coalesce(
        "first_due_ms", F.when(~is_retry, F.greatest(F.least(last_due_ms, "dequeue_ms"), put_ms))
    )


@per_application
def _delivery_expressions(precision_ms: int) -> tuple[dict[str, Column], Column, Column, dict[str, Column]]:
    """Build the target columns, the test for a deliverable row, a timer's properties, and a delivery's overrides."""
    properties = F.col("properties")
    topic, queue_id = target_queue(properties)
    has_target = F.col("real_topic").isNotNull() & F.col("real_queue_id").isNotNull()
    stored = clamp_time(F.col("store_timestamp"))
    enqueued = stored - F.pmod(stored, F.lit(precision_ms))
    timed = F.concat(
        without(properties, "TIMER_ENQUEUE_MS", "TIMER_DEQUEUE_MS"),
        property_pair("TIMER_ENQUEUE_MS", enqueued.cast("string")),
        property_pair("TIMER_DEQUEUE_MS", F.col("dequeue_ms").cast("string")),
    )
    # The two timestamps are informational. Omit them rather than exceed the limit, which would block exports.
    has_room = F.octet_length(properties) <= LONGEST - TIMER_STAMP_BYTES
    back = F.when((F.col("topic") == TIMER_TOPIC) & has_room, timed)
    is_deliverable = ~F.col("is_settled") & has_target
    delivered = {
        "purpose": F.when(is_deliverable, F.when(_has_level_list(), HOP).otherwise(DELIVER)),
        "topic": F.col("real_topic"),
        "queue_id": F.col("real_queue_id"),
        "properties": back.otherwise(properties),
        "due_ms": F.lit(None).cast("long"),
        "first_due_ms": _first_due_ms(F.col("due_ms")),
    }
    target = {"real_topic": topic, "real_queue_id": queue_id, "claim": F.lit(SETTLE)}
    return target, is_deliverable, back, delivered


def _has_level_list() -> Column:
    return (F.col("topic") == SCHEDULE_TOPIC) & F.col("properties").contains(f"{LEVEL_LIST}{NAME_END}")


def _next_levels(rows: DataFrame, now_ms: int | Column, levels_ms: Sequence[int]) -> DataFrame:
    """For messages that wait through several delay levels, work out which level comes next and when it ends.

    Adds `left_levels` (the remaining levels), `left_due_ms` (their due times) and `hop` (the next one to wait for).

    Each level starts at the previous level's due time, even if no job ran then, and elapsed levels are skipped. `hop` is
    1-based, and 0 if no level remains.
    """
    of_list = levels_of(property_value(F.col("properties"), LEVEL_LIST))
    left = F.coalesce(F.when(F.col("topic") == SCHEDULE_TOPIC, of_list), F.array().cast("array<int>"))
    delays = F.transform(F.col("left_levels"), lambda level: level_delay_ms(level, levels_ms))
    since = F.least(F.col("due_ms"), F.lit(now_ms))

    def over_at(index: Column) -> Column:
        waits = F.slice(delays, 1, index + 1)
        return since + F.aggregate(waits, F.lit(0).cast("long"), lambda total, delay: total + delay)

    is_ahead = F.transform(F.col("left_due_ms"), lambda due: due > now_ms)
    return (
        rows.withColumn("left_levels", left)
        .withColumn("left_due_ms", F.transform(delays, lambda _, index: over_at(index)))
        .withColumn("hop", F.array_position(is_ahead, F.lit(True)).cast("int"))
    )


def next_due_ms(snapshot: Snapshot, now_ms: int) -> int | None:
    """Return the earliest future due time of a pending message, or None if there is none."""
    if not may_be_parked(snapshot, between("due_ms", now_ms + 1)):
        return None
    # The answer holds until that time, so an idle job that keeps running need not ask again.
    latest: list[tuple[int, int | None]] = snapshot.cached(
        "next due", (FLOORS, PARKED, CLAIMS, COMMITLOG), list
    )
    if not latest or now_ms < latest[0][0] or (latest[0][1] is not None and latest[0][1] <= now_ms):
        latest[:] = [(now_ms, _next_due_ms(snapshot, now_ms))]
    return latest[0][1]


def _next_due_ms(snapshot: Snapshot, now_ms: int) -> int | None:
    """The answer is nearly always among the earliest messages. If all of those are settled, one query joins the others."""

    def waiting_from(due_ms: int) -> DataFrame:
        return parked_rows(snapshot, _waits(), between("due_ms", due_ms)).select(*delivery_columns())

    def earliest(flagged: DataFrame) -> int | None:
        due_ms: int | None = flagged.where(~F.col("is_settled")).agg(F.min("due_ms")).toArrow()[0][0].as_py()
        return due_ms

    page = waiting_from(now_ms + 1).orderBy(*_due_order()).limit(NEXT_DUE_PAGE).toArrow()
    if not page.num_rows:
        return None
    is_whole = page.num_rows < NEXT_DUE_PAGE
    if (due_ms := earliest(few_with_settled_flag(snapshot, page, is_whole))) is not None or is_whole:
        return due_ms
    others = waiting_from(page.column("due_ms")[-1].as_py())
    return earliest(in_bulk(with_settled_flag(snapshot, others, Extent.of_many(others))))


@per_application
def _due_order() -> list[Column]:
    return [F.col("due_ms"), F.col("source_offset")]
