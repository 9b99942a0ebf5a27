"""Find the open transactions, and choose those that are ready for a check.

A broker scans once per transactionCheckInterval (docs/rocketmq/delay-retry-transaction.md 5.6). A job can run at any time,
so it measures the interval from the store timestamp of each message's newest record. Unlike in RocketMQ, waiting for
CHECK_IMMUNITY_TIME_IN_SECONDS uses up no checks.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, reduce
from operator import and_

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.transaction.batch_locks import locked_ranges
from commitlake.pipelines.messaging.transaction.check_failures import is_paused
from commitlake.pipelines.messaging.transaction.half_rows import (
    HalfRows,
    few_halves,
    is_among,
    summarize,
    total,
)
from commitlake.pipelines.messaging.transaction.halves import halves, settled_before_import
from commitlake.pipelines.storage.log.claims import SETTLE, at_offsets, spans_of, unclaimed
from commitlake.pipelines.storage.log.park import immunity_seconds, is_parked
from commitlake.pipelines.storage.rocketmq.imported import has_imports
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.progress import ClockProgress, seen_by
from commitlake.pipelines.storage.store.role import is_mirror, is_slave
from commitlake.pipelines.storage.store.scratch import Scratch
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CHECK_FAILURES, COMMITLOG

CHECK_TIMES = "TRANSACTION_CHECK_TIMES"
# Stands for the producer group of an imported half message that names none.
NO_GROUP = "(none)"
# Key of the watermark in `progress`: every half record up to `append_seq` that was due before `clock_ms` is settled.
FOLLOWER = "check_transactions"

# The columns by which a survey counts transactions. See `with_readiness`.
_KINDS = ("group", "is_due", "is_locked", "is_new", "is_own", "is_paused", "has_failed", "is_ready")
# Those that have waited longest since their last check come first. Calls that hang then cannot keep a pass of limited
# length from the other transactions.
_ORDER = ("waits_since", "source_offset")
SURVEY_SCHEMA = pa.schema(
    {"group": pa.string()}
    | dict.fromkeys(_KINDS[1:], pa.bool_())
    | dict.fromkeys((*_ORDER, "origin_offset", "append_seq"), pa.int64())
)


@dataclass(frozen=True)
class Survey:
    """The open transactions of a snapshot at the time `now_ms`.

    Attributes:
        rows: The newest record of each transaction, with SURVEY_SCHEMA.
        last_append: The snapshot's last append.
    """

    rows: HalfRows
    last_append: int
    now_ms: int

    @cached_property
    def _kinds(self) -> pa.Table:
        return summarize(self.rows, *_KINDS)

    def count(self, *flags: str) -> int:
        """Count the transactions that have all of some flags."""
        return total(self._kinds, reduce(and_, map(pc.field, flags)))

    def unchecked_groups(self) -> set[str]:
        """Return the other producer groups that have a timed-out transaction without any answer."""
        is_unchecked = pc.field("is_due") & pc.field("is_new") & ~pc.field("is_locked") & ~pc.field("is_own")
        return set(self._kinds.filter(is_unchecked)["group"].to_pylist())

    def oldest(self, limit: int) -> np.ndarray:
        """Return the offsets of the first records to ask about, in order."""
        ready = self.rows.filter(is_among(self.rows, "is_ready", [True]))
        if isinstance(ready, DataFrame):
            return _offsets(ready.orderBy(*_ORDER).limit(limit))
        return ready.sort_by([(name, "ascending") for name in _ORDER])["source_offset"][:limit].to_numpy()

    def parts(self, size: int, scratch: Scratch) -> Iterator[np.ndarray]:
        """Divide the records to ask about into parts, oldest first, and yield the offsets of each."""
        count = self.count("is_ready")
        if not isinstance(self.rows, DataFrame):
            offsets = self.oldest(count)
            yield from (offsets[at : at + size] for at in range(0, count, size))
        elif count > size:
            # Numbering two columns in one task takes little time beside the parts, which follow each other too.
            ordered = self.rows.where("is_ready").select(*_ORDER).repartition(1).sortWithinPartitions(*_ORDER)
            rows = scratch.kept(
                ordered.select("source_offset", F.monotonically_increasing_id().alias("place"))
            )
            yield from (
                _offsets(rows.where(F.col("place").between(at, at + size - 1)))
                for at in range(0, count, size)
            )
        elif count:
            yield _offsets(self.rows.where("is_ready"))

    def watermark(self, unsettled: Iterable[int], has_more: bool) -> ClockProgress:
        """Return the watermark after a pass.

        Args:
            unsettled: For each record that the pass has asked about and may have left open, its append or an earlier one.
            has_more: Whether the pass has skipped some that were ready.
        """
        is_left = pc.field("is_due") if has_more else pc.field("is_due") & ~pc.field("is_ready")
        left = [*self._kinds.filter(is_left)["append_seq"].to_pylist(), *unsettled]
        return ClockProgress(min(left, default=self.last_append + 1) - 1, self.now_ms)


def _offsets(rows: DataFrame) -> np.ndarray:
    return rows.select("source_offset").toArrow()["source_offset"].to_numpy()


def half_records(snapshot: Snapshot) -> int:
    """Count the half records that the store has ever appended; 0 if it leaves their checks to a master or a broker."""
    count = read_log_offsets(snapshot).next_queue_offsets.get((HALF_TOPIC, 0), 0)
    return 0 if not count or is_slave(snapshot) or is_mirror(snapshot) else count


def check_times() -> Column:
    """Read the number of UNKNOWN answers from a half record's properties."""
    return F.coalesce(property_value(F.col("properties"), CHECK_TIMES).try_cast("int"), F.lit(0))


