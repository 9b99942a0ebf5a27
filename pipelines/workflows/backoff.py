"""Isolate the steps of a round from each other's failures, and report those."""

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from commitlake.pipelines.errors import StoreError, as_store_error, capitalized
from commitlake.pipelines.storage.store.context import JobContext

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
    def after_failure(cls, last: Pause | None, started_at: float) -> Pause:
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


@dataclass(frozen=True)
class StepFailures:
    """The pause and the error of each step whose last attempt failed. Its mappings are never changed."""

    pauses: Mapping[str, Pause] = field(default_factory=dict)
    errors: Mapping[str, StoreError] = field(default_factory=dict)

    def is_paused(self, name: str) -> bool:
        return name in self.pauses and not self.pauses[name].is_over


class Backoff:
    """Runs named steps, and pauses one that fails, so that it does not slow down every round.

    One thread at a time may call its methods. To run a step on another thread, `guard` it and `record` its outcome.

    Args:
        code: The error code of a failure that has none.
        failures: Those of an earlier `Backoff`, to continue from.
        report: Called with the new `errors` whenever they change.
    """

    def __init__(
        self,
        context: JobContext,
        code: str = "SYNC_STEP_FAILED",
        *,
        failures: StepFailures | None = None,
        report: Callable[[Mapping[str, StoreError]], None] = lambda errors: None,
    ) -> None:
        self._context, self._code, self._report = context, code, report
        self.failures = failures or StepFailures()

    @property
    def errors(self) -> Mapping[str, StoreError]:
        return self.failures.errors

    def is_paused(self, name: str) -> bool:
        return self.failures.is_paused(name)

    def attempt[T](self, name: str, step: Callable[[], T]) -> T | None:
        """Return the step's result, or None if it fails or is paused."""
        if self.is_paused(name):
            return None
        outcome = self.guard(name, step)()
        self.record(name, outcome)
        return None if isinstance(outcome, Failure) else outcome

    def guard[T](self, name: str, step: Callable[[], T]) -> Callable[[], T | Failure]:
        """Return a function for any thread that runs the step, and returns its failure instead of raising it."""
        context, last = self._context, self.failures.pauses.get(name)

        def guarded() -> T | Failure:
            started_at = time.monotonic()
            try:
                return step()
            except Exception as failure:
                if context.is_interruption(failure):
                    raise
                # Raises if Spark itself has died, which no later round could recover from.
                context.spark.range(1).collect()
                error = as_store_error(failure, code=self._code)
                return Failure(error, Pause.after_failure(last, started_at))

        return guarded

    def record[T](self, name: str, outcome: T | Failure) -> None:
        """Pause a step that has failed, or forget the earlier failures of one that has succeeded."""
        pauses, errors = self.failures.pauses, self.errors
        if isinstance(outcome, Failure):
            self._set({**pauses, name: outcome.pause}, {**errors, name: outcome.error})
        elif name in pauses:
            self._set(_only(pauses, pauses.keys() - {name}), _only(errors, errors.keys() - {name}))

    def keep_errors(self, names: Collection[str]) -> None:
        """Forget the errors of all other steps."""
        self._set(self.failures.pauses, _only(self.errors, names))

    def _set(self, pauses: Mapping[str, Pause], errors: Mapping[str, StoreError]) -> None:
        has_changed, self.failures = errors != self.errors, StepFailures(pauses, errors)
        if has_changed:
            self._report(errors)


def reporting_backoff(context: JobContext, is_repeating: bool) -> Backoff:
    """Return a `Backoff` that warns when a step begins to fail, and reports when it recovers."""
    known: Mapping[str, StoreError] = {}

    def report(errors: Mapping[str, StoreError]) -> None:
        nonlocal known
        for name, error in errors.items():
            if str(error) != str(known.get(name)):
                outcome = "has failed, and is tried again after a pause" if is_repeating else "has failed"
                context.warn(f"{capitalized(name)} {outcome}. {error}")
        for name in known.keys() - errors.keys():
            context.info(f"{name} has recovered")
        known = errors

    return Backoff(context, "STEP_FAILED", report=report)


def step_failure(backoff: Backoff) -> StoreError | None:
    """Return an error that names the failing steps, and has the code and text of the first. None if none fails."""
    if not (names := sorted(backoff.errors)):
        return None
    first = backoff.errors[names[0]]
    return StoreError(
        f"{capitalized(' and '.join(names))} failed. {first}", code=first.code, remedy=first.remedy
    )


def _only[T](values: Mapping[str, T], names: Collection[str]) -> dict[str, T]:
    return {name: value for name, value in values.items() if name in names}
