"""Isolate the steps of a round from each other's failures."""

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from types import MappingProxyType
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


@dataclass(frozen=True)
class Failure:
    """The error of a step, and the pause that follows it."""

    error: StoreError
    pause: Pause


class Backoff:
    """Runs named steps, and pauses one that fails, so that it does not slow down every round.

    One thread at a time may call its methods. To run a step on another thread, `guard` it and `record` its outcome.

    Attributes:
        errors: The error of each step whose last attempt failed. It is immutable, so any thread may read it.
    """

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self._pauses: dict[str, Pause] = {}
        self.errors: Mapping[str, StoreError] = MappingProxyType({})

    def is_paused(self, name: str) -> bool:
        return name in self._pauses and not self._pauses[name].is_over

    def attempt(self, name: str, step: Callable[[], T]) -> T | None:
        """Return the step's result, or None if it fails or is paused."""
        if self.is_paused(name):
            return None
        outcome = self.guard(name, step)()
        self.record(name, outcome)
        return None if isinstance(outcome, Failure) else outcome

    def guard(self, name: str, step: Callable[[], T]) -> Callable[[], T | Failure]:
        """Return a function for any thread that runs the step, and returns its failure instead of raising it."""
        context, last = self._context, self._pauses.get(name)

        def guarded() -> T | Failure:
            started_at = time.monotonic()
            try:
                return step()
            except Exception as failure:
                if context.is_interruption(failure):
                    raise
                # Raises if Spark itself has died, which no later round could recover from.
                context.spark.range(1).collect()
                error = as_store_error(failure, code="SYNC_STEP_FAILED")
                return Failure(error, Pause.after_failure(last, started_at))

        return guarded

    def record(self, name: str, outcome: T | Failure) -> None:
        """Pause a step that has failed, or forget the earlier failures of one that has succeeded."""
        if isinstance(outcome, Failure):
            self._pauses[name] = outcome.pause
            self.errors = MappingProxyType({**self.errors, name: outcome.error})
        elif self._pauses.pop(name, None) is not None:
            self.keep_errors(self.errors.keys() - {name})

    def keep_errors(self, names: Collection[str]) -> None:
        """Forget the errors of all other steps."""
        self.errors = MappingProxyType({name: error for name, error in self.errors.items() if name in names})
