"""The results of delivering a fetch batch, and the totals of a run."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.fetching.batches import POSITIONS, FetchBatch, QueueRange
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.statistics import CallDurations, CallStatistics
from commitlake.pipelines.messaging.consume.status import RETRY_LATER
from commitlake.pipelines.storage.log.claims import Span, joined_spans, spans_of_offsets

# One row per failed message. `is_suspended` marks those that block their queue instead of being sent back: in an orderly
# group, or after RetryLater.
FAILED = pa.schema(
    [
        *POSITIONS,
        ("source_offset", pa.int64()),
        ("segment", pa.int64()),
        ("reconsume_times", pa.int32()),
        ("delay_level", pa.int32()),
        ("is_suspended", pa.bool_()),
        ("suspend_ms", pa.int32()),
        ("return_type", pa.string()),
        ("error", pa.string()),
        ("unique_key", pa.string()),
        ("traceback", pa.string()),
        ("failed_ms", pa.int64()),
    ]
)
# The start of calls in epoch milliseconds, and their duration in milliseconds, as the two columns of an array.
NO_TIMES = np.empty((0, 2), np.int64)
# A run's result lists this many distinct errors, each shortened to this length.
ERRORS_LISTED, LISTED_ERROR_CHARS = 20, 300
# Errors that quote their message are all distinct, so only about this many are counted.
_ERRORS_COUNTED = 1_000
# A sample of failures has at most this many with a traceback, and as many without.
_SAMPLED = 20
# Positions are compared this many at a time, which bounds the temporary arrays.
_COMPARED_AT_ONCE = 65_536


@dataclass(frozen=True)
class StagedFailures:
    """A summary of failed messages that stay on the executors. None of them blocks its queue.

    Attributes:
        errors: See `ConsumeCounts`.
        firsts: Queue index and offset of the first one in each queue.
        sample: A few rows of FAILED, for the log.
        spans: Offset ranges that cover their `source_offset`.
        rows: On the driver, all of them, if the run needs them.
    """

    count: int = 0
    timed_out: int = 0
    errors: Mapping[str, int] = field(default_factory=dict)
    firsts: pa.Table = field(default_factory=POSITIONS.empty_table)
    sample: pa.Table = field(default_factory=FAILED.empty_table)
    spans: Sequence[Span] = ()
    rows: DataFrame | None = None

    @classmethod
    def of(cls, failed: pa.Table) -> StagedFailures:
        return cls(
            failed.num_rows,
            _count_timeouts(failed),
            _most_common(_count_errors(failed)),
            first_positions(failed),
            sample_of(failed),
            spans_of_offsets(failed.column("source_offset").to_numpy()),
        )

    def __add__(self, other: StagedFailures) -> StagedFailures:
        if not self.count or not other.count:
            return self if self.count else other
        return StagedFailures(
            self.count + other.count,
            self.timed_out + other.timed_out,
            _most_common(Counter(self.errors) + Counter(other.errors)),
            first_positions(pa.concat_tables([self.firsts, other.firsts])),
            sample_of(pa.concat_tables([self.sample, other.sample])),
            joined_spans([*self.spans, *other.spans]),
        )


@dataclass(frozen=True)
class BatchOutcome:
    """The delivered, failed and undelivered messages of one batch, as Arrow tables.

    Attributes:
        delivered: Queue index and offset of each message passed to the listener, including those that failed.
        failed: One row per failed message that is not `staged`, with its error.
        pending: Queue index and offset of some undelivered messages, always including the first of each queue.
            If keys take turns, all of them.
        size_bytes: Total record size of the delivered messages.
        task_seconds: The time each task spent calling the listener.
        repeated_tasks: The number of tasks that Spark had started before.
        invalid_result: The error of a call that has returned an invalid value. Its messages have failed.
        isolated: The messages that were delivered again because their call was under way when its process ended.
        times: For a trace, those of each `delivered` message's call, or of the one call of them all. See NO_TIMES.
    """

    delivered: pa.Table
    failed: pa.Table
    pending: pa.Table
    size_bytes: int
    task_seconds: Sequence[float]
    repeated_tasks: int = 0
    durations: CallDurations = field(default_factory=CallDurations)
    invalid_result: str | None = None
    isolated: int = 0
    staged: StagedFailures = field(default_factory=StagedFailures)
    times: np.ndarray = field(default_factory=lambda: NO_TIMES, compare=False)

    @classmethod
    def combine(cls, outcomes: Sequence[BatchOutcome]) -> BatchOutcome:
        """Merge delivery results that cover different messages, such as those of a batch's Spark tasks."""
        return cls(
            pa.concat_tables([POSITIONS.empty_table(), *(each.delivered for each in outcomes)]),
            pa.concat_tables([FAILED.empty_table(), *(each.failed for each in outcomes)]).combine_chunks(),
            pa.concat_tables([POSITIONS.empty_table(), *(each.pending for each in outcomes)]),
            sum(each.size_bytes for each in outcomes),
            [seconds for each in outcomes for seconds in each.task_seconds],
            sum(each.repeated_tasks for each in outcomes),
            sum((each.durations for each in outcomes), CallDurations()),
            next((each.invalid_result for each in outcomes if each.invalid_result), None),
            sum(each.isolated for each in outcomes),
            sum((each.staged for each in outcomes), StagedFailures()),
            np.concatenate([NO_TIMES, *(each.times for each in outcomes)]),
        )

    @property
    def statistics(self) -> CallStatistics:
        unfinished = self.failed.num_rows + self.staged.count
        failures = unfinished - self.held.num_rows
        return CallStatistics(self.delivered.num_rows - unfinished, failures, self.durations)

    @property
    def held(self) -> pa.Table:
        """The rows of `failed` whose listener has raised RetryLater. They count as neither consumed nor failed."""
        failed = self.failed
        return failed.filter(pc.field("return_type") == RETRY_LATER) if failed.num_rows else failed

    @property
    def unsuspended(self) -> pa.Table:
        """The rows of `failed` that must be sent back."""
        return self.failed.filter(~pc.field("is_suspended")) if self.failed.num_rows else self.failed

    @property
    def unsent_queues(self) -> list[int]:
        """The indexes of the queues that have messages to send back."""
        return sorted(
            {*self.unsuspended["queue"].unique().to_pylist(), *self.staged.firsts["queue"].to_pylist()}
        )

    def before_send_backs(self) -> BatchOutcome:
        """Return what may be committed if the send-back fails: each queue up to its first such message."""
        others = self.failed.filter(~pc.field("queue").isin(pa.array(self.unsent_queues, pa.int32())))
        pending = pa.concat_tables([self.pending, first_positions(self.failed), self.staged.firsts])
        return replace(self, failed=others, pending=pending, staged=StagedFailures())

    def suspended(self, ranges: Sequence[QueueRange]) -> dict[Queue, list[int]]:
        """Return, per queue, the sorted offsets of the failed messages that block it."""
        rows = (
            self.failed.filter(pc.field("is_suspended"))
            .group_by("queue")
            .aggregate([("queue_offset", "list")])
        )
        return {ranges[row["queue"]].queue: sorted(row["queue_offset_list"]) for row in rows.to_pylist()}

    def pauses_ms(self, ranges: Sequence[QueueRange]) -> dict[Queue, int]:
        """Return how long each suspended queue pauses."""
        rows = self.failed.filter(pc.field("is_suspended")).select(["queue", "suspend_ms"])
        # The longest pause of a queue remains.
        return {
            ranges[row["queue"]].queue: row["suspend_ms"] for row in rows.sort_by("suspend_ms").to_pylist()
        }

    def next_offsets(self, ranges: Sequence[QueueRange]) -> dict[Queue, int]:
        """Return the offsets that are safe to commit: up to the first undelivered or blocking message of each queue."""
        offsets = {each.queue: each.to_offset for each in ranges}
        for row in self.pending.to_pylist():
            queue = ranges[row["queue"]].queue
            offsets[queue] = min(offsets[queue], row["queue_offset"])
        for queue, blocking in self.suspended(ranges).items():
            offsets[queue] = min(offsets[queue], blocking[0])
        return offsets


