"""Plan the appends that end open transactions (docs/rocketmq/delay-retry-transaction.md 5.5).

A commit atomically appends the message to its target topic and an end marker (RocketMQ's "op message"). A rollback appends
only the marker, and so does a commit that a unique topic counts as a repeat.

An *end* is a row per transaction: `source_offset` (of its newest record), `order`, `purpose` (COMMIT or ROLLBACK) and
`asked_offset` (the offset in the request).
"""

from abc import abstractmethod
from dataclasses import dataclass, field
from functools import partial
from typing import TypedDict

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.method_size import split_method
from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.transaction.halves import COMMIT, ROLLBACK
from commitlake.pipelines.messaging.transaction.settling import ManyHalves
from commitlake.pipelines.messaging.unique.commits import ManyCommits, repeated_commits
from commitlake.pipelines.storage.log.backlog import Backlog, StagedRows
from commitlake.pipelines.storage.log.claims import MARK, SETTLE
from commitlake.pipelines.storage.log.copies import CopyPlan, copies_of, kept_body_bytes, plan_copies
from commitlake.pipelines.storage.log.park import target_queue
from commitlake.pipelines.storage.rocketmq.flags import (
    BORN_HOST_IPV6,
    COMMITTED,
    STORE_HOST_IPV6,
    TRANSACTION_BITS,
)
from commitlake.pipelines.storage.rocketmq.names import OP_TOPIC
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot

END_COUNTS = ("committed", "rolled_back", "duplicates")


class EndCounts(TypedDict):
    """The result of one append. `duplicates` counts the commits whose unique topic already has their key."""

    committed: int
    rolled_back: int
    duplicates: int
    more: Backlog | None


def plan_few_ends(snapshot: Snapshot, ends: pa.Table, now_ms: int, append_id: str) -> Plan[EndCounts]:
    """Plan the append of ends that the driver holds."""
    copy = partial(_ending_copies, now_ms=now_ms, settings=snapshot.store.settings)

    def plan(repeats: pa.Array) -> CopyPlan:
        chosen = ends.append_column("is_repeat", pc.is_in(ends["source_offset"], repeats))
        return plan_copies(snapshot, chosen, copy, now_ms, append_id)

    planned, commits = plan(pa.array([], pa.int64())), ends.filter(pc.field("purpose") == COMMIT)
    repeats = repeated_commits(snapshot, commits, planned.log_offsets, now_ms)
    return _counted(snapshot, plan(repeats) if repeats else planned, None)


def plan_next_ends(snapshot: Snapshot, backlog: Backlog, now_ms: int, append_id: str) -> Plan[EndCounts]:
    """Plan the next append of `ManyEnds`."""
    planned, more = backlog.plan_next(snapshot, now_ms, append_id)
    if planned.too_large:
        # Its marker would be appended without it.
        offset, size_bytes = planned.too_large[0]
        raise StoreError(
            f"Committing the half message at offset {offset} needs a record of {size_bytes} bytes, which does not fit a "
            "segment (mappedFileSizeCommitLog). Roll it back, and then end the remaining transactions again.",
            code="RECORD_TOO_LARGE",
        )
    return _counted(snapshot, planned, more)


def _counted(snapshot: Snapshot, planned: CopyPlan, more: Backlog | None) -> Plan[EndCounts]:
    """Every end has one marker, and a commit has a second row unless it is a repeat."""
    before, ends = read_log_offsets(snapshot), planned.log_offsets.next_queue_offsets
    marks = sum(end - before.next_of(*queue) for queue, end in ends.items() if queue[0] == OP_TOPIC)
    rolled_back = planned.rows_by_purpose.get(ROLLBACK, 0)
    committed = marks - rolled_back
    duplicates = 2 * committed - planned.rows_by_purpose.get(COMMIT, 0)
    counts = EndCounts(committed=committed, rolled_back=rolled_back, duplicates=duplicates, more=more)
    return Plan(planned.writes, counts)


