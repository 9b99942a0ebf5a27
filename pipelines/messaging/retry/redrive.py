"""Plan a redrive: append selected messages to their target topics.

Each appended row stores the original's offset and the key `redrive:ID`, so repeating a redrive skips the messages done. A
dead letter is also skipped if any other redrive has since sent its message to the same consumers, unless the user chose
the id.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TypedDict

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.retry.send_back import with_oversized_marked
from commitlake.pipelines.reading.query.cancelled import is_cancelled_in, with_cancellations
from commitlake.pipelines.storage.encodings.cancel_claims import CANCEL
from commitlake.pipelines.storage.log.backlog import FEW_COPIES, Backlog, Selection, StagedRows
from commitlake.pipelines.storage.log.claims import Span
from commitlake.pipelines.storage.log.copies import copies_of, plan_copies
from commitlake.pipelines.storage.log.park import LEVEL_LIST
from commitlake.pipelines.storage.log.priority import PRIORITY
from commitlake.pipelines.storage.log.priority_columns import priority_queue
from commitlake.pipelines.storage.metadata.topics import TopicConfig
from commitlake.pipelines.storage.rocketmq.flags import TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX
from commitlake.pipelines.storage.rocketmq.properties import property_value, without
from commitlake.pipelines.storage.rocketmq.record import property_pair, with_store_host_bit
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX, Settings
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import EVERY_ROW, RowFilter, between, starts_with
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

REDRIVE = "redrive"
# Separates a group's name from the redrive id in a claim. Neither can contain it.
GROUP_SEPARATOR = "#"
EVERY_ORIGIN = ((0, LONG_MAX),)
# The columns of a selected message that its new row needs, and those that decide whether it still gets one.
_CHOSEN_COLUMNS = ("source_offset", "claim", "target", "original_topic", "original_queue", "order")
PENDING_COLUMNS = (*_CHOSEN_COLUMNS, "origin_offset", "group", "is_dead", "once_per_group", "once_per_topic")
# Delay and transaction properties of the source, which must not take effect again.
REMOVED_PROPERTIES = (
    "DELAY", LEVEL_LIST, "REAL_TOPIC", "REAL_QID", "TRAN_MSG", "TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS",
    "TIMER_DELAY_LEVEL", "TIMER_OUT_MS", "TIMER_ENQUEUE_MS", "TIMER_DEQUEUE_MS", "TIMER_ROLL_TIMES", "TIMER_DEL_UNIQKEY",
)  # fmt: skip


def default_redrive_id(where: str, to_topic: str | None, group_only: bool) -> str:
    """Derive a redrive's idempotency key from its predicate and target.

    The formula must not change, or repeating an earlier command would publish its messages again.
    """
    target = "(group only)" if group_only else to_topic or ""
    return hashlib.sha256(f"{where}\n{target}".encode()).hexdigest()[:16]


def claim_without_group(claim: str) -> Column:
    return F.substring_index(claim, GROUP_SEPARATOR, 1)


def not_redriven(
    snapshot: Snapshot, rows: DataFrame, spans: Sequence[Span], within: RowFilter = EVERY_ROW
) -> DataFrame:
    """Drop the rows from `RedriveSource` that an earlier redrive has dealt with.

    Args:
        spans: Ranges that cover the rows' `origin_offset`.
        within: The part of the log to search.
    """
    if (earlier := _earlier_redrives(snapshot, spans, within)) is None:
        return rows
    has_same_id = claim_without_group("claim") == claim_without_group("earlier_claim")
    has_same_target = F.col("target") == F.col("earlier_target")
    is_revived = (F.col("earlier_offset") > F.col("source_offset")) & (
        ((has_same_id | F.col("once_per_group")) & _reaches_same_group())
        | (F.col("once_per_topic") & has_same_target)
    )
    is_done = (
        (F.col("source_offset") == F.col("earlier_source")) & (F.col("claim") == F.col("earlier_claim"))
    ) | F.when(F.col("is_dead"), is_revived).otherwise(has_same_id & has_same_target)
    return rows.join(earlier, (F.col("origin_offset") == F.col("earlier_origin")) & is_done, "left_anti")


def without_cancelled(snapshot: Snapshot, rows: DataFrame, spans: Sequence[Span] | None = None) -> DataFrame:
    """Drop the rows whose message is cancelled in their `group` or in all. Returns `rows` itself if none can be."""
    found = with_cancellations(snapshot, rows.hint("merge"), spans)
    return rows if found is None else found.where(~is_cancelled_in(F.col("group"))).drop("cancelled_in")


def count_repeats(snapshot: Snapshot, pending: DataFrame, spans: Sequence[Span]) -> int:
    """Count the rows from `not_redriven` that another redrive has sent to the same consumers."""
    if (earlier := _earlier_redrives(snapshot, spans)) is None:
        return 0
    is_since = ~F.col("is_dead") | (F.col("earlier_offset") > F.col("source_offset"))
    is_repeat = (F.col("origin_offset") == F.col("earlier_origin")) & is_since & _reaches_same_group()
    return pending.join(earlier, is_repeat, "left_semi").count()


def _earlier_redrives(
    snapshot: Snapshot, spans: Sequence[Span], within: RowFilter = EVERY_ROW
) -> DataFrame | None:
    """Read the redrives of the messages in `spans`. None if metadata shows that there is none."""
    of_messages = within & starts_with("claim", REDRIVE) & RowFilter({"origin_offset": spans})
    if not snapshot.may_have(COMMITLOG, of_messages):
        return None
    return snapshot.read(COMMITLOG, of_messages).selectExpr(
        "origin_offset AS earlier_origin", "source_offset AS earlier_source", "physical_offset AS earlier_offset",
        "claim AS earlier_claim", "topic AS earlier_target",
    )  # fmt: skip


def _reaches_same_group() -> Column:
    """Compare `target` with `earlier_target`. A group reads both the original topic and its retry topic."""
    target, earlier_target, original = F.col("target"), F.col("earlier_target"), F.col("original_topic")
    is_own = F.coalesce(
        earlier_target == F.concat(F.lit(RETRY_PREFIX), "group"), earlier_target.startswith(RETRY_PREFIX)
    )
    return (
        (target == earlier_target)
        | ((target == original) & is_own)
        | ((earlier_target == original) & target.startswith(RETRY_PREFIX))
    )


@dataclass(frozen=True)
class RedriveSelection(Selection):
    """The `count` rows that `plan_redrive` appends again, and offset ranges that cover them."""

    rows: DataFrame
    count: int
    spans: Sequence[Span]
    settings: Settings


@dataclass(frozen=True)
class PendingRedrive(RedriveSelection):
    """The selected messages that had yet to be redriven at a version of the log.

    Attributes:
        rows: Rows from `in_key_order`, with at least PENDING_COLUMNS.
        spans: Ranges that cover their `origin_offset`.
        claims: Their distinct claims, sorted. A record has several if it is dropped or oversized in several groups.
        append_seq: The log's transaction version at which they were pending.
        topics: The configuration of each target.
    """

    claims: Sequence[str]
    append_seq: int
    topics: Mapping[str, TopicConfig]

    def choose(self, snapshot: Snapshot) -> DataFrame:
        later, purpose = between("append_seq", self.append_seq + 1), F.lit(REDRIVE)
        rows = not_redriven(snapshot, self.rows, self.spans, later)
        has_news = snapshot.may_have(COMMITLOG, later & starts_with("claim", CANCEL))
        if has_news and (found := with_cancellations(snapshot, rows.hint("merge"), self.spans)) is not None:
            rows, purpose = found, F.when(~is_cancelled_in(F.col("group")), REDRIVE)
        columns = [purpose.alias("purpose")]
        if len(self.claims) > 1:
            rank = F.array_position(F.lit(list(self.claims)), F.col("claim"))
            columns.append(rank.cast("int").alias("rank"))
        return rows.select(*_CHOSEN_COLUMNS, *columns)

    def copy(self, rows: DataFrame) -> DataFrame:
        return with_oversized_marked(redriven_copies(rows, self.topics, self.settings), self.settings)

    def is_overtaken(self, snapshot: Snapshot, staged: StagedRows) -> bool:
        """A redrive with any id or a cancellation may count, so `choose` has to decide again."""
        later = (
            staged.later & starts_with("claim", CANCEL, REDRIVE) & RowFilter({"origin_offset": self.spans})
        )
        return snapshot.may_have(COMMITLOG, later) and staged.meet(
            snapshot.read(COMMITLOG, later), "origin_offset"
        )


class RedriveStep(TypedDict):
    redriven: int
    oversized: int
    cancelled: int
    more: Backlog[RedriveSelection] | None


def plan_redrive(
    snapshot: Snapshot,
    pending: RedriveSelection,
    now_ms: int,
    append_id: str,
    backlog: Backlog[RedriveSelection] | None = None,
    limit: int | None = None,
) -> Plan[RedriveStep]:
    """Plan one append that republishes selected messages, oldest first, skipping those already done. See `commit_copies`.

    Any append conflicts with this plan, so concurrent redrives with different ids cannot both take a dead letter.

    Args:
        backlog: What the run's previous plan has left.
        limit: About how many messages an append takes, if not the default.
    """
    if backlog is not None:
        planned, more = backlog.plan_next(snapshot, now_ms, append_id)
    elif pending.count > (limit or FEW_COPIES):
        return Plan((), RedriveStep(redriven=0, oversized=0, cancelled=0, more=Backlog(pending, limit)))
    else:
        chosen, more = pending.choose(snapshot).toArrow(), None
        planned = plan_copies(snapshot, chosen, pending.copy, now_ms, append_id, leaves_out_too_large=True)
    redriven, oversized = sum(planned.rows_by_purpose.values()), len(planned.too_large)
    return Plan(
        planned.writes,
        RedriveStep(redriven=redriven, oversized=oversized, cancelled=planned.passed_over, more=more),
    )


def redriven_copies(rows: DataFrame, topics: Mapping[str, TopicConfig], settings: Settings) -> DataFrame:
    """Build the log rows that republish messages, with the retry count, delay and transaction state cleared.

    A row goes to its `original_queue`, modulo the target's write queues, or to the queue of its priority if the target has
    priorities. In a retry topic, RETRY_TOPIC names the original topic, which the listener sees. Elsewhere it is removed
    unless it equals the target, so that a later send-back records the new topic
    (docs/rocketmq/delay-retry-transaction.md 4.3-9).
    """
    properties, target = F.col("properties"), F.col("target")
    queues = F.create_map(
        *[F.lit(part) for name, config in topics.items() for part in (name, config.write_queue_nums)]
    )[target]
    queue_id = F.pmod("original_queue", queues)
    if priority_topics := [name for name, config in topics.items() if config.has_priorities]:
        by_priority = priority_queue(property_value(properties, PRIORITY), queues, settings)
        queue_id = F.when(target.isin(priority_topics), by_priority).otherwise(queue_id)
    is_retry = target.startswith(RETRY_PREFIX)
    consumed_as = F.when(is_retry, F.col("original_topic")).otherwise(target)
    replacement = F.when(is_retry, property_pair("RETRY_TOPIC", F.col("original_topic"))).otherwise("")
    return copies_of(
        rows,
        {
            "topic": target,
            "queue_id": queue_id.cast("int"),
            "properties": F.when(
                consumed_as == property_value(properties, "RETRY_TOPIC"),
                without(properties, *REMOVED_PROPERTIES),
            ).otherwise(F.concat(without(properties, *REMOVED_PROPERTIES, "RETRY_TOPIC"), replacement)),
            "reconsume_times": F.lit(0),
            "store_host": F.lit(settings.store_host),
            "sys_flag": with_store_host_bit(
                F.col("sys_flag").bitwiseAND(~TRANSACTION_BITS), settings.store_host
            ),
        },
    )