def uncommitted(
    positions: pa.Table, ranges: Sequence[QueueRange], next_offsets: Mapping[Queue, int]
) -> pa.Table:
    """Select the messages that committing `next_offsets` would not cover, as (queue, queue_offset) rows."""
    limits = np.array([next_offsets[each.queue] for each in ranges], np.int64)
    selected = [
        part.filter(part.column("queue_offset").to_numpy() >= limits[part.column("queue").to_numpy()])
        for part in positions.to_batches(_COMPARED_AT_ONCE)
    ]
    return pa.Table.from_batches(selected, positions.schema)


def first_positions(rows: pa.Table) -> pa.Table:
    """Return the lowest (queue, queue_offset) of each queue."""
    firsts = rows.group_by("queue", use_threads=False).aggregate([("queue_offset", "min")])
    return pa.table([firsts["queue"], firsts["queue_offset_min"]], schema=POSITIONS)


def sample_of(failed: pa.Table) -> pa.Table:
    """Choose a few rows of FAILED for the log: one per distinct traceback, and the first of the others."""
    has_traceback = failed.column("traceback").is_valid().to_numpy()
    traced, by_frames = np.flatnonzero(has_traceback), dict[str | None, int]()
    for row, traceback in zip(
        traced.tolist(), failed.column("traceback").drop_null().to_pylist(), strict=True
    ):
        by_frames.setdefault(frames_of(traceback), row)
    rows = [*list(by_frames.values())[:_SAMPLED], *np.flatnonzero(~has_traceback)[:_SAMPLED].tolist()]
    return failed.take(pa.array(rows, pa.int64()))


