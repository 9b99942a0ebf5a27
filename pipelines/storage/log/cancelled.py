"""Append and read cancellations, which keep a message from every further call in one group or in all.

A cancellation is an empty record in a system topic. Its `origin_offset` names the message, so it also covers the
message's retries and redrives, including those that are appended later.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import TypedDict

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.row_functions import RowFunction
from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.storage.encodings.cancel_claims import (
    CANCEL,
    CANCEL_CLAIM_SQL,
    CANCELLED_GROUP_SQL,
    IS_CANCELLATION_SQL,
)
from commitlake.pipelines.storage.log.backlog import FEW_COPIES, Backlog, Selection, commit_copies
from commitlake.pipelines.storage.log.claims import SETTLE, Span, claims_of, unclaimed
from commitlake.pipelines.storage.log.copies import copies_of, plan_copies
from commitlake.pipelines.storage.rocketmq.flags import STORE_HOST_IPV6
from commitlake.pipelines.storage.rocketmq.names import CANCELLATION_TOPIC
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets, read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.progress import followed_rows, undispatched
from commitlake.pipelines.storage.store.row_filter import RowFilter, between, starts_with
from commitlake.pipelines.storage.store.scratch import Scratch
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.answer import limit_plus_one
from commitlake.schemas import CLAIMS, COMMITLOG

# The `flag` of a record that settles a parked one, whose offset is in `prepared_transaction_offset`. Unlike a claim, both
# survive an export.
SETTLE_FLAG = 1


def cancellation_count(snapshot: Snapshot) -> int:
    """Return how many cancellation records the log has ever had. It reads only the log's end offsets."""
    return read_unverified_log_offsets(snapshot).next_of(CANCELLATION_TOPIC, 0)


def read_cancellations(snapshot: Snapshot, origins: Sequence[Span] | None = None) -> DataFrame | None:
    """Return `origin_offset` and `group` (null for every group) of the cancellations, or None if there can be none.

    A message can have several rows.

    Args:
        origins: Ranges of `origin_offset`, to skip files. By default all are read.
    """
    if not cancellation_count(snapshot):
        return None
    wanted = starts_with("claim", CANCEL)
    if origins is not None:
        wanted &= RowFilter({"origin_offset": origins})
    later = undispatched(snapshot, CLAIMS) & wanted
    has_later = snapshot.may_have(COMMITLOG, later)
    if not has_later and not snapshot.may_have(CLAIMS, wanted):
        return None
    claims = followed_rows(snapshot, CLAIMS, wanted)
    if has_later:
        claims = claims.unionByName(claims_of(snapshot.read(COMMITLOG, later)))
    return claims.where(IS_CANCELLATION_SQL).selectExpr("origin_offset", f"{CANCELLED_GROUP_SQL} AS `group`")


def cancellation_rows(chosen: DataFrame) -> DataFrame:
    """Build the records for log rows that have `claim`, `order` and `rank`. They keep nothing of the content."""
    return copies_of(chosen, _overrides())


@per_application
def _overrides() -> dict[str, Column]:
    settles = F.col("claim") == SETTLE
    return {
        "topic": F.lit(CANCELLATION_TOPIC),
        "queue_id": F.lit(0),
        "flag": F.when(settles, SETTLE_FLAG).otherwise(0),
        "prepared_transaction_offset": F.when(settles, F.col("physical_offset")).otherwise(0),
        "sys_flag": F.col("sys_flag").bitwiseAND(STORE_HOST_IPV6),
        "born_host": F.lit("0.0.0.0:0"),  # erasure leaves these records alone
        "reconsume_times": F.lit(0),
        "properties": F.lit(""),
        "body": F.lit(b""),
        "body_bytes": F.lit(0),
        "purpose": F.lit(CANCEL),
    }


class _Appended(TypedDict):
    records: int
    more: Backlog | None


@dataclass
class _ManyRecords(Selection):
    select: Callable[[Snapshot], DataFrame]

    def choose(self, snapshot: Snapshot) -> DataFrame:
        return self.select(snapshot)

    def copy(self, rows: DataFrame) -> DataFrame:
        return cancellation_rows(rows)


