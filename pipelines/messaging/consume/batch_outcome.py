"""The results of delivering a fetch batch, and the totals of a run."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.fetching.batches import POSITIONS, FetchBatch, QueueRange
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.statistics import CallDurations, CallStatistics
from commitlake.pipelines.messaging.consume.status import RETRY_LATER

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
# A run's result lists this many distinct errors, each shortened to this length.
ERRORS_LISTED, LISTED_ERROR_CHARS = 20, 300


@dataclass(frozen=True)
class BatchOutcome:
    """The delivered, failed and undelivered messages of one batch, as Arrow tables.

    Attributes:
        delivered: Queue index and offset of each message passed to the listener, including those that failed.
        failed: One row per failed message, with its error.
        pending: Queue index and offset of some undelivered messages, always including the first of each queue.
        size_bytes: Total record size of the delivered messages.
        task_seconds: The time each task spent calling the listener.
        repeated_tasks: The number of tasks that Spark had started before.
        invalid_result: The error of a call that has returned an invalid value. Its messages have failed.
        isolated: The messages that were delivered again because their call was under way when its process ended.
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
        )

    @property
    def statistics(self) -> CallStatistics:
        failures = self.failed.num_rows - self.held.num_rows
        return CallStatistics(self.delivered.num_rows - self.failed.num_rows, failures, self.durations)

    @property
    def held(self) -> pa.Table:
        """The rows of `failed` whose listener has raised RetryLater. They count as neither consumed nor failed."""
        failed = self.failed
        return failed.filter(pc.field("return_type") == RETRY_LATER) if failed.num_rows else failed

    @property
    def unsuspended(self) -> pa.Table:
        """The failed messages that must be sent back."""
        return self.failed.filter(~pc.field("is_suspended")) if self.failed.num_rows else self.failed

    def before_send_backs(self) -> BatchOutcome:
        """Return what may be committed if the send-back fails: each queue up to its first such message."""
        unsent = self.unsuspended
        others = self.failed.filter(~pc.field("queue").isin(unsent.column("queue").combine_chunks()))
        return replace(
            self, failed=others, pending=pa.concat_tables([self.pending, self.failed.select(POSITIONS.names)])
        )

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
    return positions.filter(
        positions.column("queue_offset").to_numpy() >= limits[positions.column("queue").to_numpy()]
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
    errors: Counter[str] = field(default_factory=Counter)

    def add_calls(self, outcome: BatchOutcome) -> None:
        self.delivered += outcome.delivered.num_rows
        self.repeated_tasks += outcome.repeated_tasks
        self.isolated += outcome.isolated
        if not outcome.failed.num_rows:
            return
        held = outcome.held.num_rows
        self.delivered -= held
        self.failed += outcome.failed.num_rows - held
        self.timed_out += outcome.failed.filter(pc.field("return_type") == "TIME_OUT").num_rows
        raised = outcome.failed.filter(pc.field("return_type").isin(["EXCEPTION", "TIME_OUT", "RETURNNULL"]))
        for error in raised.column("error").value_counts().to_pylist():
            self.errors[error["values"][:LISTED_ERROR_CHARS]] += error["counts"]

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
            "not_retried": f"Skipped {plural(self.not_retried, 'failed message')}, because broadcasting has no retries. "
            "`commitlake reset_offsets` rewinds the group to them.",
            "timed_out": f"The listener timed out on {plural(self.timed_out, 'message')}. Such a call counts as failed but "
            "may still complete, so a retry can repeat its effects. Raise --consume-timeout if the listener is just slow.",
            "repeated_tasks": f"Spark retried {plural(self.repeated_tasks, 'listener task')}, so some messages may have "
            "been delivered twice. Deduplicate external effects by unique_key.",
            "isolated": f"The listener crashed or froze its process while it had {plural(self.isolated, 'message')}. To "
            "find the one that caused it, each was delivered again, which does not count as an attempt.",
        }
        return {name: text for name, text in texts.items() if getattr(self, name)}