def frames_of(traceback: str | None) -> str | None:
    """Identify a traceback without its error text, which may differ from message to message."""
    if traceback is None:
        return None
    lines = traceback.splitlines()
    return "".join(
        [*(line for line in lines if line.lstrip(" |").startswith('File "')), lines[-1].partition(":")[0]]
    )


def _count_timeouts(failed: pa.Table) -> int:
    return pc.sum(pc.equal(failed.column("return_type"), "TIME_OUT")).as_py() or 0


def _count_errors(failed: pa.Table) -> Counter[str]:
    has_raised = pc.is_in(failed.column("return_type"), pa.array(["EXCEPTION", "TIME_OUT", "RETURNNULL"]))
    errors = Counter[str]()
    for error in failed.column("error").filter(has_raised).value_counts().to_pylist():
        errors[error["values"][:LISTED_ERROR_CHARS]] += error["counts"]
    return errors


def _most_common(errors: Counter[str]) -> Counter[str]:
    return (
        errors if len(errors) <= 2 * _ERRORS_COUNTED else Counter(dict(errors.most_common(_ERRORS_COUNTED)))
    )


@dataclass
class ConsumeCounts:
    """The running totals of a consumer run.

    Attributes:
        delivered: Messages passed to the listener, including those that failed.
        filter_errors: Messages on which a class filter raised.
        not_retried: Failed messages that a broadcasting client has moved past.
        timed_out: Messages whose call exceeded the consume timeout.
        repeated_tasks: Listener tasks that Spark ran more than once.
        isolated: Messages that were delivered again to find the one that had ended their process.
        sent_back: The number of failed messages that were retried, dead-lettered or dropped.
        skips: The number of messages that were left out, by `SkipReason`.
        errors: Exceptions, timeouts and missing statuses, by text.
    """

    delivered: int = 0
    failed: int = 0
    filtered: int = 0
    filter_errors: int = 0
    not_retried: int = 0
    timed_out: int = 0
    repeated_tasks: int = 0
    isolated: int = 0
    sent_back: Counter[str] = field(default_factory=Counter)
    skips: Counter[str] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)

    def add_calls(self, outcome: BatchOutcome) -> None:
        self.delivered += outcome.delivered.num_rows
        self.repeated_tasks += outcome.repeated_tasks
        self.isolated += outcome.isolated
        failed, staged = outcome.failed, outcome.staged
        if not failed.num_rows and not staged.count:
            return
        held = outcome.held.num_rows
        self.delivered -= held
        self.failed += failed.num_rows - held + staged.count
        self.timed_out += _count_timeouts(failed) + staged.timed_out
        self.errors.update(_count_errors(failed))
        self.errors.update(staged.errors)
        self.errors = _most_common(self.errors)

    def add_filtered(
        self,
        batch: FetchBatch,
        outcome: BatchOutcome,
        next_offsets: Mapping[Queue, int],
        shared: Collection[Queue] = (),
    ) -> None:
        """Count the messages that a batch has filtered out. Each is counted once, when the committed offset passes it.

        Args:
            shared: Retry queues, in which the messages that were passed over belong to other topics.
        """
        next_offsets = {
            each.queue: each.from_offset if each.queue in shared else next_offsets[each.queue]
            for each in batch.ranges
        }
        self.filtered += sum(next_offsets[each.queue] - each.from_offset for each in batch.ranges)
        for matched in (outcome.delivered, batch.already):
            self.filtered -= matched.num_rows - uncommitted(matched, batch.ranges, next_offsets).num_rows

    def warnings(self) -> dict[str, str]:
        """Describe the messages that the run has skipped or may have delivered twice, by the name of their count."""
        texts = {
            "not_retried": f"Dropped {plural(self.not_retried, 'failed message')}, because broadcasting has no retries. "
            "`commitlake reset_offsets` rewinds the group to them.",
            "timed_out": f"The listener timed out on {plural(self.timed_out, 'message')}. Such a call counts as failed but "
            "may still complete, so a retry can repeat its effects. Raise --consume-timeout if the listener is just slow.",
            "repeated_tasks": f"Spark retried {plural(self.repeated_tasks, 'listener task')}, so some messages may have "
            "been delivered twice. Deduplicate external effects by unique_key.",
            "isolated": f"The listener crashed or froze its process while it had {plural(self.isolated, 'message')}. To "
            "find the one that caused it, each was delivered again, which does not count as an attempt.",
        }
        return {name: text for name, text in texts.items() if getattr(self, name)}
