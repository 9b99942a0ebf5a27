"""Log the results and errors of a cycle's steps."""

import time
from collections import Counter
from collections.abc import Mapping, Sequence

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.formatting import duration, plural
from commitlake.pipelines.lake.targets.result import FailureWarnings, MaterializeResult
from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.result import ConsumeResult
from commitlake.pipelines.messaging.consume.subscriptions.stored import read_subscriptions
from commitlake.pipelines.messaging.delay.operation import DeliverResult
from commitlake.pipelines.messaging.inbox.directory import inbox_path
from commitlake.pipelines.messaging.inbox.result import InboxResult
from commitlake.pipelines.messaging.produce.operation import PutResult
from commitlake.pipelines.messaging.transaction.operation import (
    CheckTransactionsResult,
    EndTransactionsResult,
)
from commitlake.pipelines.storage.dispatch.operation import DispatchResult
from commitlake.pipelines.storage.rocketmq.names import group_of_retry_topic
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.times import format_time
from commitlake.pipelines.workflows.cycle.result import CycleResult

SUMMARY_SECONDS = 60.0
WAITING_TIMERS_INTERVAL_MS = 60_000


class CycleReporter:
    """A single cycle logs each step that has done something. A repeating service summarizes them in `traffic`.

    Attributes:
        waiting_due_ms: The due time of the earliest timer that waits for the inbox's backlog.
    """

    def __init__(
        self, context: JobContext, every: float | None, consumers: Sequence[ConsumerArguments]
    ) -> None:
        self._context = context
        self._every = every
        self._consumers = consumers
        self.traffic = TrafficLog(context)
        self._refresh_failures = FailureWarnings()
        self._skipped: list[str] = []
        self.waiting_due_ms: int | None = None
        self._waiting_reported_ms = 0

    def note_step(self, key: str, result: OperationResult) -> None:
        if self._every is None and (line := _describe(key, result)):
            self._context.info(line)
        match result:
            case InboxResult() if result.created_topics and self._consumers:
                self._warn_of_unread_topics(result.created_topics)
            case DeliverResult():
                self._note_waiting_timers(result.held_due_ms)
            case MaterializeResult():
                self._refresh_failures.warn_of_new(self._context, result)

    def note_ready(self, inbox: str | None) -> None:
        groups = ", ".join(dict.fromkeys(each.group for each in self._consumers))
        self._context.info(
            f"ready: a cycle runs every {self._every:g} s on {self._context.store.uri}"
            + ("" if inbox is None else f"; inbox {inbox_path(inbox)}")
            + (f"; groups {groups}" if groups else "")
        )

    def note_skipped(self, errors: Sequence[StoreError]) -> None:
        """Warn of the errors that the previous cycle did not have. A single cycle raises them instead."""
        earlier, self._skipped = self._skipped, [*map(str, errors)]
        for error in self._skipped:
            if self._every is not None and error not in earlier:
                self._context.warn(f"Skipped an input; the next cycle reads it again. {error}")

    def note_refusal(self, other_errors: Sequence[StoreError], delivered: int) -> None:
        """Add what the error of an invalid input does not say."""
        for error in other_errors:
            self._context.warn(f"Skipped another invalid input. {error}")
        if delivered:
            self._context.warn(f"Delivered {plural(delivered, 'due message')} despite the invalid input.")

    def _note_waiting_timers(self, due_ms: int | None) -> None:
        """Log when timers start and stop waiting, and once a minute in between."""
        context = self._context
        was_waiting, self.waiting_due_ms = self.waiting_due_ms is not None, due_ms
        if due_ms is None:
            if was_waiting:
                context.info("deliver: no timed message waits for the inbox's backlog any more")
        elif not was_waiting or context.now_ms - self._waiting_reported_ms >= WAITING_TIMERS_INTERVAL_MS:
            self._waiting_reported_ms = context.now_ms
            context.info(
                "deliver: timed messages wait for the inbox's backlog, which could cancel them; the earliest is "
                f"{duration(context.now_ms - due_ms)} late. Retries and delay levels do not wait."
            )

    def _warn_of_unread_topics(self, created: Sequence[str]) -> None:
        """A new topic that none of the service's groups reads is often due to a misspelt name."""
        # A consumer without a topic reads all of its group's subscriptions.
        groups = {each.group for each in self._consumers if each.topic is None}
        read = {
            each.topic for each in read_subscriptions(self._context.store.snapshot()) if each.group in groups
        }
        read |= {each.topic for each in self._consumers if each.topic is not None}
        for topic in created:
            if topic not in read and group_of_retry_topic(topic) is None:
                self._context.warn(
                    f"A send has created the topic {topic}, which no group of this service reads. They read "
                    f"{', '.join(sorted(read)) or 'no topic'}. If the name is misspelt, correct the sender, and send its "
                    "messages again."
                )


