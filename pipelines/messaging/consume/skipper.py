"""Decide which fetched messages a group leaves out, and record them before any offset can pass them."""

import math
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.consume.fetching.batches import POSITIONS, FetchBatch, QueueRange
from commitlake.pipelines.messaging.consume.offsets.committed import Offset
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.options import conflict
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.run import ConsumerRun
from commitlake.pipelines.messaging.consume.skipping.clearance import Clearance, last_append, origins_of
from commitlake.pipelines.messaging.consume.skipping.newer import find_replaced, search_columns
from commitlake.pipelines.messaging.consume.subscriptions.stored import CLASS
from commitlake.pipelines.storage.encodings.skip_reasons import SkipReason
from commitlake.pipelines.storage.log.cancelled import cancellation_count
from commitlake.pipelines.storage.log.cancelled_origins import cancelled_among, may_be_cancelled
from commitlake.pipelines.storage.log.first_due import AGE_START_MS_SQL
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import SKIPS

# The columns that a decision needs. `queue` is an index into the ranges.
CANDIDATE_COLUMNS = (*POSITIONS.names, "physical_offset", "origin_offset", "age_start_ms")


@dataclass(frozen=True)
class SkipDecision:
    """The queue offsets to leave out, and how long the other messages may be called."""

    offsets: Mapping[Queue, np.ndarray]
    clearance: Clearance


class Skipper:
    """Decides about one client's messages. The driver holds about 50 bytes for each of a batch.

    Raises:
        BadInput: If the group's options do not apply to its filter.
    """

    def __init__(self, run: ConsumerRun, offsets: OffsetTracker) -> None:
        self._run = run
        self._offsets = offsets
        self._selection = offsets.client.selection
        self._group = run.group.group
        if run.options.newest_only and self._selection.subscription.expression_type == CLASS:
            raise conflict(
                f"--newest-only needs to know which newer messages the filter of group {self._group} selects, which a "
                "CLASS filter does not tell. Use a TAG or SQL92 filter."
            )

    def decide(self, batch: FetchBatch) -> SkipDecision:
        """Decide about a fetch batch. It needs no query if the store's metadata shows that no rule can apply."""
        run, snapshot = self._run, self._run.context.store.snapshot()
        newest_only = run.options.newest_only
        if not batch.spans or not (
            newest_only
            or run.options.max_age_ms is not None
            or may_be_cancelled(snapshot, self._group, batch.spans)
            or run.skips.may_have(snapshot, batch.spans)
        ):
            return SkipDecision({}, Clearance(last_append(snapshot)))
        rows = batch.rows.withColumn("age_start_ms", F.expr(AGE_START_MS_SQL))
        if not newest_only:
            return self._decide(snapshot, batch.ranges, rows.select(*CANDIDATE_COLUMNS).toArrow(), None)
        began, keys = time.monotonic(), search_columns(self._selection.subscription.topic)
        candidates = rows.select(*CANDIDATE_COLUMNS, *keys).toArrow()
        replaced = partial(find_replaced, snapshot, self._selection, batch.rows)
        decision = self._decide(snapshot, batch.ranges, candidates, replaced)
        return replace(decision, clearance=decision.clearance.after_search(snapshot, began))

    def decide_pulled(self, ranges: Sequence[QueueRange], candidates: Callable[[], pa.Table]) -> SkipDecision:
        """Decide about messages that the driver has, except by `newest_only`. See CANDIDATE_COLUMNS."""
        run, snapshot = self._run, self._run.context.store.snapshot()
        if run.options.max_age_ms is None and not cancellation_count(snapshot) and not run.skips.has_any:
            return SkipDecision({}, Clearance(last_append(snapshot)))
        return self._decide(snapshot, ranges, candidates(), None)

    def decide_surveyed(self, ranges: Sequence[QueueRange], rows: pa.Table) -> Mapping[Queue, np.ndarray]:
        """Return the offsets to leave out of messages that keys have left behind. Their filter may have changed since."""
        if pc.all(rows["is_selected"], min_count=0).as_py():
            return self.decide_pulled(ranges, lambda: rows).offsets
        return self._decide(self._run.context.store.snapshot(), ranges, rows, None).offsets

    def _decide(
        self,
        snapshot: Snapshot,
        ranges: Sequence[QueueRange],
        candidates: pa.Table,
        replaced: Callable[[pa.Table], np.ndarray] | None,
    ) -> SkipDecision:
        run, now_ms = self._run, self._run.context.now_ms
        checked_to = last_append(snapshot)
        if not candidates.num_rows:
            return SkipDecision({}, Clearance(checked_to))
        queues, queue_offsets, offsets, ages_from = (
            candidates[name].to_numpy() for name in (*POSITIONS.names, "physical_offset", "age_start_ms")
        )
        origins = origins_of(candidates).to_numpy()
        generations = np.array([each.generation for each in ranges], np.int64)[queues]
        too_old_ms = ages_from + float(run.options.max_age_ms or math.inf)
        is_recorded = run.skips.are_recorded(snapshot, offsets, generations)
        # Other readers go back without a new generation, so a recorded skip would bind them for ever.
        is_skipped = is_recorded & self._offsets.follows_store
        reasons = np.full(len(offsets), None, object)

        def apply(reason: SkipReason, applies: np.ndarray) -> None:
            reasons[applies & ~is_skipped] = str(reason)
            is_skipped[applies] = True

        if "is_selected" in candidates.column_names:
            apply(SkipReason.FILTERED, ~candidates["is_selected"].to_numpy())
        apply(SkipReason.CANCELLED, np.isin(origins, cancelled_among(snapshot, self._group, origins)))
        apply(SkipReason.TOO_OLD, too_old_ms <= now_ms)
        if replaced is not None:
            apply(SkipReason.REPLACED, np.isin(offsets, replaced(candidates.filter(~is_skipped))))
        new = {
            "source_offset": offsets,
            "origin_offset": origins,
            "generation": generations,
            "reason": reasons,
        }
        is_new = is_skipped & ~is_recorded
        if is_new.any() and (is_unread := is_new & (queue_offsets >= self._read_to(ranges)[queues])).any():
            self._record(pa.table({name: values[is_unread] for name, values in new.items()}), now_ms)
        run.tally.add_skips(Counter(reasons[is_new].tolist()))
        by_queue = {
            ranges[index].queue: queue_offsets[is_skipped & (queues == index)]
            for index in np.unique(queues[is_skipped]).tolist()
        }
        return SkipDecision(by_queue, Clearance(checked_to, too_old_ms[~is_skipped].min(initial=math.inf)))

    def _read_to(self, ranges: Sequence[QueueRange]) -> np.ndarray:
        """Return the offset up to which each range repeats the group's reads, whose states a replay must not change."""
        offsets, committed = self._offsets, dict[Queue, Offset]()
        if offsets.client.start.ignores_offsets:
            committed |= offsets.locate(self._run.context.store.snapshot()).committed
        return np.array([committed.get(each.queue, Offset(0)).next_offset for each in ranges], np.int64)

    def _record(self, skipped: pa.Table, now_ms: int) -> None:
        run = self._run
        rows = run.skips.rows_for(skipped, now_ms)

        def plan(snapshot: Snapshot) -> Plan:
            write = snapshot.append(SKIPS, rows)  # first, so that a truncation after the check conflicts
            self._offsets.truncations.expect_no_other(snapshot, self._group)
            return Plan((write,))

        run.skips.has_any = True
        run.context.commit(plan)
