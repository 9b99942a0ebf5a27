"""Report the timed messages that wait for an inbox's backlog, which could contain their cancellations."""

from commitlake.pipelines.formatting import duration
from commitlake.pipelines.storage.store.context import JobContext

REPORT_INTERVAL_MS = 60_000


class WaitingTimers:
    """Logs when timers start and stop waiting, and once a minute in between.

    Attributes:
        due_ms: The due time of the earliest timer that the last cycle has held back.
    """

    def __init__(self) -> None:
        self.due_ms: int | None = None
        self._reported_ms = 0

    def note(self, context: JobContext, due_ms: int | None) -> None:
        was_waiting, self.due_ms = self.due_ms is not None, due_ms
        if due_ms is None:
            if was_waiting:
                context.info("deliver: no timed message waits for the inbox's backlog any more")
        elif not was_waiting or context.now_ms - self._reported_ms >= REPORT_INTERVAL_MS:
            self._reported_ms = context.now_ms
            context.info(
                "deliver: timed messages wait for the inbox's backlog, which could cancel them; the earliest is "
                f"{duration(context.now_ms - due_ms)} late. Retries and delay levels do not wait."
            )