class TrafficLog:
    """Adds up the rounds' counts, and logs them as one line. An interval without traffic has no line."""

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self._since = time.monotonic()
        # By subject, in the order of their first appearance.
        self._counts: dict[str, Counter[str]] = {}

    def add_cycle(self, result: CycleResult) -> None:
        if result.put_messages is not None:
            self._add("messages", {"appended": result.put_messages.appended})
        if result.inbox is not None:
            self._add("messages", {"appended": result.inbox.appended})
            self._add("inbox", {"rejected": result.inbox.rejected, "quarantined": result.inbox.quarantined})
        self._add("messages", {"due": result.deliver.delivered})
        for step in filter(None, (result.end_transactions, result.check_transactions)):
            counts = {name: count for name, count in step.as_dict().items() if name != "refused"}
            if counts.get("errors"):  # `unknown` includes the failed calls
                counts["unknown"] -= counts["errors"]
            self._add("transactions", counts)
        for group in (result.consumers or {}).values():
            self.add_group(group)
        self.report_if_due()

    def add_group(self, result: ConsumeResult) -> None:
        counts = {"consumed": result.consumed, "failed": result.failed, "dead-lettered": result.dead_lettered}
        self._add(
            f"group {result.group}", counts | {"cancelled": result.cancelled, "skipped": result.skipped}
        )

    def report_if_due(self) -> None:
        if (seconds := time.monotonic() - self._since) < SUMMARY_SECONDS:
            return
        parts = [
            f"{subject}: "
            + ", ".join(f"{count:,} {name.replace('_', ' ')}" for name, count in counts.items() if count)
            for subject, counts in self._counts.items()
            if counts.total()
        ]
        if parts:
            self._context.info(
                f"{format_time(self._context.now_ms)} last {seconds:.0f} s; {'; '.join(parts)}"
            )
        self._since = time.monotonic()
        self._counts = {}

    def _add(self, subject: str, counts: Mapping[str, int]) -> None:
        self._counts.setdefault(subject, Counter()).update(counts)


def _describe(key: str, result: OperationResult) -> str | None:
    """Return a step's line, or None if it has done nothing.

    >>> _describe("deliver", DeliverResult(2, 0, None)), _describe("deliver", DeliverResult(0, 0, None))
    ('deliver: 2 messages delivered, 0 skipped', None)
    """
    match result:
        case InboxResult() if result.files:
            cancelled = f", {result.cancelled:,} cancelled" if result.cancelled else ""
            return f"inbox: {plural(result.appended, 'message')} appended from {plural(result.files, 'file')}{cancelled}"
        case PutResult() if result.appended or result.already or result.rejected:
            return (
                f"put: {plural(result.appended, 'message')} appended, {result.already:,} already stored, "
                f"{result.rejected:,} rejected; the log ends at byte {result.next_offset:,}"
            )
        case DispatchResult() if result.queue_entries:
            return (
                f"dispatch: {plural(result.queue_entries, 'queue entry', 'queue entries')} and "
                f"{plural(result.index_entries, 'key')}, up to byte {result.dispatched_to:,} of the log"
            )
        case DeliverResult() if result.delivered or result.skipped:
            reasons = " (cancelled, undeliverable, or delivered before an import)" if result.skipped else ""
            return f"deliver: {plural(result.delivered, 'message')} delivered, {result.skipped:,} skipped{reasons}"
        case EndTransactionsResult() | CheckTransactionsResult() if any(result.as_dict().values()):
            listed = ", ".join(f"{count:,} {name}" for name, count in result.as_dict().items())
            return f"{key}: {listed}".replace("_", " ")
    return None
