"""Plan the appends that follow from the answers of a transaction check.

COMMIT and ROLLBACK end the transaction. UNKNOWN appends the half message again with TRANSACTION_CHECK_TIMES incremented, or
discards it if it has had transactionCheckMax such answers. Nothing else discards a message. RocketMQ appends the message
before it asks, and so counts every attempt (docs/rocketmq/delay-retry-transaction.md 5.7, 5.8).

A record can be settled only once, so an answer whose record another job has settled meanwhile is left out. So is any answer
but COMMIT if a put has run the message's batch since the question.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypedDict

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.transaction.ending import (
    EndCounts,
    ManyEnds,
    plan_few_ends,
    plan_next_ends,
)
from commitlake.pipelines.messaging.transaction.half_rows import HalfRows, few_halves, is_among, summarize
from commitlake.pipelines.messaging.transaction.halves import CHECK, CHECK_APPEND_SUFFIX, DISCARD
from commitlake.pipelines.messaging.transaction.settling import ManyHalves, SettlingRun
from commitlake.pipelines.messaging.transaction.survey import CHECK_TIMES, check_times
from commitlake.pipelines.storage.log.backlog import Backlog
from commitlake.pipelines.storage.log.claims import SETTLE, Span, unclaimed, unclaimed_of_many
from commitlake.pipelines.storage.log.copies import copies_of, plan_copies
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC, HALF_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import without
from commitlake.pipelines.storage.rocketmq.record import property_pair
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX, Settings
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot


@dataclass(frozen=True)
class Answers:
    """The answers of a checker or a table of outcomes for some half records. Reading them calls no checker again.

    Attributes:
        rows: `source_offset`, `origin_offset`, `append_seq` and `state`, which may be NO_ANSWER.
        spans: Offset ranges that cover the records.
        states: The rows, summarized by state.
    """

    rows: HalfRows
    spans: Sequence[Span]
    states: pa.Table

    @classmethod
    def of(cls, rows: HalfRows, spans: Sequence[Span]) -> Answers:
        return cls(rows, spans, summarize(rows, "state"))

    def __len__(self) -> int:
        return sum(self.states["count"].to_pylist())

    @property
    def first_appends(self) -> list[int]:
        """Per state, the earliest append with such a record."""
        return list(self.states["append_seq"].to_pylist())

    def having(self, *states: str) -> Answers:
        """Return the answers with some states. The driver takes them if they are few."""
        rows = self.rows.filter(is_among(self.rows, "state", states))
        summary = self.states.filter(is_among(self.states, "state", states))
        is_collected = isinstance(rows, DataFrame) and 0 < sum(summary["count"].to_pylist()) <= few_halves()
        return Answers(rows.toArrow() if is_collected else rows, self.spans, summary)

    def still_valid(self, snapshot: Snapshot, run: SettlingRun) -> HalfRows:
        """Return the answers that still apply, as ends. The `purpose` of an UNKNOWN answer means nothing."""
        rows, locked, offsets = self.rows, run.locked(snapshot), ("source_offset", "order", "asked_offset")
        if isinstance(rows, DataFrame):
            rows = rows.where((F.col("state") == "COMMIT") | ~locked.cover(F.col("origin_offset")))
            rows = unclaimed(snapshot, rows.withColumn("claim", F.lit(SETTLE)), self.spans)
            return rows.select(*map(F.col("source_offset").alias, offsets), F.lower("state").alias("purpose"))
        rows = rows.filter(
            pc.or_(pc.equal(rows["state"], "COMMIT"), pc.invert(locked.contain(rows["origin_offset"])))
        )
        rows = unclaimed_of_many(snapshot, rows, SETTLE) if rows.num_rows else rows
        return pa.table(
            dict.fromkeys(offsets, rows["source_offset"]) | {"purpose": pc.ascii_lower(rows["state"])}
        )


def plan_answered_ends(
    snapshot: Snapshot, answers: Answers, now_ms: int, run: SettlingRun, backlog: Backlog | None
) -> Plan[EndCounts]:
    """Plan one append that ends transactions that were answered with COMMIT or ROLLBACK. See `commit_copies`."""
    append_id = run.run_id + CHECK_APPEND_SUFFIX
    if backlog is not None:
        return plan_next_ends(snapshot, backlog, now_ms, append_id)
    if isinstance(answers.rows, DataFrame):
        more = Backlog(_ManyAnsweredEnds(run, now_ms, answers))
        return Plan((), EndCounts(committed=0, rolled_back=0, duplicates=0, more=more))
    return plan_few_ends(snapshot, answers.still_valid(snapshot, run), now_ms, append_id)


@dataclass
class _ManyAnsweredEnds(ManyEnds):
    answers: Answers

    def decide(self, snapshot: Snapshot) -> DataFrame:
        return self.answers.still_valid(snapshot, self.run)


class CountedChecks(TypedDict):
    counted: int
    discarded: int
    too_large: tuple[tuple[int, int], ...]
    more: Backlog | None


def plan_counted_checks(
    snapshot: Snapshot, answers: Answers, now_ms: int, run: SettlingRun, backlog: Backlog | None
) -> Plan[CountedChecks]:
    """Plan one append that counts UNKNOWN answers, and discards the messages that have had too many. See `commit_copies`."""
    if backlog is not None:
        planned, more = backlog.plan_next(snapshot, now_ms, run.run_id)
    elif isinstance(answers.rows, DataFrame):
        return Plan(
            (), CountedChecks(counted=0, discarded=0, too_large=(), more=Backlog(_ManyChecks(run, answers)))
        )
    else:
        chosen = answers.still_valid(snapshot, run).select(["source_offset", "order"])
        copy = partial(_counted_copies, settings=snapshot.store.settings)
        planned, more = (
            plan_copies(snapshot, chosen, copy, now_ms, run.run_id, leaves_out_too_large=True),
            None,
        )
    counted, discarded = (planned.rows_by_purpose.get(purpose, 0) for purpose in (CHECK, DISCARD))
    return Plan(
        planned.writes,
        CountedChecks(counted=counted, discarded=discarded, too_large=planned.too_large, more=more),
    )


@dataclass
class _ManyChecks(ManyHalves):
    answers: Answers

    def choose(self, snapshot: Snapshot) -> DataFrame:
        return self.answers.still_valid(snapshot, self.run).select("source_offset", "order")

    def copy(self, rows: DataFrame) -> DataFrame:
        return _counted_copies(rows, self.run.scratch.store.settings)


def _counted_copies(rows: DataFrame, settings: Settings) -> DataFrame:
    purpose = F.when(F.col("times") >= settings["transactionCheckMax"], DISCARD).otherwise(CHECK)
    return checked_copies(
        rows.withColumn("times", check_times()).withColumns({"purpose": purpose, "claim": F.lit(SETTLE)})
    )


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