@dataclass
class ManyEnds(ManyHalves):
    """More ends than the driver takes.

    Attributes:
        decisions: How often they have been decided. Each append that another job overtakes adds one.
    """

    now_ms: int
    decisions: int = field(default=0, init=False)
    _unique: ManyCommits | None = field(default=None, init=False)

    @abstractmethod
    def decide(self, snapshot: Snapshot) -> DataFrame:
        """Return the ends of the transactions that are open in the snapshot."""

    def choose(self, snapshot: Snapshot) -> DataFrame:
        ends = self.decide(snapshot)
        self.decisions += 1
        self._unique = ManyCommits.of(snapshot, ends.where(F.col("purpose") == COMMIT), self.run.scratch)
        if self._unique is None:
            return ends.withColumn("is_repeat", F.lit(False))
        repeats = self._unique.repeats(snapshot, self.now_ms, self.run.scratch)
        flagged = ends.join(repeats.withColumn("is_repeat", F.lit(True)), "source_offset", "left")
        return self.run.scratch.kept(flagged.fillna({"is_repeat": False}))

    def copy(self, rows: DataFrame) -> DataFrame:
        return _ending_copies(rows, self.now_ms, self.run.scratch.store.settings)

    def is_overtaken(self, snapshot: Snapshot, staged: StagedRows) -> bool:
        """A commit's key may also have been taken, or an earlier append may have lost the commit that was to take it."""
        if super().is_overtaken(snapshot, staged):
            return True
        unique = self._unique
        return unique is not None and (self.decisions > 1 or unique.is_any_key_in(snapshot, staged.later))


def _ending_copies(rows: DataFrame, now_ms: int, settings: Settings) -> DataFrame:
    """Build the one or two log rows of each end. `rows` are half messages, joined with their ends and `is_repeat`."""
    rank, claim = _rank_and_claim()
    return ending_rows(rows.withColumn("rank", rank).withColumn("claim", claim), now_ms, settings)


@per_application
def _rank_and_claim() -> tuple[Column, Column]:
    has_message = (F.col("purpose") == COMMIT) & ~F.col("is_repeat")
    rank = F.explode(F.when(has_message, F.lit([0, 1])).otherwise(F.lit([1])))
    return rank, F.when(has_message & (F.col("rank") == 1), MARK).otherwise(SETTLE)


def ending_rows(rows: DataFrame, now_ms: int, settings: Settings) -> DataFrame:
    """Build the log rows that end transactions: the committed message, and RocketMQ's end marker (op message).

    They have `rank` 0 and 1 respectively. See docs/rocketmq/delay-retry-transaction.md 0.5 and 5.5.

    Args:
        rows: Half messages with `order`, `purpose`, `claim`, `rank` and `asked_offset`, the offset in the request.
    """
    is_mark = F.col("rank") == 1
    # A separate column makes Spark find the topic once, although the record's size needs it too.
    topic, queue_id = target_queue(F.col("properties"))
    targets = {"real_topic": F.when(~is_mark, topic), "real_queue_id": F.when(~is_mark, queue_id)}
    mark = F.encode(F.concat(F.col("queue_offset").cast("string"), F.lit(",")), "UTF-8")
    hosts = (BORN_HOST_IPV6 | STORE_HOST_IPV6) if settings.store_host.startswith("[") else 0
    own_host = F.lit(settings.store_host)

    def of_mark(mark: Column, message: Column) -> Column:
        return F.when(is_mark, mark).otherwise(message)

    return copies_of(
        split_method(rows.withColumns(targets)),
        {
            "topic": of_mark(F.lit(OP_TOPIC), F.col("real_topic")),
            "queue_id": of_mark(F.col("queue_id"), F.col("real_queue_id")),
            "flag": of_mark(F.lit(0), F.col("flag")),
            "sys_flag": of_mark(
                F.lit(hosts), F.col("sys_flag").bitwiseAND(~TRANSACTION_BITS).bitwiseOR(F.lit(COMMITTED))
            ),
            "born_timestamp": of_mark(F.lit(now_ms), F.col("born_timestamp")),
            "born_host": of_mark(own_host, F.col("born_host")),
            "store_host": of_mark(own_host, F.col("store_host")),
            "reconsume_times": of_mark(F.lit(0), F.col("reconsume_times")),
            "prepared_transaction_offset": of_mark(F.lit(0), F.col("asked_offset")),
            "properties": of_mark(F.lit("TAGS\x01d\x02WAIT\x01true\x02"), F.col("properties")),
            "body": of_mark(mark, F.col("body")),
            "body_bytes": of_mark(F.octet_length(mark), kept_body_bytes()),
        },
    )
