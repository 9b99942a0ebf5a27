"""Space out the checkpoints of a repeating archive, whose positions commit with its appends anyway."""

import math
import time
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache

from commitlake.pipelines.brokers.archive.staging import PulledRange

# Reading the positions scans the appends since the last checkpoint, so this must stay a few rounds.
CHECKPOINT_SECONDS = 60


@dataclass
class CheckpointSchedule:
    """When a job last began a round with a checkpoint, on the monotonic clock, and whether it has deferred one since."""

    last_turn: float = -math.inf
    is_behind: bool = False

    def take_turn(self) -> bool:
        """Return whether the round that begins now must write a checkpoint. A job's first round must."""
        if is_due := time.monotonic() - self.last_turn >= CHECKPOINT_SECONDS:
            self.last_turn = time.monotonic()
        return is_due


@lru_cache(maxsize=16)
def checkpoint_schedule(_run_id: str) -> CheckpointSchedule:
    """Return the schedule that the rounds of one job share."""
    return CheckpointSchedule()


def rows_show_positions(ranges: Iterable[PulledRange]) -> bool:
    """Return whether the appended rows alone give the new positions: nothing was lost, or skipped after the last row."""
    return all(
        not each.lost
        and each.next_offset == (each.messages["queue_offset"][-1] + 1 if len(each.messages) else each.start)
        for each in ranges
    )
