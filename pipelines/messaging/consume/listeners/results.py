"""Turn the results of listener calls into delivered and failed messages (docs/rocketmq/consume-filter-ha.md 2.6, 2.7)."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import numpy as np
import pyarrow as pa

from commitlake.pipelines.engine.plugins.call_runner import Bind, CallFailure
from commitlake.pipelines.engine.plugins.journal import CallResults
from commitlake.pipelines.messaging.consume.fetching.batches import POSITIONS
from commitlake.pipelines.messaging.consume.listeners.calls import ListenerOutcome
from commitlake.pipelines.messaging.consume.listeners.plan import CallPlan
from commitlake.pipelines.messaging.consume.outcomes import FAILED, BatchOutcome
from commitlake.pipelines.messaging.consume.statistics import CallDurations
from commitlake.pipelines.storage.log.message import StoredMessage

# Calls stop once the failures that await their retries have this much error text, which bounds the driver's memory.
MAX_ERROR_CHARS = 32 * 1024**2


@dataclass(frozen=True)
class FinishedCalls:
    """The per-message results of a set of calls.

    Attributes:
        rows: The delivered rows of the plan's batch, by queue and offset.
        suspects: The rows whose calls ended with their process, if it is not known which message caused that.
        failed: The failed messages, as rows of FAILED.
        tell_hook: Prepares a call of the hook for each of the `ended` calls that failed with their process.
    """

    rows: np.ndarray
    suspects: np.ndarray
    failed: Sequence[dict[str, Any]]
    outcome: BatchOutcome
    tell_hook: Bind
    ended: int

    @classmethod
    def of(cls, plan: CallPlan, results: CallResults, is_chosen: np.ndarray) -> "FinishedCalls":
        """Interpret the results of the calls that a mask selects."""
        is_suspect, seconds = np.zeros(len(plan.starts), bool), results.seconds.copy()
        ended, failed, invalid_result = [], list[dict[str, Any]](), None
        messages_of = cache(plan.message_reader)  # not needed if all calls succeeded
        for number in sorted(each for each in results.reported if is_chosen[each]):
            outcome, messages = results.reported[number], messages_of()(number, None)
            if isinstance(outcome, CallFailure):
                if not outcome.is_certain or (outcome.is_crash and len(messages) > 1):
                    is_suspect[number] = True
                    continue
                if outcome.is_timeout:
                    seconds[number] = plan.options.timeout_seconds
                outcome = ListenerOutcome.of(outcome)
                ended.append((number, outcome.return_type))
            if outcome.is_invalid:
                invalid_result = invalid_result or outcome.error
            failed += _failures(plan, int(plan.queues[number]), messages, outcome)
        is_delivered = is_chosen & ~is_suspect
        rows, batch = plan.rows_of(is_delivered), plan.batch
        outcome = BatchOutcome(
            # A copy, which does not keep the bodies in memory.
            pa.table([batch.column(name).take(rows) for name in POSITIONS.names], schema=POSITIONS),
            pa.Table.from_pylist(failed, FAILED),
            POSITIONS.empty_table(),
            int(batch.column("size_bytes").to_numpy()[rows].sum()),
            [],
            durations=CallDurations.of(seconds[is_delivered]),
            invalid_result=invalid_result,
        )
        suspects = plan.rows_of(is_suspect) if is_suspect.any() else rows[:0]
        return cls(rows, suspects, failed, outcome, partial(plan.bind_hook, ended), len(ended))


def error_chars(failed: Sequence[dict[str, Any]]) -> int:
    return sum(len(each["error"] or "") + len(each["traceback"] or "") for each in failed)


def _failures(
    plan: CallPlan, queue: int, messages: Sequence[StoredMessage], outcome: ListenerOutcome
) -> Iterator[dict[str, Any]]:
    """Describe the messages that a listener call did not acknowledge.

    In ordered consumption all of the call's messages fail: those out of retries are dead-lettered, and the others block
    their queue.
    """
    orderly, failed = plan.options.orderly, messages[outcome.ack_index + 1 :]
    for index, message in enumerate(messages if orderly and failed else failed):
        yield {
            "queue": queue,
            "queue_offset": message.queue_offset,
            "source_offset": message.physical_offset,
            "segment": message.segment,
            "reconsume_times": message.reconsume_times,
            "delay_level": -1 if orderly else outcome.delay_level,
            "is_suspended": plan.blocks_queue(message),
            "suspend_ms": plan.options.pause_ms(outcome.suspend_ms),
            "return_type": outcome.return_type,
            "error": outcome.error,
            "unique_key": message.unique_key,
            "traceback": None if index else outcome.traceback,
            "failed_ms": outcome.ended_ms,
        }
