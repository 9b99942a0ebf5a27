"""Plan the appends that follow from the answers of a transaction check.

COMMIT and ROLLBACK end the transaction. UNKNOWN appends the half message again with TRANSACTION_CHECK_TIMES incremented, or
discards it if it has had transactionCheckMax such answers. Nothing else discards a message. RocketMQ appends the message
before it asks, and so counts every attempt (docs/rocketmq/delay-retry-transaction.md 5.7, 5.8).

Answers are rows of a `Survey` with a `state`. A record can be settled only once, so an answer whose record another job has
settled meanwhile is left out.
"""

from typing import TypedDict

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.transaction.batch_locks import BatchLeases, locked_ranges
from commitlake.pipelines.messaging.transaction.ending import EndCounts, plan_few_ends
from commitlake.pipelines.messaging.transaction.halves import (
    CHECK,
    CHECK_APPEND_SUFFIX,
    COMMIT,
    DISCARD,
    ROLLBACK,
)
from commitlake.pipelines.messaging.transaction.survey import CHECK_TIMES
from commitlake.pipelines.storage.log.claims import SETTLE, unclaimed_of_many
from commitlake.pipelines.storage.log.copies import copies_of, plan_copies
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC, HALF_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import without
from commitlake.pipelines.storage.rocketmq.record import property_pair
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot


class AnsweredEnds(EndCounts):
    settled: pa.ChunkedArray


class CountedChecks(TypedDict):
    settled: pa.ChunkedArray
    discarded: pa.ChunkedArray
    too_large: tuple[tuple[int, int], ...]


def plan_answered_ends(
    snapshot: Snapshot, answers: pa.Table, now_ms: int, run_id: str, ended_before: BatchLeases
) -> Plan[AnsweredEnds]:
    """Plan to end the transactions that were answered with COMMIT or ROLLBACK. `settled` has their records' offsets.

    Args:
        ended_before: The `ended_leases` from before the answers. A put since then makes any but a COMMIT stale.
    """
    valid = _still_valid(snapshot, answers, run_id, ended_before)
    offsets = valid.column("source_offset")
    purposes = pc.if_else(pc.equal(valid.column("state"), "COMMIT"), COMMIT, ROLLBACK)
    ends = pa.table(
        {"source_offset": offsets, "order": offsets, "purpose": purposes, "asked_offset": offsets}
    )
    plan = plan_few_ends(snapshot, ends, now_ms, run_id + CHECK_APPEND_SUFFIX)
    return Plan(plan.writes, {**plan.result, "settled": offsets})


def plan_counted_checks(
    snapshot: Snapshot, answers: pa.Table, now_ms: int, run_id: str, ended_before: BatchLeases
) -> Plan[CountedChecks]:
    """Plan to count the UNKNOWN answers, and to discard the messages that have had too many.

    The result has the offsets of the records that are `settled`, and of those among them that are `discarded`.
    """
    valid = _still_valid(snapshot, answers, run_id, ended_before)
    offsets, times = valid.column("source_offset"), valid.column("times")
    is_last = pc.greater_equal(times, snapshot.store.settings["transactionCheckMax"])
    chosen = pa.table(
        {
            "source_offset": offsets,
            "order": offsets,
            "claim": pa.repeat(SETTLE, len(offsets)),
            "purpose": pc.if_else(is_last, DISCARD, CHECK),
            "times": times,
        }
    )
    planned = plan_copies(snapshot, chosen, checked_copies, now_ms, run_id, leaves_out_too_large=True)
    too_large = pa.array([offset for offset, _ in planned.too_large], pa.int64())
    settled = chosen.filter(~pc.field("source_offset").isin(too_large))
    return Plan(
        planned.writes,
        {
            "settled": settled.column("source_offset"),
            "discarded": settled.filter(pc.field("purpose") == DISCARD).column("source_offset"),
            "too_large": planned.too_large,
        },
    )


def _still_valid(snapshot: Snapshot, answers: pa.Table, run_id: str, ended_before: BatchLeases) -> pa.Table:
    is_locked = locked_ranges(snapshot, run_id, ended_before).contain(answers.column("origin_offset"))
    is_stale = pc.and_(is_locked, pc.not_equal(answers.column("state"), "COMMIT"))
    current = answers.filter(pc.invert(is_stale))
    return unclaimed_of_many(snapshot, current, SETTLE) if current.num_rows else current


def with_next_check(properties: Column, times: Column) -> Column:
    """Count another check in a half message's properties. An imported count may already be the largest int."""
    count = F.least(times, F.lit(INT_MAX - 1)) + 1
    return F.concat(without(properties, CHECK_TIMES), property_pair(CHECK_TIMES, count.cast("string")))


def checked_copies(rows: DataFrame) -> DataFrame:
    """Build the log rows that record a status check of an uncommitted message, or that discard the message.

    A check copies the message with its check count incremented. A discard copies it to the discard topic.

    See columns C and X in docs/rocketmq/delay-retry-transaction.md 0.5.

    Args:
        rows: Half messages with `order`, `purpose`, `claim` and `times`, the number of checks so far.
    """
    is_discarded = F.col("purpose") == DISCARD
    properties = F.col("properties")
    checked = with_next_check(properties, F.col("times"))
    return copies_of(
        rows,
        {
            "topic": F.when(is_discarded, DISCARD_TOPIC).otherwise(HALF_TOPIC),
            "queue_id": F.when(is_discarded, 0).otherwise(F.col("queue_id")),
            "flag": F.when(is_discarded, F.col("flag")).otherwise(0),
            "reconsume_times": F.when(is_discarded, F.col("reconsume_times")).otherwise(0),
            "properties": F.when(is_discarded, properties).otherwise(checked),
            "due_ms": F.when(~is_discarded, F.col("due_ms")),
        },
    )