def commit_cancellations(context: JobContext, select: Callable[[Snapshot], DataFrame]) -> int:
    """Append cancellation records, and return their number.

    Args:
        select: Returns `source_offset`, `claim`, `order` and `rank` per record, without those that the snapshot has.
            The source is any record of the message. The claim is from `cancel_claim`, or else SETTLE, with which a
            parked record is never delivered.
    """

    def plan(snapshot: Snapshot, backlog: Backlog | None) -> Plan[_Appended]:
        if backlog is not None:
            planned, more = backlog.plan_next(snapshot, context.now_ms, context.run_id)
        elif (chosen := limit_plus_one(select(snapshot), FEW_COPIES).toArrow()).num_rows > FEW_COPIES:
            return Plan((), _Appended(records=0, more=Backlog(_ManyRecords(select))))
        else:
            planned, more = (
                plan_copies(
                    snapshot, chosen, RowFunction.of(cancellation_rows), context.now_ms, context.run_id
                ),
                None,
            )
        return Plan(planned.writes, _Appended(records=planned.rows_by_purpose.get(CANCEL, 0), more=more))

    return commit_copies(context, plan, ("records",))["records"]


def cancel_messages(context: JobContext, targets: DataFrame) -> int | None:
    """Append the cancellations that the log lacks. Return the log end offset after them, or None if none was needed.

    Safe to run concurrently with any other job, because each plan compares the targets with the log again.

    Args:
        targets: Any number of rows, which are read several times. `source_offset` is a record of the message that has
            content, and `origin_offset` is that record's origin. `group` is null for every group. `is_parked` says
            that the record waits for its due time and that no group needs it any more, so it is settled too.
    """
    extremes = F.min("origin_offset"), F.min("source_offset"), F.max("source_offset"), F.bool_or("is_parked")
    [(count, first_origin, first_source, last_source, has_parked)] = targets.agg(
        F.count("*"), *extremes
    ).collect()
    if not count:
        return None
    spans = [(first_origin, last_source)]

    def select(snapshot: Snapshot) -> DataFrame:
        wanted = targets
        if read_log_offsets(snapshot).min_offset > first_source:
            wanted = _with_retained_sources(snapshot, targets, spans[0])
        records = _missing_cancellations(snapshot, wanted, spans)
        if not has_parked:
            return records
        # In this order, a crash never leaves a message settled but not cancelled.
        settling = targets.where("is_parked").selectExpr(
            "source_offset", "origin_offset AS `order`", f"{INT_MAX} AS rank", f"'{SETTLE}' AS claim"
        )
        return records.unionByName(unclaimed(snapshot, settling.distinct(), spans))

    with ExitStack() as cleanup:
        selection = (
            select if count <= FEW_COPIES else _selected_once(Scratch(context.store, cleanup), select, spans)
        )
        appended = commit_cancellations(context, selection)
    return read_log_offsets(context.store.snapshot()).next_offset if appended else None


def _selected_once(
    scratch: Scratch, select: Callable[[Snapshot], DataFrame], origins: Sequence[Span]
) -> Callable[[Snapshot], DataFrame]:
    """Keep the rows of `select`, which a backlog reads several times, until the log has changed for their messages."""
    first = scratch.store.snapshot()
    before, rows = read_log_offsets(first), scratch.kept(select(first))
    later = between("append_seq", before.append_seq + 1) & RowFilter({"origin_offset": origins})

    def select_again(snapshot: Snapshot) -> DataFrame:
        is_stale = read_log_offsets(snapshot).min_offset != before.min_offset or snapshot.may_have(
            COMMITLOG, later
        )
        return select(snapshot) if is_stale else rows

    return select_again


def _with_retained_sources(snapshot: Snapshot, targets: DataFrame, origins: Span) -> DataFrame:
    """Replace the sources that retention has deleted since they were chosen. It re-appends pending messages first."""
    is_retained = F.col("source_offset") >= read_log_offsets(snapshot).min_offset
    later = snapshot.read(COMMITLOG, between("origin_offset", *origins)).where(has_content())
    sources = later.select("origin_offset", F.col("physical_offset").alias("source_offset"))
    moved = targets.where(~is_retained).drop("source_offset").join(sources.hint("merge"), "origin_offset")
    return targets.unionByName(moved).where(is_retained)


def _missing_cancellations(snapshot: Snapshot, targets: DataFrame, origins: Sequence[Span]) -> DataFrame:
    """Return `source_offset`, `claim`, `order` and `rank` per message and group that no cancellation covers yet."""
    claims = F.sort_array(F.collect_set(F.expr(CANCEL_CLAIM_SQL)))
    records = (
        targets.groupBy(F.col("origin_offset").alias("order"))
        .agg(F.min("source_offset").alias("source_offset"), claims.alias("claims"))
        .select("source_offset", "order", F.posexplode("claims").alias("rank", "claim"))
    )
    if (stored := read_cancellations(snapshot, origins)) is None:
        return records
    covers = F.expr(f"`order` = origin_offset AND (`group` IS NULL OR claim = {CANCEL_CLAIM_SQL})")
    return records.join(stored.hint("merge"), covers, "left_anti")
