"""The result of `consume`."""

from collections import Counter
from dataclasses import dataclass, field

from commitlake.pipelines.messaging.consume.batch_outcome import ERRORS_LISTED, ConsumeCounts
from commitlake.pipelines.messaging.retry.send_back import SENT_BACK_COUNTS
from commitlake.pipelines.storage.encodings.skip_reasons import SkipReason
from commitlake.pipelines.storage.store.result import COMBINE, OMIT_IF_NONE, SUMMED, OperationResult


def _most_frequent(earlier: dict[str, int], later: dict[str, int]) -> dict[str, int]:
    return dict((Counter(earlier) + Counter(later)).most_common(ERRORS_LISTED))


@dataclass(frozen=True)
class ConsumeResult(OperationResult):
    """The outcome of a consumer run.

    Attributes:
        group: The consumer group.
        consumed: Messages that the listener processed successfully.
        failed: Messages on which the listener or a class filter failed.
        sent_back: Failed messages scheduled for a retry.
        dead_lettered: Failed messages that became dead letters, including the oversized ones.
        dropped: Failed messages discarded because the group broadcasts, or has no retry queues.
        oversized: Failed messages too large to retry. They are in the view `dead_letters`, but not in the dead-letter topic.
        filtered: Messages that the subscription's filter skipped, and erased ones.
        cancelled: Messages that the group left out because they were cancelled.
        skipped: Messages that it left out because of `max_age` or `newest_only`.
        errors: The 20 most frequent exceptions, timeouts, crashes and missing statuses, with their numbers of messages.
        queues_left: Queues skipped because another run holds their locks.
        awaiting_dispatch: Messages of the consumed topics that were not readable because they were not dispatched yet.
        held_until_ms: The end of the latest hold by `RetryLater`, in epoch milliseconds, if there was one. It may be over.
        paused: True if the run has found the group's consumption disabled.
    """

    group: str
    consumed: int = field(metadata=SUMMED)
    failed: int = field(metadata=SUMMED)
    sent_back: int = field(metadata=SUMMED)
    dead_lettered: int = field(metadata=SUMMED)
    dropped: int = field(metadata=SUMMED)
    oversized: int = field(metadata=SUMMED)
    filtered: int = field(metadata=SUMMED)
    cancelled: int = field(metadata=SUMMED)
    skipped: int = field(metadata=SUMMED)
    errors: dict[str, int] = field(metadata={COMBINE: _most_frequent})
    queues_left: int
    awaiting_dispatch: int
    held_until_ms: int | None = field(default=None, metadata=OMIT_IF_NONE)
    paused: bool | None = field(default=None, metadata=OMIT_IF_NONE)

    @classmethod
    def of(
        cls, group: str, counts: ConsumeCounts, queues_left: int = 0, awaiting_dispatch: int = 0
    ) -> ConsumeResult:
        return cls(
            group=group,
            consumed=counts.delivered - counts.failed,
            failed=counts.failed + counts.filter_errors,
            **{name: counts.sent_back[name] for name in SENT_BACK_COUNTS},
            filtered=counts.filtered + counts.skips[SkipReason.FILTERED],
            cancelled=counts.skips[SkipReason.CANCELLED],
            skipped=counts.skips[SkipReason.TOO_OLD] + counts.skips[SkipReason.REPLACED],
            errors=dict(counts.errors.most_common(ERRORS_LISTED)),
            queues_left=queues_left,
            awaiting_dispatch=awaiting_dispatch,
            paused=None,
        )
