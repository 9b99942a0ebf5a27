"""Plan the appends of a send-back, each after the rows of `failures` that say why its messages failed.

A few messages pass through the driver. More are a backlog, whose staged rows also carry those reasons.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TypedDict

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.row_functions import RowFunction
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.retry.backoff import with_backoff, with_backoff_in_spark
from commitlake.pipelines.messaging.retry.failures import (
    bulk_failure_write,
    failure_writes,
    origins_in,
    read_origins,
)
from commitlake.pipelines.messaging.retry.send_back import (
    DEAD_LETTER,
    DROPPED,
    RETRY,
    expect_sending_back,
    sent_back_copies,
    with_oversized_marked,
)
from commitlake.pipelines.storage.log.backlog import FEW_COPIES, Backlog, Selection
from commitlake.pipelines.storage.log.claims import Span, spans_of, spans_of_offsets, unclaimed
from commitlake.pipelines.storage.log.copies import CopyPlan, fits_a_segment, plan_copies
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.names import SCHEDULE_TOPIC, retry_topic
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.scratch import in_bulk
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.retries import OVERSIZED


@dataclass(frozen=True)
class FailedMessages:
    """The messages to send back.

    Attributes:
        decide: Returns rows from `decide_retries`. It is called for each snapshot that needs them.
        count: About how many rows that are. It decides whether they pass through the driver.
        spans: Offset ranges that cover them. They save a query.
        basis: Returns the state other than the log on which `decide` depends. If it changes, staged rows are discarded.
    """

    decide: Callable[[Snapshot], DataFrame]
    count: int
    spans: Sequence[Span] | None = None
    basis: Callable[[Snapshot], object] = lambda snapshot: None

    def unsent(self, snapshot: Snapshot) -> tuple[DataFrame, Sequence[Span]]:
        """Return those that have no retry or dead letter yet, and offset ranges that cover them."""
        rows = self.decide(snapshot)
        spans = spans_of(rows) if self.spans is None else self.spans
        return unclaimed(snapshot, rows, spans).drop("segment"), spans


@dataclass(frozen=True)
class SentMessages:
    """The messages of one commit.

    Attributes:
        rows: `source_offset`, `outcome`, `error` and `delay_ms`. A DataFrame can be read only until the next plan.
        spans: Offset ranges that cover them.
    """

    rows: pa.Table | DataFrame
    spans: Sequence[Span]


class SendBackStep(TypedDict):
    sent_back: int
    dead_lettered: int
    dropped: int
    oversized: int
    first_oversized: int | None
    sent: SentMessages | None
    more: Backlog[SendBackSelection] | None


_NOTHING = SendBackStep(
    sent_back=0, dead_lettered=0, dropped=0, oversized=0, first_oversized=None, sent=None, more=None
)


@dataclass(frozen=True)
class SendBackSelection(Selection):
    """Failed messages, and all that their new rows depend on.

    Attributes:
        basis: See `FailedMessages`.
    """

    failed: FailedMessages
    group: SubscriptionGroupConfig
    settings: Settings
    basis: object = None

    def choose(self, snapshot: Snapshot) -> DataFrame:
        rows, _ = self.failed.unsent(snapshot)
        if "delay_ms" not in rows.columns:
            rows = with_backoff_in_spark(rows, self.settings)
        notes = F.struct("error", "reconsume_times", "delay_ms")
        return rows.withColumn("notes", notes).drop("error", "delay_level")

    def copy(self, rows: DataFrame) -> DataFrame:
        # On delivery the retry topic replaces the schedule topic, and that record must fit too.
        longer_by = max(len(retry_topic(self.group.group)) - len(SCHEDULE_TOPIC), 0)
        growth_bytes = F.when(F.col("purpose") == RETRY, longer_by).otherwise(0)
        copies = sent_back_copies(rows, self.group, self.settings)
        return with_oversized_marked(copies, self.settings, growth_bytes)


def plan_send_back(
    snapshot: Snapshot,
    failed: FailedMessages,
    group: SubscriptionGroupConfig,
    now_ms: int,
    append_id: str,
    backlog: Backlog[SendBackSelection] | None = None,
    limit: int | None = None,
) -> Plan[SendBackStep]:
    """Plan one append of retries and dead letters, and store why the messages failed. See `commit_copies`.

    Messages that already have a retry or dead letter are skipped.

    A retry is larger than the failed message. If it exceeds the record size limits, nothing is appended, and the message
    is marked in `failures` as an oversized dead letter.

    Args:
        backlog: What the run's previous plan has left.
        limit: About how many messages an append takes, if not the default.

    Raises:
        StoreError: If permissions do not allow send-backs.
    """
    expect_sending_back(snapshot, group, StoreError)
    if group.retry_queue_nums <= 0:  # RocketMQ reports success and stores nothing (4.3-4)
        return plan_dropped(snapshot, failed, group.group, now_ms, limit)
    if (topic := read_topics(snapshot).get(retry_topic(group.group))) is not None:
        # No consumer would read a queue that the topic does not have.
        group = replace(group, retry_queue_nums=min(group.retry_queue_nums, topic.write_queue_nums))
    selection = SendBackSelection(failed, group, snapshot.store.settings)
    if failed.count <= (limit or FEW_COPIES):
        return _plan_few(snapshot, selection, now_ms, append_id)
    selection = replace(selection, basis=failed.basis(snapshot))
    if backlog is None or backlog.selection != selection:
        return Plan((), {**_NOTHING, "more": Backlog(selection, limit)})
    return _plan_staged(snapshot, backlog, now_ms, append_id)


def _collect_unsent(snapshot: Snapshot, failed: FailedMessages) -> pa.Table:
    return failed.unsent(snapshot)[0].toArrow().sort_by("order")


def _plan_few(
    snapshot: Snapshot, selection: SendBackSelection, now_ms: int, append_id: str
) -> Plan[SendBackStep]:
    chosen = _collect_unsent(snapshot, selection.failed)
    if not chosen.num_rows:
        return Plan((), _NOTHING)
    if "delay_ms" not in chosen.column_names:
        chosen = with_backoff(chosen, selection.settings)
    decisions = chosen.drop_columns(["error", "delay_level"])
    copy = RowFunction(selection.copy, (SendBackSelection, repr((selection.group, selection.settings))))
    planned = plan_copies(snapshot, decisions, copy, now_ms, append_id, leaves_out_too_large=True)
    offsets, oversized = chosen.column("source_offset"), [offset for offset, _ in planned.too_large]
    is_oversized = pc.is_in(offsets, pa.array(oversized, pa.int64()))
    outcomes = chosen.append_column("outcome", pc.if_else(is_oversized, OVERSIZED, chosen.column("purpose")))
    reasons = failure_writes(snapshot, selection.group.group, outcomes, planned.origins, now_ms)
    return _plan_of(reasons, planned, SentMessages(outcomes, spans_of_offsets(offsets.to_numpy())), None)


def _plan_staged(
    snapshot: Snapshot, backlog: Backlog[SendBackSelection], now_ms: int, append_id: str
) -> Plan[SendBackStep]:
    planned, more = backlog.plan_next(snapshot, now_ms, append_id)
    if planned.staged is None:
        return Plan((), {**_NOTHING, "more": more})
    outcome = F.when(fits_a_segment(snapshot), F.col("purpose")).otherwise(OVERSIZED).alias("outcome")
    outcomes = planned.staged.select("source_offset", "origin_offset", "claim", outcome, "notes.*")
    reasons = bulk_failure_write(snapshot, backlog.selection.group.group, outcomes, planned.spans, now_ms)
    return _plan_of([reasons], planned, SentMessages(outcomes, planned.spans), more)


def _plan_of(
    reasons: Sequence[Write], planned: CopyPlan, sent: SentMessages, more: Backlog[SendBackSelection] | None
) -> Plan[SendBackStep]:
    step = SendBackStep(
        sent_back=planned.rows_by_purpose.get(RETRY, 0),
        dead_lettered=planned.rows_by_purpose.get(DEAD_LETTER, 0) + len(planned.too_large),
        dropped=0,
        oversized=len(planned.too_large),
        first_oversized=planned.too_large[0][0] if planned.too_large else None,
        sent=sent,
        more=more,
    )
    return Plan((*reasons, *planned.writes), step)


def plan_dropped(
    snapshot: Snapshot, failed: FailedMessages, group: str, now_ms: int, limit: int | None = None
) -> Plan[SendBackStep]:
    """Plan to store why messages failed that get no retry. Up to `limit` of them pass through the driver."""
    if failed.count > (limit or FEW_COPIES):
        return _plan_many_dropped(snapshot, failed, group, now_ms)
    chosen = _collect_unsent(snapshot, failed)
    if not chosen.num_rows:
        return Plan((), _NOTHING)
    outcomes = chosen.append_column("outcome", pa.repeat(DROPPED, chosen.num_rows))
    writes = failure_writes(snapshot, group, outcomes, read_origins(snapshot, chosen), now_ms)
    return Plan(writes, {**_NOTHING, "dropped": chosen.num_rows})


def _plan_many_dropped(
    snapshot: Snapshot, failed: FailedMessages, group: str, now_ms: int
) -> Plan[SendBackStep]:
    rows, spans = failed.unsent(snapshot)
    rows = in_bulk(rows)
    if not (dropped := rows.count()):
        return Plan((), _NOTHING)
    outcomes = rows.join(origins_in(snapshot, spans), "source_offset").withColumn("outcome", F.lit(DROPPED))
    write = bulk_failure_write(snapshot, group, outcomes, spans, now_ms)
    return Plan((write,), {**_NOTHING, "dropped": dropped})
