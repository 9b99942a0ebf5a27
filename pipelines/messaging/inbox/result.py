"""The result of a drain."""

from dataclasses import dataclass, field

from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, PYTHON_ONLY, SUMMED, OperationResult


@dataclass(frozen=True)
class InboxResult(OperationResult):
    """The outcome of draining an inbox.

    Attributes:
        appended: Messages appended. A cancellation is not a message.
        files: Files that were put. A `SYNC_MASTER` keeps them until enough replicas have their messages.
        quarantined: Files that were moved to the inbox's directory `_quarantine`.
        rejected: Messages of the other files that the store refused, which are in `rejected_messages`.
        has_more: Whether the drain stopped at its limit of 10,000 files or 32 MiB, with more files ready.
        created_topics: The topics that the messages created. The result line does not have them.
        drained_to_ms: With `has_more`, when the last file that was taken had been sent. It is not in the result line either.
        duplicates: Messages that their unique topic already had. None if no message was for such a topic.
        cancelled: As in the result of `put_messages`.
    """

    appended: int = field(default=0, metadata=SUMMED)
    files: int = field(default=0, metadata=SUMMED)
    quarantined: int = field(default=0, metadata=SUMMED)
    rejected: int = field(default=0, metadata=SUMMED)
    has_more: bool = False
    created_topics: tuple[str, ...] = field(default=(), compare=False, metadata=SUMMED | PYTHON_ONLY)
    drained_to_ms: int | None = field(default=None, compare=False, metadata=PYTHON_ONLY)
    duplicates: int | None = field(default=None, metadata=OMIT_IF_NONE | SUMMED)
    cancelled: int | None = field(default=None, metadata=OMIT_IF_NONE | SUMMED)
