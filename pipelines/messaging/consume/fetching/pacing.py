"""Size fetch batches by observed time, so that offsets are committed about every ten seconds.

A batch is delivered in one of two ways:

- Sorted: rows are shuffled so that one task reads each queue in order. A task can stop at its deadline, and the offset then
  covers exactly the delivered messages. Every run starts this way.
- Direct: the tasks that scan the log call the listener. This avoids the shuffle and spreads a hot queue over all cores, but
  stopping early leaves gaps. It is used only after the listener has proved fast enough for the shuffle to matter.
"""

import math
from dataclasses import dataclass

COMMIT_SECONDS = 10.0
# A group with a rate limit cannot make up for the time between its batches, so they are longer.
LIMITED_BATCH_SECONDS = 30.0
# A consumer that stops goes on with its buffered messages for the first time, and starts no call after the second.
# That leaves time to commit within the ten seconds that a container gets.
WIND_DOWN_SECONDS, STOP_SECONDS = 3.0, 5.0
# While a poll waits for calls, it looks for changes in the store this often.
WATCH_SECONDS = 1.0
# Spark tasks start calls for this long after the store was last read, so that they obey a cancellation within five seconds.
TRUSTED_SECONDS = 4.0
# A direct batch is sized to finish in time. Its tasks stop only if they overrun by this much.
OVERRUN_SECONDS = 10.0
# The listener time per message up to which batches are delivered directly.
FAST_SECONDS = 0.000_2

# Batch sizes in queue entries. The driver holds about 30 bytes per selected message of a batch.
FIRST_ENTRIES, MIN_ENTRIES, MAX_ENTRIES = 20_000, 100, 2_000_000
# A DataFrame listener may have a high fixed cost per call, which smaller batches would only multiply.
MIN_DATAFRAME_ENTRIES = 5_000
# The most data that a sorted batch shuffles.
MAX_SORTED_BYTES = 256 * 1024**2
# A sorted batch does not reveal the cost of the scan, so the direct batch after it reads at most this much.
FIRST_DIRECT_BYTES = 512 * 1024**2


@dataclass(frozen=True)
class Pace:
    """The throughput measured in the previous batch, from which the next batch is sized.

    Attributes:
        entries_per_second: Queue entries passed per second, including filtered ones. None before the first batch.
        is_direct: Whether to deliver the next batch without a shuffle.
        max_bytes: The limit on the total size of the next batch's records.
    """

    entries_per_second: float | None = None
    is_direct: bool = False
    max_bytes: float = MAX_SORTED_BYTES

    def entries(self, seconds: float, minimum: int) -> int:
        """Return how many queue entries to fetch so that the next batch takes about `seconds` to deliver."""
        if self.entries_per_second is None:
            return FIRST_ENTRIES
        return round(min(max(self.entries_per_second * seconds, minimum), MAX_ENTRIES))

    def after(self, entries: int, seconds: float, call_seconds: float | None) -> Pace:
        """Return the pace for the next batch, given that the last one covered `entries` queue entries in `seconds`.

        Args:
            call_seconds: Listener time per message. For a fast listener, the next batch skips the shuffle that sorts
                it by queue. Pass None to keep that shuffle regardless.
        """
        rate = entries / max(seconds, 0.001)
        if call_seconds is None or call_seconds > FAST_SECONDS:
            return Pace(rate)
        return Pace(rate, is_direct=True, max_bytes=math.inf if self.is_direct else FIRST_DIRECT_BYTES)
