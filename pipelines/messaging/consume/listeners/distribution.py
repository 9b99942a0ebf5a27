"""Decide how the messages of a batch are divided among Spark tasks."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.consume.fetching.batches import QueueRange
from commitlake.pipelines.messaging.consume.options import CallOptions

# A queue is split if it has more than this many times a task's share of the batch.
_UNEVEN = 1.5
# Gaps would also change the order in which failures are sent back, so a run with no time limit tolerates this much delay.
UNHURRIED_OVERRUN_SECONDS = 50.0


class Distribution(Enum):
    """`pacing` describes sorted and direct batches.

    SPLIT is like SORTED, but several tasks may share a long queue whose order is not guaranteed. Stopping such a batch
    early leaves gaps, so it is sized to finish in time, and stops only if the listener slows down.
    """

    SORTED = auto()
    SPLIT = auto()
    DIRECT = auto()


def is_unordered(topic: str, retry_topics: Collection[str], options: CallOptions) -> bool:
    """Return whether a queue of this topic may have several calls at once."""
    return not options.orderly and (options.threads > 1 or topic in retry_topics)


@dataclass(frozen=True)
class Split:
    """The queues of a batch whose calls are dealt to all tasks in turn.

    Attributes:
        whole: The indexes of the queues for which that applies to every message.
        retries: The indexes of retry queues. Their redrives stay in one task, and thus in order.
    """

    tasks: int
    whole: Sequence[int]
    retries: Sequence[int]

    @classmethod
    def of(
        cls,
        ranges: Sequence[QueueRange],
        retry_topics: Collection[str],
        options: CallOptions,
        most_tasks: int,
    ) -> Split | None:
        """Return None if a task per queue is even enough."""
        messages = sum(each.messages for each in ranges)
        tasks = min(
            most_tasks, messages // (options.batch_size * options.threads)
        )  # every thread gets a call
        long = [
            index
            for index, each in enumerate(ranges)
            if is_unordered(each.queue[0], retry_topics, options)
            and each.messages * tasks > messages * _UNEVEN
        ]
        retries = [index for index in long if ranges[index].queue[0] in retry_topics]
        return cls(tasks, sorted({*long} - {*retries}), retries) if long else None

    def task_of(self, call_number: Column) -> Column:
        queue = F.col("queue")
        # A redrive has no earlier attempt.
        is_dealt = queue.isin(*self.whole) | (queue.isin(*self.retries) & (F.col("reconsume_times") > 0))
        return ((queue + F.when(is_dealt, call_number).otherwise(0)) % self.tasks).cast("int")
