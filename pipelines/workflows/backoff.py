"""Isolate the steps of a round from each other's failures."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

from commitlake.pipelines.errors import StoreError, as_store_error
from commitlake.pipelines.storage.store.context import JobContext

T = TypeVar("T")

# The pause after a failure doubles with each further failure, up to the maximum.
FIRST_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 2.0, 60.0
# A step that keeps failing also waits this many times as long as it ran, so that a slow one cannot fill the rounds.
PAUSE_PER_SECOND_RUN = 5


@dataclass(frozen=True)
class Pause:
    """The time for which a failed step is not tried again. `ends_at` is on the monotonic clock."""

    seconds: float
    ends_at: float

    @classmethod
    def after_failure(cls, last: "Pause | None", started_at: float) -> "Pause":
        now = time.monotonic()
        seconds = FIRST_PAUSE_SECONDS
        if last is not None:
            seconds = max(min(2 * last.seconds, MAX_PAUSE_SECONDS), PAUSE_PER_SECOND_RUN * (now - started_at))
        return cls(seconds, now + seconds)

    @property
    def is_over(self) -> bool:
        return time.monotonic() >= self.ends_at


class Backoff:
    """Runs named steps, and pauses one that fails, so that it does not slow down every round.

    Steps with different names may run on different threads.

    Attributes:
        errors: The error of each step whose last attempt failed.
    """

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self._pauses: dict[str, Pause] = {}
        self.errors: dict[str, StoreError] = {}

    def is_paused(self, name: str) -> bool:
        return name in self._pauses and not self._pauses[name].is_over

    def attempt(self, name: str, step: Callable[[], T]) -> T | None:
        """Return the step's result, or None if it fails or is paused."""
        last, started_at = self._pauses.get(name), time.monotonic()
        if self.is_paused(name):
            return None
        try:
            result = step()
        except Exception as failure:
            if self._context.is_interruption(failure):
                raise
            # Raises if Spark itself has died, which no later round could recover from.
            self._context.spark.range(1).collect()
            self._pauses[name], self.errors[name] = (
                Pause.after_failure(last, started_at),
                as_store_error(failure, code="SYNC_STEP_FAILED"),
            )
            return None
        self._pauses.pop(name, None)
        self.errors.pop(name, None)
        return result
