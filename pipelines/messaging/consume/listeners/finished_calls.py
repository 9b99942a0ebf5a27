"""Turn the results of listener calls into delivered and failed messages (docs/rocketmq/consume-filter-ha.md 2.6, 2.7)."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.engine.plugins.call_runner import Bind, CallFailure
from commitlake.pipelines.engine.plugins.journal import CallResults
from commitlake.pipelines.messaging.consume.batch_outcome import FAILED, NO_TIMES, BatchOutcome
from commitlake.pipelines.messaging.consume.fetching.batches import POSITIONS
from commitlake.pipelines.messaging.consume.listeners.calls import ListenerOutcome
from commitlake.pipelines.messaging.consume.listeners.plan import CallPlan
from commitlake.pipelines.messaging.consume.statistics import CallDurations
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX

# Calls stop once the failures that await their retries have this much error text, which bounds the driver's memory.
MAX_ERROR_CHARS = 32 * 1024**2
_KEY_BEGINS = "UNIQ_KEY\x01"


@dataclass(frozen=True)
class FinishedCalls:
    """The per-message results of a set of calls.

    Attributes:
        rows: The delivered rows of the plan's batch, in the order of its `rows`.
        suspects: The rows whose calls ended with their process, if it is not known which message caused that.
        tell_hook: Prepares a call of the hook for each of the `ended` calls that failed with their process.
    """

    rows: np.ndarray
    suspects: np.ndarray
    outcome: BatchOutcome
    tell_hook: Bind
    ended: int

    @classmethod
    def of(cls, plan: CallPlan, results: CallResults, is_chosen: np.ndarray) -> FinishedCalls:
        """Interpret the results of the calls that a mask selects."""
        is_suspect, seconds = np.zeros(len(plan.starts), bool), results.seconds.copy()
        ended, reported = [], dict[int, ListenerOutcome]()
        chosen = is_chosen.tolist() if results.reported else []
        for number, outcome in results.reported.items():
            if not chosen[number]:
                continue
            if isinstance(outcome, CallFailure):
                if not outcome.is_certain or (
                    outcome.is_crash and plan.ends[number] - plan.starts[number] > 1
                ):
                    is_suspect[number] = True
                    continue
                if outcome.is_timeout:
                    seconds[number] = plan.options.timeout_seconds
                outcome = ListenerOutcome.of(outcome)
                ended.append((number, outcome.return_type))
            reported[number] = outcome
        invalid_result = next((each.error for each in reported.values() if each.is_invalid), None)
        is_delivered = is_chosen & ~is_suspect
        rows, batch = plan.rows_of(is_delivered), plan.batch
        times = NO_TIMES
        if plan.options.is_traced:
            per_call = np.column_stack([results.start_ms, (seconds * 1_000).round().astype(np.int64)])
            times = plan.per_row(per_call)[plan.per_row(is_delivered)]
        outcome = BatchOutcome(
            # A copy, which does not keep the bodies in memory.
            pa.table([batch.column(name).take(rows) for name in POSITIONS.names], schema=POSITIONS),
            _failures(plan, reported) if reported else FAILED.empty_table(),
            POSITIONS.empty_table(),
            int(batch.column("size_bytes").to_numpy()[rows].sum()),
            [],
            durations=CallDurations.of(seconds[is_delivered]),
            invalid_result=invalid_result,
            times=times,
        )
        suspects = plan.rows_of(is_suspect) if is_suspect.any() else rows[:0]
        return cls(rows, suspects, outcome, partial(plan.bind_hook, ended), len(ended))

    @property
    def error_chars(self) -> int:
        texts = self.outcome.failed.select(["error", "traceback"])
        return sum(pc.sum(pc.utf8_length(column)).as_py() or 0 for column in texts.columns)


def error_chars(failed: Sequence[dict[str, Any]]) -> int:
    return sum(len(each["error"] or "") + len(each["traceback"] or "") for each in failed)


def _failures(plan: CallPlan, reported: Mapping[int, ListenerOutcome]) -> pa.Table:
    """Describe the messages that the calls with these numbers did not acknowledge, as rows of FAILED.

    In ordered consumption all of a call's messages fail: those out of retries are dead-lettered, and the others block
    their queue.
    """
    options, batch = plan.options, plan.batch
    # In an outage, many calls share one outcome, which is then converted only once.
    ids = np.fromiter(map(id, reported.values()), np.uint64, len(reported))
    _, firsts, kinds = np.unique(ids, return_index=True, return_inverse=True)
    listed = list(reported.values())
    outcomes = [listed[first] for first in firsts.tolist()]
    numbers = np.fromiter(reported, np.int64, len(reported))
    starts, ends = plan.starts[numbers], plan.ends[numbers]
    unacknowledged = np.minimum(starts + np.array([each.ack_index + 1 for each in outcomes])[kinds], ends)
    counts = ends - (np.where(unacknowledged < ends, starts, ends) if options.orderly else unacknowledged)
    # From here on, arrays have one element per failed message.
    places = np.arange(counts.sum()) - np.repeat(np.cumsum(counts) - counts, counts)
    rows, kinds = plan.rows[np.repeat(ends - counts, counts) + places], np.repeat(kinds, counts)
    queues, offsets = (batch.column(name).take(rows) for name in POSITIONS.names)
    times = batch.column("reconsume_times").to_numpy()[rows].astype(np.int64)
    for queue, tries in plan.source.tries.items():
        for offset, earlier in tries.items():
            times[(queues.to_numpy() == queue) & (offsets.to_numpy() == offset)] += earlier
    times = np.minimum(times, INT_MAX)
    of_outcomes = {
        "delay_level": [-1 if options.orderly else each.delay_level for each in outcomes],
        "suspend_ms": [each.hold_ms or options.pause_ms(each.suspend_ms) for each in outcomes],
        "return_type": [each.return_type for each in outcomes],
        "error": [each.error for each in outcomes],
        "traceback": [each.traceback for each in outcomes],
        "failed_ms": [each.ended_ms for each in outcomes],
    }
    # Only the first message of a call has its traceback.
    indexes = {"traceback": pa.array(kinds, mask=places > 0)}
    columns = {
        "queue": queues,
        "queue_offset": offsets,
        "source_offset": batch.column("physical_offset").take(rows),
        "segment": batch.column("segment").take(rows),
        "reconsume_times": times,
        "is_suspended": plan.blocks_after(times) | np.array([each.hold_ms > 0 for each in outcomes])[kinds],
        "unique_key": _unique_keys(batch.column("stored_properties").take(rows)),
        **{
            name: pa.array(values, FAILED.field(name).type).take(indexes.get(name, kinds))
            for name, values in of_outcomes.items()
        },
    }
    return pa.table(columns, schema=FAILED)


def _unique_keys(properties: pa.Array) -> pa.Array:
    """Return the last UNIQ_KEY of each properties string, or null."""
    entries = pc.split_pattern(properties, "\x02")
    flat = entries.flatten()
    is_key = pc.and_(pc.starts_with(flat, _KEY_BEGINS), pc.greater(pc.binary_length(flat), len(_KEY_BEGINS)))
    last = np.full(len(properties), -1)
    np.maximum.at(
        last,
        pc.list_parent_indices(entries).filter(is_key).to_numpy(),
        pc.indices_nonzero(is_key).to_numpy().astype(np.int64),
    )
    return pc.binary_replace_slice(flat.take(pa.array(last, mask=last < 0)), 0, len(_KEY_BEGINS), "")
