"""What a gateway reports about itself: counts, health and warnings."""

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

# The gateway's loop runs several times a second, unless the disk hangs.
STALLED_SECONDS = 10
WARNING_INTERVAL_SECONDS = 60
# A send that has waited this long causes a warning. A restart of the service takes less.
UNDRAINED_SECONDS = 300


@dataclass
class GatewayReadings:
    """The current figures, which other threads may read. `monitoring/metrics/gateway_metrics.py` describes them.

    Attributes:
        inbox_problem: Why the inbox accepts no sends at present.
        polled_at: When the loop last ran, on the monotonic clock.
    """

    messages: int = 0
    files: int = 0
    checks: int = 0
    discarded: int = 0
    moved_transactions: int = 0
    dropped_connections: int = 0
    refusals: Counter[int] = field(default_factory=Counter)
    connections: int = 0
    open_transactions: int = 0
    unreachable_transactions: int = 0
    oldest_open_transaction_age_seconds: float = 0
    inbox_bytes: int = 0
    inbox_limit_bytes: int = 0
    oldest_send_age_seconds: float = 0
    inbox_problem: str | None = None
    polled_at: float = field(default_factory=time.monotonic)

    def health_problem(self) -> str | None:
        """Return why a send would fail now, whatever its content."""
        seconds = time.monotonic() - self.polled_at
        return (
            f"The gateway has been blocked for {seconds:.0f} s."
            if seconds > STALLED_SECONDS
            else self.inbox_problem
        )


class Warnings:
    """Reports each kind of problem once a minute at most, so that clients cannot flood the log."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self.report = report
        self._next_at: dict[str, float] = {}

    def __call__(self, kind: str, text: str) -> None:
        if (now := time.monotonic()) >= self._next_at.get(kind, now):
            self._next_at[kind] = now + WARNING_INTERVAL_SECONDS
            self.report(text)
