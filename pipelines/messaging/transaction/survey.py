"""Find the open transactions, and choose those that are ready for a check.

A broker scans once per transactionCheckInterval (docs/rocketmq/delay-retry-transaction.md 5.6). A job can run at any time,
so it measures the interval from the store timestamp of each message's newest record. Unlike in RocketMQ, waiting for
CHECK_IMMUNITY_TIME_IN_SECONDS uses up no checks.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.transaction.batch_locks import locked_ranges
from commitlake.pipelines.messaging.transaction.check_failures import CheckFailure
from commitlake.pipelines.messaging.transaction.halves import halves, settled_before_import
from commitlake.pipelines.storage.log.claims import SETTLE, at_offsets, spans_of, unclaimed
from commitlake.pipelines.storage.log.park import immunity_seconds, is_parked
from commitlake.pipelines.storage.rocketmq.imported import has_imports
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.progress import ClockProgress, seen_by
from commitlake.pipelines.storage.store.role import is_mirror, is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

CHECK_TIMES = "TRANSACTION_CHECK_TIMES"
# Stands for the producer group of an imported half message that names none.
NO_GROUP = "(none)"
# Key of the watermark in `progress`: every half record up to `append_seq` that was due before `clock_ms` is settled.
FOLLOWER = "check_transactions"

SURVEY_SCHEMA = pa.schema(
    {
        "source_offset": pa.int64(),
        "origin_offset": pa.int64(),
        "append_seq": pa.int64(),
        "store_timestamp": pa.int64(),
        "group": pa.string(),
        "times": pa.int32(),
        "is_due": pa.bool_(),
        "is_locked": pa.bool_(),
    }
)


@dataclass(frozen=True)
class Survey:
    """The open transactions of a snapshot at the time `now_ms`.

    Attributes:
        rows: The newest record of each transaction, with SURVEY_SCHEMA. `times` counts its UNKNOWN answers. It `is_due`
            if its timeout has passed or its producer timestamp is in the future, and `is_locked` while its put runs the
            batch's local transactions.
        last_append: The snapshot's last append.
    """

    rows: pa.Table
    last_append: int
    now_ms: int

    def due(self, groups: Sequence[str] | None) -> pa.Table:
        """Return the timed-out transactions of these producer groups, or of all."""
        due = self.rows.filter(pc.field("is_due"))
        return due if groups is None else due.filter(pc.field("group").isin(pa.array(groups, pa.string())))

    def unchecked_groups(self, groups: Sequence[str] | None) -> set[str]:
        """Return the producer groups outside `groups` that have a timed-out transaction without any answer."""
        if groups is None:
            return set()
        unchecked = self.due(None).filter(~pc.field("is_locked") & (pc.field("times") == 0))
        return set(unchecked.column("group").unique().to_pylist()) - set(groups)

    def ready(
        self, groups: Sequence[str] | None, interval_ms: int, failures: Mapping[int, CheckFailure]
    ) -> pa.Table:
        """Return the transactions to ask about. Those that have waited longest since their last check come first.

        With that order, calls that hang cannot keep a pass of limited length from the other transactions.
        """
        stored_ms = pc.field("store_timestamp")
        was_asked_lately = (pc.field("times") > 0) & (stored_ms > self.now_ms - interval_ms)
        rows = self.due(groups).filter(~pc.field("is_locked") & (stored_ms < self.now_ms) & ~was_asked_lately)
        waits_since = rows.column("store_timestamp")
        if failures:
            found = [failures.get(origin) for origin in rows.column("origin_offset").to_pylist()]
            failed_ms = pa.array([each and each.failed_ms for each in found], pa.int64())
            is_ready = pa.array(
                [each is None or not each.pauses_at(self.now_ms, interval_ms) for each in found], pa.bool_()
            )
            rows, waits_since = rows.filter(is_ready), pc.coalesce(failed_ms, waits_since).filter(is_ready)
        keys = pa.table({"waits_since": waits_since, "offset": rows.column("source_offset")})
        return rows.take(pc.sort_indices(keys, [(name, "ascending") for name in keys.column_names]))

    def watermark(self, settled: pa.ChunkedArray) -> ClockProgress:
        """Return the watermark after the records at the offsets `settled` have been settled."""
        left = self.due(None).filter(~pc.field("source_offset").isin(settled.combine_chunks()))
        first_left = pc.min(left.column("append_seq")).as_py()
        return ClockProgress(self.last_append if first_left is None else first_left - 1, self.now_ms)


def half_records(snapshot: Snapshot) -> int:
    """Count the half records that the store has ever appended; 0 if it leaves their checks to a master or a broker."""
    count = read_log_offsets(snapshot).next_queue_offsets.get((HALF_TOPIC, 0), 0)
    return 0 if not count or is_slave(snapshot) or is_mirror(snapshot) else count


def check_times() -> Column:
    """Read the number of UNKNOWN answers from a half record's properties."""
    return F.coalesce(property_value(F.col("properties"), CHECK_TIMES).try_cast("int"), F.lit(0))


def producer_group() -> Column:
    return F.coalesce(property_value(F.col("properties"), "PGROUP"), F.lit(NO_GROUP))


def survey_halves(snapshot: Snapshot, now_ms: int, run_id: str) -> Survey:
    """Find every open transaction. The driver receives about 50 bytes for each."""
    seen, last_append = seen_by(snapshot, FOLLOWER), snapshot.transaction_version(COMMITLOG)
    # A message due exactly at the watermark was not checked then, because the timeout must be exceeded.
    may_be_open = (F.col("append_seq") > seen.append_seq) | (F.col("due_ms") >= seen.clock_ms)
    spans = spans_of(halves(snapshot, may_be_open), "physical_offset")
    if not spans:
        return Survey(SURVEY_SCHEMA.empty_table(), last_append, now_ms)
    is_born_in_future = (F.col("born_timestamp") > now_ms) & immunity_seconds(F.col("properties")).isNull()
    details = (
        snapshot.read(COMMITLOG, at_offsets(spans))
        .where((F.col("topic") == HALF_TOPIC) & is_parked() & may_be_open)
        .select(
            F.col("physical_offset").alias("source_offset"),
            F.lit(SETTLE).alias("claim"),
            F.coalesce("origin_offset", "physical_offset").alias("origin_offset"),
            "queue_offset",
            "append_id",
            "append_seq",
            "store_timestamp",
            producer_group().alias("group"),
            check_times().alias("times"),
            ((F.col("due_ms") < now_ms) | is_born_in_future).alias("is_due"),
        )
    )
    waiting = unclaimed(snapshot, details, spans)
    if has_imports(snapshot):
        waiting = waiting.join(settled_before_import(snapshot, waiting), "source_offset", "left_anti")
    rows = waiting.select(*SURVEY_SCHEMA.names[:-1]).toArrow()
    is_locked = locked_ranges(snapshot, run_id).contain(rows.column("origin_offset"))
    return Survey(rows.append_column("is_locked", is_locked).cast(SURVEY_SCHEMA), last_append, now_ms)
