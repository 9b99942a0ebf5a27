"""Count a consumer's calls since it started, for its metrics."""

from dataclasses import dataclass

import numpy as np

# The upper bounds of the histogram of call durations, in seconds. The last is the default time limit.
DURATION_BOUNDS = (0.001, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0, 60.0, 300.0, 900.0)


@dataclass(frozen=True)
class CallDurations:
    """A histogram of call durations.

    >>> (CallDurations.of(np.array([0.0, 0.01])) + CallDurations.of(np.array([1e6]))).counts
    (1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1)

    Attributes:
        counts: The calls up to each of DURATION_BOUNDS and above the previous one, and then the longer calls.
    """

    counts: tuple[int, ...] = (0,) * (len(DURATION_BOUNDS) + 1)
    total_seconds: float = 0.0

    @classmethod
    def of(cls, seconds: np.ndarray) -> CallDurations:
        counts = np.bincount(np.searchsorted(DURATION_BOUNDS, seconds), minlength=len(DURATION_BOUNDS) + 1)
        return cls(tuple(counts.tolist()), float(seconds.sum()))

    def __add__(self, other: CallDurations) -> CallDurations:
        counts = tuple(map(sum, zip(self.counts, other.counts, strict=True)))
        return CallDurations(counts, self.total_seconds + other.total_seconds)


@dataclass(frozen=True)
class CallStatistics:
    """The messages on which a listener has succeeded and failed, and the durations of its calls."""

    successes: int = 0
    failures: int = 0
    durations: CallDurations = CallDurations()

    def __add__(self, other: CallStatistics) -> CallStatistics:
        return CallStatistics(
            self.successes + other.successes, self.failures + other.failures, self.durations + other.durations
        )