def producer_group() -> Column:
    return F.coalesce(property_value(F.col("properties"), "PGROUP"), F.lit(NO_GROUP))


def survey_halves(
    snapshot: Snapshot,
    now_ms: int,
    run_id: str,
    scratch: Scratch,
    groups: Sequence[str] | None,
    backs_off: bool,
) -> Survey:
    """Find every open transaction. If they are too many for the driver, `scratch` keeps them. See `with_readiness`.

    In a new snapshot, this pins the failures before the log, so that the survey has each one that is open.
    """
    has_failures = not snapshot.is_empty(CHECK_FAILURES)
    seen, last_append = seen_by(snapshot, FOLLOWER), snapshot.transaction_version(COMMITLOG)
    # A message due exactly at the watermark was not checked then, because the timeout must be exceeded.
    may_be_open = (F.col("append_seq") > seen.append_seq) | (F.col("due_ms") >= seen.clock_ms)
    spans = spans_of(halves(snapshot, may_be_open), "physical_offset")
    if not spans:
        return Survey(SURVEY_SCHEMA.empty_table(), last_append, now_ms)
    is_born_in_future = (F.col("born_timestamp") > now_ms) & immunity_seconds(F.col("properties")).isNull()
    origin = F.coalesce("origin_offset", "physical_offset")
    details = (
        snapshot.read(COMMITLOG, at_offsets(spans))
        .where((F.col("topic") == HALF_TOPIC) & is_parked() & may_be_open)
        .select(
            F.col("physical_offset").alias("source_offset"),
            F.lit(SETTLE).alias("claim"),
            origin.alias("origin_offset"),
            "queue_offset",
            "append_id",
            "append_seq",
            "store_timestamp",
            producer_group().alias("group"),
            (check_times() <= 0).alias("is_new"),
            locked_ranges(snapshot, run_id).cover(origin).alias("is_locked"),
            ((F.col("due_ms") < now_ms) | is_born_in_future).alias("is_due"),
        )
    )
    waiting = unclaimed(snapshot, details, spans)
    if has_imports(snapshot):
        waiting = waiting.join(settled_before_import(snapshot, waiting), "source_offset", "left_anti")
    if has_failures:
        # A broadcast would be a further Spark job.
        waiting = waiting.join(snapshot.read(CHECK_FAILURES).hint("merge"), "origin_offset", "left")
    interval_ms = snapshot.store.settings["transactionCheckInterval"]
    rows = with_readiness(waiting, now_ms, interval_ms, groups, backs_off)
    few = rows.limit(few_halves() + 1).toArrow()
    return Survey(few if few.num_rows <= few_halves() else scratch.kept(rows), last_append, now_ms)


def with_readiness(
    rows: DataFrame, now_ms: int, interval_ms: int, groups: Sequence[str] | None, backs_off: bool
) -> DataFrame:
    """Decide which open transactions to ask about, and return them with SURVEY_SCHEMA.

    A transaction `is_due` if its timeout has passed or its producer timestamp is in the future, and `is_locked` while its
    put runs the batch's local transactions. It `is_new` until its first UNKNOWN answer.

    Args:
        rows: Open records with those three flags, and with the columns of `check_failures` unless that table is empty.
        groups: The producer groups that count as `is_own`; None for all.
        backs_off: Whether a transaction `is_paused` after a failed check.
    """
    no, stored_ms, has_failures = F.lit(False), F.col("store_timestamp"), "failed_ms" in rows.columns
    pauses = has_failures and backs_off
    is_own = F.lit(True) if groups is None else F.col("group").isin(*groups)
    waits = is_paused(now_ms, interval_ms) if pauses else no
    has_waited = F.expr(
        f"store_timestamp < {now_ms} AND (is_new OR store_timestamp <= {now_ms - interval_ms})"
    )
    decided = {
        "is_own": is_own,
        "is_paused": waits,
        "has_failed": F.col("failed_ms").isNotNull() if has_failures else no,
        "is_ready": F.expr("is_due AND NOT is_locked") & is_own & has_waited & ~waits,
        "waits_since": F.coalesce("failed_ms", stored_ms) if pauses else stored_ms,
    }
    return rows.select(
        *(decided[name].alias(name) if name in decided else name for name in SURVEY_SCHEMA.names)
    )
