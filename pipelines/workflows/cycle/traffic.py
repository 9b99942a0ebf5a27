"""Summarize the traffic of a job that keeps running, about once a minute."""

import time
from collections import Counter
from collections.abc import Mapping

from commitlake.pipelines.messaging.consume.result import ConsumeResult
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.times import format_time
from commitlake.pipelines.workflows.cycle.rounds import CycleResult

SUMMARY_SECONDS = 60.0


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

    def add_group(self, result: ConsumeResult) -> None:
        counts = {"consumed": result.consumed, "failed": result.failed, "dead-lettered": result.dead_lettered}
        self._add(f"group {result.group}", counts)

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
